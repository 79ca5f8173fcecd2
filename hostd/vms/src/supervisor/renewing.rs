//! A living VM gets a new process, of this daemon's version; its guest stands for a moment and notices nothing else.
//!
//! ```text
//!   the old process says what it is made of ─► a new one is born, locked in alike, and written down as its heir
//!     ─► the heir is ready ─► the old one hands over ─► whoever of the two lives has the VM, and is adopted
//! ```
//! It is adopted as after a restart of the daemon, which may as well have come in between. `vmm::save::succession` has why exactly one
//! of them goes on.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use api::ids::VmId;
use api::vms::{DEVICES_MAX, QUEUES_MAX};
use hostd_network::tap;
use hostd_sys::report::chain;
use hostd_sys::tasks::{spawn, spawn_blocking};
use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tracing::{info, warn};
use vmm::config::{NicModel, VmmConfig};
use vmm::control::{Answer, Operation};
use vmm::inventory::{self, ReceiveError};

use super::{Entry, Saving, Supervisors, VmFolder};
use crate::Phase;
use crate::adopt::{self, Found};
use crate::control::{ControlError, ask, ask_with};
use crate::launch::{self, LaunchError, ProcessRecord, Waiting};

/// How long a process may take to say what it is made of.
const TELL_WITHIN: Duration = Duration::from_secs(5);
/// How long the new process may take to be ready; the guest runs meanwhile.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// How long the old one may take to hand over. It gives up sooner by itself.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(30);

