//! What the guest writes to its two disks, and what a recovered copy must hold.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use api::client::Client;
use serde_json::{from_value, json};
use testbed::guest::start;
use testbed::lab::NETWORK;
use testbed::verifier::{self, MIB, Status, Verifier, stamp};

use super::site::POOL;
use super::{VM, WAIT};

/// The sector that is written at shutdown. Nothing else changes its chunk.
const MARK: u64 = 0;
/// The sectors that are written once.
const BASE: Range<u64> = 4 * MIB..8 * MIB;
/// The sectors that are rewritten before each point.
const CHANGE: Range<u64> = 8 * MIB..10 * MIB;
/// The size of [`CHANGE`] on both disks.
pub const CHANGE_BYTES: u64 = 4 << 20;
/// A change, and two chunks of each journal.
pub const INCREMENT_BYTES_MAX: u64 = CHANGE_BYTES + (4 << 20);
/// The pause between records while no point is being taken.
const SLOW: Duration = Duration::from_secs(1);

/// What is known about the moment that a copy must hold.
#[derive(Debug)]
pub struct Moment {
    boot: u64,
    /// The first disk's last record is one of these.
    pub records: Range<u64>,
    /// The text in [`CHANGE`].
    change: &'static str,
}

pub struct Guest(Verifier);

impl Guest {
    /// Starts the VM with a local disk, a disk on LVM, a NIC and a TPM.
    pub async fn create(api: &Client) -> Result<Self> {
        let mut vm = verifier::vm(VM)?;
        for (name, pool) in [("system", None), ("data", Some(POOL))] {
            let volume = from_value(json!({"name": name, "size": 16, "pool": pool}))?;
            let task = api.volume_create(&volume).await?.task;
            api.task_wait(task, WAIT).await?;
            vm.disks.push(from_value(json!({"volume": name}))?);
        }
        vm.nics.push(from_value(json!({"network": NETWORK}))?);
        (vm.tpm, vm.autostart) = (Some(true), true);
        start(api, &vm).await?;
        let mut guest = Self(Verifier::open(api, VM).await?);
        guest.0.store_in_tpm().await?;
        guest.write(BASE, "base").await?;
        guest.write(CHANGE, "first").await?;
        guest.0.start_lockstep(SLOW).await?;
        Ok(guest)
    }

    /// Checks that a VM has booted from `moment` on both disks, and has it continue the journals.
    pub async fn recovered(api: &Client, vm: &str, moment: &Moment) -> Result<Self> {
        let mut guest = Self(Verifier::open(api, vm).await?);
        let [boot, record, _] = guest.0.start_lockstep(SLOW).await?;
        let found = format!("`{vm}` has record {record} of boot {boot}");
        let is_expected = boot == moment.boot && moment.records.contains(&record);
        ensure!(is_expected, "{found}, outside {moment:?}");
        println!("{found}, within {moment:?}");
        guest.expect(BASE, "base").await?;
        guest.expect_change(moment).await?;
        guest.0.check_tpm().await?;
        guest.advances().await?;
        Ok(guest)
    }

    /// Rewrites [`CHANGE`], and returns a moment that is not earlier than now. The guest then
    /// writes without a pause, because idle disks would match even if they were captured apart.
    pub async fn change(&mut self, text: &'static str) -> Result<Moment> {
        self.write(CHANGE, text).await?;
        self.0.start_lockstep(Duration::ZERO).await?;
        let status = self.advances().await?;
        Ok(Moment {
            boot: status.boot,
            records: status.synced..u64::MAX,
            change: text,
        })
    }

    /// Notes that `moment` has passed, and slows the guest down.
    pub async fn end_moment(&mut self, mut moment: Moment) -> Result<Moment> {
        moment.records.end = self.advances().await?.synced + 1;
        self.0.start_lockstep(SLOW).await?;
        Ok(moment)
    }

    /// Waits for another synced record.
    pub async fn advances(&mut self) -> Result<Status> {
        let before = self.0.status().await?.synced;
        self.0.wait_until(|it| it.synced > before).await
    }

    pub async fn expect_change(&mut self, moment: &Moment) -> Result<()> {
        self.expect(CHANGE, moment.change).await
    }

    pub async fn overwrite_base(&mut self) -> Result<()> {
        self.write(BASE.start..BASE.start + 8, "test").await
    }

    /// The guest continues to write until its shutdown, but slowly.
    pub async fn mark_shutdown(&mut self) -> Result<()> {
        self.0.start_lockstep(SLOW).await?;
        self.0.mark_shutdown(MARK).await
    }

    /// Checks that both disks have the previous boot's very last write, and all of its records.
    pub async fn expect_shutdown_mark(&mut self) -> Result<()> {
        let [_, first, second] = self.0.start_lockstep(SLOW).await?;
        for (disk, record) in [(0, first), (1, second)] {
            self.0.expect(disk, MARK..MARK + 1, record).await?;
        }
        Ok(())
    }

    async fn write(&mut self, range: Range<u64>, text: &str) -> Result<()> {
        for (disk, stamp) in stamps(text) {
            self.0.write(disk, range.clone(), stamp).await?;
        }
        Ok(())
    }

    async fn expect(&mut self, range: Range<u64>, text: &str) -> Result<()> {
        for (disk, stamp) in stamps(text) {
            self.0.expect(disk, range.clone(), stamp).await?;
        }
        Ok(())
    }
}

/// Each disk has its own stamp, which exposes swapped disks and prevents deduplication.
fn stamps(text: &str) -> [(u64, u64); 2] {
    [0, 1].map(|disk| (disk, stamp(&format!("{disk}{text}"))))
}
