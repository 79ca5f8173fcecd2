//! Clones a VM, from a snapshot or from its current disks.
//!
//! ```text
//!   clone ─► the VM, stopped ─► a volume for each disk ──its host has copied it──► Ready
//!                                                      └─ it could not ──────────► Failed, and the VM says why
//! ```
//! What is copied stays as it is until the copy is there or has failed: the snapshot is not deleted, nor one that it rests on; and a VM
//! that is cloned as it is stays down, with its disks. So a host may begin anew at any time, and another one in its place.

mod destination;
pub(crate) mod live;

use std::collections::BTreeSet;

use api::ids::{HostId, VmId};
use api::names::Name;
use api::pools::{PoolFeature, VmStateHome};
use api::tasks::TaskKind;
use api::units::Millis;
use api::vms::{Disk, Setting, Transfer, VM_SETTINGS, VmClone, VmIntent, VmPhase};
use api::volumes::{Cloning, VolumePhase};
use api::{ErrorCode, FaultCode};

use self::destination::Destination;
use super::import::{Minted, volume_name};
use super::{creation, life, snapshots};
use crate::records::files::Files;
use crate::records::vms::snapshots::SnapshotRecord;
use crate::records::volumes::{Original, Variables};
use crate::records::{Fault, Feature, Gather, Outcome, Refused, State, VmRecord, VolumeRecord};
use crate::rules::can;
use crate::rules::conflicts::Operation;
use crate::rules::vms::{hardware, pci_slots, spec};
use crate::transitions::Step;
use crate::transitions::templates::config;

impl State {
    /// Fails while a copy or restore uses the VM's disks, so that its process must not start.
    pub fn unread(&self, vm: &VmRecord) -> Result<(), Refused> {
        self.ready_for(Operation::Launch, vm)
    }
}

/// Makes the VM and its volumes, all or nothing.
pub(crate) fn clone(
    step: &mut Step<'_>,
    of: VmId,
    asked: &VmClone,
    minted: Minted<'_>,
) -> Result<Outcome, Refused> {
    let vm = life::get(step, of)?;
    let state = &step.state;
    Step::fresh(&state.vms, "VM", minted.vm.0, &asked.name)?;
    state.files_usable(&vm)?;
    state.permits(Operation::CloneVm, &vm)?;
    let snapshot = match &asked.snapshot {
        None => {
            can::clone(state, &vm)?;
            None
        }
        Some(name) => {
            state.permits(Operation::CloneSnapshot, &vm)?;
            if vm.phase == VmPhase::Deleting && !vm.snapshots.taken.is_empty() {
                can::clone(state, &vm)?;
            }
            let snapshot = vm.snapshots.named(name);
            let snapshot = snapshot.ok_or_else(|| Refused::not_found("snapshot", name))?;
            snapshots::is_whole(snapshot)?;
            Some(snapshot)
        }
    };
    let vm = match snapshot {
        Some(snapshot) => snapshots::hardware::for_clone(step, &vm, snapshot)?.0,
        None => vm.clone(),
    };
    let destination = Destination::of(state, asked)?;
    let host = destination.place(state, &vm, asked)?;
    let place = (host, destination);
    let (mut disks, mut volumes) = disks(step, place, &vm, &asked.name, snapshot, minted)?;
    if asked.new_disk_identities {
        let copies = disks.iter_mut().filter(|disk| !disk.read_only);
        copies.for_each(Disk::renew_identity);
    }
    let mut nics = Vec::from_iter(vm.nics.iter().map(config::anonymous_nic));
    (nics.iter_mut()).for_each(|nic| nic.omit(&|it| it.clone == Transfer::Omit));
    let nics = spec::nics(state, (minted.vm, vm.os), &nics, minted.macs)?;
    step.tasks_fit(volumes.iter().filter_map(|volume| volume.task))?;
    if snapshot.is_none() && vm.is_up() && !volumes.is_empty() {
        live::take_snapshot(step, vm.id, minted.vm, &mut volumes)?;
    }
    // From here on nothing speaks against it any more.
    for volume in volumes {
        if let Some(task) = volume.task {
            step.task_begin(task, TaskKind::VolumeCreate, volume.id.0)?;
        }
        step.put_volume(volume);
    }
    let mut clone = VmRecord {
        id: minted.vm,
        name: asked.name.clone(),
        disks,
        nics,
        cloud_init: vm
            .cloud_init_record()
            .map(|source| Box::new(source.for_clone(&asked.name, step.revision))),
        ..like_new(&vm, host, step.at)
    };
    macro_rules! omit {
        ($name:ident) => {
            if Setting::of(VM_SETTINGS, stringify!($name)).clone == Transfer::Omit {
                clone.$name = Default::default();
            }
        };
    }
    api::vm_table!(added omit);
    if let Some(snapshot) = snapshot {
        snapshot.platform.put_back(&mut clone);
    }
    clone.autostart &= !step.state.has(Feature::SafeCopies);
    clone.next_machine = vm.next_machine;
    hardware::apply_next_machine(&mut clone);
    pci_slots::adopt(step.state, &mut clone, &vm.named_pci_slots());
    step.put_vm(clone);
    creation::begin(step, TaskKind::VmClone, minted.vm);
    Ok(Outcome::object(minted.vm.0))
}

