//! Whether a VM can be live-migrated, and to which hosts.

use api::ids::{HostId, ImageId, PoolId, VmId};
use api::images::ImagePhase;
use api::migration::{HostVerdict, MigrationPlan, MigrationWithoutSnapshots};
use api::names::Ref;
use api::networks::NetworkPhase;
use api::pools::PoolFeature;

use crate::records::{Feature, HostRecord, Refused, State, VmRecord, VolumeRecord, usage};
use crate::rules::affinity::Burden;
use crate::rules::conflicts::{Activity, Operation};
use crate::rules::space::Need;
use crate::rules::vms::migration;
use crate::rules::{placement, reserve, resource_pools};

/// The most migrations that a host takes part in at a time.
const CONCURRENT_MAX: usize = 4;

/// Whether a migration may use the memory that is reserved for failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reserve {
    Keep,
    Use,
}

impl State {
    /// Checks that a VM could start migrating to a host now.
    ///
    /// # Errors
    /// The first obstacle, with its remedy.
    pub fn migration_verdict(&self, vm: VmId, to: HostId) -> Result<(), Refused> {
        let record = self.vm(vm).ok_or_else(|| Refused::not_found("vm", vm))?;
        destination(self, record, Some(&Ref::Id(to.0)), Reserve::Keep).map(drop)
    }

    /// The dry run of a migration.
    pub fn migration_plan(&self, vm: &VmRecord) -> MigrationPlan {
        let after = migration::without_snapshots(self, vm);
        let pairs = vm.snapshots.taken.iter().zip(&after.snapshots.taken);
        let changed = pairs.filter(|(old, new)| old != new);
        let snapshots_to_drop: Vec<_> = changed.map(|(it, _)| it.name.clone()).collect();
        let other = (!snapshots_to_drop.is_empty()).then(|| self.migration_verdicts(&after));
        MigrationPlan {
            without_snapshots: other.map(|it| MigrationWithoutSnapshots {
                snapshots_to_drop,
                to: it.to,
                blocker: it.blocker,
                hosts: it.hosts,
            }),
            ..self.migration_verdicts(vm)
        }
    }

    fn migration_verdicts(&self, vm: &VmRecord) -> MigrationPlan {
        let chosen = destination(self, vm, None, Reserve::Keep);
        let to = chosen.as_ref().ok().and_then(|host| self.host(*host));
        let others = self.compute_hosts().filter(|host| host.id != vm.host);
        let verdicts = others.map(|host| {
            let pool = migration::choose(self, vm, host.id, None).ok().flatten();
            let verdict = destination(self, vm, Some(&Ref::Id(host.id.0)), Reserve::Keep);
            HostVerdict {
                host: host.id,
                name: host.name.clone(),
                blocker: verdict.err().map(Into::into),
                pool: pool.and_then(|id| self.pool(id)).map(|it| it.name.clone()),
            }
        });
        let copied = local_volumes(self, vm).chain(migration::volumes(self, vm));
        MigrationPlan {
            to: to.map(|host| host.name.clone()),
            blocker: chosen.err().map(Into::into),
            local_volumes: copied.map(|it| it.name.clone()).collect(),
            hosts: verdicts.collect(),
            without_snapshots: None,
        }
    }

    /// Checks everything that does not depend on the destination.
    pub(crate) fn can_migrate(&self, vm: &VmRecord) -> Result<(), Refused> {
        self.permits_during(Operation::Migrate, vm, Activity::PHASES)?;
        if self.compute_hosts().count() < 2 {
            return Err(Refused::invalid(
                "the cluster has only one host",
                "add a second host first",
            ));
        }
        is_portable(self, vm)?;
        self.permits(Operation::Migrate, vm)?;
        self.permits_disks(Operation::MigrateDisks, vm)?;
        source_is_up(self, vm)
    }
}

/// The requested destination, or the best host that can take the VM.
pub(crate) fn destination(
    state: &State,
    vm: &VmRecord,
    requested: Option<&Ref>,
    reserve: Reserve,
) -> Result<HostId, Refused> {
    destination_with(state, vm, requested, None, reserve)
}

/// Like [`destination`], with the pool that the request names for the VM's LVM volumes.
pub(crate) fn destination_with(
    state: &State,
    vm: &VmRecord,
    requested: Option<&Ref>,
    pool: Option<PoolId>,
    reserve: Reserve,
) -> Result<HostId, Refused> {
    state.can_migrate(vm)?;
    if let Some(source) = state.host(vm.host) {
        has_free_slot(state, source)?;
        state.reaches_pools(vm, source)?;
    }
    placement::place(state, requested, vm.host, |host| {
        let burden = fits(state, vm, host)?;
        migration::choose(state, vm, host.id, pool)?;
        if reserve == Reserve::Keep {
            reserve::survives_move(state, vm, host.id)?;
            resource_pools::admission::check_host(state, vm, host)?;
        }
        Ok((burden, host.id))
    })
}

