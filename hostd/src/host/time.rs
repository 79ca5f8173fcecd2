//! Uptime and boot ID. [`super::ntp`] sets the time of day.

use api::units::Millis;
use time::OffsetDateTime;

use super::Roots;

/// Seconds since the kernel started.
pub fn uptime_seconds(roots: &Roots) -> u64 {
    super::text(roots.proc.join("uptime"))
        .split(['.', ' '])
        .next()
        .and_then(|whole| whole.parse().ok())
        .unwrap_or(0)
}

/// This boot's id: another one after each start of the kernel.
pub fn boot_id(roots: &Roots) -> String {
    super::text(roots.proc.join("sys/kernel/random/boot_id"))
}

/// Formats a time as `2030-01-31T23:59:59`.
pub(crate) fn utc(at: Millis) -> String {
    let at = OffsetDateTime::from_unix_timestamp((at.0 / 1000).cast_signed());
    let at = at.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (hour, minute, second) = at.to_hms();
    format!("{}T{hour:02}:{minute:02}:{second:02}", at.date())
}
