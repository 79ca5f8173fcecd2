//! The creation and deletion of a replicated pool.

use std::collections::BTreeMap;

use api::ids::{PoolId, TaskId};
use api::names::Name;
use api::pools::PoolPhase;
use api::pools::replicated::ReplicationNetwork;
use api::tasks::TaskKind;

use super::change::Edited;
use super::{ReplicationChange, monitors, plan};
use crate::records::pools::replicated::{CephKeys, DiskPhase, Layout, Settings, Stage};
use crate::records::{Fault, Outcome, PoolRecord, Refused, VmRecord};
use crate::rules::trash_space::Container;
use crate::transitions::images::superseded;
use crate::transitions::{Step, pools, volumes};

/// A pool without disks, which no host has connected to.
pub(super) fn new_pool(
    step: &Step<'_>,
    (id, name): (PoolId, &Name),
    settings: Settings,
    keys: &CephKeys,
    network: ReplicationNetwork,
) -> Result<Edited, Refused> {
    Step::fresh(&step.state.pools, "pool", id.0, name)?;
    if let Some((other, _)) = step.state.replicated_pool() {
        return Err(Refused::in_use(
            format!(
                "the cluster already has the replicated pool `{}`",
                other.name
            ),
            "add the disks to that pool with `lqx pool add-disk`",
        ));
    }
    settings.check()?;
    Ok(Edited {
        pool: PoolRecord::new(step, id, name, settings.kind()),
        layout: Layout {
            keys: keys.clone(),
            network,
            stage: Stage::Forming,
            since: step.at,
            recovery: None,
            version: 1,
            monitor_map: 0,
            disks: Vec::new(),
            addresses: BTreeMap::new(),
            stops: BTreeMap::new(),
            health: None,
        },
    })
}

pub(super) fn create(
    step: &mut Step<'_>,
    id: PoolId,
    change: &ReplicationChange,
) -> Result<(), Refused> {
    let ReplicationChange::Create {
        task,
        name,
        settings,
        keys,
        network,
        disks,
        addresses,
        voters,
    } = change
    else {
        return Ok(());
    };
    let mut new = new_pool(step, (id, name), *settings, keys, *network)?;
    new.layout.disks = plan::admit(step.state, *settings, &[], disks)?;
    plan::check_spread(step.state, &new.layout.disks, None)?;
    for address in addresses {
        monitors::set_address(&mut new.layout, *address);
    }
    monitors::choose_first(&mut new.layout, voters);
    step.task_begin(*task, TaskKind::PoolCreate, id.0)?;
    new.pool.task = Some(*task);
    new.put(step);
    Ok(())
}

pub(super) fn formed(edited: &mut Edited) {
    if edited.layout.stage == Stage::Forming {
        edited.layout.stage = Stage::Serving;
    }
}

/// Ends a creation, whose disks are then erased, or the task of a recovery, which continues.
pub(super) fn fail(
    step: &mut Step<'_>,
    mut edited: Edited,
    fault: &Fault,
) -> Result<Outcome, Refused> {
    edited.check_not_deleting()?;
    let id = edited.pool.id;
    let is_creation = edited.layout.stage == Stage::Forming;
    let task = match is_creation {
        true => edited.pool.task.take(),
        false => edited.layout.recovery.take(),
    };
    if let Some(task) = task {
        step.task_failed(task, fault.error());
    }
    edited.put(step);
    if is_creation {
        pools::block::abandon(step, id)?;
    }
    Ok(Outcome::object(id.0))
}

/// Deletes a pool whose data is out of reach, and so cannot be deleted volume by volume. The disks
/// are released but not erased. Volumes that VMs refer to stay as records of the loss.
pub(super) fn abandon(
    step: &mut Step<'_>,
    mut edited: Edited,
    task: TaskId,
) -> Result<Outcome, Refused> {
    edited.check_not_deleting()?;
    let (id, name) = (edited.pool.id, edited.pool.name.clone());
    let health = edited.layout.health.as_ref();
    let is_out_of_reach = health.is_some_and(|it| !it.has_quorum || it.is_inactive);
    if !is_out_of_reach && edited.layout.stage != Stage::Recovering {
        return Err(Refused::wrong_phase(
            format!("pool `{name}` is available"),
            "delete its volumes, and then the pool without `force`",
        ));
    }
    let mut vms = step.state.vms();
    if let Some(vm) = vms.find(|vm| vm.is_up() && step.state.uses(vm, id)) {
        return Err(Refused::in_use(
            format!("VM `{}` is using pool `{name}`", vm.name),
            "power the VM off first; if its process hangs, reboot its host",
        ));
    }
    drop(vms);
    step.may_remove(&format!("pool `{name}`"), Container::Pool(id))?;
    step.atomically(|step| {
        edited.layout.stage = Stage::Recovering;
        edited.put(step);
        forget_volumes(step, id);
        pools::delete(step, id, task).map(drop)
    })?;
    Ok(Outcome::task(id.0, task))
}

fn forget_volumes(step: &mut Step<'_>, pool: PoolId) {
    let has_files = |vm: &&VmRecord| vm.files_location.is_some_and(|it| it.pool == Some(pool));
    for mut vm in step
        .state
        .vms()
        .filter(has_files)
        .cloned()
        .collect::<Vec<_>>()
    {
        vm.files_location = None;
        step.put_relocated_vm(vm);
    }
    loop {
        let Some(volume) = step
            .state
            .volumes()
            .find(|it| it.pool == Some(pool))
            .cloned()
        else {
            return;
        };
        volumes::fail_copies(step, volume.id, &volume.name);
        if let Some(task) = volume.task {
            step.task_failed(task, superseded("pool"));
        }
        if step.state.usage.volumes.contains_key(&volume.id) {
            let host = volume.host;
            let mut lost = volume.lost(host, step.at);
            if let Some(condition) = &mut lost.condition {
                condition.cause = "the volume's pool was deleted by force".to_owned();
            }
            step.put_volume(lost);
        } else {
            step.note_deletion(volume.id.0, "its pool was deleted by force");
            step.remove_volume(&volume);
        }
    }
}

/// Has the hosts erase the disks of a pool that is being deleted. The disks of an unfinished
/// recovery are only released, because they may hold volumes that nobody has seen.
pub(crate) fn begin_deletion(step: &mut Step<'_>, id: PoolId) {
    let Ok(mut edited) = Edited::get(step, id) else {
        return;
    };
    if edited.pool.phase != PoolPhase::Deleting {
        return;
    }
    let layout = &mut edited.layout;
    let tasks = layout.disks.iter_mut().filter_map(|disk| disk.task.take());
    for task in tasks.chain(layout.recovery.take()) {
        step.task_failed(task, superseded("pool"));
    }
    if layout.stage == Stage::Recovering {
        layout.disks.clear();
    }
    for disk in &mut layout.disks {
        (disk.phase, disk.monitor) = (DiskPhase::Erasing, None);
    }
    layout.health = None;
    edited.put(step);
}

/// The state comes from a backup or a minority, so the disks may have changed since it was stored.
pub(crate) fn cluster_recovered(pool: &mut PoolRecord) {
    let Some(layout) = &mut pool.replication else {
        return;
    };
    layout.health = None;
    layout.stops.clear();
    if layout.stage == Stage::Forming {
        // The pool may have been finished and used, so a timeout must not erase it.
        (layout.stage, pool.founded) = (Stage::Recovering, true);
    }
    for disk in &mut layout.disks {
        disk.erase = false;
    }
}
