//! The ATA command set of a disk (ACS-2 §7): decodes commands into requests.

use serde::{Deserialize, Serialize};

use super::layout::HostFis;
use super::ncq::WRITE_QUEUED;
use crate::disk::Access;

/// The geometry for CHS addresses.
pub(super) const HEADS: u64 = 16;
pub(super) const SECTORS_PER_TRACK: u64 = 63;
/// Sectors per block of READ MULTIPLE and WRITE MULTIPLE.
pub(super) const MULTIPLE: u16 = 16;
/// In the device register: the address is an LBA.
const LBA_MODE: u8 = 1 << 6;
/// In the device register of a queued command: forced unit access.
const FORCED: u8 = 1 << 7;
/// The size of a TRIM command's list of ranges.
pub const TRIM_BYTES: usize = 512;

/// Error register: the command is not supported or not allowed.
const ABORTED: u8 = 0x04;
/// Error register: the address is beyond the disk.
const ID_NOT_FOUND: u8 = 0x10;

/// The guest-visible state of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskSettings {
    /// The capacity at power-on. It stays when the volume grows: ATA cannot announce a new
    /// capacity, and Linux disables a disk whose capacity has changed.
    pub sectors: u64,
    /// The guest has disabled the write cache.
    pub write_through: bool,
}

/// A range of logical sectors within the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sectors {
    pub first: u64,
    pub count: u64,
}

/// A decoded command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    Read {
        sectors: Sectors,
        pio: bool,
    },
    Write {
        sectors: Sectors,
        durable: bool,
    },
    Trim,
    Flush,
    Identify,
    /// Reads the first page of the log directory, or of the queued error log.
    ReadLog {
        errors: bool,
    },
    Diagnose,
    SetWriteThrough(bool),
    /// Succeeds without any effect, with this value in the count register.
    Acknowledge(u8),
}

impl DiskSettings {
    /// Decodes a register FIS. The error is the value of the error register.
    pub(super) fn decode(&self, fis: &HostFis, access: Access, ncq: bool) -> Result<Request, u8> {
        let (command, features, count) = (fis.command, fis.features, fis.count);
        let writable = match access {
            Access::ReadWrite => Ok(()),
            Access::ReadOnly => Err(ABORTED),
        };
        let read = |sectors, pio| Request::Read { sectors, pio };
        let write = |sectors, forced: bool| {
            let durable = forced || self.write_through;
            writable.map(|()| Request::Write { sectors, durable })
        };
        Ok(match command {
            // READ SECTORS and READ MULTIPLE, then their EXT forms; READ DMA and its EXT form.
            0x20 | 0x21 | 0xc4 => read(self.address28(fis)?, true),
            0x24 | 0x29 => read(self.address48(fis)?, true),
            0xc8 | 0xc9 => read(self.address28(fis)?, false),
            0x25 => read(self.address48(fis)?, false),
            // WRITE SECTORS, MULTIPLE and DMA; their EXT forms; their FUA EXT forms.
            0x30 | 0x31 | 0xc5 | 0xca | 0xcb => write(self.address28(fis)?, false)?,
            0x34 | 0x39 | 0x35 => write(self.address48(fis)?, false)?,
            0xce | 0x3d => write(self.address48(fis)?, true)?,
            // READ VERIFY SECTORS and its EXT form.
            0x40 | 0x41 => self.address28(fis).map(|_| Request::Acknowledge(0))?,
            0x42 => self.address48(fis).map(|_| Request::Acknowledge(0))?,
            // DATA SET MANAGEMENT with TRIM and one block of ranges.
            0x06 if features & 1 != 0 && (count, fis.count_high) == (1, 0) => {
                writable.map(|()| Request::Trim)?
            }
            // FLUSH CACHE and its EXT form; STANDBY IMMEDIATE, STANDBY and SLEEP flush too.
            0xe7 | 0xea | 0xe0 | 0xe2 | 0xe6 => Request::Flush,
            0xec => Request::Identify,
            // READ LOG EXT, for the only page of the two logs.
            0x2f if ncq
                && matches!(fis.lba[0], 0 | 0x10)
                && [count, fis.count_high, fis.lba[1], fis.lba_high[1]] == [1, 0, 0, 0] =>
            {
                Request::ReadLog {
                    errors: fis.lba[0] != 0,
                }
            }
            0x90 => Request::Diagnose,
            // SET FEATURES: the write cache; transfer mode, look-ahead and power-on defaults.
            0xef => match features {
                0x02 => Request::SetWriteThrough(false),
                0x82 => Request::SetWriteThrough(true),
                0x03 | 0x55 | 0xaa | 0x66 | 0xcc => Request::Acknowledge(0),
                _ => return Err(ABORTED),
            },
            // CHECK POWER MODE: active.
            0xe5 => Request::Acknowledge(0xff),
            // RECALIBRATE, SEEK, IDLE IMMEDIATE, IDLE.
            0x10 | 0x70 | 0xe1 | 0xe3 => Request::Acknowledge(0),
            // SET MULTIPLE MODE. AHCI hides the block size from the driver.
            0xc6 if u16::from(count) <= MULTIPLE => Request::Acknowledge(0),
            // INITIALIZE DEVICE PARAMETERS, for the only geometry.
            0x91 if (u64::from(fis.device & 0xf) + 1, count.into())
                == (HEADS, SECTORS_PER_TRACK) =>
            {
                Request::Acknowledge(0)
            }
            _ => return Err(ABORTED),
        })
    }

