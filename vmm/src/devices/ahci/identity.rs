//! The identify data of CD-ROM drives (ATA/ATAPI-7 §6.17) and of disks (ACS-2 §7.17.7).

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, transmute};

use super::ata::{DiskSettings, HEADS, MULTIPLE, SECTORS_PER_TRACK};
use super::ncq::DEPTH;
use crate::config::DiskIdentity;
use crate::devices::common::disk_limits::pad;
use crate::disk::Blocks;

const BYTES: usize = 512;
const CYLINDERS_MAX: u64 = 16_383;
/// Marks words 50, 83, 84, 87 and 106 as valid.
const VALID: u16 = 1 << 14;

/// The data of IDENTIFY DEVICE and IDENTIFY PACKET DEVICE.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct IdentifyData {
    general: U16,
    cylinders: U16,
    _unused0: [u8; 2],
    heads: U16,
    _unused1: [u8; 4],
    sectors_per_track: U16,
    _unused2: [u8; 6],
    serial: [u8; 20],
    _unused3: [u8; 6],
    firmware: [u8; 8],
    model: [u8; 40],
    multiple_max: U16,
    _unused4: [u8; 2],
    capabilities: [U16; 2],
    _unused5: [u8; 4],
    validity: U16,
    current_geometry: [U16; 3],
    chs_sectors: U32,
    multiple: U16,
    lba28_sectors: U32,
    _unused6: [u8; 2],
    multiword_dma: U16,
    pio_modes: U16,
    cycle_times_ns: [U16; 4],
    _unused7: [u8; 12],
    queue_depth: U16,
    sata_capabilities: U16,
    _unused8: [u8; 6],
    major_version: U16,
    _unused9: [u8; 2],
    supported: [U16; 3],
    enabled: [U16; 3],
    ultra_dma: U16,
    _unused10: [u8; 22],
    lba48_sectors: U64,
    _unused11: [u8; 2],
    trim_blocks_max: U16,
    sector_size: U16,
    _unused12: [u8; 2],
    wwn: [u8; 8],
    _unused13: [u8; 10],
    logical_sector_words: U32,
    _unused14: [u8; 100],
    data_set_management: U16,
    _unused15: [u8; 170],
    signature: u8,
    checksum: u8,
}

const _: () = assert!(size_of::<IdentifyData>() == BYTES);

impl IdentifyData {
    /// The fields that drives and disks have in common.
    fn new(serial: &str, model: &str) -> Self {
        Self {
            serial: ata_string(serial),
            firmware: ata_string("1.0"),
            model: ata_string(model),
            // DMA, LBA and IORDY.
            capabilities: [1 << 8 | 1 << 9 | 1 << 11, 0].map(U16::new),
            // Multiword DMA 0 to 2, PIO 3 and 4, and Ultra DMA 0 to 5 with 5 selected.
            multiword_dma: U16::new(7),
            pio_modes: U16::new(3),
            cycle_times_ns: [U16::new(120); 4],
            ultra_dma: U16::new(0x3f | 1 << 13),
            // First-generation Serial ATA.
            sata_capabilities: U16::new(1 << 1),
            ..Self::new_zeroed()
        }
    }
}

/// The IDENTIFY PACKET DEVICE data of drive `number`.
pub fn identify(number: usize) -> [u8; BYTES] {
    /// NOP, DEVICE RESET and PACKET.
    const COMMANDS: u16 = 1 << 14 | 1 << 9 | 1 << 4;
    let data = IdentifyData {
        // A removable CD-ROM drive with packets of twelve bytes.
        general: U16::new(2 << 14 | 5 << 8 | 1 << 7 | 2 << 5),
        // Words 64 to 70 and 88.
        validity: U16::new(0b110),
        // ATA/ATAPI-4 to -7.
        major_version: U16::new(0xf0),
        supported: [COMMANDS, VALID, VALID].map(U16::new),
        enabled: [COMMANDS, 0, VALID].map(U16::new),
        ..IdentifyData::new(&format!("LQX-CD-{number}"), "limiquantix CD-ROM")
    };
    transmute!(data)
}

