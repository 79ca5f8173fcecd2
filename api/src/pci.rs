//! PCI devices of a host, which VMs can have for themselves.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;

/// Most devices that a VM has for itself.
pub const PASSTHROUGH_MAX: usize = 8;

/// Host PCI address (domain, bus, slot and function), such as `0000:03:00.0`. Stable unless cards
/// are moved.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "String", into = "String")]
#[schema(value_type = String, pattern = "^([0-9a-f]{4}:)?[0-9a-f]{2}:[01][0-9a-f][.][0-7]$")]
pub struct PciAddress(String);

/// A text is no address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected a PCI address such as `0000:03:00.0` or `03:00.0`")]
pub struct NoPciAddress;

impl PciAddress {
    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for PciAddress {
    type Err = NoPciAddress;

    fn from_str(text: &str) -> Result<Self, NoPciAddress> {
        let whole = match text.len() {
            7 => format!("0000:{text}"),
            _ => text.to_owned(),
        };
        let fits = |(at, byte)| match at {
            4 | 7 => byte == b':',
            8 => matches!(byte, b'0' | b'1'),
            10 => byte == b'.',
            11 => matches!(byte, b'0'..=b'7'),
            _ => matches!(byte, b'0'..=b'9' | b'a'..=b'f'),
        };
        match whole.len() == 12 && whole.bytes().enumerate().all(fits) {
            true => Ok(Self(whole)),
            false => Err(NoPciAddress),
        }
    }
}

impl TryFrom<String> for PciAddress {
    type Error = NoPciAddress;
    fn try_from(text: String) -> Result<Self, NoPciAddress> {
        text.parse()
    }
}

impl From<PciAddress> for String {
    fn from(address: PciAddress) -> Self {
        address.0
    }
}

impl fmt::Display for PciAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A PCI device to pass through to a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PciSpec {
    /// PCI address on the VM's host.
    pub address: PciAddress,
}

/// A PCI device on a host with an IOMMU.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PciDevice {
    /// PCI address.
    pub address: PciAddress,
    /// Vendor and device ID in hexadecimal, such as `8086:10d3`.
    pub id: String,
    /// Description of the device class.
    pub kind: String,
    /// IOMMU group. All devices in a group must be assigned to the same VM.
    pub group: u32,
    /// Reason the device is reserved for the host and unavailable for passthrough, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_complete_however_it_is_written() {
        for text in ["0000:03:1f.7", "03:1f.7"] {
            assert_eq!(text.parse::<PciAddress>().unwrap().as_str(), "0000:03:1f.7");
        }
        for bad in [
            "",
            "03:20.0",
            "03:00.8",
            "3:00.0",
            "0000:03:00",
            "0000:03:00.0 ",
            "0000:03:0A.0",
            "../0/00.0",
            "0000-03-00.0",
        ] {
            assert!(bad.parse::<PciAddress>().is_err(), "{bad}");
        }
    }
}