/// A VM keeps the process that it has, and runs on.
#[derive(Debug, thiserror::Error)]
pub enum RenewError {
    /// There is none.
    #[error("the VMM process is not running")]
    Absent,
    /// It does not just run.
    #[error("the VM is not running, or another operation is in progress")]
    Busy,
    /// Nobody has said yet until when it may go on.
    #[error("the VM's host has no lease yet")]
    NoLease,
    /// Its process.
    #[error(transparent)]
    Control(#[from] ControlError),
    /// What its process says it is made of.
    #[error(transparent)]
    Inventory(#[from] ReceiveError),
    /// The new process.
    #[error("could not start the new VMM process")]
    Launch(#[from] LaunchError),
    /// The new process ended too soon, or was not ready in time.
    #[error("the new VMM process could not take over the VM; check the VM's log")]
    NotReady,
    /// This host.
    #[error("could not connect the old and new VMM processes")]
    Host(#[from] io::Error),
}

impl Supervisors {
    /// Gives a VM that runs a new process. Returns for how long its guest stood.
    ///
    /// # Errors
    /// It has the one it had.
    pub async fn renew(&self, vm: VmId) -> Result<Duration, RenewError> {
        let supervisors = self.clone();
        // Whoever asked may go away in the middle of it.
        let renewal = spawn(async move {
            let renewed = supervisors.begin_and_renew(vm).await;
            match &renewed {
                Ok(stood) => info!(%vm, ?stood, "VMM live upgrade completed"),
                Err(error) => {
                    warn!(%vm, error = %chain(error), "VMM live upgrade failed; the VM keeps its current process")
                }
            }
            renewed
        });
        renewal.await.map_err(io::Error::other)?
    }

    async fn begin_and_renew(&self, vm: VmId) -> Result<Duration, RenewError> {
        let (old, lease_until_ms) = {
            let mut vms = self.shared.vms();
            let entry = vms.get_mut(&vm).ok_or(RenewError::Absent)?;
            let idle = entry.plugs.is_empty() && entry.saving == Saving::No && !entry.renewing;
            if entry.phase != Phase::Running || !idle || entry.is_migrating() {
                return Err(RenewError::Busy);
            }
            let old = entry.process.clone().ok_or(RenewError::Absent)?;
            let lease_until_ms = match old.leased {
                true => Some(entry.lease_until_ms.ok_or(RenewError::NoLease)?),
                false => None,
            };
            entry.renewing = true;
            (old, lease_until_ms)
        };
        let renewed = self.replace(&old, lease_until_ms).await;
        self.shared.update(vm, |entry| entry.renewing = false);
        renewed
    }

    async fn replace(
        &self,
        old: &ProcessRecord,
        lease_until_ms: Option<u64>,
    ) -> Result<Duration, RenewError> {
        let folder = VmFolder::of(&self.shared.config.run, old.vm);
        let control = folder.control();
        let (to, from) = UnixStream::pair()?;
        ask_with(&control, Operation::Inventory, &[to.as_fd()], TELL_WITHIN).await?;
        drop(to);
        from.set_read_timeout(Some(TELL_WITHIN))?;
        let (socket, others) = UnixStream::pair()?;
        let (shared, parent) = (Arc::clone(&self.shared), old.clone());
        let (waiting, revision) = spawn_blocking(move || {
            let (mut config, mut fds) = inventory::receive(&from)?;
            // By what the quorum has said, not by what that process says.
            config.lease_until_ms = lease_until_ms;
            let revision = revision(&config);
            fds.push(others.into());
            // What the old process has of the host's kernel is its own. That process is not trusted with how much there is to be opened.
            let nics = config.nics.iter_mut().take(DEVICES_MAX);
            for nic in nics.filter(|nic| nic.model == NicModel::Virtio) {
                let vhost = tap::vhost(nic.tap_fds.len().min(QUEUES_MAX.into()))?;
                nic.vhost_fds = (fds.len() as i32..).take(vhost.len()).collect();
                fds.extend(vhost);
            }
            let cgroups = shared.cgroups.as_ref();
            if let Some(cgroups) = cgroups {
                cgroups.allow_inherited_disks(parent.vm, &config.disks, &fds);
            }
            let heir = launch::heir(&shared.config, cgroups, &parent, config, &fds)?;
            Ok::<_, RenewError>((heir, revision))
        })
        .await
        .map_err(io::Error::other)??;

        // From here on a daemon that comes later knows of both.
        let both = ProcessRecord {
            heir: Some(waiting.identity),
            ..old.clone()
        };
        let ready = match self.is_ready(&folder, &both, waiting, &socket).await {
            Ok(()) => self.let_go(old).await,
            Err(error) => Err(error),
        };
        let asked = match &ready {
            Ok(()) => {
                let hand_over = Operation::HandOver { revision };
                let fds = [socket.as_fd()];
                ask_with(&control, hand_over, &fds, HAND_OVER_WITHIN).await
            }
            Err(_) => Ok(Answer::Done),
        };
        // Without its other end the heir ends, if it has not taken the VM.
        drop(socket);
        let found = spawn_blocking(move || adopt::settled(both, folder));
        let found = found.await.map_err(io::Error::other)?;
        ready?;
        let Found {
            process,
            folder,
            pidfd,
            tpm,
        } = found;
        let is_new = process.pid != old.pid;
        self.add(process, folder, pidfd, tpm);
        let lease = |entry: &mut Entry| entry.lease_until_ms = lease_until_ms;
        self.shared.update(old.vm, lease);
        asked?;
        match is_new {
            true => Ok(stood(&control).await),
            false => Err(RenewError::NotReady),
        }
    }

    /// Writes the heir down, gives it the go-ahead, and waits until it can do no more while the VM runs.
    async fn is_ready(
        &self,
        folder: &VmFolder,
        both: &ProcessRecord,
        heir: Waiting,
        socket: &UnixStream,
    ) -> Result<(), RenewError> {
        let written = folder.set_process(both);
        let pidfd = match written {
            Ok(()) => heir.go()?,
            Err(error) => return Err(error.into()),
        };
        let socket = socket.try_clone()?;
        socket.set_nonblocking(true)?;
        let mut socket = tokio::net::UnixStream::from_std(socket)?;
        let ready = tokio::time::timeout(READY_WITHIN, socket.read_u8()).await;
        // The old process waits on it in its own way.
        socket.into_std()?.set_nonblocking(false)?;
        if matches!(ready, Ok(Ok(vmm::save::succession::READY))) {
            return Ok(());
        }
        // It was never offered the VM.
        let _ = rustix::process::pidfd_send_signal(&pidfd, Signal::KILL);
        Err(RenewError::NotReady)
    }

    /// Nobody looks after the VM's process from now on: its end would be taken for the VM's.
    async fn let_go(&self, old: &ProcessRecord) -> Result<(), RenewError> {
        let task = {
            let mut vms = self.shared.vms();
            let entry = vms.get_mut(&old.vm).ok_or(RenewError::Absent)?;
            if entry.phase != Phase::Running {
                return Err(RenewError::Busy);
            }
            entry.task.take()
        };
        if let Some(task) = task {
            task.abort();
            let _ = task.await;
        }
        Ok(())
    }
}

fn revision(config: &VmmConfig) -> u64 {
    let predecessor = config.predecessor.as_ref();
    predecessor.map_or(0, |predecessor| predecessor.revision)
}

/// For how long the guest stood, as its new process says.
async fn stood(control: &std::path::Path) -> Duration {
    let pause = match ask(control, Operation::Metrics).await {
        Ok(Answer::Metrics { counters }) => counters.get("hand_over_pause_us").copied(),
        _ => None,
    };
    Duration::from_micros(pause.unwrap_or(0))
}
