//! Measures a warm copy's deltas, and the free space of the datastores on which they grow.

use std::collections::BTreeMap;

use api::FaultCode;
use hostd_state::jobs::imports::SourceDatastore;
use hostd_vsphere::{Client, Vm};

use super::faults::{Problem, Remedy};
use super::identity;
use super::task::Task;

pub(super) struct Space {
    datastores: Vec<SourceDatastore>,
    /// The size of all deltas, unless the server has omitted one or refused to refresh them.
    pub(super) pending_bytes: Option<u64>,
}

impl Space {
    /// Counts the deltas that are newer than the task's oldest snapshot, also during a removal.
    pub(super) async fn measure(client: &Client, vm: &Vm, task: &Task) -> Result<Self, Problem> {
        let snapshots = &task.entry.snapshots;
        let oldest = (vm.snapshots.iter()).find(|it| Some(&it.name) == snapshots.first());
        let frozen = match oldest {
            Some(snapshot) => client.snapshot_disks(vm, &snapshot.id).await?,
            None => Vec::new(),
        };
        // In the other order, a removal between the calls would make an older delta count.
        let refreshed = client.refreshed_vm(&vm.id).await;
        let (vm, mut is_complete) = match refreshed {
            Ok(vm) => (vm, true),
            // A VM that a lease or a task blocks must not suspend the check of the free space.
            Err(_) => (client.vm(&vm.id).await?, false),
        };
        let mut deltas = BTreeMap::<String, u64>::new();
        for disk in &identity::config(&vm)?.disks {
            let old = frozen.iter().find(|it| it.key == disk.key).unwrap_or(disk);
            let count = disk.chain.len().saturating_sub(old.chain.len());
            // The link below the deltas grows when they are merged into it.
            for (depth, link) in disk.links.iter().enumerate().take(count + 1) {
                let bytes = deltas.entry(link.datastore_id.clone()).or_default();
                if depth < count {
                    *bytes = bytes.saturating_add(link.size.unwrap_or(0));
                    is_complete &= link.size.is_some();
                }
            }
        }
        let total = deltas.values().copied().fold(0, u64::saturating_add);
        let mut datastores = Vec::new();
        for (id, delta_bytes) in deltas {
            let found = client.refreshed_datastore(&id).await?;
            let Some((capacity_bytes, free_bytes)) = found.capacity.zip(found.free) else {
                return Err(unknown(&format!("the free space of `{}`", found.name)));
            };
            let others = (task.imports.cluster)
                .read(|it| it.other_delta_bytes(task.source, &task.entry.source, &found.name));
            datastores.push(SourceDatastore {
                name: found.name,
                capacity_bytes,
                free_bytes,
                delta_bytes: delta_bytes.saturating_add(others),
            });
        }
        Ok(Self {
            datastores,
            pending_bytes: is_complete.then_some(total),
        })
    }

    pub(super) fn admits_copy(&self) -> Result<(), Problem> {
        let result = self.datastores.iter().try_for_each(|it| it.admits_copy());
        let remedy = Remedy::None;
        result.map_err(|fault| Problem { fault, remedy })
    }

    pub(super) fn sustains_copy(&self) -> Result<(), Problem> {
        let result = self.datastores.iter().try_for_each(|it| it.sustains_copy());
        let remedy = Remedy::None;
        result.map_err(|fault| Problem { fault, remedy })
    }
}

pub(super) fn unknown(what: &str) -> Problem {
    let cause = format!("the server does not report {what}");
    let next = "check the VM's datastores in vSphere, and that snapshots do not fill them";
    Problem::temporary(FaultCode::SourceSpaceUnknown, cause, next)
}
