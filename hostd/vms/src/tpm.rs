//! A VM's TPM: a process of its own beside the VM's, locked in likewise, under an id that no VM has.
//!
//! ```text
//!  hostd vmm (uid n) ═══ control, data ═══ swtpm (uid n + 10000) ─── DATA/firmware/<vm>.tpm/state
//! ```
//! The two are born into the same cgroup, and it ends with the VM's. If it dies before, the VM's process says so, the guest has no TPM
//! until it is started anew, and its condition says that.

use std::fs::{DirBuilder, File};
use std::io::{self, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use api::ids::VmId;
use hostd_storage::TpmState;
use rustix::fs::{MemfdFlags, Mode, OFlags};
use rustix::process::Signal;
use tracing::{info, warn};
use vmm::disk::{Access, locks};

use super::jail::{self, Birth, JailConfig, Watched};
use super::launch::{Identity, LaunchConfig, VmFolder};
use super::supervisor::{END_GRACE, reap};
use super::vmm_log::last_words;
use crate::tpm_child::windows;

/// How far the id of a TPM's process is from that of its VM's.
const UID_APART: u32 = 10_000;
/// Descriptors it may have: those it is given, and a few files.
const FILES_MAX: u64 = 32;

/// One that was just started.
#[derive(Debug)]
pub struct Tpm {
    /// Who it is.
    pub record: Identity,
    /// A handle on it.
    pub pidfd: OwnedFd,
    /// The VM process's end of its control channel.
    pub control: OwnedFd,
    /// And of its data channel.
    pub data: OwnedFd,
}

/// What one is made of.
#[derive(Debug)]
pub struct TpmBirth<'a> {
    /// The program that has the `tpm` applet.
    pub program: BorrowedFd<'a>,
    /// swtpm.
    pub swtpm: &'a Path,
    /// What it keeps.
    pub state: &'a TpmState,
    /// The id of its VM's process.
    pub vm_uid: u32,
    /// An empty folder for its root.
    pub root: PathBuf,
    /// Its standard error.
    pub log: BorrowedFd<'a>,
    /// Its standard input.
    pub null: BorrowedFd<'a>,
    /// Its VM's cgroup.
    pub cgroup: Option<BorrowedFd<'a>>,
}

/// Starts the TPM of a VM that is about to be started. It ends as soon as its two sockets close.
///
/// # Errors
/// What was missing.
pub fn start(birth: &TpmBirth<'_>) -> io::Result<Tpm> {
    start_with(birth, false)
}

/// Like [`start_with`], with the root and the log in the VM's runtime directory.
pub(super) fn start_in(
    config: &LaunchConfig,
    folder: &VmFolder,
    cgroup: Option<&OwnedFd>,
    state: &TpmState,
    vm_uid: u32,
    is_shared: bool,
) -> io::Result<Tpm> {
    let root = folder.path().join("tpm-root");
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&root)?;
    let mut appending = File::options();
    appending.append(true).create(true).mode(0o600);
    let (log, null) = (appending.open(folder.tpm_log())?, File::open("/dev/null")?);
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let program = rustix::fs::open(&config.program, flags, Mode::empty())?;
    let birth = TpmBirth {
        program: program.as_fd(),
        swtpm: &config.swtpm,
        state,
        vm_uid,
        root,
        log: log.as_fd(),
        null: null.as_fd(),
        cgroup: cgroup.map(AsFd::as_fd),
    };
    start_with(&birth, is_shared)
}

/// Locks a TPM's state. False if another process holds it.
pub(super) fn try_lock(state: &TpmState) -> io::Result<bool> {
    match locks::lock(&state.lock, Access::ReadWrite) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
        locked => locked.map(|()| true),
    }
}

/// Like [`start`]. State that `is_shared` with a migration's source is left untouched: the new
/// process takes it over later ([`crate::tpm_child::main_shared`]).
fn start_with(birth: &TpmBirth<'_>, is_shared: bool) -> io::Result<Tpm> {
    if !birth.swtpm.exists() {
        let cause = format!("`{}` does not exist", birth.swtpm.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, cause));
    }
    let uid = birth.vm_uid + UID_APART;
    if !is_shared {
        birth.state.give_to(uid)?;
    }
    let config = JailConfig {
        serves_files: false,
        uid,
        root: birth.root.clone(),
        files_max: FILES_MAX,
        pinned: 0,
        windows: windows(birth.swtpm, &birth.state.folder),
    };
    let mut document = File::from(rustix::fs::memfd_create(
        c"tpm-config",
        MemfdFlags::CLOEXEC,
    )?);
    document.write_all(&serde_json::to_vec(&config)?)?;
    document.rewind()?;
    let mut key = File::from(rustix::fs::memfd_create(c"tpm-key", MemfdFlags::CLOEXEC)?);
    if let Some(bytes) = birth.state.file_key() {
        key.write_all(&bytes[..])?;
        key.rewind()?;
    }
    let (control, its_control) = UnixStream::pair()?;
    let (data, its_data) = UnixStream::pair()?;
    let spawned = jail::spawn(&Birth {
        program: birth.program,
        args: &[c"hostd", if is_shared { c"shared-tpm" } else { c"tpm" }],
        log: birth.log,
        null: birth.null,
        fds: &[
            document.as_fd(),
            its_control.as_fd(),
            its_data.as_fd(),
            birth.state.lock.as_fd(),
            key.as_fd(),
        ],
        cgroup: birth.cgroup,
    })?;
    Ok(Tpm {
        record: Identity::of(spawned.pid)?,
        pidfd: spawned.pidfd,
        control: control.into(),
        data: data.into(),
    })
}

/// Looks after a TPM's process as long as its VM's lives.
#[derive(Debug)]
pub struct Keeper {
    vm: VmId,
    process: Option<Watched>,
    log: PathBuf,
}

impl Keeper {
    /// Of a VM's TPM, if it has one; `log` is where that has its say. Must be called in a tokio runtime.
    pub fn new(vm: VmId, pidfd: Option<OwnedFd>, log: PathBuf) -> Self {
        let process = pidfd.and_then(|pidfd| Watched::new(pidfd).ok());
        Self { vm, process, log }
    }

    /// Returns when it has ended; never if there is none.
    pub async fn ended(&mut self) {
        let Some(process) = &self.process else {
            return std::future::pending().await;
        };
        // Not to be told of its end is the same as not to look after it.
        let _ = process.ended().await;
        let status = reap(process.as_fd());
        let words = last_words(&self.log);
        info!(vm = %self.vm, ?status, ?words, "TPM process exited");
        self.process = None;
    }

    /// Its VM's process is gone, and it follows, if need be by force: what it keeps is free then.
    pub async fn end(&mut self) {
        if self.process.is_none() || tokio::time::timeout(END_GRACE, self.ended()).await.is_ok() {
            return;
        }
        if let Some(process) = &self.process {
            let sent = rustix::process::pidfd_send_signal(process, Signal::KILL);
            warn!(vm = %self.vm, ?sent, "TPM process killed");
        }
        self.ended().await;
    }
}
