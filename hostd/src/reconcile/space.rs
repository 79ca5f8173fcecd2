//! Measures local storage and pools, and reports the changes that are worth a log entry.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::ids::{HostId, VolumeId};
use api::pools::{Medium, PoolPhase};
use api::volumes::VolumePhase;
use futures_util::future::join_all;
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::records::pools::PoolRecord;
use hostd_state::records::space::{Measurement, Storage};
use hostd_state::{Command, Fault, State};
use tokio::time::Instant;
use tracing::debug;

use super::{Agreed, HostBackends, IDLE, Reconciler, RoundError};
use crate::storage::pools::HostVolumes;
use crate::vms::BackendTypes;

/// How often a folder is measured.
const FILES_INTERVAL: Duration = Duration::from_secs(10);
/// How often a pool of block devices is measured, which starts a program.
const DEVICES_INTERVAL: Duration = Duration::from_secs(60);
/// How soon a folder is measured again after its contents have changed.
const CHANGED_INTERVAL: Duration = Duration::from_secs(1);
/// The most volumes in one report. The others follow in the next.
const VOLUMES_MAX: usize = 2000;
const MIB: u64 = 1 << 20;

pub(super) struct SpaceReconciler<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
    /// When each storage was last measured, and for which contents.
    pub(super) measured: Mutex<BTreeMap<Storage, (Instant, Contents)>>,
}

/// A summary that changes when files appear or disappear.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Contents {
    medium: Medium,
    overcommit_percent: Option<u32>,
    provisioned_bytes: u64,
    images: usize,
    migrations: usize,
}

/// The storage that `host` measures. One host measures a shared pool for all.
fn wanted(state: &State, host: HostId) -> Vec<(Storage, Contents)> {
    let measurer = |pool: &PoolRecord| {
        let mut hosts = state.hosts().filter(|it| {
            let has_access = pool.kind.host().is_none_or(|owner| owner == it.id);
            has_access && it.is_up() && pool.phase_on(it.id) == PoolPhase::Ready
        });
        hosts.next().map(|it| it.id)
    };
    let pools = state.pools().filter(|pool| measurer(pool) == Some(host));
    let (images, migrations) = (state.images().count(), state.migrating_vms().count());
    let contents = |storage: Storage| Contents {
        medium: state.pool_properties(storage.pool()).medium,
        overcommit_percent: state.overcommit_percent(storage),
        provisioned_bytes: state.provisioned_bytes(storage),
        images,
        migrations,
    };
    let all = pools.map(|it| Storage::Pool(it.id));
    let all = all.chain([Storage::Local(host)]);
    all.map(|storage| (storage, contents(storage))).collect()
}

/// The tolerance shrinks with the free space, so the figures are most exact when it matters.
fn differs(old: Measurement, new: Measurement) -> bool {
    let tolerance = (new.free_bytes / 100).max(16 * MIB);
    let pairs = [
        (old.total_bytes, new.total_bytes),
        (old.free_bytes, new.free_bytes),
        (old.other_bytes, new.other_bytes),
    ];
    pairs.iter().any(|(a, b)| a.abs_diff(*b) > tolerance)
}

/// The volumes whose usage is new, or has changed by more than 1 % of their size.
fn changed_volumes(
    state: &State,
    storage: Storage,
    measured: &BTreeMap<VolumeId, u64>,
    known: fn(&State, VolumeId) -> Option<u64>,
) -> Vec<(VolumeId, u64)> {
    let has_changed = |(id, used): &(VolumeId, u64)| {
        state.volume(*id).is_some_and(|volume| {
            let tolerance = volume.size.0.saturating_mul(MIB) / 100;
            let known = known(state, *id);
            (volume.storage(), volume.phase) == (storage, VolumePhase::Ready)
                && known.is_none_or(|known| known.abs_diff(*used) > tolerance)
        })
    };
    let all = measured.iter().map(|(id, used)| (*id, *used));
    all.filter(has_changed).take(VOLUMES_MAX).collect()
}

