//! What handlers ask of this machine itself: small traits, so that the API is tested without one.
//!
//! Agreed state is not here: that is asked of the cluster. Each trait has its real implementation where the work is
//! done (`host`, `install`, `vms`, `storage`) and a fake in the tests.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::time::Duration;

use api::ApiError;
use api::hosts::HostUpdate;
use api::ids::{HostId, ImageId, VmId};
use api::images::{ImageFormat, ImageKind};
use api::install::{InstallRequest, InstallStatus};
use api::system::{LogLine, NetworkSettings, PowerAction, System};
use axum::body::Body;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use hostd_state::Fault;
use hyper::body::Incoming;
use hyper::{Request, Response};
use tokio::net::UnixStream;

use crate::storage::convert::Found;

/// This machine's own affairs.
pub trait SystemApi: Send + Sync {
    /// What is known of this machine. The caller fills in mode, version, host id, fingerprint, revision and promised memory.
    fn system(&self) -> BoxFuture<'_, Result<System, ApiError>>;

    /// Begins to go down, in order, shortly after this returns: the reply must get out first.
    fn power(&self, action: PowerAction) -> BoxFuture<'_, Result<(), ApiError>>;

    /// Takes another version of the operating system, which is started next. An error leaves the one that runs as the next one, too.
    fn update(&self, file: Upload) -> BoxFuture<'_, Result<HostUpdate, ApiError>>;

    /// How the management address is got.
    fn network_get(&self) -> BoxFuture<'_, Result<NetworkSettings, ApiError>>;

    /// Checks, keeps and applies. The connection this came over may break.
    fn network_set(
        &self,
        settings: NetworkSettings,
    ) -> BoxFuture<'_, Result<NetworkSettings, ApiError>>;

    /// Log lines with a `seq` after this one, oldest first; all that are kept when `None`.
    fn logs(&self, since: Option<u64>) -> Vec<LogLine>;
}

/// The installer; only on a machine that was booted from a medium.
pub trait InstallerApi: Send + Sync {
    /// The disks and where the installer is.
    fn status(&self) -> BoxFuture<'_, Result<InstallStatus, ApiError>>;

    /// Checks the request, begins, and gives the status right after. Refuses while it is at work already.
    fn start(&self, request: InstallRequest) -> BoxFuture<'_, Result<InstallStatus, ApiError>>;
}

/// The VM processes of this host, as far as handlers look into them.
pub trait VmProcesses: Send + Sync {
    /// Connects to a serial console: first comes what was said since power-on, then what is said; what is written is typed.
    /// `NotFound` or `ConnectionRefused` when the VM has no process here.
    fn connect(&self, vm: VmId) -> BoxFuture<'_, io::Result<UnixStream>>;

