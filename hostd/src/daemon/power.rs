//! Shuts down the guests before the host restarts or powers off.

use std::sync::Arc;
use std::time::Duration;

use api::ApiError;
use api::hosts::HostUpdate;
use api::ids::{TaskId, VmId};
use api::system::{LogLine, NetworkSettings, PowerAction, System};
use api::units::Millis;
use api::vms::VmExit;
use futures_util::future::{BoxFuture, join_all};
use hostd_state::{Command, Meta, State, VmReport};
use hostd_sys::{Upload, timers};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::join;
use super::power_failure::PowerFailure;
use crate::cluster::Cluster;
use crate::host::SystemApi;
use crate::reconcile::{checkpoints, suspended};
use crate::storage::pools::HostVolumes;
use crate::vms::{Launcher, Phase, Saving, VmRequest};

/// How long guests get to power themselves off before they are suspended.
const DRAIN_WITHIN: Duration = Duration::from_secs(60);
/// How long the host then waits for saves, and for the guests that cannot be suspended.
const SUSPEND_WITHIN: Duration = Duration::from_secs(30 * 60);

/// The machine, whose power switch first lets the guests power off.
pub(super) struct Draining {
    pub(super) machine: Arc<dyn SystemApi>,
    pub(super) drain: watch::Sender<Option<PowerAction>>,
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
        self.machine.system()
    }

    fn power(&self, action: PowerAction) -> BoxFuture<'_, Result<(), ApiError>> {
        self.drain.send_replace(Some(action));
        Box::pin(async { Ok(()) })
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

/// Waits for a power action. The reconcilers rest first: what guests do now is not what their users want, so the VMs
/// that run today are wanted running after the restart.
pub(super) async fn drain_guests(
    mut asked: watch::Receiver<Option<PowerAction>>,
    (supervisors, cluster, volumes): (impl Launcher, Cluster, HostVolumes),
    (machine, failure): (Arc<dyn SystemApi>, Arc<PowerFailure>),
    resting: CancellationToken,
    part: JoinHandle<()>,
) {
    let action = match asked.wait_for(Option::is_some).await {
        Ok(action) => *action,
        Err(_) => return,
    };
    let Some(mut action) = action else { return };
    resting.cancel();
    join(vec![part]).await;
    let mut changed = supervisors.changed();
    let living = || {
        let vms = supervisors.list().into_iter();
        vms.filter(|vm| !matches!(vm.phase, Phase::Ended(_)))
            .map(|vm| vm.vm)
            .collect::<Vec<_>>()
    };
    info!(guests = living().len(), ?action, "shutting down guests");
    let is_alone = failure.is_alone();
    if is_alone {
        failure.stop_guests(&supervisors).await;
    } else {
        for vm in living() {
            supervisors.request(vm, VmRequest::PowerButton).await;
        }
        let down = async { while !living().is_empty() && changed.changed().await.is_ok() {} };
        if tokio::time::timeout(timers::period(DRAIN_WITHIN), down)
            .await
            .is_err()
        {
            let is_urgent = || failure.is_alone() || cluster.read(State::is_shutting_down);
            let saves = living().into_iter();
            let saves = saves.map(|vm| suspend(&cluster, &supervisors, &volumes, vm));
            let saved = async {
                join_all(saves).await;
                while !living().is_empty() && changed.changed().await.is_ok() {}
            };
            let urgent = async {
                while !is_urgent() {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            };
            tokio::select! {
                biased;
                () = urgent => {}
                _ = tokio::time::timeout(SUSPEND_WITHIN, saved) => {}
            }
            for vm in living() {
                warn!(%vm, "a guest has neither shut down nor been suspended, and loses power");
            }
        }
    }
    for have in supervisors.list() {
        checkpoints::keep(&cluster, &supervisors, &volumes, (have.vm, have.generation)).await;
    }
    if is_alone {
        action = failure.last_action();
    }
    if let Err(error) = machine.power(action).await {
        warn!(error = %error.message, "could not restart or power off the host");
    }
}

/// Suspends a guest that has not shut down, and has it resume after the host's next boot.
async fn suspend(cluster: &Cluster, launcher: &impl Launcher, volumes: &HostVolumes, vm: VmId) {
    let process = || launcher.list().into_iter().find(|it| it.vm == vm);
    let Some(generation) = process().map(|it| it.generation) else {
        return;
    };
    let propose = async |command| {
        let proposed = cluster.propose(Meta::host(Millis::now()), command).await;
        proposed.map(drop).map_err(|error| error.to_string())
    };
    let work = async {
        let mut changed = launcher.changed();
        propose(Command::VmSuspend {
            vm,
            task: TaskId::mint(),
        })
        .await?;
        let asked = suspended::save(volumes, launcher, (vm, generation)).await;
        asked.map_err(|fault| fault.cause)?;
        loop {
            match process().map(|it| (it.phase, it.saving)) {
                Some((Phase::Ended(VmExit::Suspended), _)) => break,
                // The guest has shut down after all.
                Some((Phase::Ended(_), _)) | None => return Ok(()),
                Some((_, Saving::Failed(fault))) => return Err(fault.cause),
                Some(_) => changed.changed().await.map_err(|error| error.to_string())?,
            }
        }
        checkpoints::keep(cluster, launcher, volumes, (vm, generation)).await;
        let report = VmReport::Ended(VmExit::Suspended);
        propose(Command::VmObserved {
            vm,
            generation,
            report,
        })
        .await?;
        propose(Command::VmStart {
            vm,
            task: TaskId::mint(),
            from_reserve: true,
        })
        .await
    };
    match work.await {
        Ok(()) => info!(%vm, "a guest that did not shut down in time has stopped or is suspended"),
        Err(cause) => warn!(%vm, cause, "could not suspend a guest, or schedule its resumption"),
    }
}
