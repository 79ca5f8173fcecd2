//! The data that the Identify command returns (NVMe 1.4 §5.15.2).

mod layout;

use zerocopy::little_endian::{U16, U32, U64, U128};
use zerocopy::{FromZeros, transmute};

use self::layout::{Controller, Descriptors, Namespace};
use super::registers::VERSION;
use crate::config::DiskIdentity;
use crate::devices::common::disk_limits::{Limits, SERIAL_LEN, pad};
use crate::disk::{Access, Blocks};

/// The size of each Identify data structure.
pub const BYTES: usize = 4096;
/// The ID of the only namespace.
pub const NAMESPACE: u32 = 1;
/// The most bytes that one command transfers.
pub const DATA_MAX: u64 = 4096 << MDTS;
const MDTS: u8 = 8;
/// Asynchronous event requests that can be outstanding.
pub const EVENT_REQUESTS_MAX: usize = 4;
/// The reported temperature: 27 °C.
pub const TEMPERATURE_KELVIN: u16 = 300;
/// The default threshold for temperature warnings.
pub const WARNING_KELVIN: u16 = 343;
/// The firmware revision.
pub const FIRMWARE: &[u8; 8] = b"1       ";

/// virtio's PCI vendor ID, whose device IDs from 0x10f0 on are free for other uses.
pub const VENDOR: u16 = 0x1af4;
/// The PCI device ID.
pub const DEVICE: u16 = 0x10f0;

const MODEL: &str = "limiquantix NVMe disk";

/// A disk's identifiers and block sizes.
#[derive(Debug, Clone)]
pub struct Identity {
    /// Padded with blanks.
    serial: [u8; SERIAL_LEN],
    model: String,
    /// An EUI-64 or an NGUID, or empty.
    wwn: Vec<u8>,
    /// Stable for a disk, and unique within its VM.
    uuid: [u8; 16],
    blocks: Blocks,
}

impl Identity {
    /// The default identity of the disk `id`.
    pub fn new(id: &str, serial: &str, blocks: Blocks) -> Self {
        let mut padded = [b' '; SERIAL_LEN];
        for (to, from) in padded.iter_mut().zip(serial.bytes()) {
            *to = if matches!(from, 0x20..=0x7e) {
                from
            } else {
                b'?'
            };
        }
        Self {
            serial: padded,
            model: MODEL.to_owned(),
            wwn: Vec::new(),
            uuid: uuid_of(id, serial),
            blocks,
        }
    }

    /// Replaces the names that `identity` has. The subsystem keeps its own name, so that disks can
    /// share a serial number.
    pub(crate) fn with(mut self, identity: &DiskIdentity) -> Self {
        if !identity.serial.is_empty() {
            pad(&mut self.serial, &identity.serial);
        }
        if !identity.product.is_empty() {
            self.model.clone_from(&identity.product);
        }
        self.wwn.clone_from(&identity.wwn);
        self
    }

    /// The Identify Controller data of a disk of `size` bytes. Doorbell buffers must not be offered
    /// while the interrupt pin is in use, because the pin needs every head doorbell.
    pub fn controller(&self, size: u64, offers_doorbell_buffer: bool) -> [u8; BYTES] {
        let mut data = Controller {
            vid: U16::new(VENDOR),
            ssvid: U16::new(VENDOR),
            sn: self.serial,
            fr: *FIRMWARE,
            rab: 6,
            mdts: MDTS,
            ver: U32::new(VERSION),
            // The longest times to resume and to shut down, in microseconds.
            rtd3r: U32::new(1_000_000),
            rtd3e: U32::new(60_000_000),
            // Namespace attribute notices.
            oaes: U32::new(1 << 8),
            // An I/O controller.
            cntrltype: 1,
            oacs: U16::new(u16::from(offers_doorbell_buffer) << 8),
            acl: 3,
            aerl: EVENT_REQUESTS_MAX as u8 - 1,
            // One read-only firmware slot.
            frmw: 0b11,
            // The command effects log, and offsets into log pages.
            lpa: 0b110,
            wctemp: U16::new(WARNING_KELVIN),
            cctemp: U16::new(WARNING_KELVIN + 10),
            tnvmcap: U128::new(size.into()),
            // Queue entries of exactly 64 and 16 bytes.
            sqes: 0x66,
            cqes: 0x44,
            nn: U32::new(NAMESPACE),
            // Dataset Management and Write Zeroes.
            oncs: U16::new(1 << 2 | 1 << 3),
            // A volatile write cache, which a flush of all namespaces also flushes.
            vwc: 0b111,
            ..Controller::new_zeroed()
        };
        pad(&mut data.mn, &self.model);
        let nqn = format!("nqn.2014-08.org.nvmexpress:uuid:{}", hyphenated(&self.uuid));
        data.subnqn[..nqn.len()].copy_from_slice(nqn.as_bytes());
        transmute!(data)
    }

