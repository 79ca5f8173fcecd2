//! What the views of VMs and pools show while a host is unreachable. None of it is stored.

use api::FaultCode;
use api::condition::Condition;
use api::ids::HostId;
use api::units::Millis;

use crate::records::{PoolRecord, State, VmRecord};

impl State {
    /// Since when the state of an active VM is unknown because its host is unreachable.
    pub fn unreachable_since(&self, vm: &VmRecord) -> Option<Millis> {
        self.host(vm.host)?.silent_since.filter(|_| vm.is_up())
    }

    /// Replaces what the host last reported. A VM that found no other host keeps that reason.
    pub(super) fn unreachable_condition(&self, vm: &VmRecord) -> Option<Condition> {
        let since = self.unreachable_since(vm).filter(|_| !vm.is_stranded())?;
        let next = match vm.leased {
            true => "the VM restarts on another host once the host's failure is confirmed",
            false => "restore the host; the VM does not restart on another host",
        };
        Some(Condition {
            code: FaultCode::HostUnreachable,
            cause: "the VM's host is unreachable, so the VM may or may not be running".to_owned(),
            since,
            next: next.to_owned(),
            reason: None,
        })
    }

    pub(super) fn unreachable_hosts(&self, pool: &PoolRecord) -> Vec<HostId> {
        let unreachable = self.hosts().filter(|host| host.silent_since.is_some());
        let unreachable = unreachable.map(|host| host.id);
        unreachable.filter(|host| involves(pool, *host)).collect()
    }
}

pub(crate) fn involves(pool: &PoolRecord, host: HostId) -> bool {
    pool.kind.host() == Some(host)
        || pool.paths.iter().any(|it| it.host == host)
        || (pool.datastore.as_ref()).is_some_and(|it| it.members.contains_key(&host))
}
