//! What hosts need to know to revoke each other's NFS locks.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use api::ids::HostId;
use api::pools::{LockRevocation, PoolKind};
use api::vms::VmPhase;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::{PoolRecord, State, VmRecord};

/// The lock revocation of a pool that has been checked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NfsLocks {
    /// What the API shows.
    pub status: LockRevocation,
    /// The hosts that may hold locks. A revoked host reports itself again when it returns.
    pub clients: BTreeMap<HostId, NfsClient>,
    /// The attempts whose requests may still reach the server, by the host that they revoke.
    pub attempts: BTreeMap<HostId, Uuid>,
}

/// The identity of a host on an NFS server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct NfsClient {
    /// The address that the host has mounted.
    #[cfg_attr(test, schema(value_type = String))]
    pub server: SocketAddr,
    /// The client owner (RFC 8881 §2.4).
    pub owner: String,
    /// The minor version of NFS 4.
    pub minor_version: u32,
}

impl State {
    /// The host that is to revoke the locks of `lost`, because one of its VMs waits for them.
    ///
    /// A revocation takes all of a host's locks on a server, and any two pools may share a server.
    /// So there is none while `lost` may still run a VM in any NFS pool.
    pub fn lock_revoker(&self, pool: &PoolRecord, lost: HostId) -> Option<HostId> {
        let locks = pool.nfs_locks.as_ref().filter(|it| it.status.enabled)?;
        if self.host(lost)?.is_up() || !locks.clients.contains_key(&lost) {
            return None;
        }
        let may_run = |vm: &VmRecord| {
            let hosts = [Some(vm.host), vm.left_on, vm.migrations.receiver()];
            vm.is_up() && hosts.contains(&Some(lost)) && self.uses_nfs(vm)
        };
        let waiting = self.vms().find(|vm| {
            let failover = vm.failover.as_ref().filter(|it| it.up_at.is_none());
            vm.phase == VmPhase::Starting
                && failover.is_some_and(|it| it.from == lost)
                && self.uses(vm, pool.id)
        })?;
        (!self.vms().any(may_run)).then_some(waiting.host)
    }

    /// Whether a revocation in progress could take the locks that the VM would get on `host`.
    pub fn awaits_lock_revocation(&self, vm: &VmRecord, host: HostId) -> bool {
        let mut all = self.pools().filter_map(|pool| pool.nfs_locks.as_ref());
        all.any(|it| it.attempts.contains_key(&host)) && self.uses_nfs(vm)
    }

    fn uses_nfs(&self, vm: &VmRecord) -> bool {
        let volumes = vm.volumes().filter_map(|id| self.volume(id));
        let pools = volumes.flat_map(|it| [it.pool, it.moving.as_ref().and_then(|it| it.to)]);
        let mut pools = pools.chain([self.home_pool(vm)]);
        pools.any(|pool| matches!(self.pool_kind(pool), Some(PoolKind::Nfs { .. })))
    }
}
