//! The VM and the on-demand volumes for a source VM. The dry run, the check before a source is shut
//! down, and the import itself all use [`design`], so they cannot disagree.

use std::collections::BTreeSet;

use api::ErrorCode;
use api::appliances::{Appliance, ApplianceDisk, ApplianceNic, VmImport};
use api::folders::VolumeKind;
use api::ids::{HostId, ProjectId, TaskId, VmId, VolumeId};
use api::import_plans::ImportMappings;
use api::import_sources::{ImportSourceDisk, ImportSourceVm};
use api::pools::Allocation;
use api::projects::ProjectUsage;
use api::tasks::TaskKind;
use api::units::Mib;
use api::vms::{BootDevice, CDROMS_MAX, Cdrom, DISKS_MAX};
use api::volumes::{Cloning, VolumePhase};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::limits::{self, quoted};
use super::{blockers, protection, selection};
use crate::records::imports::Order;
use crate::records::volumes::on_demand::{OnDemand, Origin};
use crate::records::{Gather, PoolRecord, Refused, State, VmRecord, VolumeRecord};
use crate::rules::affinity::Burden;
use crate::rules::resource_pools::admission::{self, Failover};
use crate::rules::space::Need;
use crate::rules::{placement, projects, reserve};
use crate::transitions::vms::{import, spec};
use crate::transitions::{Step, pools};

/// Fresh IDs for an imported VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ImportIds {
    /// The VM.
    pub vm: VmId,
    /// A volume and the task that creates it, per disk.
    pub volumes: Vec<(VolumeId, TaskId)>,
    /// A MAC address per NIC, in case the source's cannot be kept.
    pub macs: Vec<String>,
}

impl ImportIds {
    /// IDs for a design that is never stored. `number` tells several such designs apart.
    pub(super) fn placeholders(state: &State, source: &ImportSourceVm, number: u16) -> Self {
        // No generated UUID starts with these bits.
        let id =
            |index: u8| Uuid::from_u64_pair(u64::MAX, u64::from(number) << 8 | u64::from(index));
        let volumes = (0..).map(|index| (VolumeId(id(index)), TaskId(id(index))));
        let [high, low] = number.to_be_bytes();
        let macs = (0..=u8::MAX).map(|last| format!("fe:ff:ff:{high:02x}:{low:02x}:{last:02x}"));
        let macs = macs.filter(|mac| !state.usage.macs.contains_key(mac));
        Self {
            vm: VmId(id(u8::MAX)),
            volumes: volumes.take(source.disks.len().min(DISKS_MAX)).collect(),
            macs: macs.take(source.nics.len()).collect(),
        }
    }
}

/// Records that can be stored as they are.
pub(crate) struct Blueprint {
    pub(super) project: ProjectId,
    pub(crate) vm: VmRecord,
    pub(crate) volumes: Vec<VolumeRecord>,
    /// The import of an OVA that would give the same VM.
    pub(super) import: (VmImport, Appliance),
}

impl Blueprint {
    /// Creates the VM, stopped, and its volumes, or nothing.
    pub(super) fn create(self, step: &mut Step<'_>) -> Result<(), Refused> {
        step.tasks_fit(self.volumes.iter().filter_map(|volume| volume.task))?;
        step.within(self.project, |step| {
            for volume in self.volumes {
                let (id, task) = (volume.id, volume.task);
                step.put_volume(volume);
                if let Some(task) = task {
                    step.task_begin(task, TaskKind::VolumeCreate, id.0)?;
                }
            }
            step.put_vm(self.vm);
            Ok(())
        })
    }
}

/// Designs the VM without changing the state. Among equal hosts, `near` is preferred.
pub(super) fn design(
    step: &mut Step<'_>,
    order: &Order<'_>,
    near: Option<HostId>,
    ids: &ImportIds,
) -> Result<Blueprint, Refused> {
    if let Some(refused) = blockers::unsupported(step.state, order).into_iter().next() {
        return Err(refused);
    }
    if let Some(why) = protection::obstacle(order.source).filter(|_| order.requires_snapshot()) {
        return Err(Refused::invalid(
            why,
            "make it dependent, or use the mode `copy`",
        ));
    }
    blockers::not_in_another_plan(step.state, order.plan, order.source)?;
    let project = selection::project(step.state, &order.spec.mappings, order.source)?;
    let near = near.or_else(|| step.state.hosts().next().map(|host| host.id));
    let near = near.ok_or_else(|| Refused::not_found("host", "any"))?;
    let blueprint = step.within(project, |step| records(step, order, (project, near), ids))?;
    let Blueprint { vm, volumes, .. } = &blueprint;
    let more = ProjectUsage {
        vcpus: vm.vcpus.into(),
        memory_mib: vm.memory.0,
        storage_mib: volumes.iter().map(|volume| volume.size.0).sum(),
        ..ProjectUsage::default()
    };
    projects::check_room(step.state, project, more)?;
    Ok(blueprint)
}