impl DiskSettings {
    /// The IDENTIFY DEVICE data. The fields of `identity` replace the defaults.
    pub fn identify(
        &self,
        serial: &str,
        identity: &DiskIdentity,
        blocks: Blocks,
        ncq: bool,
    ) -> [u8; BYTES] {
        /// Power management, look-ahead and NOP.
        const FEATURES: u16 = 1 << 3 | 1 << 6 | 1 << 14;
        const WRITE_CACHE: u16 = 1 << 5;
        /// 48-bit addresses, FLUSH CACHE and FLUSH CACHE EXT.
        const COMMANDS: u16 = 1 << 10 | 1 << 12 | 1 << 13;
        const FUA: u16 = 1 << 6;

        let serial = own_or(&identity.serial, serial);
        let model = own_or(&identity.product, "limiquantix SATA disk");
        let wwn = <[u8; 8]>::try_from(identity.wwn.as_slice()).ok();
        let cylinders = (self.sectors / (HEADS * SECTORS_PER_TRACK)).clamp(1, CYLINDERS_MAX);
        let geometry = [cylinders, HEADS, SECTORS_PER_TRACK].map(|it| U16::new(it as u16));
        let cache = if self.write_through { 0 } else { WRITE_CACHE };
        // Queuing needs general purpose logging for its error log.
        let extensions = VALID | FUA | u16::from(ncq) << 5 | u16::from(wwn.is_some()) << 8;
        let mut data = IdentifyData {
            // A fixed disk.
            general: U16::new(1 << 6),
            cylinders: geometry[0],
            heads: geometry[1],
            sectors_per_track: geometry[2],
            multiple_max: U16::new(0x8000 | MULTIPLE),
            // Words 54 to 58, 64 to 70 and 88.
            validity: U16::new(0b111),
            current_geometry: geometry,
            chs_sectors: U32::new((cylinders * HEADS * SECTORS_PER_TRACK) as u32),
            multiple: U16::new(0x100 | MULTIPLE),
            lba28_sectors: U32::new(self.sectors.min((1 << 28) - 1) as u32),
            // ATA/ATAPI-4 to ATA8-ACS.
            major_version: U16::new(0x1f0),
            supported: [FEATURES | WRITE_CACHE, VALID | COMMANDS, extensions].map(U16::new),
            enabled: [FEATURES | cache, COMMANDS, extensions].map(U16::new),
            lba48_sectors: U64::new(self.sectors.min((1 << 48) - 1)),
            trim_blocks_max: U16::new(1),
            sector_size: U16::new(VALID),
            wwn: swap_pairs(wwn.unwrap_or_default()),
            data_set_management: U16::new(1),
            signature: 0xa5,
            ..IdentifyData::new(serial, model)
        };
        data.capabilities[1].set(VALID);
        if blocks.logical > 512 {
            data.sector_size |= U16::new(1 << 12);
            data.logical_sector_words.set(blocks.logical / 2);
        }
        if blocks.physical > blocks.logical {
            let exponent = (blocks.physical / blocks.logical).ilog2().min(15) as u16;
            data.sector_size |= U16::new(1 << 13 | exponent);
        }
        if ncq {
            data.queue_depth.set(DEPTH as u16 - 1);
            data.sata_capabilities |= U16::new(1 << 8);
        }
        data.checksum = checksum(data.as_bytes());
        transmute!(data)
    }
}

/// The byte that makes the sum of `bytes` zero.
pub(super) fn checksum(bytes: &[u8]) -> u8 {
    bytes.iter().fold(0, |sum, byte| sum.wrapping_sub(*byte))
}

fn own_or<'a>(own: &'a str, default: &'a str) -> &'a str {
    if own.is_empty() { default } else { own }
}

/// Pads `text` with spaces. Each word of an ATA string has its first character in the high byte.
fn ata_string<const N: usize>(text: &str) -> [u8; N] {
    let mut bytes = [0; N];
    pad(&mut bytes, text);
    swap_pairs(bytes)
}

fn swap_pairs<const N: usize>(bytes: [u8; N]) -> [u8; N] {
    std::array::from_fn(|index| bytes[index ^ 1])
}

#[cfg(test)]
mod tests;
