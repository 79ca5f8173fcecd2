//! Computes each project's usage and compares it with the quota.

use std::collections::BTreeMap;

use api::ids::ProjectId;
use api::images::ImagePhase;
use api::projects::{ProjectUsage, Quota};
use api::units::Mib;
use api::volumes::VolumePhase;

use crate::records::access::ProjectRecord;
use crate::records::vms::changes::PlugDevice;
use crate::records::{Gather, Refused, State, VmRecord};

impl State {
    /// The usage of every project that has objects. Operations in progress count with their larger
    /// side, so a host's report of their success or failure cannot exceed the quota. With `only`,
    /// the entries of other projects are incomplete.
    pub(crate) fn usage_by_project(
        &self,
        only: Option<ProjectId>,
    ) -> BTreeMap<ProjectId, ProjectUsage> {
        let mut all = BTreeMap::<ProjectId, ProjectUsage>::new();
        let restoring: BTreeMap<_, _> = self.restored_sizes().gather();
        for vm in self.vms.iter_in(only) {
            let usage = all.entry(self.vms.project(vm.id.0)).or_default();
            let (vcpus, memory) = size(vm);
            let restored = restoring.get(&vm.id).copied().unwrap_or((vcpus, memory));
            let (vcpus, memory) = (vcpus.max(restored.0), memory.max(restored.1));
            usage.vms += 1;
            usage.vcpus += u64::from(vcpus);
            usage.memory_mib += memory.0;
        }
        let mut store = |project, mib: u64| {
            let usage = all.entry(project).or_default();
            usage.storage_mib = usage.storage_mib.saturating_add(mib);
        };
        for volume in (self.volumes.iter_in(only)).filter(|it| it.phase != VolumePhase::Deleting) {
            let size = volume.size.max(volume.growing_to.unwrap_or(volume.size));
            store(self.volumes.project(volume.id.0), size.0);
        }
        for image in self
            .live_images()
            .filter(|it| it.phase != ImagePhase::Deleting)
        {
            let mib = image.size_bytes.div_ceil(1 << 20);
            store(self.images.project(image.id.0), mib);
        }
        for template in self.templates().filter(|it| it.capture.is_some()) {
            for disk in &template.disks {
                store(self.templates.all.project(template.id.0), disk.size.0);
            }
        }
        for (project, mib) in self.released_by_restores() {
            let usage = all.entry(project).or_default();
            usage.storage_mib = usage.storage_mib.saturating_sub(mib);
        }
        for (project, mib) in self.trashed_sizes() {
            let usage = all.entry(project).or_default();
            usage.trash_mib = usage.trash_mib.saturating_add(mib);
        }
        for floating in self.floating_ips().values() {
            let project = self.routers().project(floating.router.0);
            all.entry(project).or_default().floating_ips += 1;
        }
        all
    }

    /// The project and the size in MiB of each volume and image that can be restored.
    fn trashed_sizes(&self) -> impl Iterator<Item = (ProjectId, u64)> {
        self.trash_entries().filter_map(|(id, _)| {
            let image = || Some(self.images.get(id)?.size_bytes.div_ceil(1 << 20));
            let mib = self.volumes.get(id).map(|it| it.size.0).or_else(image)?;
            Some((self.project_of(id)?, mib))
        })
    }
}