    /// Decodes a queued read or write: its sectors, and whether a flush has to follow.
    pub(super) fn decode_queued(
        &self,
        fis: &HostFis,
        access: Access,
    ) -> Result<(Sectors, bool), u8> {
        let writes = fis.command == WRITE_QUEUED;
        if writes && access == Access::ReadOnly {
            return Err(ABORTED);
        }
        // The count register holds the tag, so the count is in the features register.
        let sectors = self.range48(fis, [fis.features, fis.features_high])?;
        Ok((
            sectors,
            writes && (fis.device & FORCED != 0 || self.write_through),
        ))
    }

    /// The ranges in the data of a TRIM command, if all of them are within the disk.
    pub fn trim_ranges(&self, data: &[u8; TRIM_BYTES]) -> Result<Vec<Sectors>, u8> {
        let entries = data.as_chunks().0.iter().map(|it| u64::from_le_bytes(*it));
        let used = entries.filter(|entry| entry >> 48 != 0);
        used.map(|entry| self.within(entry & ((1 << 48) - 1), entry >> 48))
            .collect()
    }

    fn address28(&self, fis: &HostFis) -> Result<Sectors, u8> {
        let ([low, middle, high], top) = (fis.lba.map(u64::from), u64::from(fis.device & 0xf));
        let first = if fis.device & LBA_MODE != 0 {
            top << 24 | high << 16 | middle << 8 | low
        } else if (1..=SECTORS_PER_TRACK).contains(&low) {
            ((high << 8 | middle) * HEADS + top) * SECTORS_PER_TRACK + low - 1
        } else {
            return Err(ID_NOT_FOUND);
        };
        match fis.count {
            0 => self.within(first, 1 << 8),
            count => self.within(first, count.into()),
        }
    }

    fn address48(&self, fis: &HostFis) -> Result<Sectors, u8> {
        self.range48(fis, [fis.count, fis.count_high])
    }

    fn range48(&self, fis: &HostFis, count: [u8; 2]) -> Result<Sectors, u8> {
        let ([a, b, c], [d, e, f]) = (fis.lba, fis.lba_high);
        let first = u64::from_le_bytes([a, b, c, d, e, f, 0, 0]);
        match u16::from_le_bytes(count) {
            0 => self.within(first, 1 << 16),
            count => self.within(first, count.into()),
        }
    }

    fn within(&self, first: u64, count: u64) -> Result<Sectors, u8> {
        match first + count <= self.sectors {
            true => Ok(Sectors { first, count }),
            false => Err(ID_NOT_FOUND),
        }
    }
}
