//! Attaches and detaches a datastore with its volumes, and reclaims it after a cluster recovery.

use api::FaultCode;
use api::folders::VolumeKind;
use api::ids::{HostId, ImageId, PoolId, TaskId, VolumeId};
use api::names::Name;
use api::pools::{PoolKind, PoolPhase};
use api::units::Mib;
use api::volumes::{Cloning, SIZE_MAX, VolumePhase};
use serde::{Deserialize, Serialize};

use super::{Edited, change, fencing};
use crate::records::encryption::{KeyLabel, alternate_id};
use crate::records::files::Files;
use crate::records::pools::datastore::Stage;
use crate::records::volumes::moves::MoveMark;
use crate::records::{Fault, Feature, Outcome, PoolRecord, Refused, State, VolumeRecord};
use crate::rules::conflicts::Operation;
use crate::rules::vms::failover::HOSTS_MIN;
use crate::transitions::volumes::held;
use crate::transitions::{Step, pools, survey};

/// A volume that was found in an attached datastore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = DatastoreVolume))]
pub struct RecoveredVolume {
    /// The ID in the names of its logical volumes.
    pub volume: VolumeId,
    /// The name in its tags. Another is chosen if it is empty, invalid or taken.
    pub name: String,
    /// The size that the guest sees.
    pub size_bytes: u64,
    /// The head layer and the layers below it, ending with 0.
    pub chain: Vec<u32>,
    /// The highest number of any of its layers, complete or not. Below level 6, those outside
    /// `chain` are deleted.
    pub last_layer: u32,
    /// The image whose base lies below layer 0 of a linked clone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<ImageId>,
    /// The pool records that an import, restore or move had not finished filling it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_incomplete: bool,
    /// The destination of a move that has copied it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_to: Option<MoveMark>,
    /// The label of its key, if it is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<KeyLabel>,
}

pub(super) fn set_up(step: &mut Step<'_>, mut edited: Edited, key: u64, found: &[RecoveredVolume]) {
    let Edited { pool, store } = &mut edited;
    let is_due = matches!(store.stage, Stage::SettingUp | Stage::Reclaiming)
        && pool.phase != PoolPhase::Deleting;
    let member = store.members.iter().find(|(_, its)| **its == key);
    let Some(host) = member.filter(|_| is_due).map(|(host, _)| *host) else {
        return;
    };
    let (id, is_new) = (pool.id, !pool.founded);
    (store.stage, pool.founded) = (Stage::Serving, true);
    if let (true, PoolKind::SharedLun(settings)) = (is_new, &mut pool.kind) {
        // Consent is given once.
        settings.erase.clear();
        (settings.attach, settings.take_over) = (false, false);
    }
    edited.put(step);
    // Filtered first, so that both copies of an interrupted move are recovered.
    let is_unknown =
        |it: &&RecoveredVolume| is_new && step.state.volume(alternate_id(it.volume)).is_none();
    let unknown: Vec<_> = found.iter().filter(is_unknown).collect();
    for volume in unknown {
        recover(step, id, host, volume);
    }
}

