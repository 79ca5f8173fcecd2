//! Records which hosts are about to stop, so that two hosts never rely on each other's copies.
//!
//! A host asks Ceph whether it can stop together with the hosts that are recorded here. Its
//! permission is refused if another host has been recorded in the meantime.

use std::collections::BTreeSet;

use api::ErrorCode;
use api::ids::HostId;
use api::units::Millis;
use serde::{Deserialize, Serialize};

use super::change::Edited;
use super::{CephHealth, Desired};
use crate::apply::Step;
use crate::ordering::Gather;
use crate::refused::Refused;

/// Long enough for a reboot with a firmware update.
const POWER_ACTION_MS: u64 = 3_600_000;
/// Covers the time until the host is in maintenance mode.
const MAINTENANCE_MS: u64 = 30_000;

/// A host's permission to stop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stop {
    /// The boot during which the host asked.
    pub boot_id: Option<String>,
    /// When the permission expires.
    pub until: Millis,
    /// The host reboots or powers off. Its data is not rebuilt before `until`.
    pub is_power_action: bool,
}

pub(super) fn begin(
    step: &Step<'_>,
    edited: &mut Edited,
    host: HostId,
    assumed: Option<&[HostId]>,
    is_power_action: bool,
) -> Result<(), Refused> {
    let boot_id = crate::hosts::known(step, host)?.boot_id;
    let stops = &mut edited.layout.stops;
    let is_news = |other: &&HostId| assumed.is_some_and(|it| !it.contains(other));
    if let Some(other) = stops.keys().filter(|it| **it != host).find(is_news) {
        let name = step.state.host(*other).map_or("?", |it| it.name.as_str());
        return Err(Refused::new(
            ErrorCode::UnsafeToStop,
            format!(
                "host `{name}`, which also has disks in pool `{}`, has just begun to stop",
                edited.pool.name
            ),
            "try again when that host is back",
        ));
    }
    let duration = match is_power_action {
        true => POWER_ACTION_MS,
        false if stops.get(&host).is_some_and(|it| it.is_power_action) => return Ok(()),
        false => MAINTENANCE_MS,
    };
    let stop = Stop {
        boot_id,
        until: Millis(step.at.0.saturating_add(duration)),
        is_power_action,
    };
    stops.insert(host, stop);
    Ok(())
}

impl Desired {
    /// The hosts with disks that are down, or may go down at any moment.
    pub fn absent_hosts(&self) -> BTreeSet<HostId> {
        let is_absent = |id: &HostId| {
            let host = self.hosts.get(id);
            self.layout.stops.contains_key(id)
                || host.is_none_or(|it| !it.is_up || it.in_maintenance)
        };
        let hosts = self.layout.disks.iter().map(|disk| disk.host);
        hosts.filter(is_absent).gather()
    }

    /// The hosts whose permission to stop has served its purpose or has expired.
    pub fn ended_stops(&self, health: &CephHealth, now: Millis) -> Vec<HostId> {
        let has_ended = |(id, stop): &(&HostId, &Stop)| {
            let Some(host) = self.hosts.get(id) else {
                return true;
            };
            let mut disks = self.layout.disks_of(**id);
            let is_back = host.boot_id != stop.boot_id
                && disks.all(|it| it.condition.is_some() || health.used(it.id).is_some());
            // A clock that was ahead has dated the end too late.
            let left_ms = stop.until.0.saturating_sub(now.0);
            let is_over = left_ms == 0 || left_ms > 2 * POWER_ACTION_MS.max(MAINTENANCE_MS);
            is_back || is_over || !stop.is_power_action && host.in_maintenance
        };
        let stops = self.layout.stops.iter();
        stops.filter(has_ended).map(|(id, _)| *id).collect()
    }
}
