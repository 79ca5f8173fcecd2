//! A schedule's local time.
//!
//! The state machine has no time zone database, because hosts of different versions would disagree.
//! The host that proposes a command looks up the zone and puts its [`ZoneRules`] into the command.

use api::units::Millis;
use serde::{Deserialize, Serialize};

use crate::records::Refused;

const MINUTE_MS: u64 = 60_000;
/// Longer than any offset, and shorter than the time between two changes.
const DAY_MINUTES: i64 = 24 * 60;

/// The offsets of a time zone from UTC, in minutes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ZoneRules {
    /// The zone, as the schedule's settings spell it.
    pub name: String,
    /// The offset before the first change.
    pub initial: i16,
    /// The time of each change and the offset from then on, in ascending order.
    pub changes: Vec<(Millis, i16)>,
}

impl ZoneRules {
    /// The rules in a command, which must be those of the schedule's time zone.
    pub(crate) fn checked(
        name: Option<&String>,
        rules: Option<&Self>,
    ) -> Result<Option<Self>, Refused> {
        if name != rules.map(|it| &it.name) {
            return Err(Refused::new(
                api::ErrorCode::Internal,
                "the command lacks the rules of the schedule's time zone",
                "report this as a bug",
            ));
        }
        Ok(rules.cloned())
    }

    /// The offset from UTC at a given time.
    pub(crate) fn offset_seconds(&self, at: Millis) -> i64 {
        LocalTime::of(self).offset(minutes(at)) * 60
    }
}

/// Converts between UTC and local time, both in minutes since the epoch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocalTime<'a> {
    initial: i16,
    changes: &'a [(Millis, i16)],
}

impl<'a> LocalTime<'a> {
    pub(crate) fn fixed(offset_minutes: i16) -> Self {
        Self {
            initial: offset_minutes,
            changes: &[],
        }
    }

    pub(crate) fn of(zone: &'a ZoneRules) -> Self {
        Self {
            initial: zone.initial,
            changes: &zone.changes,
        }
    }

    pub(super) fn is_fixed(self) -> bool {
        self.changes.is_empty()
    }

    pub(super) fn offset(self, utc: i64) -> i64 {
        let mut changes = self.changes.iter();
        let last = changes.rfind(|(at, _)| minutes(*at) <= utc);
        last.map_or(self.initial, |(_, offset)| *offset).into()
    }

    /// A skipped or repeated local time has the offset from before the change (RFC 5545 §3.3.5).
    pub(super) fn to_utc(self, local: i64) -> i64 {
        let [before, after] = [-DAY_MINUTES, DAY_MINUTES].map(|day| self.offset(local + day));
        let applies = |offset| self.offset(local - offset) == offset;
        match !applies(before) && applies(after) {
            true => local - after,
            false => local - before,
        }
    }
}

/// Minutes since the epoch, in UTC.
pub(super) fn minutes(at: Millis) -> i64 {
    (at.0 / MINUTE_MS).cast_signed()
}
