//! Replaces the time zone in a request by what a command holds: the zone's present offset for a
//! VM's clock, and its rules for a schedule.

use api::units::Millis;
use api::vms::VmUpdate;
use api::{ApiError, ErrorCode};
use hostd_state::records::backups::ZoneRules;
use hostd_vms::rtc::{UnknownTimeZone, offset_of_zone, rules_of_zone};

/// Takes `zone` out of a request. Returns its offset, or else the request's own `offset`.
pub(super) fn resolve(
    zone: &mut Option<String>,
    offset: Option<i64>,
) -> Result<Option<i64>, ApiError> {
    let invalid = |message: String, hint: &str| ApiError::new(ErrorCode::Invalid, message, hint);
    match (zone.take(), offset) {
        (None, offset) => Ok(offset),
        (Some(_), Some(_)) => Err(invalid(
            "`time_zone` and `rtc_offset_seconds` cannot be combined".to_owned(),
            "specify one of them",
        )),
        (Some(zone), None) => offset_of_zone(&zone, Millis::now())
            .map(Some)
            .map_err(unknown),
    }
}

pub(super) fn rules(zone: Option<&str>) -> Result<Option<ZoneRules>, ApiError> {
    let rules = zone.map(|zone| rules_of_zone(zone, Millis::now()));
    rules.transpose().map_err(unknown)
}

fn unknown(error: UnknownTimeZone) -> ApiError {
    let hint = "use an IANA name such as Europe/Berlin, or an offset such as +01:00";
    ApiError::new(ErrorCode::Invalid, error.to_string(), hint)
}

pub(super) fn resolve_update(update: &mut VmUpdate) -> Result<(), ApiError> {
    update.rtc_offset_seconds = resolve(&mut update.time_zone, update.rtc_offset_seconds)?;
    Ok(())
}
