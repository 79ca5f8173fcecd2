//! Shuts down the guests before the host restarts or powers off.

use std::sync::Arc;
use std::time::Duration;

use api::ApiError;
use api::hosts::HostUpdate;
use api::system::{LogLine, NetworkSettings, PowerAction, System};
use futures_util::future::BoxFuture;
use hostd_sys::Upload;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::join;
use super::power_failure::PowerFailure;
use crate::cluster::Cluster;
use crate::host::SystemApi;
use crate::reconcile::checkpoints;
use crate::storage::pools::HostVolumes;
use crate::vms::{Launcher, Phase, VmRequest};

/// How long guests get to power themselves off before the host goes down.
const DRAIN_WITHIN: Duration = Duration::from_secs(60);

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
        if tokio::time::timeout(DRAIN_WITHIN, down).await.is_err() {
            warn!(guests = living().len(), "guests did not power off in time");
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
