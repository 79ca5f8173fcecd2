//! Drives the verifier, a small guest that checks its own memory and its synced writes.
//!
//! `testbed/verifier/src/main.rs` describes its requests. It boots and migrates in seconds, so tests
//! use Linux only where Linux's drivers or timeouts matter.

#[path = "../verifier/src/format.rs"]
pub mod format;
mod journal;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use api::client::Client;
use api::images::ImageKind;
use api::names::Name;
use api::units::Mib;
use api::vms::{BootSpec, VmCreate};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use self::format::SECTOR;
pub use self::journal::Journal;
use crate::artifacts::repository;
use crate::expect::{eventually, secs};
use crate::guest::{GuestConsole, TPM_DEFINE, TPM_READ, TPM_WRITE};
use crate::lab::{Appliance, BOOT, hexadecimal};

/// The name of the kernel image in a cluster.
pub const IMAGE: &str = "verifier";
/// The number of sectors in a MiB.
pub const MIB: u64 = 2048;
/// The limit for one request, which may wait for storage to recover.
const REQUEST: Duration = secs(600);
/// `TPM2_Startup(TPM_SU_CLEAR)`. A TPM that is already started ignores it.
const TPM_STARTUP: &str = "80010000000c000001440000";
/// The value in [`TPM_WRITE`].
const TPM_VALUE: &str = "mine/tpm";

/// The built guest.
pub fn kernel() -> Result<PathBuf> {
    let file = repository().join("target/verifier/x86_64-unknown-linux-gnu/release/verifier");
    let shown = file.display();
    ensure!(
        file.is_file(),
        "{shown} is missing: `make verifier` builds it"
    );
    Ok(file)
}

/// Uploads the guest to a host.
pub async fn upload(through: &Appliance, host: &Name) -> Result<()> {
    let kind = ImageKind::Kernel;
    through.upload_to(host, IMAGE, kind, &kernel()?).await
}

/// A VM without disks that boots the guest.
pub fn vm(name: &str) -> Result<VmCreate> {
    let boot = BootSpec::Kernel {
        kernel: IMAGE.parse()?,
        initrd: None,
        cmdline: String::new(),
    };
    let mut vm = VmCreate::new(name.parse()?, Mib(64), boot);
    // An emulated link is too slow for the default target.
    vm.migration_downtime_ms = Some(1000);
    Ok(vm)
}

/// Like [`vm`], with up to 2 GiB of memory for ballast.
pub fn vm_with_memory(name: &str, memory: Mib) -> Result<VmCreate> {
    let boot = BootSpec::Kernel {
        kernel: IMAGE.parse()?,
        initrd: None,
        cmdline: format!("memory={}", memory.0),
    };
    Ok(VmCreate {
        memory,
        boot,
        ..vm(name)?
    })
}

/// A stamp whose sectors begin with up to eight bytes of `text`. Blank sectors have that of "".
pub fn stamp(text: &str) -> u64 {
    let byte = |at| text.as_bytes().get(at).copied().unwrap_or(0);
    u64::from_le_bytes(std::array::from_fn(byte))
}

/// What the guest writes to these sectors for `stamp`.
pub fn pattern(sectors: Range<u64>, stamp: u64) -> Vec<u8> {
    let mut bytes = vec![0; (sectors.end - sectors.start) as usize * SECTOR];
    format::fill(&mut bytes, sectors.start, stamp);
    bytes
}

/// The guest has answered a request with an error.
#[derive(Debug, thiserror::Error)]
#[error("the guest fails `{request}` with {cause}")]
pub struct Failure {
    request: String,
    cause: String,
}

/// The guest's state, which it reports even while its disk is blocked.
#[derive(Debug, Clone, Copy)]
pub struct Status {
    /// Changes with every boot.
    pub boot: u64,
    /// The number of the last journal record that is on stable storage.
    pub synced: u64,
    /// The I/O errors of [`Verifier::hold`] since the boot.
    pub errors: u64,
    /// Whether the held range has been written since its last error.
    pub is_held: bool,
}

