//! What a guest has reported as synced, and the checks that none of it is lost.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};

use super::Verifier;
use super::format::{self, JOURNAL_BYTES, JOURNAL_SECTOR, SECTOR};

/// The pause between two records.
const INTERVAL: Duration = Duration::from_millis(400);

/// Follows the journal on one disk across boots.
#[derive(Debug, Clone, Copy)]
pub struct Journal {
    disk: u64,
    /// The boot that has written the last record, or 0 for a new disk.
    boot: u64,
    synced: u64,
}

impl Journal {
    /// A journal for a disk that is blank from 1 to 3 MiB.
    pub fn on_disk(disk: u64) -> Self {
        Self {
            disk,
            boot: 0,
            synced: 0,
        }
    }

    /// The last record that the guest is known to have synced.
    pub fn synced(&self) -> u64 {
        self.synced
    }

    /// Checks that a new boot finds every synced record, and has it write more.
    pub async fn resume(&mut self, guest: &mut Verifier) -> Result<()> {
        let booted = guest.status().await?.boot;
        ensure!(booted != self.boot, "the guest has not rebooted");
        let [boot, number] = guest.start_journal(self.disk, INTERVAL).await?;
        self.check_last(boot, number)?;
        self.boot = booted;
        self.advances(guest).await
    }

    /// Waits for another synced record. Fails if the guest has rebooted or seen an I/O error.
    pub async fn advances(&mut self, guest: &mut Verifier) -> Result<()> {
        let before = guest.status().await?;
        ensure!(before.boot == self.boot, "the guest has rebooted");
        ensure!(before.synced >= self.synced, "{self:?} is now {before:?}");
        let after = guest.wait_until(|it| it.synced > before.synced).await?;
        self.synced = after.synced;
        Ok(())
    }

    /// Also has the guest check all records, which shows a late write of an earlier boot.
    pub async fn verify(&mut self, guest: &mut Verifier) -> Result<()> {
        self.advances(guest).await?;
        guest.verify().await
    }

    /// Also checks the records in a copy of the disk that `read` takes from the storage server.
    pub async fn verify_on_server(
        &mut self,
        guest: &mut Verifier,
        read: impl FnOnce() -> Result<Vec<u8>>,
    ) -> Result<()> {
        self.verify(guest).await?;
        // A copy of a changing journal could have a gap.
        guest.pause().await?;
        self.synced = guest.status().await?.synced;
        self.check_disk(&read()?)?;
        guest.start_journal(self.disk, INTERVAL).await.map(drop)
    }

    /// Checks that the contents of a disk include every synced record, from one writer at a time.
    pub fn check_disk(&self, disk: &[u8]) -> Result<()> {
        let start = JOURNAL_SECTOR as usize * SECTOR;
        let records = disk.get(start..start + JOURNAL_BYTES);
        let last = format::last_record(records.context("the disk is too small")?);
        let last = last.map_err(|damage| anyhow!("the journal is damaged: {damage:?}"))?;
        self.check_last(last.boot, last.number)
    }

    fn check_last(&self, boot: u64, number: u64) -> Result<()> {
        ensure!(
            boot == self.boot && number >= self.synced,
            "the last record is {number} of boot {boot}, but {self:?} was synced"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::format::{Damage, RECORDS, Record};
    use super::*;

    struct Disk(Vec<u8>);

    impl Disk {
        fn new() -> Self {
            Self(vec![0; JOURNAL_SECTOR as usize * SECTOR + JOURNAL_BYTES])
        }

        fn sector(&mut self, record: Record) -> &mut [u8] {
            &mut self.0[record.sector() as usize * SECTOR..][..SECTOR]
        }

        /// Has `boot` write `count` records after `last`, and returns its last one.
        fn append(&mut self, last: Record, boot: u64, count: u64) -> Record {
            (0..count).fold(last, |last, _| {
                let record = last.next(boot);
                record.encode(self.sector(record));
                record
            })
        }

        fn last(&self) -> Result<Record, Damage> {
            format::last_record(&self.0[JOURNAL_SECTOR as usize * SECTOR..])
        }
    }

    #[test]
    fn lost_damaged_and_interleaved_records_are_noticed() {
        for count in [3, RECORDS + 3] {
            let mut disk = Disk::new();
            assert_eq!(disk.last(), Ok(Record::default()));
            let old = disk.append(Record::default(), 1, count);
            let before = Disk(disk.0.clone());
            let new = disk.append(old, 2, 3);
            assert_eq!(disk.last(), Ok(new));

            let mut late = Disk(disk.0.clone());
            late.append(old, 1, 1);
            assert_eq!(late.last(), Err(Damage::TwoWriters(count + 2)));
            let mut lost = before;
            new.encode(lost.sector(new));
            assert_eq!(lost.last(), Err(Damage::Lost(count + 1)));
            disk.sector(new)[100] ^= 1;
            assert_eq!(disk.last(), Err(Damage::Sector(new.sector())));
        }
    }

    #[test]
    fn a_journal_must_end_with_the_last_writers_synced_records() {
        let mut disk = Disk::new();
        disk.append(Record::default(), 7, 5);
        let check = |boot, synced| {
            let journal = Journal {
                disk: 0,
                boot,
                synced,
            };
            journal.check_disk(&disk.0).is_ok()
        };
        let verdicts = [check(7, 4), check(7, 5), check(7, 6), check(8, 5)];
        assert_eq!(verdicts, [true, true, false, false]);
    }
}
