//! The current resource use and addresses of VMs.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::ids::VmId;
use crate::schema::ToSchema;
use crate::units::Millis;

/// A VM's latest measurements. A value is absent if the VM is not running, has just started, or is
/// on an unreachable host.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VmUsage {
    /// ID of the VM.
    pub vm: VmId,
    /// CPU use as a percentage of the VM's vCPUs. I/O threads can take it above 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_percent: Option<f32>,
    /// Host RAM in use: the resident memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// An estimate of the recently used memory. Only on a host with a memory tier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_active_bytes: Option<u64>,
    /// Memory in the host's memory tier, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_tiered_bytes: Option<u64>,
    /// Percentage of the time in which the VM waited for memory. Only on a host with a memory tier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_stall_percent: Option<f32>,
    /// The space that the VM's disks occupy, also while it is stopped. Absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_used_bytes: Option<u64>,
    /// When the guest last booted or resumed from disk. A live migration does not change it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Millis>,
    /// IP addresses: first those that the cluster assigned, then up to 16 that the guest agent
    /// reports, which are not verified.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// MAC addresses that the guest agent reports and that belong to none of the VM's NICs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub guest_macs: Vec<String>,
}

/// The API's spelling of a searched IP address, or of a MAC address or its beginning.
pub fn canonical_address(text: &str) -> Option<String> {
    let text = text.trim().to_ascii_lowercase();
    ip_address(&text).or_else(|| mac_address(&text))
}

/// Accepts brackets, a prefix length, a zone and leading zeros.
fn ip_address(text: &str) -> Option<String> {
    let text = text.trim_start_matches('[').split([']', '/', '%']).next()?;
    if let Ok(address) = text.parse::<IpAddr>() {
        return Some(address.to_canonical().to_string());
    }
    let octets: Option<Vec<u8>> = text.split('.').map(|part| part.parse().ok()).collect();
    Some(IpAddr::from(<[u8; 4]>::try_from(octets?).ok()?).to_string())
}

/// Accepts colons, hyphens, dots, spaces or no separators, and omitted leading zeros.
fn mac_address(text: &str) -> Option<String> {
    let groups: Vec<&str> = text.split([':', '-', '.', ' ']).collect();
    let width = if groups.len() == 6 { 2 } else { 0 };
    let digits: String = groups.iter().map(|it| format!("{it:0>width$}")).collect();
    if !(4..=12).contains(&digits.len()) || !digits.bytes().all(|it| it.is_ascii_hexdigit()) {
        return None;
    }
    let starts = (0..digits.len()).step_by(2);
    let pairs = starts.map(|start| &digits[start..digits.len().min(start + 2)]);
    Some(pairs.collect::<Vec<_>>().join(":"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_spellings_of_an_address_are_equal() {
        for (expected, spellings) in [
            (
                "52:4c:51:0a:0b:ff",
                "52-4C-51-0A-0B-FF,524c.510a.0bff,524C510A0BFF,52:4c:51:a:b:ff,524c51-0a0bff",
            ),
            ("52:4c:51", "52-4C-51,524c51, 52 4c 51 "),
            ("10.0.0.7", "010.000.000.007,10.0.0.7/24,::ffff:10.0.0.7"),
            (
                "2001:db8::1",
                "[2001:DB8:0:0:0:0:0:0001]:22,2001:db8::1%eth0",
            ),
        ] {
            for text in spellings.split(',') {
                assert_eq!(canonical_address(text).as_deref(), Some(expected), "{text}");
            }
        }
        assert_eq!(
            ["web-1", "", "ü-ü-ü"].map(canonical_address),
            [None, None, None]
        );
    }
}