/// A connection to the guest. Disks are numbered from 0, and ranges are in sectors.
pub struct Verifier(Channel);

enum Channel {
    Serial(Box<GuestConsole>),
    Tcp(BufReader<TcpStream>),
}

impl Verifier {
    /// Waits until a VM's guest answers on its console. A migration or restart closes the console.
    pub async fn open(api: &Client, vm: &str) -> Result<Self> {
        let attempt = async || match Self::try_open(api, vm).await {
            Err(error) if !error.is::<Failure>() => Err(error),
            answered => Ok(Some(answered)),
        };
        eventually(&format!("the guest of `{vm}` answers"), BOOT, attempt).await?
    }

    /// Like [`Self::open`], with one attempt.
    pub async fn try_open(api: &Client, vm: &str) -> Result<Self> {
        let attempt = async {
            let console = GuestConsole::open(api, api.vm_get(vm).await?.id).await?;
            let mut guest = Self(Channel::Serial(Box::new(console)));
            guest.status().await.map(|_| guest)
        };
        let outcome = timeout(secs(30), attempt).await;
        outcome.context("the guest does not answer on its console")?
    }

    /// Opens the only TCP connection of a guest that has booted with `ip=ADDRESS`.
    pub async fn connect(address: &str) -> Result<Self> {
        let stream = TcpStream::connect(address).await?;
        Ok(Self(Channel::Tcp(BufReader::new(stream))))
    }

    /// Fails if the guest has ever found wrong data in its memory or its journal.
    pub async fn status(&mut self) -> Result<Status> {
        let [boot, synced, errors, held] = self.numbers("status").await?;
        Ok(Status {
            boot,
            synced,
            errors,
            is_held: held == 1,
        })
    }

    /// Waits until the status is as wanted.
    pub async fn wait_until(&mut self, wanted: impl Fn(Status) -> bool) -> Result<Status> {
        let deadline = Instant::now() + REQUEST;
        loop {
            let status = self.status().await?;
            if wanted(status) {
                return Ok(status);
            }
            ensure!(Instant::now() < deadline, "the guest is stuck: {status:?}");
            sleep(Duration::from_millis(300)).await;
        }
    }

    /// Checks the journal in the first 3 MiB of a disk, and has the guest continue it with one
    /// record per `interval`. Returns the boot and the number of the last record that this boot
    /// found. [`Journal`] also checks these.
    pub async fn start_journal(&mut self, disk: u64, interval: Duration) -> Result<[u64; 2]> {
        let interval = interval.as_millis();
        self.numbers(&format!("journal {disk} {interval}")).await
    }

    /// Like [`Self::start_journal`] for a guest with two disks, which syncs each record to the
    /// first and then to the second. Fails unless this boot found both in the state of one moment.
    /// Returns the boot that wrote them, and the number of each disk's last record.
    pub async fn start_lockstep(&mut self, interval: Duration) -> Result<[u64; 3]> {
        let request = format!("lockstep {}", interval.as_millis());
        one_moment(self.numbers(&request).await?)
    }

    /// Requests a last write at a graceful shutdown: on each disk with a journal, this sector gets
    /// the number of the last record as its stamp.
    pub async fn mark_shutdown(&mut self, sector: u64) -> Result<()> {
        self.call(&format!("mark {sector}")).await.map(drop)
    }

    /// Makes this boot ignore requests to shut down.
    pub async fn ignore_power_button(&mut self) -> Result<()> {
        self.call("ignore-button").await.map(drop)
    }

    /// Checks all of the guest's memory, and its journal.
    pub async fn verify(&mut self) -> Result<()> {
        self.call("verify").await.map(drop)
    }

    /// Stops the journal and the held range, once their current request is complete.
    pub async fn pause(&mut self) -> Result<()> {
        self.call("pause").await.map(drop)
    }