    /// The Identify Namespace data.
    pub fn namespace(&self, limits: &Limits) -> [u8; BYTES] {
        let (blocks, count) = (self.blocks, U64::new(limits.size / limits.block));
        let in_blocks = |bytes: u32| {
            let count = u64::from(bytes) / limits.block;
            U16::new((count.clamp(1, 1 << 16) - 1) as u16)
        };
        let is_optimal_aligned = blocks.optimal.is_multiple_of(blocks.physical.max(1));
        let data = Namespace {
            nsze: count,
            ncap: count,
            nuse: count,
            // The fields from NPWG to NOWS are valid.
            nsfeat: 1 << 4,
            // Write Zeroes can deallocate.
            dlfeat: 1 << 3,
            nvmcap: U128::new(limits.size.into()),
            npwg: in_blocks(blocks.physical),
            npwa: in_blocks(blocks.physical),
            npdg: in_blocks(blocks.discard),
            npda: in_blocks(blocks.discard),
            nows: in_blocks(if is_optimal_aligned {
                blocks.optimal
            } else {
                0
            }),
            nsattr: u8::from(limits.access == Access::ReadOnly),
            nguid: self.wwn.as_slice().try_into().unwrap_or([0; 16]),
            eui64: self.wwn.as_slice().try_into().unwrap_or([0; 8]),
            lbaf0_lbads: limits.block.trailing_zeros() as u8,
            ..Namespace::new_zeroed()
        };
        transmute!(data)
    }

    /// The namespace's identifier: its WWN, or else a UUID. Linux would prefer the UUID to a WWN.
    pub fn descriptors(&self) -> [u8; BYTES] {
        let (kind, name) = match self.wwn.len() {
            8 => (1, &self.wwn[..]),
            16 => (2, &self.wwn[..]),
            _ => (3, &self.uuid[..]),
        };
        let mut data = Descriptors::new_zeroed();
        (data.nidt, data.nidl) = (kind, name.len() as u8);
        data.nid[..name.len()].copy_from_slice(name);
        transmute!(data)
    }
}

/// A namespace list that is empty, or holds the only namespace.
pub fn namespace_list(is_listed: bool) -> [u8; BYTES] {
    let mut list = [U32::ZERO; BYTES / 4];
    list[0] = U32::new(if is_listed { NAMESPACE } else { 0 });
    transmute!(list)
}

/// A version 8 UUID (RFC 9562 §5.8) from two FNV-1a hashes of the disk's ID and serial number.
fn uuid_of(id: &str, serial: &str) -> [u8; 16] {
    let hash = |basis: u64| {
        let bytes = id.bytes().chain([0]).chain(serial.bytes());
        bytes.fold(basis, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
        })
    };
    let halves = [hash(0xcbf2_9ce4_8422_2325), hash(0x8422_2325_cbf2_9ce4)];
    let mut uuid = [0; 16];
    for (to, half) in uuid.chunks_exact_mut(8).zip(halves) {
        to.copy_from_slice(&half.to_be_bytes());
    }
    uuid[6] = uuid[6] & 0x0f | 0x80;
    uuid[8] = uuid[8] & 0x3f | 0x80;
    uuid
}

fn hyphenated(uuid: &[u8; 16]) -> String {
    let groups = [0..4, 4..6, 6..8, 8..10, 10..16];
    groups.map(|group| hex::encode(&uuid[group])).join("-")
}

#[cfg(test)]
mod tests;