fn records(
    step: &Step<'_>,
    order: &Order<'_>,
    (project, near): (ProjectId, HostId),
    ids: &ImportIds,
) -> Result<Blueprint, Refused> {
    let (state, source, mappings) = (&*step.state, order.source, &order.spec.mappings);
    if !order.spec.new_identity {
        blockers::not_a_duplicate(state, source)?;
    }
    Step::fresh(&state.vms, "VM", ids.vm.0, order.name).map_err(|refused| Refused {
        hint: "map the source VM to another name".to_owned(),
        ..refused
    })?;
    let nics = nics(order);
    let request = request(order, &nics)?;
    let appliance = appliance(source, nics)?;
    let wanted = import::wanted(state, &request, &appliance)?;
    let pools = source.disks.iter().map(|disk| pool(state, mappings, disk));
    let pools = pools.collect::<Result<Vec<_>, _>>()?;

    let (vm, volumes) = placement::place(state, mappings.host.as_ref(), near, |host| {
        for pool in pools.iter().flatten() {
            pool.ready_on(state, host.id)?;
        }
        let volumes = volumes(step, order, (host.id, &pools), ids)?;
        let needs = volumes.iter().map(|it| (it.pool, Need::volume(it.size)));
        state.check_space(host.id, needs)?;
        let mut vm = spec::record(step, ids.vm, host, &wanted, &ids.macs)?;
        vm.cdroms = vec![Cdrom { image: None }; cdroms(source)];
        import::complete(state, &mut vm, (&request, &appliance), &volumes)?;
        if order.starts() {
            placement::admit_guest(state, host.id, state.guest_charge(&vm, vm.memory))?;
        }
        Ok((Burden::of_vm(&vm, 0, 0), (vm, volumes)))
    })?;
    if order.starts() {
        reserve::keeps(state, &vm)?;
        if vm.resource_pool.is_some() {
            admission::check_limits(state, &vm)?;
        }
        admission::check_reservations(state, &vm, Failover::Keep)?;
    }
    Ok(Blueprint {
        project,
        vm,
        volumes,
        import: (request, appliance),
    })
}

/// The source's NICs. A network that is mapped by its ID has that ID as its name.
fn nics(order: &Order<'_>) -> Vec<ApplianceNic> {
    let mut nics = order.source.nics.clone();
    for (nic, id) in nics.iter_mut().zip(&order.source.network_ids) {
        if order.spec.mappings.networks.contains_key(id) {
            nic.network.clone_from(id);
        }
    }
    for (number, nic) in (0..).zip(&mut nics) {
        nic.disconnected = order.source.disconnected_nics.contains(&number);
    }
    nics
}

/// The request with which an OVA of the VM would be imported.
fn request(order: &Order<'_>, nics: &[ApplianceNic]) -> Result<VmImport, Refused> {
    let mappings = &order.spec.mappings;
    let mut request = VmImport::new(order.name.clone());
    request.anti_spoofing = order.spec.anti_spoofing;
    request.time_zone = (order.spec.time_zone.clone()).filter(|_| order.source.os.knows_hyperv());
    request.new_identity = order.spec.new_identity;
    request.no_vmware_tools = order.spec.no_vmware_tools;
    for nic in nics {
        let mapped = mappings.networks.get(&nic.network);
        let network = mapped.or(mappings.network.as_ref()).ok_or_else(|| {
            Refused::invalid(
                format!("network {} is not mapped", quoted(&nic.network)),
                "map it, or choose a default network",
            )
        })?;
        (request.networks).insert(nic.network.clone(), network.clone());
    }
    Ok(request)
}