/// A volume whose ID the cluster knows is a copy that a move has left behind, and is not recovered.
fn recover(step: &mut Step<'_>, pool: PoolId, host: HostId, found: &RecoveredVolume) {
    let id = found.volume;
    let size = Mib(found.size_bytes.div_ceil(1 << 20));
    let files = Files::recovered(&found.chain, found.last_layer);
    let files = files.filter(|_| size != Mib(0) && size <= SIZE_MAX);
    let damaged = Fault::new(
        FaultCode::VolumeDamaged,
        "the datastore's tags give the volume no valid size or chain of layers",
        "its logical volumes are untouched; run `lqx pool survey` to read them",
    );
    let fault = match files {
        Some(_) => held::fault(found.is_incomplete, found.moved_to.as_ref()),
        None => Some(damaged),
    };
    let is_usable = fault.is_none();
    let names = [
        found.name.clone(),
        format!("{}-recovered", found.name),
        format!("recovered-{}", id.0.simple()),
    ];
    let is_free = |it: &Name| Step::fresh(&step.state.volumes, "", id.0, it).is_ok();
    let mut names = names.iter().filter_map(|it| it.parse::<Name>().ok());
    let Some(name) = names.find(is_free) else {
        return;
    };
    step.adopt_volume_key(id, found.key.as_ref());
    step.put_volume(VolumeRecord {
        id,
        name,
        host,
        pool: Some(pool),
        size: size.clamp(Mib(1), SIZE_MAX),
        growing_to: None,
        on_demand: None,
        content: Default::default(),
        lineage: None,
        created_for: None,
        flattened: false,
        moving: None,
        from_image: found.base,
        phase: match fault {
            Some(_) => VolumePhase::Failed,
            None => VolumePhase::Ready,
        },
        condition: fault.map(|it| it.condition(step.at)),
        task: None,
        created_at: step.at,
        revision: 0,
        kind: VolumeKind::default(),
        part: None,
        cloning: found.base.map_or(Cloning::Full, |_| Cloning::Linked),
        files: files.unwrap_or_default(),
        original: None,
    });
    // Tags follow the state with a delay, so only the headers show the size and the active layer.
    let may_differ = is_usable || found.chain.first() != Some(&found.last_layer);
    if step.state.has(Feature::Survey) && may_differ {
        survey::recheck(step, id);
    }
}

/// Refuses while anything outside the trash uses the datastore.
pub(crate) fn check_detachable(state: &State, pool: &PoolRecord) -> Result<(), Refused> {
    let id = pool.id;
    if let Some(vm) = state.live_vms().find(|vm| state.has_data_in(vm, id)) {
        let hint = match state.uses(vm, id) {
            true => "delete the VM without its volumes, or detach its disks",
            false => "delete the VM's snapshots first",
        };
        return Err(Refused::in_use(
            format!("VM `{}` uses pool `{}`", vm.name, pool.name),
            hint,
        ));
    }
    let mut volumes = state.live_volumes().filter(|it| it.pool == Some(id));
    volumes.try_for_each(|volume| state.permits(Operation::DetachPool, volume))
}

pub(crate) fn detach(
    step: &mut Step<'_>,
    pool: &PoolRecord,
    task: TaskId,
) -> Result<Outcome, Refused> {
    let (state, id) = (&*step.state, pool.id);
    check_detachable(state, pool)?;
    let volumes = state.live_volumes().filter(|it| it.pool == Some(id));
    let volumes: Vec<VolumeRecord> = volumes.cloned().collect();
    step.atomically(|step| {
        for volume in &volumes {
            step.remove_volume(volume);
        }
        pools::delete(step, id, task).map(drop)
    })?;
    Ok(Outcome::task(id.0, task))
}

/// The former cluster may still be using the datastore, so `founder` takes it over under a new
/// identity. That fences all former hosts at once.
pub(crate) fn cluster_recovered(step: &mut Step<'_>, founder: HostId) {
    for mut edited in Edited::all(step.state) {
        if edited.pool.phase == PoolPhase::Deleting {
            continue;
        }
        let cause = "the cluster was recovered";
        if !edited.pool.founded {
            change::fail_creation(step, edited, cause);
            continue;
        }
        if edited.store.check().is_some() {
            let fault = Fault::new(FaultCode::WrongPhase, cause, "add the LUNs again");
            change::end_addition(&mut edited, Some(&fault), step.at);
        }
        // The others had a quorum of their own, and may have fenced the founder and run its VMs.
        if step.state.hosts.len() >= HOSTS_MIN {
            fencing::revoke(step, &mut edited, founder, &[]);
        }
        let store = &mut edited.store;
        store.stage = Stage::Reclaiming;
        store.epoch = step.revision.wrapping_add(step.at.0);
        store.members.retain(|host, _| *host == founder);
        store.revocations.retain(|it| it.host == founder);
        store.owner = None;
        store.waiting.clear();
        edited.put(step);
    }
    fencing::hold_vms(step);
}
