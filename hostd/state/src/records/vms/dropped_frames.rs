//! Traffic of a VM that anti-spoofing drops.

use api::units::Millis;
use serde::{Deserialize, Serialize};

/// Why anti-spoofing drops a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DropReason {
    /// The source is not the NIC's MAC address.
    MacAddress,
    /// It is the reply of a DHCP or DHCPv6 server.
    DhcpReply,
    /// It is an IPv6 router advertisement or redirect.
    RouterAdvertisement,
    /// It has two VLAN tags.
    DoubleTag,
    /// The NIC may not use the source IP address.
    IpAddress,
    /// It is addressed to the storage port of one of the cluster's servers.
    Storage,
}

impl DropReason {
    /// Every reason.
    pub const ALL: &[Self] = &[
        Self::MacAddress,
        Self::DhcpReply,
        Self::RouterAdvertisement,
        Self::DoubleTag,
        Self::IpAddress,
        Self::Storage,
    ];
}

/// A NIC and the reason for which its frames are dropped.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct NicDrops {
    /// The NIC's MAC address.
    pub mac: String,
    /// Why its frames are dropped.
    pub reason: DropReason,
}

impl NicDrops {
    /// `mac` has the form `aa:bb:cc:dd:ee:ff`.
    pub fn new(mac: impl Into<String>, reason: DropReason) -> Self {
        let mac = mac.into();
        Self { mac, reason }
    }
}

/// The drops that a VM's condition names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DroppedFrames {
    /// The NIC and the reason.
    pub drops: NicDrops,
    /// When they were reported.
    pub since: Millis,
}