/// The most vCPUs and memory that a VM has before or after its pending changes.
fn size(vm: &VmRecord) -> (u8, Mib) {
    let (mut vcpus, mut memory) = (vm.vcpus, vm.memory_promised());
    for plug in &vm.plugs {
        if let PlugDevice::Vcpus { from } = plug.device {
            vcpus = vcpus.max(from);
        }
    }
    if let Some(planned) = vm.snapshots.planned() {
        (vcpus, memory) = (vcpus.max(planned.vcpus), memory.max(planned.memory));
    }
    if let Some(machine) = vm.snapshots.reverting_to() {
        vcpus = vcpus.max(machine.vcpus);
        memory = memory.max(machine.memory);
    }
    if let Some(pending) = &vm.pending {
        vcpus = vcpus.max(pending.settings.vcpus.unwrap_or(vcpus));
        memory = memory.max(pending.settings.memory.unwrap_or(memory));
    }
    for pending in &vm.pending_values {
        match (pending.setting(), pending.value.as_u64()) {
            ("vcpus", Some(count)) => vcpus = vcpus.max(count.try_into().unwrap_or(u8::MAX)),
            ("memory", Some(size)) => memory = memory.max(api::units::Mib(size)),
            _ => {}
        }
    }
    if let Some(job) = &vm.applying {
        vcpus = vcpus.max(job.size.0);
        memory = memory.max(job.size.1);
    }
    (vcpus, memory)
}

/// Refuses a change that raises a project's usage of a resource to more than its quota.
pub(crate) fn check(before: &State, after: &State, id: ProjectId) -> Result<(), Refused> {
    let Some(project) = after.project(id).filter(|it| it.quota != Quota::default()) else {
        return Ok(());
    };
    compare(project, used(before, id), used(after, id))
}

/// Refuses a deletion that raises the size of a project's trash to more than its storage quota.
/// Purging older entries instead would let anybody destroy the trash by filling it.
pub(crate) fn check_trash_allowance(
    before: &State,
    after: &State,
    id: ProjectId,
) -> Result<(), Refused> {
    let project = after.project(id);
    let Some((name, limit)) = project.and_then(|it| Some((&it.name, it.quota.storage_mib?.0)))
    else {
        return Ok(());
    };
    let [old, new] = [before, after].map(|state| {
        let own = state.trashed_sizes().filter(|it| it.0 == id);
        own.map(|it| it.1).fold(0, u64::saturating_add)
    });
    if new <= old.max(limit) {
        return Ok(());
    }
    Err(Refused::exhausted(
        format!(
            "the trash of project `{name}` has an allowance of {limit} MiB; it holds {old}, and \
             the deletion needs {} more",
            new - old
        ),
        "wait until entries expire, or ask an administrator to empty the trash, to delete with \
         `--purge` or to raise the storage quota",
    ))
}

/// Refuses unless a project's quota has room for `more`.
pub(crate) fn check_room(state: &State, id: ProjectId, more: ProjectUsage) -> Result<(), Refused> {
    let Some(project) = state.project(id).filter(|it| it.quota != Quota::default()) else {
        return Ok(());
    };
    let (before, more) = (used(state, id), amounts(more));
    let after = std::array::from_fn(|index| before[index].saturating_add(more[index]));
    compare(project, before, after)
}

fn used(state: &State, id: ProjectId) -> [u64; 4] {
    let usage = state.usage_by_project(Some(id)).remove(&id);
    amounts(usage.unwrap_or_default())
}

fn amounts(it: ProjectUsage) -> [u64; 4] {
    [it.vcpus, it.memory_mib, it.storage_mib, it.floating_ips]
}

fn compare(project: &ProjectRecord, before: [u64; 4], after: [u64; 4]) -> Result<(), Refused> {
    let quota = project.quota;
    let limits = [
        ("vCPUs", quota.vcpus),
        ("MiB of memory", quota.memory_mib.map(|it| it.0)),
        ("MiB of storage", quota.storage_mib.map(|it| it.0)),
        ("floating IPs", quota.floating_ips),
    ];
    let changes = before.into_iter().zip(after);
    for ((unit, limit), (old, new)) in limits.into_iter().zip(changes) {
        if let Some(limit) = limit.filter(|limit| new > old && new > *limit) {
            return Err(Refused::exhausted(
                format!(
                    "project `{}` has a quota of {limit} {unit}; it uses {old}, and the request \
                     needs {} more",
                    project.name,
                    new - old
                ),
                "free resources in the project, or ask an administrator to raise the quota",
            ));
        }
    }
    Ok(())
}