/// The number of drives that our VM gets.
pub(super) fn cdroms(source: &ImportSourceVm) -> usize {
    (source.cdroms as usize).min(CDROMS_MAX)
}

fn appliance(source: &ImportSourceVm, nics: Vec<ApplianceNic>) -> Result<Appliance, Refused> {
    let vcpus = u8::try_from(source.vcpus).map_err(|_| {
        let message = format!("a VM cannot have {} vCPUs", source.vcpus);
        Refused::invalid(message, "reduce the number on the source")
    })?;
    let disk = |disk: &ImportSourceDisk| ApplianceDisk {
        virtual_bytes: disk.size_bytes,
        controller: disk.controller,
        pvscsi: disk.pvscsi,
        controller_slot_number: disk.controller_slot_number,
        details: disk.details,
        ..ApplianceDisk::default()
    };
    let mut seen = BTreeSet::new();
    let boot_order = source.boot_order.iter().copied().filter(|device| {
        let (index, count) = match *device {
            BootDevice::Disk(index) => (index, source.disks.len()),
            BootDevice::Nic(index) => (index, source.nics.len()),
            BootDevice::Cdrom(index) => (index, cdroms(source)),
        };
        usize::from(index) < count && seen.insert(*device)
    });
    Ok(Appliance {
        vcpus,
        memory: source.memory,
        firmware: source.firmware,
        os: source.os,
        disks: source.disks.iter().map(disk).collect(),
        nics,
        boot_order: boot_order.collect(),
        secure_boot: source.secure_boot,
        tpm: source.tpm,
        memory_guarantee_percent: source.memory_guarantee_percent,
        nested_virtualization: source.nested_virtualization,
        from_vmware: true,
        details: source.details.clone(),
        uuid: source.uuid.filter(|uuid| !uuid.is_nil() && !uuid.is_max()),
        notes: limits::notes(&source.notes),
        ..Appliance::default()
    })
}

fn pool<'s>(
    state: &'s State,
    mappings: &ImportMappings,
    disk: &ImportSourceDisk,
) -> Result<Option<&'s PoolRecord>, Refused> {
    let mapped = mappings.datastores.get(&disk.datastore);
    let Some(reference) = mapped.or(mappings.pool.as_ref()) else {
        return Ok(None);
    };
    let pool = pools::open(state, reference)?;
    if pool.kind.properties().allocation != Allocation::Thin {
        return Err(Refused::invalid(
            format!("a VM cannot be imported into iSCSI pool `{}`", pool.name),
            "import it into other storage, then move its volumes",
        ));
    }
    Ok(Some(pool))
}

fn volumes(
    step: &Step<'_>,
    order: &Order<'_>,
    (host, pools): (HostId, &[Option<&PoolRecord>]),
    ids: &ImportIds,
) -> Result<Vec<VolumeRecord>, Refused> {
    let distinct: BTreeSet<_> = ids.volumes.iter().map(|(volume, _)| volume).gather();
    if ids.volumes.len() != pools.len() || distinct.len() != pools.len() {
        let message = "no IDs were generated for the disks";
        return Err(Refused::new(
            ErrorCode::Internal,
            message,
            "report this as a bug",
        ));
    }
    let mut volumes = Vec::new();
    let disks = order.source.disks.iter().zip(pools).zip(&ids.volumes);
    for (number, ((disk, pool), (id, task))) in disks.enumerate() {
        let name = import::volume_name(step.state, order.name, number)?;
        Step::fresh(&step.state.volumes, "volume", id.0, &name)?;
        let origin = Origin::Import {
            plan: order.plan.0,
            disk: number as u32,
        };
        volumes.push(VolumeRecord {
            id: *id,
            name,
            host,
            pool: pool.map(|pool| pool.id),
            size: Mib(disk.size_bytes.div_ceil(1 << 20)),
            growing_to: None,
            moving: None,
            from_image: None,
            phase: VolumePhase::Creating,
            condition: None,
            task: Some(*task),
            created_at: step.at,
            revision: 0,
            kind: VolumeKind::Disk,
            part: None,
            cloning: Cloning::Full,
            files: Default::default(),
            original: None,
            on_demand: Some(OnDemand::new(ids.vm, origin)),
            content: Default::default(),
            lineage: None,
            created_for: step.state.volume_owner(ids.vm),
            flattened: false,
        });
    }
    Ok(volumes)
}