/// A VM's configuration, without anything that has become of it, and without devices that only one can have. Its guest takes itself for another machine: by its id.
fn like_new(vm: &VmRecord, host: HostId, created_at: Millis) -> VmRecord {
    api::vm_table!(VmRecord {
        id: vm.id,
        name: vm.name.clone(),
        memory: vm.memory,
        vcpus: vm.vcpus,
        machine: vm.machine.clone(),
        next_machine: None,
        boot: vm.boot.clone(),
        disks: Vec::new(),
        nics: Vec::new(),
        on_crash: vm.on_crash,
        autostart: vm.autostart,
        host,
        intent: VmIntent::Stopped,
        phase: VmPhase::Stopped,
        generation: 0,
        stop: None,
        restart_after_stop: false,
        moving_volume: None,
        files_location: None,
        crashes: 0,
        crashes_since: Millis(0),
        last_exit: None,
        condition: None,
        tasks: Vec::new(),
        created_at,
        revision: 0,
        uuid: None,
        display: vm.display,
        graphics: vm.graphics,
        cpu: vm.cpu,
        cdroms: vm.cdroms.clone(),
        plugs: Vec::new(),
        vacated_targets: Vec::new(),
        os: vm.os,
        on_panic: vm.on_panic,
        cpu_features: vm.cpu_features.clone(),
        cpu_profile: None,
        memory_max: vm.memory_max,
        vcpus_max: vm.vcpus_max,
        numa_nodes: vm.numa_nodes,
        mirrored: None,
        homes: Default::default(),
        default_queues: None,
        memory_least: None,
        memory_held: None,
        inherited_guarantee: None,
        watchdog: vm.watchdog,
        on_disk: None,
        changing_since: None,
        tpm: vm.tpm,
        snapshots: Default::default(),
        on_hang: vm.on_hang,
        on_host_loss: vm.on_host_loss,
        restart_priority: vm.restart_priority,
        start_after: vm.start_after.clone(),
        affinity: vm.affinity.clone(),
        backing: vm.backing.clone(),
        resource_pool: vm.resource_pool,
        passthrough: Vec::new(),
        pci_slots: Default::default(),
        // Those are of one host.
        folders: match host == vm.host {
            true => vm.folders.clone(),
            false => Vec::new(),
        },
        cloud_init: None,
        ovf_environment: vm.ovf_environment.clone(),
        template: None,
        turn: None,
        agent: None,
        last_crash: None,
        dropped_frames: None,
        tools: vm.tools.for_clone(),
        dismissed_risks: Vec::new(),
        frozen_since: None,
        leased: false,
        failover: None,
        leaving: None,
        migrations: Default::default(),
        left_on: None,
        awaits_fence: false,
        awaits_site: false,
        applying: None,
        pending_values: Vec::new(),
        pending: None,
        ..vm
    })
}

