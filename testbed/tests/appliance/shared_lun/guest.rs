//! The VM of the steps, and everything that its guest has written.
//!
//! From 8 MiB on, its disk holds numbered chunks of text that the test can compute. On three hosts,
//! the guest also writes the records of a [`Journal`] all the time.

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::ids::VolumeId;
use api::units::Mib;
use api::vms::BootSpec;
use sha2::{Digest, Sha256};
use testbed::guest::{GuestConsole, demonstration};
use testbed::lab::hexadecimal;

use super::fixture::{Fixture, SLOW, VM, poll};
use crate::replicated::journal::Journal;
use crate::vms::{TPM_DEFINE, TPM_READ, TPM_WRITE};

pub const VOLUME: &str = "data";
/// The pool extends a volume of this size in its smallest steps, of 8 MiB.
pub const DISK_MIB: u64 = 64;
pub const FIRST_CHUNK_MIB: u64 = 8;
pub const CHUNK_MIB: u64 = 2;
/// More chunks than a volume can take without being extended.
pub const OVERFLOW: u64 = 7;
/// The bytes at the end of each chunk that [`Guest::check`] reads.
const SAMPLE_LEN: usize = 64 << 10;
/// `chunks FIRST LAST` writes and flushes those chunks. `samples LAST` prints the end of each.
const SCRIPT: [&str; 3] = [
    "chunk() { yes $(seq -s , $((100000 + 1000 * $1)) $((100198 + 1000 * $1))) | dd of=/dev/vda \
     bs=1M seek=$((8 + 2 * $1)) count=2 iflag=fullblock oflag=direct conv=notrunc,fsync status=none; }",
    "chunks() { for c in $(seq $1 $2); do chunk $c || return; done; }",
    "samples() { for c in $(seq 0 $1); do \
     dd if=/dev/vda bs=64k skip=$((159 + 32 * c)) count=1 iflag=direct status=none; done; }",
];

pub struct Guest {
    pub volume: VolumeId,
    /// How many chunks the guest has written.
    pub chunks: u64,
    pub journal: Option<Journal>,
    has_tpm: bool,
}

/// The length of its line is odd, so neighbouring clusters differ.
pub fn chunk(number: u64) -> Vec<u8> {
    let first = 100_000 + 1000 * number;
    let numbers = Vec::from_iter((first..=first + 198).map(|it| it.to_string()));
    let line = numbers.join(",") + "\n";
    let length = (CHUNK_MIB << 20) as usize;
    let mut bytes = line.repeat(length / line.len() + 1).into_bytes();
    bytes.truncate(length);
    bytes
}

pub fn sha256(bytes: &[u8]) -> String {
    hexadecimal(&Sha256::digest(bytes))
}

pub async fn console(api: &Client) -> Result<GuestConsole> {
    poll("the guest's console opens", async || {
        GuestConsole::open(api, api.vm_get(VM).await?.id).await
    })
    .await
}

/// Runs a command in the guest on a new console, because a migration closes the old one.
pub async fn run(api: &Client, command: &str) -> Result<String> {
    console(api).await?.run(command, SLOW).await
}

/// Checks what a command of the guest prints.
pub async fn expect(api: &Client, command: &str, bytes: &[u8]) -> Result<()> {
    let output = run(api, &format!("{command} | sha256sum")).await?;
    let is_right = output.contains(&sha256(bytes));
    ensure!(is_right, "`{command}` read wrong data: {output}");
    Ok(())
}

/// Creates the VM on the first host, with the existing volume.
pub async fn create_vm(fixture: &Fixture<'_>, has_tpm: bool) -> Result<()> {
    let mut vm = demonstration(VM)?;
    vm.host = Some(fixture.host.name.parse()?);
    vm.tpm = has_tpm.then_some(true);
    // These settings shorten a live migration over an emulated link.
    vm.memory = Mib(128);
    vm.migration_downtime_ms = Some(1000);
    if let BootSpec::Kernel { cmdline, .. } = &mut vm.boot {
        cmdline.push_str(" init_on_free=1");
    }
    fixture.host.api.vm_create(&vm).await?;
    let line = format!("vm disk add {VM} {VOLUME}");
    fixture.host.ok(&line).map(drop)
}

