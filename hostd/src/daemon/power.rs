//! Shuts down or suspends the guests before the host reboots or powers off.
//!
//! ```text
//!   request ──► power button ──60 s──► suspend ──all are down, or forced──► stop the loops, go down
//!      ▲                                  │
//!      └───── start the others again ◄────┘ a guest still runs
//! ```
//! The host serves until the last step, so it can still abandon the request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::condition::Condition;
use api::hosts::HostUpdate;
use api::ids::{TaskId, VmId};
use api::system::{LogLine, NetworkSettings, PowerAction, System};
use api::tasks::TaskPhase;
use api::units::Millis;
use api::vms::{VmExit, VmPhase};
use api::{ApiError, FaultCode};
use futures_util::future::{BoxFuture, join_all};
use hostd_state::jobs::shutdown::ShutdownChange;
use hostd_state::records::Feature;
use hostd_state::{Command, Meta, State};
use hostd_sys::{Upload, timers};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::join;
use super::power_failure::PowerFailure;
use crate::cluster::Cluster;
use crate::host::SystemApi;
use crate::reconcile::checkpoints;
use crate::storage::pools::HostVolumes;
use crate::vms::{GuestHold, Launcher, LocalVm, Phase, VmNotice};

/// How long guests get to power themselves off before they are suspended.
const DRAIN_WITHIN: Duration = Duration::from_secs(60);
/// How much longer a guest that cannot be suspended gets, unless the request is forced.
const GIVE_UP_AFTER: Duration = Duration::from_secs(180);
/// The limit for saves, and for the wait before a forced request cuts the power.
const SUSPEND_WITHIN: Duration = Duration::from_secs(30 * 60);
/// How long an abandoned request stays a condition of the host.
const SHOWN_FOR: Duration = Duration::from_secs(3600);
const POLL_EVERY: Duration = Duration::from_millis(100);
/// The most guests that a condition names.
const NAMES_MAX: usize = 10;

/// The machine, whose power switch first lets the guests power off.
pub(super) struct Draining {
    pub(super) machine: Arc<dyn SystemApi>,
    pub(super) switch: watch::Sender<Switch>,
}

/// The pending power request, and the outcome of the last.
#[derive(Default)]
pub(super) struct Switch {
    action: Option<PowerAction>,
    is_forced: bool,
    status: Option<Condition>,
}

/// Carries out power requests.
pub(super) struct Drain<L> {
    pub(super) switch: watch::Sender<Switch>,
    pub(super) hold: GuestHold,
    pub(super) launcher: L,
    pub(super) cluster: Cluster,
    pub(super) volumes: HostVolumes,
    pub(super) machine: Arc<dyn SystemApi>,
    pub(super) failure: Arc<PowerFailure>,
}

impl Draining {
    /// A request replaces a pending one, unless only that one is forced.
    fn request(&self, action: PowerAction, is_forced: bool) -> BoxFuture<'_, Result<(), ApiError>> {
        self.switch.send_modify(|switch| {
            if switch.action.is_none() {
                let cause = "the host is shutting down or suspending its guests";
                let next = "it then reboots or powers off";
                switch.status = Some(condition(FaultCode::StoppingGuests, cause.into(), next));
            }
            if is_forced || !switch.is_forced {
                (switch.action, switch.is_forced) = (Some(action), is_forced);
            }
        });
        Box::pin(async { Ok(()) })
    }
}

// A method that is not forwarded would silently take its default.
#[deny(clippy::missing_trait_methods)]
impl SystemApi for Draining {
    fn bmc(&self) -> Option<Box<dyn crate::host::bmc::Bmc>> {
        self.machine.bmc()
    }

    fn data_reserve_percent(&self) -> u64 {
        self.machine.data_reserve_percent()
    }

    fn test_guest(&self) -> std::io::Result<crate::host::TestGuestFiles> {
        self.machine.test_guest()
    }

    fn start_reader(
        &self,
        disks: Vec<crate::host::ReaderDisk>,
    ) -> std::io::Result<Box<dyn crate::host::ReaderVm>> {
        self.machine.start_reader(disks)
    }

    fn guest_tools(&self) -> std::io::Result<Vec<u8>> {
        self.machine.guest_tools()
    }

    fn disks(&self) -> Vec<api::pools::HostDisk> {
        self.machine.disks()
    }

