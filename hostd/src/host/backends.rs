//! What the API asks of the machine itself: small traits, so that tests can run without one.

use std::sync::Arc;

use api::ApiError;
use api::condition::Condition;
use api::hosts::HostUpdate;
use api::install::{InstallRequest, InstallStatus};
use api::system::{LogLine, NetworkSettings, PowerAction, System};
use futures_util::future::BoxFuture;
use hostd_sys::Upload;

/// The contents of the test guest's images.
#[derive(Debug)]
pub struct TestGuestFiles {
    /// A bzImage.
    pub kernel: Vec<u8>,
    /// An initramfs with drivers for that kernel.
    pub initrd: Vec<u8>,
    /// systemd-boot, which starts the kernel under UEFI.
    pub loader: Vec<u8>,
}

/// This machine's own affairs.
pub trait SystemApi: Send + Sync {
    /// What is known of this machine. The caller fills in mode, version, host id, fingerprint, revision and promised memory.
    fn system(&self) -> BoxFuture<'_, Result<System, ApiError>>;

    /// Begins to go down, in order, shortly after this returns: the reply must get out first.
    fn power(&self, action: PowerAction) -> BoxFuture<'_, Result<(), ApiError>>;

    /// Like [`Self::power`], but the host stays in service if a guest would lose power.
    fn power_safely(&self, action: PowerAction) -> BoxFuture<'_, Result<(), ApiError>> {
        self.power(action)
    }

    /// That the host is stopping its guests for a power action, or why it has abandoned the last.
    fn power_status(&self) -> Option<Condition> {
        None
    }

    /// Whether the host has accepted a reboot or power-off, and not abandoned it.
    fn is_going_down(&self) -> bool {
        false
    }

    /// Takes another version of the operating system, which is started next. An error leaves the one that runs as the next one, too.
    fn update(&self, file: Upload) -> BoxFuture<'_, Result<HostUpdate, ApiError>>;

    /// The boot slots and disk encryption, if this host is installed.
    fn boot(&self) -> Option<Arc<dyn crate::boot::BootApi>> {
        None
    }

    /// This machine's disks. Blocks while it reads from them.
    fn disks(&self) -> Vec<api::pools::HostDisk> {
        Vec::new()
    }

    /// This machine's BMC, if it has one. May block.
    fn bmc(&self) -> Option<Box<dyn super::bmc::Bmc>> {
        None
    }

    /// The percentage of the data partition that uploads from a paired site leave free.
    fn data_reserve_percent(&self) -> u64 {
        10
    }

    /// The backend of the memory tier, if this machine supports one.
    fn memory_tier(&self) -> Option<Box<dyn super::memory_tier::TierBackend>> {
        None
    }

    /// The LUNs that this machine sees through the transport of `settings`. Blocks meanwhile.
    fn luns(
        &self,
        _host: api::ids::HostId,
        _settings: &api::pools::SharedLun,
    ) -> Result<Vec<api::pools::VisibleLun>, ApiError> {
        Err(ApiError::new(
            api::ErrorCode::NotImplemented,
            "this machine cannot list LUNs",
            "use an installed host",
        ))
    }

    /// How the management address is got.
    fn network_get(&self) -> BoxFuture<'_, Result<NetworkSettings, ApiError>>;

    /// Checks, keeps and applies. The connection this came over may break.
    fn network_set(
        &self,
        settings: NetworkSettings,
    ) -> BoxFuture<'_, Result<NetworkSettings, ApiError>>;

    /// The live network configuration; `None` on a simulated host.
    fn management(&self) -> Option<&crate::network::address::Management> {
        None
    }

    /// Log lines with a `seq` after this one, oldest first; all that are kept when `None`.
    fn logs(&self, since: Option<u64>) -> Vec<LogLine>;

    /// The guest that `lqx cluster verify` boots. Blocks while reading.
    fn test_guest(&self) -> std::io::Result<TestGuestFiles> {
        Err(std::io::ErrorKind::NotFound.into())
    }

    /// Starts the disposable VM that reads the file systems on the disks of a backup. May block.
    fn start_reader(
        &self,
        _disks: Vec<super::ReaderDisk>,
    ) -> std::io::Result<Box<dyn super::ReaderVm>> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    /// The guest tools CD, compressed with gzip. Blocks while reading.
    fn guest_tools(&self) -> std::io::Result<Vec<u8>> {
        Err(std::io::ErrorKind::NotFound.into())
    }
}

/// The installer; only on a machine that was booted from a medium.
pub trait InstallerApi: Send + Sync {
    /// Ignores seeds that appear from now on.
    fn cancel_seed_search(&self);

    /// The disks and where the installer is.
    fn status(&self) -> BoxFuture<'_, Result<InstallStatus, ApiError>>;

    /// Checks the request, begins, and gives the status right after. Refuses while it is at work already.
    fn start(&self, request: InstallRequest) -> BoxFuture<'_, Result<InstallStatus, ApiError>>;
}
