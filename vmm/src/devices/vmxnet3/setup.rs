//! The configuration that a driver leaves in its shared area of guest memory.
//!
//! A command copies the configuration, and validates and applies the values that it names.

use std::mem::offset_of;

use serde::{Deserialize, Serialize};
use vm_memory::Bytes;

use super::filter::{Filter, Rss};
use super::interrupts::VECTORS;
use super::layout::{Config, QueueDescriptor};
use super::ring::{Fault, Queue, Ring, Statistics, at};
use crate::devices::common::layout::read;
use crate::memory::GuestMemory;

pub(super) const TRANSMIT_QUEUES_MAX: usize = 8;
pub(super) const RECEIVE_QUEUES_MAX: usize = 16;
/// A completion has 12 bits for a descriptor's index.
pub(super) const RING_MAX: u16 = 4096;
/// The upper end is that of later revisions, which some drivers allow for every revision.
const MTU_RANGE: std::ops::RangeInclusive<u32> = 60..=9190;

const MAGIC: u32 = 0xbabe_fee1;
const GUEST_OS_WINDOWS: u8 = 2;

/// Feature bits.
pub(super) const CHECKSUM: u32 = 1;
const RSS: u32 = 2;
pub(super) const STRIP_TAGS: u32 = 4;
const LRO: u32 = 8;

/// The settings of an active device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Setup {
    /// The address of the shared area.
    pub(super) shared: u64,
    pub(super) features: u32,
    pub(super) mtu: u16,
    /// The most buffers of a coalesced frame; zero if the driver names no limit.
    pub(super) buffers_max: u16,
    pub(super) is_windows: bool,
    pub(super) auto_mask: bool,
    pub(super) event_interrupt: u8,
    pub(super) filter: Filter,
    pub(super) rss: Option<Rss>,
}

impl Setup {
    pub(super) fn new(shared: u64, config: &Config, mem: &GuestMemory) -> Result<Self, Fault> {
        if config.magic != MAGIC {
            return Err(Fault::Setup("the shared area has no magic number"));
        }
        if !MTU_RANGE.contains(&config.mtu) {
            return Err(Fault::Setup("the MTU is out of range"));
        }
        let mut setup = Self {
            shared,
            features: 0,
            mtu: config.mtu as u16,
            buffers_max: 0,
            is_windows: config.guest_os >> 2 & 0xf == GUEST_OS_WINDOWS,
            auto_mask: config.auto_mask != 0,
            event_interrupt: interrupt(config.event_interrupt)?,
            filter: Filter::default(),
            rss: None,
        };
        setup.read_features(config, mem);
        setup.filter.set_mode(config);
        setup.filter.set_vlans(config);
        setup.filter.read_groups(config, mem);
        Ok(setup)
    }

    /// Takes the features, and reads the RSS configuration if that is one of them.
    pub(super) fn read_features(&mut self, config: &Config, mem: &GuestMemory) {
        (self.features, self.buffers_max) = (config.features, config.receive_buffers_max);
        self.rss = match self.features & RSS {
            0 => None,
            _ => Rss::read(self.shared, mem),
        };
    }

    /// Whether TCP segments may arrive coalesced. Windows needs the number of segments for that,
    /// which revision 1 cannot report.
    pub(super) fn has_lro(&self) -> bool {
        self.features & (LRO | CHECKSUM) == LRO | CHECKSUM && !self.is_windows
    }
}

/// Reads and initialises the transmit queues and the receive queues.
pub(super) fn queues(config: &Config, mem: &GuestMemory) -> Result<[Vec<Queue>; 2], Fault> {
    let [transmit, receive] = config.queue_counts.map(usize::from);
    if transmit > TRANSMIT_QUEUES_MAX || receive > RECEIVE_QUEUES_MAX {
        return Err(Fault::Setup("there are too many queues"));
    }
    let address = |index: usize| at(config.queue_table, size_of::<QueueDescriptor>() * index).0;
    let mut queues: Vec<_> = (0..transmit + receive)
        .map(|index: usize| queue(address(index), index < transmit, mem))
        .collect::<Result<_, _>>()?;
    let receive = queues.split_off(transmit);
    Ok([queues, receive])
}

fn queue(descriptor: u64, is_transmit: bool, mem: &GuestMemory) -> Result<Queue, Fault> {
    let config: QueueDescriptor = read(mem, descriptor)?;
    let (addresses, sizes) = (config.ring_addresses, config.ring_sizes);
    let ring = |index: usize, size_max| Ring::new(addresses[index], sizes[index], size_max);
    // A transmit queue has a data ring in second place, which its descriptors point into.
    let second = match is_transmit {
        true => Ring::default(),
        false => ring(1, RING_MAX)?,
    };
    let queue = Queue {
        descriptor,
        rings: [ring(0, RING_MAX)?, second],
        completions: ring(2, 2 * RING_MAX)?,
        interrupt: interrupt(config.interrupt)?,
        error: None,
        statistics: Statistics::default(),
        is_starved: false,
    };
    if queue.completions.size == 0 && queue.rings[0].size != 0 {
        return Err(Fault::Setup("a queue has no completion ring"));
    }
    queue.completions.clear(mem)?;
    mem.write_obj(0u64, at(descriptor, offset_of!(QueueDescriptor, status)))?;
    if is_transmit {
        // Workers do not poll, so the driver must ring for every frame.
        let threshold = offset_of!(QueueDescriptor, transmit_threshold);
        mem.write_obj(1u32, at(descriptor, threshold))?;
    }
    Ok(queue)
}

fn interrupt(index: u8) -> Result<u8, Fault> {
    let exists = u16::from(index) < VECTORS;
    let missing = Fault::Setup("an interrupt does not exist");
    exists.then_some(index).ok_or(missing)
}