impl Guest {
    /// Creates the volume with these options of `lqx`, and the VM. Waits until the guest is ready.
    pub async fn start(fixture: &Fixture<'_>, options: &str, has_tpm: bool) -> Result<Self> {
        let host = &fixture.host;
        // The guest would format a blank disk.
        host.ok(&format!(
            "volume create {VOLUME} --size {DISK_MIB}M --from-image seed {options}"
        ))?;
        create_vm(fixture, has_tpm).await?;
        let mut console = host.start_vm().await?;
        if has_tpm {
            for command in [TPM_DEFINE, TPM_WRITE] {
                console.tpm(command).await?;
            }
        }
        drop(console);
        let mut guest = Self {
            volume: host.api.volume_get(VOLUME).await?.id,
            chunks: 0,
            journal: (fixture.hosts.len() > 1).then(Journal::default),
            has_tpm,
        };
        guest.has_booted(&host.api).await?;
        fixture.say("the guest is running");
        Ok(guest)
    }

    /// Waits for a booting guest, and checks that it finds what the earlier ones wrote.
    pub async fn has_booted(&mut self, api: &Client) -> Result<()> {
        let mut console = console(api).await?;
        console.wait_for(r"LQX-GUEST-READY.*\n", SLOW).await?;
        for definition in SCRIPT {
            console.run(definition, SLOW).await?;
        }
        drop(console);
        if let Some(journal) = &mut self.journal {
            journal.verify_and_resume(api).await?;
        }
        self.check_samples_and_tpm(api).await
    }

    /// Checks a sample of each chunk, the journal and the TPM. Fails if the guest has rebooted.
    pub async fn check(&mut self, api: &Client) -> Result<()> {
        if let Some(journal) = &mut self.journal {
            journal.verify(api).await?;
        }
        self.check_samples_and_tpm(api).await
    }

    async fn check_samples_and_tpm(&self, api: &Client) -> Result<()> {
        if let Some(last) = self.chunks.checked_sub(1) {
            let mut samples = Vec::new();
            for bytes in (0..=last).map(chunk) {
                samples.extend_from_slice(&bytes[bytes.len() - SAMPLE_LEN..]);
            }
            expect(api, &format!("samples {last}"), &samples).await?;
        }
        if self.has_tpm {
            let response = console(api).await?.tpm(TPM_READ).await?;
            ensure!(response.contains(&hexadecimal(b"mine/tpm")), "{response}");
        }
        Ok(())
    }

    /// Reads all of these chunks.
    pub async fn verify(&self, api: &Client, chunks: Range<u64>) -> Result<()> {
        let skip = FIRST_CHUNK_MIB + CHUNK_MIB * chunks.start;
        let count = CHUNK_MIB * (chunks.end - chunks.start);
        let read =
            format!("dd if=/dev/vda bs=1M skip={skip} count={count} iflag=direct status=none");
        expect(api, &read, &chunks.map(chunk).collect::<Vec<_>>().concat()).await
    }

    /// The command that writes the next chunks.
    fn next(&self, count: u64) -> Result<String> {
        let end = self.chunks + count;
        let fits = FIRST_CHUNK_MIB + end * CHUNK_MIB <= DISK_MIB;
        ensure!(fits, "the disk cannot hold {end} chunks");
        Ok(format!("chunks {} {}", self.chunks, end - 1))
    }

    pub async fn write(&mut self, api: &Client, count: u64) -> Result<()> {
        run(api, &self.next(count)?).await?;
        self.chunks += count;
        Ok(())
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
        let write = self.next(count)?;
        // The delay lets the guest reply before it can be paused.
        let line = format!("rm -f /tmp/status; ( (sleep 1; {write}; echo $? >/tmp/status) & )");
        run(api, &line).await.map(drop)
    }

    /// Waits for the chunks of [`Self::begin`], which must have met no error, and reads them.
    pub async fn finish(&mut self, api: &Client, count: u64) -> Result<()> {
        let wait = "until [ -s /tmp/status ]; do sleep 1; done; cat /tmp/status";
        let output = run(api, wait).await?;
        let status = output.lines().last().context("no status")?;
        ensure!(status == "0", "the guest's writes failed: {output}");
        self.chunks += count;
        self.verify(api, self.chunks - count..self.chunks).await
    }
}