    /// Writes and flushes.
    pub async fn write(&mut self, disk: u64, range: Range<u64>, stamp: u64) -> Result<()> {
        let request = format!("write {} {stamp}", place(disk, &range));
        self.call(&request).await.map(drop)
    }

    /// The stamp of a range, or 0 if it is blank. Fails unless all sectors have the same.
    pub async fn read(&mut self, disk: u64, range: Range<u64>) -> Result<u64> {
        let request = format!("read {}", place(disk, &range));
        self.numbers(&request).await.map(|[stamp]| stamp)
    }

    /// Checks that a range holds `stamp`.
    pub async fn expect(&mut self, disk: u64, range: Range<u64>, stamp: u64) -> Result<()> {
        let found = self.read(disk, range.clone()).await?;
        let shown = |stamp: u64| format!("{stamp} ({})", stamp.to_le_bytes().escape_ascii());
        let (has, wanted) = (shown(found), shown(stamp));
        ensure!(
            found == stamp,
            "disk {disk} has {has} in {range:?}, not {wanted}"
        );
        Ok(())
    }

    /// Starts to write a range in the background, without a flush. The guest then rewrites its
    /// first 68 KiB at each `interval`, and starts over after an I/O error.
    pub async fn hold(
        &mut self,
        disk: u64,
        range: Range<u64>,
        stamp: u64,
        interval: Duration,
    ) -> Result<()> {
        let (place, interval) = (place(disk, &range), interval.as_millis());
        let request = format!("hold {place} {stamp} {interval}");
        self.call(&request).await.map(drop)
    }

