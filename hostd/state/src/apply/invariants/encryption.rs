//! The invariants of the encryption tables.

use std::collections::BTreeSet;

use crate::records::{Gather, State};

pub(crate) fn violations(state: &State) -> Vec<String> {
    let tables = &state.encryption;
    let used: BTreeSet<_> = tables.used_keys().gather();
    let mut volumes = tables.volumes.keys().chain(&tables.alternates);
    let owners_exist = volumes.all(|id| state.volume(*id).is_some_and(|it| it.kind.is_disk()))
        && (tables.rekeys.keys()).all(|id| state.volume(*id).is_some_and(|it| it.moving.is_some()))
        && tables.images.keys().all(|id| state.image(*id).is_some())
        && tables.vms.keys().all(|id| state.vm(*id).is_some())
        && tables.hosts.keys().all(|id| state.host(*id).is_some())
        && (tables.required_pools.iter()).all(|id| state.pool(*id).is_some())
        && (tables.required_projects.iter()).all(|id| state.project(*id).is_some());
    let users = (tables.volumes.keys()).filter_map(|id| state.usage.volumes.get(id));
    let has_no_policy = tables.required_pools.is_empty() && tables.required_projects.is_empty();
    let checks = [
        (owners_exist, "an encryption table names a missing object"),
        (
            used.into_iter().eq(tables.data_keys.keys()),
            "a data key is missing or unused",
        ),
        (
            (tables.current.iter().chain(&tables.pending)).all(|id| tables.knows(id)),
            "the current or pending cluster key is not listed",
        ),
        (
            has_no_policy || tables.current.is_some(),
            "encryption is required without a cluster key",
        ),
        (
            users.flatten().all(|vm| tables.vms.contains_key(vm)),
            "a VM with an encrypted disk has no key",
        ),
    ];
    let broken = checks.into_iter().filter(|(holds, _)| !holds);
    broken.map(|(_, text)| text.to_owned()).collect()
}
