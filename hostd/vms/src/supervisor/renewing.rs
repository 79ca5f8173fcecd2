//! Requests a live upgrade and creates its new process. [`super::handover`] decides the outcome.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::ids::VmId;
use api::vms::{DEVICES_MAX, QUEUES_MAX};
use futures_util::future::BoxFuture;
use hostd_network::tap;
use hostd_sys::tasks::spawn_blocking;
use tokio::sync::oneshot;
use vmm::config::{NicModel, VmmConfig};
use vmm::control::{Answer, Operation};
use vmm::inventory::{self, ReceiveError};

use super::handover::{Event, Offer};
use super::{Activity, Entry, POLL_INTERVAL, Shared, Supervisors, VmFolder};
use crate::Phase;
use crate::control::{ControlError, ask, ask_with};
use crate::launch::{self, LaunchError, ProcessRecord};

/// How long a process may take to send its inventory.
const TELL_WITHIN: Duration = Duration::from_secs(5);
/// How long an upgrade waits for the first lease of a daemon that has just started.
const LEASE_WITHIN: Duration = Duration::from_secs(10);

/// Why a live upgrade did not complete.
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
    /// The new process exited before it was offered the VM.
    #[error("the new VMM process failed to start")]
    NotReady,
    /// The VM was not offered.
    #[error("the VMM processes were not ready for the handover in time")]
    TooSlow,
    /// The new process has not taken the VM, and never will.
    #[error("the VM stays in its old process ({detail})")]
    Aborted {
        /// How the new process ended, and the last line of the VMM log.
        detail: String,
        /// What ended the upgrade.
        source: Box<RenewError>,
    },
    /// Either process may hold the VM.
    #[error("the handover has not finished; the host will follow the process that gets the VM")]
    Undecided,
    /// No process is left.
    #[error("the VM stopped during the live upgrade: {0}")]
    Ended(String),
    /// This host.
    #[error("could not connect the old and new VMM processes")]
    Host(#[from] io::Error),
}

impl Supervisors {
    /// Hands a running VM to a new process, and returns the downtime. Once the VM's memory has
    /// loaded, the upgrade continues even if this future is dropped.
    ///
    /// # Errors
    /// The VM keeps its process, except after [`RenewError::Undecided`] and [`RenewError::Ended`].
    pub async fn renew(&self, vm: VmId) -> Result<Duration, RenewError> {
        let control = VmFolder::of(&self.shared.config.run, vm).control();
        crate::loading::await_memory(&control).await;
        self.await_lease(vm).await;
        let shared = Arc::clone(&self.shared);
        let outcome = self.begin_upgrade(vm, |old, lease_until_ms| {
            let spawned = spawn_heir(shared, old, lease_until_ms);
            Box::pin(async { spawned.await.unwrap_or_else(Event::Failed) })
        })?;
        outcome.await.map_err(|_| RenewError::Undecided)??;
        Ok(stood(&control).await)
    }

    async fn await_lease(&self, vm: VmId) {
        let lacks_lease = |entry: &Entry| {
            entry.phase == Phase::Running && entry.process.leased && entry.lease_until_ms.is_none()
        };
        let until = Instant::now() + LEASE_WITHIN;
        while self.shared.vms().get(&vm).is_some_and(lacks_lease) && Instant::now() < until {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether a process of an earlier daemon may still run under that daemon's lease. An upgrade
    /// ends this, because the new process gets only the deadline that this daemon has set.
    pub(crate) fn has_adopted_leases(&self) -> bool {
        let vms = self.shared.vms();
        vms.values()
            .filter(|entry| !entry.has_ended() && entry.process.leased)
            .map(|entry| &entry.process)
            .flat_map(|it| [Some(it.identity()), it.heir, it.retired])
            .flatten()
            .any(|it| self.shared.adopted.contains(&it))
    }

    /// Passes the upgrade to the VM's task. `spawn` gets the current process and its lease.
    pub(super) fn begin_upgrade(
        &self,
        vm: VmId,
        spawn: impl FnOnce(ProcessRecord, Option<u64>) -> BoxFuture<'static, Event>,
    ) -> Result<oneshot::Receiver<Result<(), RenewError>>, RenewError> {
        let mut vms = self.shared.vms();
        let entry = vms.get_mut(&vm).ok_or(RenewError::Absent)?;
        let idle = entry.plugs.is_empty() && entry.activity == Activity::Idle;
        if entry.phase != Phase::Running || !idle || entry.is_migrating() {
            return Err(RenewError::Busy);
        }
        let old = entry.process.clone();
        let lease_until_ms = match old.leased {
            true => Some(entry.lease_until_ms.ok_or(RenewError::NoLease)?),
            false => None,
        };
        let (caller, outcome) = oneshot::channel();
        let request = Event::Requested(spawn(old, lease_until_ms), caller);
        entry
            .upgrades
            .try_send(request)
            .map_err(|_| RenewError::Busy)?;
        entry.activity = Activity::Upgrading;
        Ok(outcome)
    }
}

async fn spawn_heir(
    shared: Arc<Shared>,
    old: ProcessRecord,
    lease_until_ms: Option<u64>,
) -> Result<Event, RenewError> {
    let control = VmFolder::of(&shared.config.run, old.vm).control();
    let (to, from) = UnixStream::pair()?;
    ask_with(&control, Operation::Inventory, &[to.as_fd()], TELL_WITHIN).await?;
    drop(to);
    from.set_read_timeout(Some(TELL_WITHIN))?;
    let (socket, others) = UnixStream::pair()?;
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
        let heir = launch::spawn_successor(&shared.config, cgroups, &old, config, &fds)?;
        Ok::<_, RenewError>((heir, revision))
    })
    .await
    .map_err(io::Error::other)??;
    Ok(Event::Spawned(waiting, Offer { socket, revision }))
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
