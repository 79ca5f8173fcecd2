//! Decides whether a received frame is for the guest, and for which of its queues.

use std::mem::offset_of;

use serde::{Deserialize, Serialize};
use vm_memory::{Bytes, GuestAddress};

use super::layout::{Config, RssConfig, SharedArea, VLAN_TABLE_LEN};
use super::ring::at;
use crate::devices::common::layout::read;
use crate::memory::GuestMemory;
use crate::net::frame::{BROADCAST, Packet, TCP};

/// Receive modes.
const UNICAST: u32 = 1;
const LISTED_GROUPS: u32 = 2;
const BROADCASTS: u32 = 4;
const ALL_GROUPS: u32 = 8;
const PROMISCUOUS: u32 = 0x10;

/// A longer list lets all multicast frames pass, which bounds the work per frame.
const GROUPS_MAX: usize = 256;

const TOEPLITZ: u16 = 1;

/// The receive filters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Filter {
    mode: u32,
    /// The multicast addresses; none if the list is too long or unreadable.
    groups: Option<Vec<[u8; 6]>>,
    /// One bit per VLAN. VMware's drivers clear all of them to disable the filter. This isolates
    /// nothing: the host's switch port decides which VLANs reach the NIC.
    vlans: Vec<u8>,
}

impl Filter {
    pub(super) fn set_mode(&mut self, config: &Config) {
        self.mode = config.receive_mode;
    }

    pub(super) fn set_vlans(&mut self, config: &Config) {
        self.vlans = config.vlans.to_vec();
    }

    pub(super) fn read_groups(&mut self, config: &Config, mem: &GuestMemory) {
        let count = usize::from(config.groups_len) / 6;
        let list = GuestAddress(config.groups_address);
        let mut groups = vec![[0; 6]; count.min(GROUPS_MAX)];
        // Linux frees the list after the command, and leaves its address for the next activation.
        let is_read = count == 0 || mem.read_slice(groups.as_flattened_mut(), list).is_ok();
        self.groups = (is_read && count <= GROUPS_MAX).then_some(groups);
    }

    /// Whether a NIC with address `mac` receives a frame for `destination` with this VLAN tag.
    pub(super) fn accepts(&self, mac: [u8; 6], destination: [u8; 6], tag: Option<u16>) -> bool {
        let has = |mode| self.mode & mode != 0;
        let vlan = usize::from(tag.unwrap_or(0) & 0xfff);
        let is_listed = |bits: &u8| bits >> (vlan % 8) & 1 != 0;
        let is_disabled = || self.vlans == [0; VLAN_TABLE_LEN];
        // VLAN 0 carries only a priority, and counts as untagged.
        let is_member =
            vlan == 0 || self.vlans.get(vlan / 8).is_some_and(is_listed) || is_disabled();
        let is_addressed = match destination {
            BROADCAST => has(BROADCASTS),
            [first, ..] if first & 1 != 0 => {
                let is_joined = |groups: &Vec<_>| groups.contains(&destination);
                has(ALL_GROUPS) || has(LISTED_GROUPS) && self.groups.as_ref().is_none_or(is_joined)
            }
            _ => has(UNICAST) && destination == mac,
        };
        has(PROMISCUOUS) || is_member && is_addressed
    }
}

/// Receive-side scaling: a hash of addresses and ports selects the queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rss {
    /// One bit for each [`Flow::kind`], starting with 1.
    kinds: u16,
    key: Vec<u8>,
    table: Vec<u8>,
}

/// The result of RSS for one frame.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Flow {
    /// What was hashed: 0 nothing, 1 IPv4, 2 TCP over IPv4, 3 IPv6, 4 TCP over IPv6.
    pub(super) kind: u32,
    pub(super) hash: u32,
    pub(super) queue: usize,
}

impl Rss {
    /// None unless the configuration is complete: a driver may enable RSS before it has a key.
    pub(super) fn read(shared: u64, mem: &GuestMemory) -> Option<Self> {
        let place = at(shared, offset_of!(SharedArea, rss_address));
        let config: RssConfig = read(mem, mem.read_obj(place).ok()?).ok()?;
        (config.function == TOEPLITZ).then_some(Self {
            kinds: config.kinds,
            key: config.key.get(..usize::from(config.key_len))?.to_vec(),
            table: config.table.get(..usize::from(config.table_len))?.to_vec(),
        })
    }

    /// Hashes a packet, unless the driver has excluded its kind.
    pub(super) fn flow(&self, packet: &Packet, frame: &[u8]) -> Option<Flow> {
        let is_enabled = |kind: u32| self.kinds >> (kind - 1) & 1 != 0;
        let plain = if packet.is_ipv4 { 1 } else { 3 };
        let has_ports = packet.protocol == Some(TCP) && is_enabled(plain + 1);
        let (kind, ports) = match frame.get(packet.transport..packet.transport + 4) {
            Some(ports) if has_ports => (plain + 1, ports),
            _ if is_enabled(plain) => (plain, &[][..]),
            _ => return None,
        };
        let hash = self.toeplitz(packet.addresses(frame).iter().chain(ports));
        let queue = self.table[(hash as usize).checked_rem(self.table.len())?].into();
        Some(Flow { kind, hash, queue })
    }

    /// XORs, for each set input bit, the 32 key bits that start at the same position.
    fn toeplitz<'a>(&self, input: impl Iterator<Item = &'a u8>) -> u32 {
        let key = |index: usize| u64::from(self.key.get(index).copied().unwrap_or(0));
        let mut window = (0..4).fold(0, |window, index| window << 8 | key(index));
        let mut hash = 0;
        for (index, byte) in input.enumerate() {
            window = window << 8 | key(index + 4);
            for bit in 0..8 {
                hash ^= (window >> (bit + 1)) as u32 * u32::from(byte >> bit & 1);
            }
        }
        hash
    }
}
