//! The VM of the steps, and everything that its guest has written.
//!
//! From 8 MiB on, its disk holds numbered chunks. On three hosts, the guest also writes a
//! [`Journal`] all the time.

use std::ops::Range;

use anyhow::{Result, ensure};
use api::client::Client;
use api::ids::VolumeId;
use testbed::expect::secs;
use testbed::verifier::{self, Journal, MIB, Verifier};

use super::fixture::{Fixture, VM};

pub const VOLUME: &str = "data";
/// The pool extends a volume of this size in its smallest steps, of 8 MiB.
pub const DISK_MIB: u64 = 64;
pub const FIRST_CHUNK_MIB: u64 = 8;
pub const CHUNK_MIB: u64 = 2;
/// More chunks than a volume can take without being extended.
pub const OVERFLOW: u64 = 7;
/// The stamp of all chunks.
pub const STAMP: u64 = 1;
/// The stamp of writes that must never arrive.
pub const FORBIDDEN: u64 = 2;
/// The sectors at the end of each chunk that [`Guest::check`] reads.
const SAMPLE: u64 = 128;

pub struct Guest {
    pub volume: VolumeId,
    /// How many chunks the guest has written.
    pub chunks: u64,
    pub journal: Option<Journal>,
    has_tpm: bool,
}

/// The sectors of these chunks.
pub fn sectors(chunks: Range<u64>) -> Range<u64> {
    let start = |chunk: u64| (FIRST_CHUNK_MIB + CHUNK_MIB * chunk) * MIB;
    start(chunks.start)..start(chunks.end)
}

/// A new connection to the guest, because a migration closes the old one.
pub async fn open(api: &Client) -> Result<Verifier> {
    Verifier::open(api, VM).await
}

/// Creates the VM on the first host, with the existing volume.
pub async fn create_vm(fixture: &Fixture<'_>, has_tpm: bool) -> Result<()> {
    let mut vm = verifier::vm(VM)?;
    vm.host = Some(fixture.host.name.parse()?);
    vm.tpm = has_tpm.then_some(true);
    fixture.host.api.vm_create(&vm).await?;
    let line = format!("vm disk add {VM} {VOLUME}");
    fixture.host.ok(&line).map(drop)
}

impl Guest {
    /// Creates the volume with these options of `lqx`, and the VM. Waits until the guest is ready.
    pub async fn start(fixture: &Fixture<'_>, options: &str, has_tpm: bool) -> Result<Self> {
        let host = &fixture.host;
        host.ok(&format!(
            "volume create {VOLUME} --size {DISK_MIB}M --from-image seed {options}"
        ))?;
        create_vm(fixture, has_tpm).await?;
        let mut verifier = host.start_vm().await?;
        if has_tpm {
            verifier.store_in_tpm().await?;
        }
        let mut guest = Self {
            volume: host.api.volume_get(VOLUME).await?.id,
            chunks: 0,
            journal: (fixture.hosts.len() > 1).then(|| Journal::on_disk(0)),
            has_tpm,
        };
        guest.has_booted(&host.api).await?;
        fixture.say("the guest is running");
        Ok(guest)
    }

    /// Waits for a booting guest, and checks that it finds what the earlier ones wrote.
    pub async fn has_booted(&mut self, api: &Client) -> Result<()> {
        let mut verifier = open(api).await?;
        if let Some(journal) = &mut self.journal {
            journal.resume(&mut verifier).await?;
        }
        self.check_samples_and_tpm(&mut verifier).await
    }

    /// Checks a sample of each chunk, the journal and the TPM.
    pub async fn check(&mut self, api: &Client) -> Result<()> {
        let mut verifier = open(api).await?;
        if let Some(journal) = &mut self.journal {
            journal.verify(&mut verifier).await?;
        }
        self.check_samples_and_tpm(&mut verifier).await
    }

    async fn check_samples_and_tpm(&self, verifier: &mut Verifier) -> Result<()> {
        for chunk in 0..self.chunks {
            let end = sectors(chunk..chunk + 1).end;
            verifier.expect(0, end - SAMPLE..end, STAMP).await?;
        }
        if self.has_tpm {
            verifier.check_tpm().await?;
        }
        Ok(())
    }

    /// Reads all of these chunks.
    pub async fn verify(&self, api: &Client, chunks: Range<u64>) -> Result<()> {
        open(api).await?.expect(0, sectors(chunks), STAMP).await
    }

    /// The sectors of the next chunks.
    fn next(&self, count: u64) -> Result<Range<u64>> {
        let next = sectors(self.chunks..self.chunks + count);
        ensure!(next.end <= DISK_MIB * MIB, "the disk cannot hold {next:?}");
        Ok(next)
    }

    pub async fn write(&mut self, api: &Client, count: u64) -> Result<()> {
        open(api).await?.write(0, self.next(count)?, STAMP).await?;
        self.chunks += count;
        Ok(())
    }

    /// Writes the last chunk again.
    pub async fn rewrite(&self, api: &Client) -> Result<()> {
        let last = sectors(self.chunks - 1..self.chunks);
        open(api).await?.write(0, last, STAMP).await
    }

    /// Writes until the volume has been extended this many times. Returns its sizes in MiB.
    pub async fn write_past(
        &mut self,
        fixture: &Fixture<'_>,
        extensions: usize,
    ) -> Result<Vec<u64>> {
        let mut sizes = vec![fixture.metadata()?.allocated_mib(self.volume)];
        while sizes.len() <= extensions {
            self.write(&fixture.api(), 1).await?;
            sizes.push(fixture.metadata()?.allocated_mib(self.volume));
            sizes.dedup();
        }
        Ok(sizes)
    }

    /// Starts to write chunks in the background. They count as written after [`Self::finish`].
    pub async fn begin(&self, api: &Client, count: u64) -> Result<()> {
        let next = self.next(count)?;
        open(api).await?.hold(0, next, STAMP, secs(2)).await
    }

    /// Waits for the chunks of [`Self::begin`], which must have met no error, and reads them.
    pub async fn finish(&mut self, api: &Client, count: u64) -> Result<()> {
        let errors = open(api).await?.release().await?;
        ensure!(errors == 0, "the guest saw {errors} I/O errors");
        self.chunks += count;
        self.verify(api, self.chunks - count..self.chunks).await
    }
}
