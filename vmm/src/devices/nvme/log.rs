//! Log pages (NVMe 1.4 §5.14.1).

use zerocopy::little_endian::{U16, U32, U128};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

use super::identify::{self, BYTES, FIRMWARE, TEMPERATURE_KELVIN};
use super::{admin, io};
use crate::devices::common::disk_metrics::BlockCounters;

const ERRORS: u8 = 0x01;
const HEALTH: u8 = 0x02;
const FIRMWARE_SLOTS: u8 = 0x03;
/// The Changed Namespace List.
pub const CHANGED: u8 = 0x04;
const EFFECTS: u8 = 0x05;

/// The state that the pages report.
pub struct LogInputs<'a> {
    /// The disk's counters.
    pub counters: &'a BlockCounters,
    /// The temperature is beyond its threshold.
    pub warned: bool,
    /// The namespace has changed since the page was read.
    pub changed: bool,
}

/// SMART / Health Information (§5.14.1.2).
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct HealthLog {
    critical_warning: u8,
    temperature: U16,
    available_spare: u8,
    spare_threshold: u8,
    _unused0: [u8; 27],
    units_read: U128,
    units_written: U128,
    reads: U128,
    writes: U128,
    _unused1: [u8; 64],
    media_errors: U128,
    _unused2: [u8; 336],
}

const _: () = assert!(size_of::<HealthLog>() == 512);

/// Firmware Slot Information (§5.14.1.3).
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct FirmwareLog {
    active_slot: u8,
    _unused0: [u8; 7],
    revision: [u8; 8],
    _unused1: [u8; 496],
}

const _: () = assert!(size_of::<FirmwareLog>() == 512);

/// Commands Supported and Effects, by opcode (§5.14.1.5).
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct EffectsLog {
    admin: [U32; 256],
    io: [U32; 256],
    _unused0: [u8; 2048],
}

const _: () = assert!(size_of::<EffectsLog>() == 4096);

/// Writes the log page `number` to `page`. Returns its length, or `None` if it does not exist.
pub fn page(number: u8, inputs: &LogInputs<'_>, page: &mut [u8; BYTES]) -> Option<usize> {
    let mut put = |log: &[u8]| {
        page[..log.len()].copy_from_slice(log);
        Some(log.len())
    };
    match number {
        // One empty entry. Errors are reported by the host's metrics.
        ERRORS => put(&[0; 64]),
        HEALTH => put(health(inputs).as_bytes()),
        FIRMWARE_SLOTS => {
            let mut log = FirmwareLog::new_zeroed();
            (log.active_slot, log.revision) = (1, *FIRMWARE);
            put(log.as_bytes())
        }
        CHANGED => put(&identify::namespace_list(inputs.changed)),
        EFFECTS => {
            // Bit 0: the command is supported. Bit 1: it changes the namespace's data.
            let mut log = EffectsLog::new_zeroed();
            for opcode in admin::SUPPORTED {
                log.admin[usize::from(opcode)].set(1);
            }
            for (opcode, writes) in io::SUPPORTED {
                log.io[usize::from(opcode)].set(1 | u32::from(writes) << 1);
            }
            put(log.as_bytes())
        }
        _ => None,
    }
}

fn health(inputs: &LogInputs<'_>) -> HealthLog {
    /// The page counts data in thousands of 512 bytes.
    const UNIT: u64 = 512_000;
    let (counters, wide) = (inputs.counters, |count: u64| U128::new(count.into()));
    HealthLog {
        critical_warning: u8::from(inputs.warned) << 1,
        temperature: U16::new(TEMPERATURE_KELVIN),
        available_spare: 100,
        spare_threshold: 10,
        units_read: wide(counters.read_bytes.get().div_ceil(UNIT)),
        units_written: wide(counters.write_bytes.get().div_ceil(UNIT)),
        reads: wide(counters.reads.get()),
        writes: wide(counters.writes.get()),
        media_errors: wide(counters.errors.get()),
        ..HealthLog::new_zeroed()
    }
}

#[cfg(test)]
mod tests;
