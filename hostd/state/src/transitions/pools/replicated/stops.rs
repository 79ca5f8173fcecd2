//! Records which hosts are about to stop, so that two hosts never rely on each other's copies.
//!
//! A host asks Ceph whether it can stop together with the hosts that are recorded here. Its
//! permission is refused if another host has been recorded in the meantime.

use api::ErrorCode;
use api::ids::HostId;
use api::units::Millis;

use super::change::Edited;
use crate::records::Refused;
use crate::records::pools::replicated::{MAINTENANCE_MS, POWER_ACTION_MS, Stop};
use crate::transitions::{Step, hosts};

pub(super) fn begin(
    step: &Step<'_>,
    edited: &mut Edited,
    host: HostId,
    assumed: Option<&[HostId]>,
    is_power_action: bool,
) -> Result<(), Refused> {
    let boot_id = hosts::known(step, host)?.boot_id;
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