    /// Connects to a display, which speaks RFB 3.8. `NotFound` or `ConnectionRefused` when the VM has no process here, or
    /// that one has no display.
    fn display(&self, vm: VmId) -> BoxFuture<'_, io::Result<UnixStream>> {
        let _ = vm;
        Box::pin(std::future::ready(Err(io::ErrorKind::NotFound.into())))
    }

    /// Connects to a program in the guest that listens on this port of virtio-vsock. `ConnectionReset` if none does, `TimedOut` if the guest does
    /// not say; `NotFound` or `ConnectionRefused` when the VM has no process here, or that one has no such device.
    fn port(&self, vm: VmId, port: u32) -> BoxFuture<'_, io::Result<UnixStream>> {
        let _ = (vm, port);
        Box::pin(std::future::ready(Err(io::ErrorKind::NotFound.into())))
    }

    /// Asks a guest to give back all but so much memory. An error if the VM has no process here, or that one refuses.
    fn leave_memory(&self, vm: VmId, mib: u64) -> BoxFuture<'_, Result<(), String>> {
        let _ = (vm, mib);
        Box::pin(std::future::ready(Err("there is no process".to_owned())))
    }

    /// What a VM's guest has printed last on this host, also if it has no process any more.
    fn output(&self, vm: VmId) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        let _ = vm;
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Interrupts all vCPUs of a guest by what it cannot mask. An error says why not.
    fn interrupt(&self, vm: VmId) -> BoxFuture<'_, Result<(), String>> {
        let _ = vm;
        Box::pin(std::future::ready(Err("it has no process".to_owned())))
    }

    /// Gives a VM a new process while it runs; for how long its guest stood. An error says why it has the one it had.
    fn renew(&self, vm: VmId) -> BoxFuture<'_, Result<Duration, String>> {
        let _ = vm;
        Box::pin(std::future::ready(Err("it has no process".to_owned())))
    }

    /// Begins to read a guest's memory, as an ELF core; the guest stands until the stream ends or is dropped. An error says why not.
    fn dump(&self, vm: VmId) -> BoxFuture<'_, Result<Dump, String>> {
        let _ = vm;
        Box::pin(std::future::ready(Err("it has no process".to_owned())))
    }

    /// The memory that was kept when a VM's guest last crashed here, as an ELF core; `NotFound` if none was.
    fn crash_dump(&self, _: VmId) -> io::Result<File> {
        Err(io::ErrorKind::NotFound.into())
    }

    /// Removes that; the same.
    fn remove_crash_dump(&self, _: VmId) -> io::Result<()> {
        Err(io::ErrorKind::NotFound.into())
    }

    /// Connects to the port of a guest's agent; the end comes at once if nobody in the guest listens. `NotFound` or
    /// `ConnectionRefused` when the VM has no process here.
    fn agent(&self, vm: VmId) -> BoxFuture<'_, io::Result<UnixStream>> {
        let _ = vm;
        Box::pin(std::future::ready(Err(io::ErrorKind::NotFound.into())))
    }

    /// The address that DHCP leased to this MAC address, if known.
    fn leased_address(&self, mac: &str) -> Option<String> {
        let _ = mac;
        None
    }

    /// The counters of a VM's devices, by name; empty when it has no process here or that does not answer in time. What
    /// stands in them is the process's word: it is not trusted.
    fn counters(&self, vm: VmId) -> BoxFuture<'_, BTreeMap<String, u64>> {
        let _ = vm;
        Box::pin(std::future::ready(BTreeMap::new()))
    }
}

/// A guest's memory on its way out. An error means that the rest does not come.
pub type Dump = BoxStream<'static, io::Result<Bytes>>;

/// The APIs of the other hosts.
pub trait OtherHosts: std::fmt::Debug + Send + Sync {
    /// Has a host answer a request. Bodies stream in both directions, and upgrades work. An error says why there is no answer.
    fn send(
        &self,
        host: HostId,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<Incoming>, String>>;
}

/// An upload on its way in. An error means that the client is gone.
pub type Upload = BoxStream<'static, io::Result<Bytes>>;

/// What the bytes of an image shall be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Promise {
    /// Their number.
    pub size_bytes: u64,
    /// Their SHA-256, hexadecimal.
    pub sha256: String,
    /// What they are.
    pub kind: ImageKind,
    /// How they are understood.
    pub format: ImageFormat,
}

/// Why there is no image.
#[derive(Debug)]
pub enum NotReceived {
    /// The bytes may be sent again.
    Refused(ApiError),
    /// The promised bytes came and are no image that can be used: it has failed.
    Unusable(Fault),
}

/// Where the bytes of images lie on this host.
pub trait ImageStore: Send + Sync {
    /// Opens an image for reading.
    fn content(&self, image: ImageId) -> BoxFuture<'_, Result<File, Fault>>;

    /// Takes the bytes in. When this returns `Ok`, exactly the promised bytes are on disk for good, and their format was
    /// looked into: it gives what is inside, if that is another than they are. Otherwise nothing is left of
    /// them, and a refusal is `checksum_mismatch`, `exhausted`, `in_use` (another upload of the same image is under way) or
    /// `internal`. Does not tell the cluster: the handler does.
    fn receive(
        &self,
        image: ImageId,
        promise: Promise,
        bytes: Upload,
    ) -> BoxFuture<'_, Result<Option<Found>, NotReceived>>;
}