    fn memory_tier(&self) -> Option<Box<dyn crate::host::memory_tier::TierBackend>> {
        self.machine.memory_tier()
    }

    fn luns(
        &self,
        host: api::ids::HostId,
        settings: &api::pools::SharedLun,
    ) -> Result<Vec<api::pools::VisibleLun>, ApiError> {
        self.machine.luns(host, settings)
    }

    fn system(&self) -> BoxFuture<'_, Result<System, ApiError>> {
        Box::pin(async {
            let mut system = self.machine.system().await?;
            system.conditions.extend(self.power_status());
            Ok(system)
        })
    }

    fn power(&self, action: PowerAction) -> BoxFuture<'_, Result<(), ApiError>> {
        self.request(action, true)
    }

    fn power_safely(&self, action: PowerAction) -> BoxFuture<'_, Result<(), ApiError>> {
        self.request(action, false)
    }

    fn power_status(&self) -> Option<Condition> {
        self.switch.borrow().status.clone()
    }

    fn is_going_down(&self) -> bool {
        self.switch.borrow().action.is_some()
    }

    fn update(&self, file: Upload) -> BoxFuture<'_, Result<HostUpdate, ApiError>> {
        self.machine.update(file)
    }

    fn management(&self) -> Option<&crate::network::address::Management> {
        self.machine.management()
    }

    fn boot(&self) -> Option<Arc<dyn crate::boot::BootApi>> {
        self.machine.boot()
    }

    fn network_get(&self) -> BoxFuture<'_, Result<NetworkSettings, ApiError>> {
        self.machine.network_get()
    }

    fn network_set(
        &self,
        settings: NetworkSettings,
    ) -> BoxFuture<'_, Result<NetworkSettings, ApiError>> {
        self.machine.network_set(settings)
    }

    fn logs(&self, since: Option<u64>) -> Vec<LogLine> {
        self.machine.logs(since)
    }
}

impl<L: Launcher> Drain<L> {
    /// Returns after asking the machine to go down. `loops` ends when `resting` is cancelled.
    pub(super) async fn run(self, resting: CancellationToken, loops: JoinHandle<()>) {
        let mut requests = self.switch.subscribe();
        loop {
            let request = requests.wait_for(|it| it.action.is_some());
            if timeout(SHOWN_FOR, request).await.is_err() {
                self.switch
                    .send_if_modified(|it| it.action.is_none() && it.status.take().is_some());
                continue;
            }
            self.hold.begin();
            let causes = self.stop_guests().await;
            if self.decide(&causes) {
                break;
            }
            self.hold.end(&self.launcher.list());
        }
        resting.cancel();
        join(vec![loops]).await;
        let mut action = self.switch.borrow().action.unwrap_or(PowerAction::Reboot);
        if self.failure.is_alone() {
            self.failure.stop_guests(&self.launcher).await;
            action = self.failure.last_action();
        }
        for vm in self.remaining() {
            warn!(%vm, "a guest has neither shut down nor been suspended, and loses power");
        }
        for LocalVm { vm, generation, .. } in self.launcher.list() {
            checkpoints::keep(
                &self.cluster,
                &self.launcher,
                &self.volumes,
                (vm, generation),
            )
            .await;
        }
        if let Err(error) = self.machine.power(action).await {
            warn!(error = %error.message, "could not restart or power off the host");
        }
    }

    /// The guests that would lose power. A saved state is usable only once the cluster knows it.
    fn remaining(&self) -> Vec<VmId> {
        let is_suspending = |id| {
            (self.cluster).read(|state| {
                state
                    .vm(id)
                    .is_some_and(|vm| vm.phase == VmPhase::Suspending)
            })
        };
        let remains = |it: &LocalVm| match it.phase {
            Phase::Ended(VmExit::Suspended) => is_suspending(it.vm),
            Phase::Ended(_) => false,
            Phase::Starting | Phase::Running | Phase::Paused => true,
        };
        let processes = self.launcher.list().into_iter();
        processes.filter(remains).map(|it| it.vm).collect()
    }

