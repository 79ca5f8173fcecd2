//! Chooses the pool and the host of a clone.

use api::ids::{HostId, PoolId, VmId};
use api::pools::{PoolFeature, Reach};
use api::units::Millis;
use api::vms::VmClone;

use crate::records::hosts::HostRecord;
use crate::records::vms::snapshots::written;
use crate::records::volumes::moves::VmFilesLocation;
use crate::records::{Feature, Refused, State, VmRecord, VolumeRecord};
use crate::rules::affinity::Burden;
use crate::rules::placement;
use crate::rules::space::Need;
use crate::transitions::pools;

/// Where the volumes of a clone are stored.
#[derive(Debug, Clone, Copy)]
pub(super) enum Destination {
    /// Each beside its source.
    Beside,
    /// All in one pool, or without one on the local storage of the source VM's host.
    In(Option<PoolId>),
}

impl Destination {
    pub(super) fn of(state: &State, request: &VmClone) -> Result<Self, Refused> {
        match (&request.pool, request.local) {
            (None, false) => Ok(Self::Beside),
            (None, true) => Ok(Self::In(None)),
            (Some(pool), false) => Ok(Self::In(Some(pools::open(state, pool)?.id))),
            (Some(_), true) => Err(Refused::invalid(
                "`pool` and `local` cannot be combined",
                "specify one of them",
            )),
        }
    }

    pub(super) fn pool_for(self, source: &VolumeRecord) -> Option<PoolId> {
        match self {
            Self::Beside => source.pool,
            Self::In(pool) => pool,
        }
    }

    /// The clone's host. Refuses if the volumes do not fit.
    pub(super) fn place(
        self,
        state: &State,
        vm: &VmRecord,
        request: &VmClone,
    ) -> Result<HostId, Refused> {
        let sources = || written(vm).filter_map(|id| state.volume(id));
        // The clone does not get the source's retained volumes.
        let (mut planned, retained) = (vm.clone(), vm.retained());
        for snapshot in &mut planned.snapshots.taken {
            snapshot.disks.retain(|it| !retained.contains(&it.volume));
        }
        let host = match self {
            Self::In(pool) if sources().any(|source| source.pool != pool) => {
                place_in(state, vm, request, pool)?
            }
            _ => placement::place(state, request.host.as_ref(), vm.host, |host| {
                Ok((burden(state, &planned, host)?, host.id))
            })?,
        };
        let needs = sources().map(|source| {
            let pool = self.pool_for(source);
            // A storage engine with native snapshots shares the blocks of a clone.
            let shares = pool == source.pool && !state.pool_properties(pool).has_chains();
            let data = state.used_bytes(source.id).filter(|_| !shares);
            (pool, Need::filled(source.size, data))
        });
        state.check_space(vm.host, needs)?;
        Ok(host)
    }
}

/// The source VM's host copies the disks, because only that host is sure to reach all of them.
fn place_in(
    state: &State,
    vm: &VmRecord,
    request: &VmClone,
    pool: Option<PoolId>,
) -> Result<HostId, Refused> {
    state.pool_supports(pool, PoolFeature::Clones)?;
    let Some(copier) = state.host(vm.host).filter(|host| host.is_up()) else {
        return Err(Refused::not_ready(
            format!("the host of VM `{}` is unreachable", vm.name),
            "wait until the host is online",
        ));
    };
    state.reaches_pools(vm, copier)?;
    if let Some(pool) = pool.and_then(|id| state.pool(id)) {
        pool.ready_on(state, vm.host)?;
    }
    let mut planned = VmRecord {
        files_location: Some(VmFilesLocation {
            pool: state.state_pool(pool),
            since: Millis(0),
        }),
        on_disk: None,
        snapshots: Default::default(),
        passthrough: Vec::new(),
        ..vm.clone()
    };
    planned.disks.retain(|disk| disk.read_only);
    let is_shared = state.pool_properties(pool).reach == Reach::AllHosts;
    placement::place(state, request.host.as_ref(), vm.host, |host| {
        if !is_shared && host.id != vm.host {
            return Err(Refused::invalid(
                format!(
                    "a clone on storage that is not shared is created on host `{}`",
                    copier.name
                ),
                "choose a shared pool, or move the clone afterwards",
            ));
        }
        Ok((burden(state, &planned, host)?, host.id))
    })
}

/// The clone joins the groups of its source. A conflict with the source does not refuse it,
/// because its rules can be changed before it starts.
fn burden(state: &State, source: &VmRecord, host: &HostRecord) -> Result<Burden, Refused> {
    // Like a new VM, a clone prefers a host with VMware Tools, and needs one only to start.
    let mut stopped = source.clone();
    stopped.tools.waived = true;
    let mut burden = state.can_run_on(&stopped, host)?;
    if state.has(Feature::CopyPlacement) && !source.affinity.is_none() {
        let mut clone = source.clone();
        clone.id = VmId(uuid::Uuid::nil());
        let broken = state.wishes_against(&clone, host).unwrap_or(u32::MAX);
        burden.wishes = burden.wishes.saturating_add(broken);
    }
    Ok(burden)
}