/// Gives the files of a storage the overcommit limit that the replicated state has.
pub(super) async fn apply_overcommit(
    agreed: &impl Agreed,
    pools: &HostVolumes,
    storage: Storage,
) -> Result<(), Fault> {
    match agreed.read(|state| state.overcommit_percent(storage)) {
        Some(percent) => pools.set_overcommit(storage.pool(), percent).await,
        None => Ok(()),
    }
}

impl<A: Agreed, B: BackendTypes> SpaceReconciler<A, B> {
    /// How long to wait before measuring a storage. Notes the time if that is now.
    fn wait_for(&self, storage: Storage, contents: Contents) -> Duration {
        let mut measured = self.measured.lock().unwrap_or_else(PoisonError::into_inner);
        let wait = measured.get(&storage).map_or(Duration::ZERO, |(at, old)| {
            let interval = match (contents.medium, *old == contents) {
                (Medium::Files, true) | (Medium::BlockDevices, false) => FILES_INTERVAL,
                (Medium::Files, false) => CHANGED_INTERVAL,
                (Medium::BlockDevices, true) => DEVICES_INTERVAL,
            };
            hostd_sys::timers::period(interval).saturating_sub(at.elapsed())
        });
        if wait.is_zero() {
            measured.insert(storage, (Instant::now(), contents));
        }
        wait
    }

    async fn measure(&self, storage: Storage) -> Result<(), RoundError> {
        let pools = &self.backends.volumes;
        apply_overcommit(&self.agreed, pools, storage).await?;
        // A volume that comes or goes during the survey must not count as a foreign file.
        let mut counted = self.agreed.read(|state| state.volumes_counted_in(storage));
        let survey = pools.survey(storage.pool()).await?;
        let change = self.agreed.read(|state| {
            counted.extend(state.volumes_counted_in(storage));
            let measurement = survey.measurement(|id| counted.contains(&id));
            let known = state.measurement(storage);
            let is_news = measurement.is_some_and(|new| known.is_none_or(|old| differs(old, new)));
            let used = changed_volumes(state, storage, &survey.used, State::used_bytes);
            let known = |state: &State, id| Some(state.overlay_bytes(id));
            let overlays = changed_volumes(state, storage, &survey.overlays, known);
            (is_news || !used.is_empty() || !overlays.is_empty()).then_some(
                StorageChange::Measured {
                    storage,
                    measurement,
                    used,
                    overlays,
                },
            )
        });
        if let Some(change) = change {
            self.agreed.report(Command::Storage { change }).await?;
        }
        find_stray_states(&self.agreed, pools, storage).await
    }
}

/// Reports the UEFI variables and TPM states that a storage has, but their VMs do not use.
pub(super) async fn find_stray_states(
    agreed: &impl Agreed,
    pools: &HostVolumes,
    storage: Storage,
) -> Result<(), RoundError> {
    let pool = storage.pool();
    let since = agreed.read(|state| {
        let is_due = state.state_pool(pool) == pool;
        is_due.then_some(state.revision())
    });
    let Some(since) = since else { return Ok(()) };
    let listed = pools.firmware_states(pool).await?;
    if let Some(found) = agreed.read(|it| it.changed_strays(storage, &listed, since)) {
        let change = StorageChange::StrayStates {
            storage,
            found,
            since,
        };
        agreed.report(Command::Storage { change }).await?;
    }
    Ok(())
}

impl<A: Agreed, B: BackendTypes> Reconciler for SpaceReconciler<A, B> {
    const NAME: &'static str = "space";

    async fn round(&self) -> Result<Duration, RoundError> {
        let wanted = self.agreed.read(|state| wanted(state, self.host));
        let rounds = wanted.into_iter().map(|(storage, contents)| async move {
            let wait = self.wait_for(storage, contents);
            if !wait.is_zero() {
                return wait;
            }
            // The pool's own condition reports an outage.
            if let Err(error) = self.measure(storage).await {
                debug!(?storage, %error, "could not measure storage");
            }
            FILES_INTERVAL
        });
        Ok(join_all(rounds).await.into_iter().min().unwrap_or(IDLE))
    }
}
