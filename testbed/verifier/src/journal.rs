//! Synced writes that can be checked after a crash.
//!
//! Step `n` writes a block of data, flushes, writes record `n` and flushes again. So whatever
//! interrupts the guest, the disk holds every block up to its last record. Only the block of the
//! next step may be incomplete.

use core::ops::Range;

use crate::Failure;
use crate::disk::Disk;
use crate::format::{self, JOURNAL_BYTES, JOURNAL_SECTOR, Record, SECTOR};
use crate::link::Link;

/// The data is a ring of blocks that starts at 1 MiB.
const DATA_SECTOR: u64 = 2048;
const BLOCKS: u64 = 32;
const BLOCK_SECTORS: u64 = 32;

pub struct Journal {
    /// The last record that this boot found.
    pub inherited: Record,
    pub last: Record,
}

impl Journal {
    /// Checks what earlier boots have written.
    pub fn open(disk: &mut Disk, link: &mut Link) -> Result<Self, Failure> {
        let last = check(disk, link)?;
        link.status.synced = last.number;
        Ok(Self {
            inherited: last,
            last,
        })
    }

    pub fn step(&mut self, disk: &mut Disk, link: &mut Link) -> Result<(), Failure> {
        let record = self.last.next(link.status.boot);
        disk.fill(link, block(record.number), record.number)?;
        disk.flush(link)?;
        disk.write(link, record.sector(), SECTOR, |it| record.encode(it))?;
        disk.flush(link)?;
        self.last = record;
        link.status.synced = record.number;
        // The next step overwrites the oldest block, which would hide a lost write.
        let Some(oldest @ 1..) = (record.number + 1).checked_sub(BLOCKS) else {
            return Ok(());
        };
        let stamp = disk.stamp(link, block(oldest))?;
        check_block(oldest, Ok(stamp))
    }

    /// Checks that the disk holds exactly what this guest has left there.
    pub fn verify(&self, disk: &mut Disk, link: &mut Link) -> Result<(), Failure> {
        match check(disk, link)? {
            found if found == self.last => Ok(()),
            found => Err(Failure::LastRecord {
                written: self.last,
                found,
            }),
        }
    }
}

fn block(number: u64) -> Range<u64> {
    let start = DATA_SECTOR + number % BLOCKS * BLOCK_SECTORS;
    start..start + BLOCK_SECTORS
}

/// Checks all records and blocks, and returns the last record.
fn check(disk: &mut Disk, link: &mut Link) -> Result<Record, Failure> {
    let records = disk.read(link, JOURNAL_SECTOR, JOURNAL_BYTES)?;
    let last = format::last_record(records).map_err(Failure::Journal)?;
    let length = BLOCK_SECTORS as usize * SECTOR;
    let data = disk.read(link, DATA_SECTOR, BLOCKS as usize * length)?;
    for number in (last.number + 1).saturating_sub(BLOCKS) + 1..=last.number {
        let bytes = &data[(number % BLOCKS) as usize * length..][..length];
        check_block(number, format::stamp(bytes, block(number).start))?;
    }
    Ok(last)
}

fn check_block(expected: u64, found: Result<u64, u64>) -> Result<(), Failure> {
    match found.map_err(Failure::Sector)? {
        found if found == expected => Ok(()),
        found => Err(Failure::Block { expected, found }),
    }
}