    /// Waits until the held range is written and flushed. Returns the I/O errors since the boot.
    pub async fn release(&mut self) -> Result<u64> {
        let deadline = Instant::now() + REQUEST;
        loop {
            self.wait_until(|status| status.is_held).await?;
            match self.call("release").await {
                Ok(_) => return Ok(self.status().await?.errors),
                // The guest has counted an I/O error, and writes the range again.
                Err(error) if error.is::<Failure>() && Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Discards a range.
    pub async fn discard(&mut self, disk: u64, range: Range<u64>) -> Result<()> {
        let request = format!("discard {}", place(disk, &range));
        self.call(&request).await.map(drop)
    }

    /// The size of a disk in sectors.
    pub async fn size(&mut self, disk: u64) -> Result<u64> {
        let [sectors] = self.numbers(&format!("size {disk}")).await?;
        Ok(sectors)
    }

    /// Fills further memory, which makes a migration longer. The guest needs 16 MiB for itself.
    pub async fn add_ballast(&mut self, mib: u64) -> Result<()> {
        self.call(&format!("ballast {mib}")).await.map(drop)
    }

    /// Stores a value in the TPM.
    pub async fn store_in_tpm(&mut self) -> Result<()> {
        self.write_tpm(TPM_VALUE).await
    }

    /// Checks that the TPM has the value of [`Self::store_in_tpm`].
    pub async fn check_tpm(&mut self) -> Result<()> {
        self.expect_tpm(TPM_VALUE).await
    }

    /// Stores a text of eight bytes in the TPM, in place of an earlier one.
    pub async fn write_tpm(&mut self, text: &str) -> Result<()> {
        let [old, new] = [TPM_VALUE, text].map(|it| hexadecimal(it.as_bytes()));
        let write = TPM_WRITE.replace(&old, &new);
        for command in [TPM_STARTUP, TPM_DEFINE, write.as_str()] {
            self.call(&format!("tpm {command}")).await?;
        }
        self.expect_tpm(text).await
    }

    /// Checks that the TPM has this text.
    pub async fn expect_tpm(&mut self, text: &str) -> Result<()> {
        self.call(&format!("tpm {TPM_STARTUP}")).await?;
        let response = self.call(&format!("tpm {TPM_READ}")).await?;
        let has_value = response.contains(&hexadecimal(text.as_bytes()));
        ensure!(has_value, "the TPM responds with {response}");
        Ok(())
    }

    async fn numbers<const N: usize>(&mut self, request: &str) -> Result<[u64; N]> {
        let reply = self.call(request).await?;
        let numbers: Result<Vec<u64>, _> = reply.split_whitespace().map(str::parse).collect();
        let numbers = numbers.ok().and_then(|numbers| numbers.try_into().ok());
        numbers.with_context(|| format!("the guest answers `{request}` with `{reply}`"))
    }

    async fn call(&mut self, request: &str) -> Result<String> {
        // A new console starts with the earlier output, so IDs are unique in the whole test.
        static REQUESTS: AtomicU64 = AtomicU64::new(0);
        let id = REQUESTS.fetch_add(1, Ordering::Relaxed);
        let reply = self.0.exchange(id, request).await;
        let reply = reply.with_context(|| format!("asking the guest for `{request}`"))?;
        match reply
            .trim_end()
            .split_once(' ')
            .unwrap_or((reply.trim(), ""))
        {
            ("ok", values) => Ok(values.to_owned()),
            (_, cause) => bail!(Failure {
                request: request.to_owned(),
                cause: cause.to_owned(),
            }),
        }
    }
}

/// At any moment, the second disk has the first disk's last record or the one before it. The boot
/// that wrote them must have completed a record on both.
fn one_moment([boot, first, second_boot, second]: [u64; 4]) -> Result<[u64; 3]> {
    ensure!(
        boot == second_boot && matches!(first.checked_sub(second), Some(0 | 1)),
        "the disks are from different moments: record {first} of boot {boot}, \
         and record {second} of boot {second_boot}"
    );
    Ok([boot, first, second])
}

fn place(disk: u64, range: &Range<u64>) -> String {
    format!("{disk} {} {}", range.start, range.end - range.start)
}

impl Channel {
    /// Returns the reply without its ID.
    async fn exchange(&mut self, id: u64, request: &str) -> Result<String> {
        match self {
            Self::Serial(console) => {
                console.line(&format!("{id} {request}")).await?;
                let pattern = format!(r"(?:={id}|VERIFIER) (.*)\n");
                Ok(console.wait_for(&pattern, REQUEST).await?.concat())
            }
            Self::Tcp(stream) => {
                let mut line = format!("{id} {request}\n");
                stream.write_all(line.as_bytes()).await?;
                line.clear();
                let read = timeout(secs(240), stream.read_line(&mut line)).await;
                let length = read.context("the guest does not answer over TCP")??;
                ensure!(length > 0, "the guest's TCP connection was closed");
                let reply = line.strip_prefix(&format!("={id} ")).map(str::to_owned);
                reply.with_context(|| format!("request {id} has the reply `{line}`"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_from_different_moments_are_noticed() {
        let verdicts = [3, 4, 5, 6].map(|second| one_moment([7, 5, 7, second]).is_ok());
        assert_eq!(verdicts, [false, true, true, false]);
        assert!(one_moment([7, 5, 9, 5]).is_err());
    }

    #[test]
    fn damaged_misplaced_and_stale_sectors_are_noticed() {
        let (old, new) = (pattern(8..12, 1), pattern(8..12, 2));
        assert_eq!(format::stamp(&new, 8), Ok(2));
        assert_eq!(format::stamp(&[0; 2 * SECTOR], 8), Ok(0));
        assert_eq!(format::stamp(&new, 9), Err(9));
        let torn = [&new[..SECTOR], &old[SECTOR..]].concat();
        assert_eq!(format::stamp(&torn, 8), Err(9));
        for intact in [&new[..SECTOR], &[0; SECTOR]] {
            for at in 0..SECTOR {
                let mut damaged = intact.to_vec();
                damaged[at] ^= 1;
                assert_eq!(format::stamp(&damaged, 8), Err(8), "byte {at}");
            }
        }
    }
}