/// The clone's disks, and a new volume for each writable disk. Both VMs share the read-only disks.
fn disks(
    step: &Step<'_>,
    (host, destination): (HostId, Destination),
    vm: &VmRecord,
    name: &Name,
    snapshot: Option<&SnapshotRecord>,
    minted: Minted<'_>,
) -> Result<(Vec<Disk>, Vec<VolumeRecord>), Refused> {
    let ids: BTreeSet<_> = minted.volumes.iter().map(|(volume, _)| volume).gather();
    if ids.len() != minted.volumes.len() {
        return Err(Refused::new(
            ErrorCode::Internal,
            "a duplicate ID was generated",
            "report this as a bug",
        ));
    }
    let mut fresh = minted.volumes.iter();
    let (mut disks, mut volumes) = (vm.disks.clone(), Vec::new());
    let written = disks.iter_mut().enumerate();
    for (number, disk) in written.filter(|(_, disk)| !disk.read_only) {
        let original = step.state.volume(disk.volume);
        let original = original.ok_or_else(|| Refused::not_found("volume", disk.volume))?;
        step.state.permits(Operation::CloneVm, original)?;
        let pool = destination.pool_for(original);
        step.state.pool_supports(pool, PoolFeature::Clones)?;
        let had = snapshot.and_then(|it| it.disks.iter().find(|had| had.volume == original.id));
        let (id, task) = fresh.next().ok_or_else(|| {
            Refused::wrong_phase(
                format!("a disk was attached to VM `{}` during the request", vm.name),
                "retry the clone",
            )
        })?;
        let name = volume_name(step.state, name, number)?;
        Step::fresh(&step.state.volumes, "volume", id.0, &name)?;
        // The clone's variables are stored beside its first disk.
        let variables = (number == 0).then_some(Variables {
            of: vm.id,
            snapshot: snapshot.map(|snapshot| snapshot.number),
            to: minted.vm,
        });
        let vm_state = step.state.pool_properties(original.pool).vm_state;
        volumes.push(VolumeRecord {
            kind: original.kind,
            created_for: step.state.volume_owner(minted.vm),
            flattened: false,
            id: *id,
            name,
            host: if vm_state != VmStateHome::PoolFolder
                || pool != original.pool
                || step.state.files_left_behind(vm).is_some()
            {
                // Only this host is sure to reach the source and its UEFI variables.
                vm.host
            } else if original.pool.is_some() {
                host
            } else {
                original.host
            },
            pool,
            size: original.size,
            growing_to: None,
            on_demand: None,
            content: Default::default(),
            lineage: None,
            moving: None,
            from_image: None,
            phase: VolumePhase::Creating,
            condition: None,
            task: Some(*task),
            created_at: step.at,
            revision: 0,
            part: None,
            cloning: Cloning::Full,
            files: Files::default(),
            original: Some(Original {
                volume: original.id,
                file: had.map_or(original.files.head(), |had| had.file),
                variables,
                live: false,
            }),
        });
        disk.volume = *id;
    }
    Ok((disks, volumes))
}

/// A copy was not made: the VM that was to have it says why.
pub(crate) fn not_copied(step: &mut Step<'_>, copy: &VolumeRecord, why: &Fault) {
    let fault = Fault::new(
        FaultCode::CloneFailed,
        format!("volume `{}` could not be copied: {}", copy.name, why.cause),
        "delete this VM and its volumes, then clone the source VM again",
    );
    let users = step.state.usage.volumes.get(&copy.id);
    for id in users.cloned().unwrap_or_default() {
        let vm = step.state.vm(id).filter(|vm| vm.condition.is_none());
        if let Some(mut vm) = vm.cloned() {
            vm.condition = Some(fault.condition(step.at));
            step.put_vm(vm);
        }
    }
}
