//! Removes obsolete layers and saved memory, as [`hostd_state::transitions::intents`] allows.

use std::sync::Arc;
use std::time::Duration;

use api::FaultCode;
use api::ids::HostId;
use hostd_state::Command;
use hostd_state::records::intents::Obsolete;
use tracing::{info, warn};

use super::{Agreed, HostBackends, IDLE, Reconciler, RoundError};
use crate::storage::{Overlay, passes};
use crate::vms::BackendTypes;

const RETRY: Duration = Duration::from_secs(1);

pub(super) struct ObsoleteReconciler<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
}

impl<A: Agreed, B: BackendTypes> Reconciler for ObsoleteReconciler<A, B> {
    const NAME: &'static str = "obsolete data";

    async fn round(&self) -> Result<Duration, RoundError> {
        let volumes = &self.backends.volumes;
        let candidates: Vec<Obsolete> = self.agreed.read(|state| state.obsolete().collect());
        let (mut removed, mut again) = (Vec::new(), IDLE);
        for data in candidates {
            if !self.agreed.read(|state| state.may_remove(self.host, data)) {
                continue;
            }
            let result = match data {
                Obsolete::Layer { volume, number } => {
                    volumes.remove_overlay(Overlay { volume, number }).await
                }
                Obsolete::Memory { vm, generation } => volumes.remove_state(vm, generation).await,
            };
            match result {
                Ok(()) => {
                    info!(?data, "obsolete data removed");
                    removed.push(data);
                }
                Err(fault) if passes(&fault) || fault.code == FaultCode::VolumeInUse => {
                    again = RETRY
                }
                Err(fault) => warn!(?data, cause = fault.cause, "could not remove obsolete data"),
            }
        }
        if !removed.is_empty() {
            self.agreed
                .report(Command::ObsoleteRemoved { removed })
                .await?;
        }
        Ok(again)
    }
}
