//! The memory tier of an appliance: swap on an encrypted disk, which only VMs may use.
//!
//! All of its state is in the kernel, so a restart or a live update of the daemon changes nothing.
//! Linux keeps a page in RAM if writing it fails. If reading fails, it marks the page as lost, and
//! every access to it fails from then on.

use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use api::FaultCode;
use api::ids::VmId;
use api::units::Mib;
use hostd_state::Fault;
use hostd_state::records::memory::TierRecord;
use hostd_sys::{fault, memory, swap};
use tracing::{info, warn};

use super::{Roots, kernel_log};
use crate::report::chain;
use crate::storage::tier_disk::{self, Mapping, TierDiskError};
use crate::vms::cgroup::Cgroups;

/// The kernel's tables for the tier take RAM, so a tier is at most this many times the host's RAM.
const RAM_MULTIPLE_MAX: u64 = 4;
/// The swap header counts pages in 32 bits.
const SIZE_MAX_MIB: u64 = (16 << 20) - 1;
/// One part in this many is not promised to VMs, because pages in transit occupy both tiers.
const SLACK_SHARE: u64 = 32;
const RAMFS_MAGIC: i64 = 0x8584_58f6;

/// What the memory tier needs from a machine. All calls block.
pub trait TierBackend: Send {
    /// Activates this tier in place of any other, and returns the size that VMs may be promised.
    /// Does not access the disk of a tier that is already active.
    ///
    /// # Errors
    /// The disk cannot be used.
    fn activate(&mut self, tier: &TierRecord) -> Result<Mib, Fault>;

    /// Checks the active tier, if there is one, and ends the VMs whose memory it has lost.
    ///
    /// # Errors
    /// The disk has failed since the activation.
    fn check(&mut self) -> Result<(), Fault>;

    /// Moves all tiered memory back to RAM, and erases the label of `tier`.
    ///
    /// # Errors
    /// The memory does not fit in RAM.
    fn remove(&mut self, tier: Option<&TierRecord>) -> Result<(), Fault>;
}

/// The worst swap error that the kernel has logged since the device was enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Logged {
    Nothing,
    WriteError,
    ReadError,
}

impl Logged {
    /// The kernel has no counter for these errors. The texts are from `mm/page_io.c` and
    /// `mm/swapfile.c`.
    fn after(self, line: &str) -> Self {
        if line.starts_with("Adding ") && line.contains("k swap on ") {
            Self::Nothing
        } else if line.starts_with("Read-error on swap-device") {
            Self::ReadError
        } else if line.starts_with("Write-error on swap-device") {
            self.max(Self::WriteError)
        } else {
            self
        }
    }
}

pub(super) struct Swap {
    cgroups: Cgroups,
    log: kernel_log::Reader,
    logged: Logged,
}

impl Swap {
    pub(super) fn of_appliance() -> Self {
        Self {
            cgroups: Cgroups::below(Path::new("/sys/fs/cgroup")),
            log: kernel_log::Reader::default(),
            logged: Logged::Nothing,
        }
    }

    fn read_log(&mut self) -> Logged {
        let logged = &mut self.logged;
        if let Err(error) = self.log.read(&mut |line| *logged = logged.after(line)) {
            warn!(%error, "could not check the kernel log for errors of the memory tier");
        }
        self.logged
    }

    fn end(&self, vms: &[VmId]) {
        for vm in vms {
            self.cgroups.end_tiered_vm(*vm);
        }
    }

    /// Disables the swap device, which can take an hour, and keeps checking it meanwhile.
    fn read_back(&mut self, device: &Path) -> io::Result<()> {
        // A lost page no longer counts as tiered, so the VMs are listed beforehand.
        let (mut tiered, mut command) = (self.cgroups.tiered_vms(), Command::new("/proc/self/exe"));
        let mut child = command.arg("swap-off").arg(device).spawn()?;
        loop {
            let status = child.try_wait()?;
            if self.read_log() == Logged::ReadError {
                self.end(&std::mem::take(&mut tiered));
            }
            match status {
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(io::Error::other(format!("swapoff failed: {status}"))),
                // The check ends the affected VMs. A failed disk can still be removed.
                None => drop(self.check()),
            }
            std::thread::sleep(Duration::from_secs(1));
        }
    }

    fn deactivate(&mut self) -> Result<(), Fault> {
        let Some(mapping) = Mapping::find() else {
            return Ok(());
        };
        if let Some(used) = swap::used(&mapping.path) {
            if used.0 > memory::available(&Roots::default()).0 {
                let cause = format!("{used} of tiered memory does not fit in the free RAM");
                let next = "migrate or stop VMs that have tiered memory";
                return Err(fault(FaultCode::TierInUse, cause, next));
            }
            self.read_back(&mapping.path).map_err(|it| failed(&it))?;
        }
        mapping.close().map_err(disk_fault)?;
        info!("memory tier deactivated");
        Ok(())
    }
}