fn fits(state: &State, vm: &VmRecord, host: &HostRecord) -> Result<Burden, Refused> {
    if host.id == vm.host {
        return Err(Refused::invalid(
            format!("VM `{}` already runs on host `{}`", vm.name, host.name),
            "choose another host",
        ));
    }
    state.suits(vm, host)?;
    state.cpu_compatible(vm, host)?;
    state.check_keys_on(vm, host)?;
    placement::admit_guest(state, host.id, vm.guest_charge())?;
    migration::reaches_shared_pools(state, vm, host)?;
    state.no_stray_state_on(vm, host.id)?;
    has_free_slot(state, host)?;
    state.check_space(host.id, [(None, Need::migrated(state, vm))])?;
    let mut networks = vm.nics.iter().filter_map(|nic| state.network(nic.network));
    if let Some(network) = networks.find(|it| it.phase_on(host.id) != NetworkPhase::Ready) {
        return Err(Refused::not_ready(
            format!(
                "network `{}` is not ready on host `{}`",
                network.name, host.name
            ),
            "check the network's condition, or choose another host",
        ));
    }
    for image in needed_images(state, vm).filter_map(|id| state.image(id)) {
        image.reaches(state, host.id)?;
    }
    images_arrive(state, vm, host.id)?;
    let violations = state.wishes_against(vm, host)?;
    let copies = placement::missing_images(state, host.id, needed_images(state, vm));
    Ok(Burden::of_vm(vm, violations, copies))
}

/// Checks for the obstacles that only an administrator can remove.
pub(crate) fn is_portable(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    if !state.has(Feature::LiveMigration) {
        return Err(Refused::not_ready(
            "not all hosts of the cluster support live migration yet",
            "update the remaining hosts",
        ));
    }
    let blocked = |cause: String, remedy: &str| {
        let message = format!("VM `{}` cannot be live-migrated: {cause}", vm.name);
        Err(Refused::in_use(message, remedy))
    };
    if let Some(device) = vm.passthrough.first() {
        let cause = format!("PCI device {device} is passed through from its host");
        return blocked(cause, "detach the PCI device first");
    }
    if let Some(folder) = vm.folders.first() {
        let cause = format!("shared folder `{}` is local to its host", folder.tag);
        return blocked(cause, "stop the VM and remove the shared folder");
    }
    let mut networks = vm.nics.iter().filter_map(|nic| state.network(nic.network));
    if let Some(network) = networks.find(|it| it.is_host_local()) {
        let cause = format!("isolated network `{}` is local to each host", network.name);
        return blocked(cause, "replace that NIC with one on an uplink network");
    }
    if !state.has(Feature::LiveStorage) {
        for volume in vm.disks.iter().filter_map(|disk| state.volume(disk.volume)) {
            state.pool_supports(volume.pool, PoolFeature::Shared)?;
        }
    }
    if let Some((cause, remedy)) = migration::obstacle(state, vm) {
        return blocked(cause, remedy);
    }
    let users =
        |volume: &VolumeRecord| state.usage.volumes.get(&volume.id).map_or(0, |it| it.len());
    if let Some(volume) = local_volumes(state, vm).find(|volume| users(volume) > 1) {
        let cause = format!("another VM also uses local volume `{}`", volume.name);
        return blocked(cause, "detach the volume, or keep it in a shared pool");
    }
    Ok(())
}

pub(crate) fn source_is_up(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    if state.host(vm.host).is_some_and(HostRecord::is_up) {
        return Ok(());
    }
    Err(Refused::not_ready(
        format!("the host of VM `{}` is unreachable", vm.name),
        "retry when the host is back",
    ))
}

pub(crate) fn images_arrive(state: &State, vm: &VmRecord, to: HostId) -> Result<(), Refused> {
    let mut images = needed_images(state, vm).filter_map(|id| state.image(id));
    match images.find(|image| image.phase_on(to) == Some(ImagePhase::Failed)) {
        None => Ok(()),
        Some(image) => Err(Refused::not_ready(
            format!(
                "image `{}` could not be copied to the destination",
                image.name
            ),
            "check the image's condition and the destination's free space",
        )),
    }
}

pub(crate) fn has_free_slot(state: &State, host: &HostRecord) -> Result<(), Refused> {
    let active = state.migrating_vms().filter_map(|vm| vm.migrations.active);
    let involved = active.filter(|it| it.from == host.id || it.to == host.id);
    if involved.count() < CONCURRENT_MAX {
        return Ok(());
    }
    Err(Refused::exhausted(
        format!(
            "host `{}` already takes part in {CONCURRENT_MAX} migrations",
            host.name
        ),
        "wait for a migration to finish",
    ))
}

pub(crate) fn local_volumes<'a>(
    state: &'a State,
    vm: &'a VmRecord,
) -> impl Iterator<Item = &'a VolumeRecord> {
    let volumes = vm.volumes().filter_map(|id| state.volume(id));
    volumes.filter(|volume| volume.pool.is_none())
}

/// The images that the VM boots from, has in its drives or is a linked clone of.
pub(crate) fn needed_images<'a>(
    state: &'a State,
    vm: &'a VmRecord,
) -> impl Iterator<Item = ImageId> + 'a {
    usage::images(vm).chain(local_volumes(state, vm).filter_map(VolumeRecord::linked_to))
}
