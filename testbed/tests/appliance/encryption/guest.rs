//! A VM with a TPM and one disk, and everything that its guest must read back.

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::volumes::{Volume, VolumeMove};
use serde_json::{from_value, json};
use testbed::guest::start_in_time;
use testbed::verifier::format::SECTOR;
use testbed::verifier::{self, Journal, MIB, Verifier, pattern, stamp};

use super::fixture::Fixture;
use crate::pool_contract::HEAD;
use crate::shared_lun::fixture::{SLOW, poll};

/// Each of these sectors begins with the marker. They are not aligned to a page or a cluster.
pub const MARKED: Range<u64> = 4 * MIB + 3..4 * MIB + 515;
/// Never written, although it shares a cluster with the marker.
const BLANK: Range<u64> = MARKED.end..MARKED.end + 256;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum KeyChange {
    Encrypt,
    Rekey,
    Decrypt,
}

/// A clone of this value describes a snapshot or a copy that is taken afterwards.
#[derive(Clone)]
pub struct Guest {
    pub name: String,
    /// The marker on the disk. [`Self::check`] also leaves it in the guest's memory.
    pub marker: String,
    /// The marker in the TPM.
    pub tpm: Option<String>,
    journal: Journal,
}

/// Creates a VM on the first host.
pub async fn create_vm(fixture: &Fixture<'_>, name: &str, volume: &str) -> Result<()> {
    let mut vm = verifier::vm(name)?;
    vm.host = Some(fixture.host.name.parse()?);
    vm.tpm = Some(true);
    vm.disks = from_value(json!([{"volume": volume}]))?;
    fixture.api.vm_create(&vm).await?;
    Ok(())
}

impl Guest {
    /// Starts a guest on a new volume, and has it write its markers.
    pub async fn create(
        fixture: &mut Fixture<'_>,
        pool: Option<&str>,
        encrypted: bool,
    ) -> Result<Self> {
        let name = fixture.create_volume(pool, encrypted).await?;
        create_vm(fixture, &name, &name).await?;
        let mut guest = Self {
            name,
            marker: String::new(),
            tpm: None,
            journal: Journal::on_disk(0),
        };
        guest.start(&fixture.api).await?;
        guest.mark(fixture).await?;
        Ok(guest)
    }

    /// A VM that is about to get a copy of the disk, and a new TPM.
    pub fn copy(&self, name: String) -> Self {
        Self {
            name,
            tpm: None,
            ..self.clone()
        }
    }

    /// A new connection, because many operations close the old one.
    pub async fn open(&self, api: &Client) -> Result<Verifier> {
        Verifier::open(api, &self.name).await
    }

    pub async fn volume(&self, api: &Client) -> Result<Volume> {
        let disks = api.vm_get(&self.name).await?.disks;
        let id = disks.first().context("no disk")?.volume;
        Ok(api.volume_get(id).await?)
    }

    pub async fn start(&mut self, api: &Client) -> Result<()> {
        start_in_time(api, api.vm_get(&self.name).await?.id).await?;
        self.has_booted(api).await
    }

    /// Checks that a new boot finds all data.
    pub async fn has_booted(&mut self, api: &Client) -> Result<()> {
        let mut verifier = self.open(api).await?;
        let resumed = self.journal.resume(&mut verifier).await;
        resumed.with_context(|| format!("booting `{}`", self.name))?;
        self.read_back(&mut verifier).await
    }

    /// Checks that the guest has not rebooted, still writes, and has all data.
    pub async fn check(&mut self, api: &Client) -> Result<()> {
        let mut verifier = self.open(api).await?;
        self.journal.verify(&mut verifier).await?;
        self.read_back(&mut verifier).await
    }

    async fn read_back(&self, verifier: &mut Verifier) -> Result<()> {
        if let Some(marker) = &self.tpm {
            verifier.expect_tpm(marker).await?;
        }
        verifier.expect(0, HEAD, stamp("image")).await?;
        verifier.expect(0, BLANK, 0).await?;
        verifier.expect(0, MARKED, stamp(&self.marker)).await
    }

    /// Checks a raw image of the disk.
    pub fn check_image(&self, image: &[u8]) -> Result<()> {
        let bytes =
            |it: Range<u64>| image.get(it.start as usize * SECTOR..it.end as usize * SECTOR);
        for (range, text) in [(HEAD, "image"), (MARKED, self.marker.as_str())] {
            let expected = pattern(range.clone(), stamp(text));
            ensure!(
                bytes(range) == Some(&expected[..]),
                "the image lacks {text}"
            );
        }
        let is_blank = bytes(BLANK).is_some_and(|it| it.iter().all(|byte| *byte == 0));
        ensure!(is_blank, "the image has data in unwritten sectors");
        self.journal.check_disk(image)
    }

    /// Writes new secret markers to the disk and the TPM.
    pub async fn mark(&mut self, fixture: &mut Fixture<'_>) -> Result<()> {
        let mut verifier = self.mark_disk(fixture).await?;
        let marker = self.tpm.insert(fixture.secret("TPM"));
        verifier.write_tpm(marker).await
    }

    pub async fn mark_disk(&mut self, fixture: &mut Fixture<'_>) -> Result<Verifier> {
        self.marker = fixture.secret("DSK");
        let mut verifier = self.open(&fixture.api).await?;
        verifier.write(0, MARKED, stamp(&self.marker)).await?;
        Ok(verifier)
    }

    /// Moves the volume within its pool while the guest writes.
    pub async fn change_key(&mut self, api: &Client, change: KeyChange) -> Result<()> {
        let (volume, encrypted) = (self.volume(api).await?, change != KeyChange::Decrypt);
        let request = VolumeMove {
            pool: volume.pool.map(|it| it.to_string().parse()).transpose()?,
            drop_snapshots: true,
            encrypted: Some(encrypted),
            rekey: change == KeyChange::Rekey,
        };
        let task = api.volume_move(volume.id, &request).await?.task;
        api.task_wait(task, SLOW).await.context("moving")?;
        self.has_no_snapshots(api).await?;
        let moved = self.volume(api).await?;
        let is_rewritten = moved.pool == volume.pool && moved.stored_as != volume.stored_as;
        ensure!(moved.encrypted == encrypted && is_rewritten, "{moved:?}");
        self.check(api).await.context("after the move")
    }

    /// The new VM process must inherit the files and their keys.
    pub async fn upgrade(&mut self, api: &Client) -> Result<()> {
        api.vm_renew(&self.name).await.context("live upgrade")?;
        self.check(api).await.context("after a live upgrade")
    }

    pub async fn has_no_snapshots(&self, api: &Client) -> Result<()> {
        poll("the snapshots are deleted", async || {
            let snapshots = api.vm_get(&self.name).await?.snapshots;
            ensure!(snapshots.is_empty(), "{snapshots:?}");
            Ok(())
        })
        .await
    }
}