impl TierBackend for Swap {
    fn activate(&mut self, tier: &TierRecord) -> Result<Mib, Fault> {
        let usable = |it: &Mapping| Mib(it.size.0 - it.size.0 / SLACK_SHARE);
        if let Some(mapping) = active().filter(|it| it.id == tier.id) {
            return Ok(usable(&mapping));
        }
        prepare_kernel().map_err(|it| failed(&it))?;
        self.deactivate()?;
        self.cgroups.open_tier().map_err(|it| failed(&it))?;
        let ram = memory::memory(&Roots::default());
        let size_max = Mib(SIZE_MAX_MIB.min(ram.0 * RAM_MULTIPLE_MAX));
        let mapping = Mapping::create(tier, size_max).map_err(disk_fault)?;
        swap::enable(&mapping.path, mapping.size).map_err(|it| failed(&it))?;
        info!(disk = tier.disk, size = %mapping.size, "memory tier activated");
        Ok(usable(&mapping))
    }

    fn check(&mut self) -> Result<(), Fault> {
        let Some(mapping) = active() else {
            return Ok(());
        };
        let (logged, is_open) = (self.read_log(), self.cgroups.is_tier_open());
        // Probing a failed disk that holds no pages would only fill the kernel log.
        let is_needed = is_open || !self.cgroups.tiered_vms().is_empty();
        let is_lost = logged == Logged::ReadError
            || (is_needed && (0..3).all(|_| swap::is_unreadable(&mapping.path)));
        if is_open && !is_lost && logged == Logged::Nothing {
            return Ok(());
        }
        let closed = self.cgroups.close_tier();
        self.cgroups.protect_guaranteed_vms();
        let cause = if is_lost {
            self.end(&self.cgroups.tiered_vms());
            "the disk cannot be read, so the VMs that had memory on it were ended"
        } else {
            "the disk has had I/O errors and accepts no more memory"
        };
        closed.map_err(|it| failed(&it))?;
        let next = "migrate the VMs without a full memory guarantee, then replace the disk";
        Err(fault(FaultCode::TierDiskFailed, cause, next))
    }

    fn remove(&mut self, tier: Option<&TierRecord>) -> Result<(), Fault> {
        self.deactivate()?;
        // A broken disk must not keep its removal from finishing.
        if let Some(Err(error)) = tier.map(tier_disk::erase) {
            warn!(%error, "could not erase the memory tier's label");
        }
        Ok(())
    }
}

fn active() -> Option<Mapping> {
    Mapping::find().filter(|it| swap::used(&it.path).is_some())
}

fn prepare_kernel() -> io::Result<()> {
    // A tmpfs root belongs to the root cgroup, which has no swap limit.
    if rustix::fs::statfs("/")?.f_type != RAMFS_MAGIC {
        let cause = "the host must boot with the kernel argument `rootfstype=ramfs`";
        return Err(io::Error::other(cause));
    }
    // Active memory is read from the classic LRU lists. Only Debian's kernel has the other kind.
    let generations = Path::new("/sys/kernel/mm/lru_gen/enabled");
    if generations.exists() {
        fs::write(generations, "n")?;
    }
    // Memory returns from the tier in small pages. khugepaged wakes every 10 s, and is to cover the
    // RAM in ten minutes without reading the tier or refilling what a balloon has freed.
    let pages = (memory::memory(&Roots::default()).0 * 256 / 60).max(4096);
    let khugepaged = Path::new("/sys/kernel/mm/transparent_hugepage/khugepaged");
    fs::write(khugepaged.join("max_ptes_swap"), "0")?;
    fs::write(khugepaged.join("max_ptes_none"), "0")?;
    fs::write(khugepaged.join("pages_to_scan"), pages.to_string())?;
    // Background reclaim starts at 1 % of free RAM, so that the daemon rarely waits for the disk.
    fs::write("/proc/sys/vm/watermark_scale_factor", "100")
}

fn disk_fault(error: TierDiskError) -> Fault {
    let (code, next) = match error {
        TierDiskError::Missing => (
            FaultCode::TierDiskUnavailable,
            "reconnect the disk, or add another one",
        ),
        TierDiskError::HoldsData | TierDiskError::LabelLost => (
            FaultCode::ConsentRequired,
            "add the disk again with consent to erase it",
        ),
        _ => return failed(&error),
    };
    fault(code, error.to_string(), next)
}

fn failed(error: &(dyn Error + 'static)) -> Fault {
    let next = "correct the cause, then add the disk again";
    fault(FaultCode::TierDiskFailed, chain(error), next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_count_until_another_device_is_enabled() {
        let mut logged = Logged::Nothing;
        for (line, expected) in [
            ("Write-error on swap-device (253:0:8)", Logged::WriteError),
            ("Read-error on swap-device (253:0:8)", Logged::ReadError),
            ("Write-error on swap-device (253:0:8)", Logged::ReadError),
            ("Adding 1020k swap on /dev/dm-0.", Logged::Nothing),
            ("sda: Read-error on swap-device", Logged::Nothing),
        ] {
            logged = logged.after(line);
            assert_eq!(logged, expected, "{line}");
        }
    }
}
