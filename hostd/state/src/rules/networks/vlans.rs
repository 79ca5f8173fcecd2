//! VLAN IDs and their ranges.

use std::ops::RangeInclusive;

use crate::records::Refused;

/// Usable VLAN IDs. Host bridges use VLAN 1 for untagged frames.
pub const VLANS: RangeInclusive<u16> = 2..=4094;

/// Parses a VLAN ID or a range such as `30-39`.
pub fn vlan_range(text: &str) -> Result<RangeInclusive<u16>, Refused> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let id = |text: &str| text.parse().ok().filter(|id| VLANS.contains(id));
    match (id(first), id(last)) {
        (Some(first), Some(last)) if first <= last => Ok(first..=last),
        _ => Err(Refused::invalid(
            format!("invalid VLAN `{}`", text.escape_debug()),
            "use IDs from 2 to 4094; omit the VLAN for untagged traffic",
        )),
    }
}