    /// Returns why guests could not be suspended. A power failure or a cluster shutdown cuts the
    /// wait short, because they have deadlines of their own.
    async fn stop_guests(&self) -> BTreeMap<VmId, String> {
        let mut causes = BTreeMap::new();
        let is_forced = || self.switch.borrow().is_forced;
        let is_shutdown = || self.cluster.read(State::is_shutting_down);
        let is_down = || self.remaining().is_empty();
        let work = async {
            info!(guests = self.remaining().len(), "shutting down guests");
            for vm in self.remaining() {
                self.launcher.notify(vm, VmNotice::PowerButton);
            }
            let _ = timeout(timers::period(DRAIN_WITHIN), until(is_down)).await;
            let suspended = async {
                let saves = self.remaining().into_iter();
                let saves =
                    saves.map(|vm| async move { Some((vm, self.suspend(vm).await.err()?)) });
                causes.extend(join_all(saves).await.into_iter().flatten());
                let _ = timeout(timers::period(GIVE_UP_AFTER), until(is_down)).await;
                until(|| is_down() || !is_forced()).await;
            };
            tokio::select! {
                biased;
                () = until(is_shutdown) => {}
                _ = timeout(SUSPEND_WITHIN, suspended) => {}
            }
        };
        tokio::select! {
            biased;
            () = until(|| self.failure.is_alone() || is_shutdown() && !is_forced()) => {}
            () = work => {}
        }
        causes
    }

    /// Suspends a guest that has not shut down, and has it resume after the hold or the next boot.
    async fn suspend(&self, vm: VmId) -> Result<(), String> {
        let propose = async |command| {
            let proposed = self
                .cluster
                .propose(Meta::host(Millis::now()), command)
                .await;
            proposed
                .map(drop)
                .map_err(|error| ApiError::from(error).message)
        };
        let task = TaskId::mint();
        propose(Command::VmSuspend { vm, task }).await?;
        let phase = || {
            self.cluster
                .read(|state| Some(state.task(task)?.phase.clone()))
        };
        let has_shut_down = || {
            let mut processes = self.launcher.list().into_iter();
            processes.any(|it| it.vm == vm && it.phase == Phase::Ended(VmExit::GuestPowerOff))
        };
        until(|| phase() != Some(TaskPhase::Running) || has_shut_down()).await;
        let resume = match phase() {
            Some(TaskPhase::Failed { error }) => return Err(error.message),
            Some(TaskPhase::Running) => return Ok(()),
            _ if self
                .cluster
                .read(|state| state.has(Feature::ShutdownSuspends)) =>
            {
                let change = ShutdownChange::Resume { vm };
                Command::Shutdown { change }
            }
            _ => Command::VmStart {
                vm,
                task: TaskId::mint(),
                from_reserve: true,
            },
        };
        if let Err(cause) = propose(resume).await {
            warn!(%vm, cause, "a guest is suspended, and must be started manually");
        }
        Ok(())
    }

    /// Returns whether the host goes down. If not, the request ends with a condition that says why.
    fn decide(&self, causes: &BTreeMap<VmId, String>) -> bool {
        let remaining = self.remaining();
        let describe = |id: &VmId| {
            let name = self
                .cluster
                .read(|state| Some(state.qualified_name(state.vm(*id)?)));
            let name = name.unwrap_or_else(|| id.to_string());
            let cause = causes
                .get(id)
                .map(|it| format!(" ({it})"))
                .unwrap_or_default();
            format!("`{name}`{cause}")
        };
        let names = Vec::from_iter(remaining.iter().take(NAMES_MAX).map(describe));
        let cause = format!(
            "the reboot or power-off was abandoned because {} VM(s) did not shut down and could \
             not be suspended: {}",
            remaining.len(),
            names.join(", ")
        );
        let mut goes_down = true;
        self.switch.send_modify(|switch| {
            (goes_down, switch.status) = (switch.is_forced || remaining.is_empty(), None);
            if !goes_down {
                warn!(cause, "the host stays in service");
                let next = "stop them, or cut their power with `lqx vm power-off`, and try again";
                switch.status = Some(condition(FaultCode::PowerAbandoned, cause, next));
                switch.action = None;
            }
        });
        goes_down
    }
}

fn condition(code: FaultCode, cause: String, next: &str) -> Condition {
    Condition {
        code,
        cause,
        since: Millis::now(),
        next: next.to_owned(),
        reason: None,
    }
}

async fn until(is_done: impl Fn() -> bool) {
    while !is_done() {
        sleep(POLL_EVERY).await;
    }
}
