//! What commands take from VMs and volumes, found by comparing the state before and after them.
//!
//! Dry runs show these effects, and the [`guard`] refuses those that a request has not asked for.

use api::costs::{Effect, EffectKind};
use api::failover::OnHostLoss;
use api::ids::ImageId;
use api::images::ImagePhase;
use api::pools::{PoolKind, PoolPhase};
use api::projects::ObjectKind;
use api::vms::VmPhase;
use api::volumes::VolumePhase;
use uuid::Uuid;

use super::{Command, scope};
use crate::jobs::backups::BackupChange;
use crate::records::backups::{Restore, Work};
use crate::records::vms::StopMode;
use crate::records::vms::changes::VmChange;
use crate::records::vms::snapshots::{SnapshotAct, Undo, written};
use crate::records::volumes::moves::MoveStage;
use crate::records::{Meta, Reason, Refused, State, VmRecord, refused};
use crate::rules::vms::failover::takes_lease;
use crate::transitions::edits::Edit;
use crate::transitions::projects::ProjectChange;
use crate::transitions::trash::kept::assuming_merges;
use crate::transitions::vms::snapshots::{differences, undo};
use crate::transitions::{Step, joining, vms};

impl Command {
    /// Whether the command can have an effect that needs consent. The others skip the trial.
    pub fn may_need_consent(&self) -> bool {
        match self {
            Self::VmUpdate { update, .. } => {
                update.disks.is_some()
                    || update.folders.is_some()
                    || update.passthrough.is_some()
                    || update.tags.is_some()
                    || update.machine.is_some()
                    || update.enroll_2023_certificates.is_some()
            }
            Self::VmPlug { change, .. } => {
                matches!(change, VmChange::AddDisk(_) | VmChange::AddPci(_))
            }
            Self::VmSnapshot { act, .. } => *act == SnapshotAct::Revert,
            Self::Edit { change } => {
                matches!(
                    **change,
                    Edit::VmApply(_) | Edit::SnapshotRevert { .. } | Edit::Network { .. }
                )
            }
            Self::Backup { change } => match &**change {
                BackupChange::ScheduleUpdate { .. } => true,
                BackupChange::Restore { spec, .. } => spec.in_place,
                _ => false,
            },
            Self::Project { change } => {
                matches!(
                    change,
                    ProjectChange::Move { .. } | ProjectChange::Share { .. }
                )
            }
            Self::VolumeMove { .. } | Self::VmCloudInitSet { .. } => true,
            _ => false,
        }
    }
}

impl State {
    /// The joint effects of some commands, and the result of each. Runs on a copy of the state.
    pub fn cost(&self, commands: &[(Meta, Command)]) -> (Vec<Effect>, Vec<Result<(), Refused>>) {
        let mut after = self.clone();
        let results = commands.iter().map(|(meta, command)| {
            after.understood(meta, command)?;
            let revision = after.revision() + 1;
            let step = &mut Step::begin(&mut after, revision, meta);
            assuming_merges(step, |step| rehearse(step, meta, command))
        });
        let results = results.collect();
        let mut effects = effects(self, &after, self.revision() + 1);
        let is_guarded = commands.iter().any(|it| it.1.may_need_consent());
        (effects.iter_mut()).for_each(|it| it.needs_consent &= is_guarded);
        (effects, results)
    }
}

/// Refuses a command that has an effect that needs consent.
pub(super) fn guard(step: &mut Step<'_>, meta: &Meta, command: &Command) -> Result<(), Refused> {
    // The refusal must come before the daemon deletes a deleted VM's snapshots for the command.
    let after = step.trial(|step| assuming_merges(step, |step| rehearse(step, meta, command)))?;
    let found = effects(step.state, &after, step.revision).into_iter();
    match &Vec::from_iter(found.filter(|it| it.needs_consent).map(|it| it.message))[..] {
        [] => Ok(()),
        all => Err(Reason::RiskNotAccepted.refusal(step.state, refused::listed(all))),
    }
}

/// Carries out a command, and the moves, reconfigurations and restores that it begins.
fn rehearse(step: &mut Step<'_>, meta: &Meta, command: &Command) -> Result<(), Refused> {
    if let Command::HostRemove { host, .. } = command {
        joining::assume_handed_over(step, *host);
    }
    scope::scoped(step, meta, command, |step| {
        let outcome = step.carry_out(command)?;
        if let Command::Edit { change } = command
            && let Edit::VmApply(request) = &**change
            && outcome.task.is_some()
        {
            vms::apply::complete(step, request.vm)?;
        }
        Ok(outcome)
    })?;
    if let Command::VolumeMove { volume, .. } = command
        && let Some(mut volume) = step.state.volume(*volume).cloned()
        && let Some(moving) = volume
            .moving
            .as_ref()
            .filter(|it| it.stage == MoveStage::Copying)
    {
        volume.pool = moving.to;
        step.put_volume(volume);
    }
    if let Command::Backup { change } = command
        && let BackupChange::Restore {
            backup, ids, spec, ..
        } = &**change
        && let Some(backup) = step.state.backup(*backup).filter(|_| spec.in_place)
        && let Some(mut vm) = step.state.vm(backup.vm).cloned()
    {
        let restored = ids
            .volumes
            .iter()
            .filter(|it| step.state.volume(it.0).is_some());
        for (disk, (volume, _)) in vm.disks.iter_mut().zip(restored) {
            disk.volume = *volume;
        }
        step.put_vm(vm);
    }
    Ok(())
}

/// The effects of the commands from revision `since` on.
fn effects(before: &State, after: &State, since: u64) -> Vec<Effect> {
    let mut found = Found {
        before,
        after,
        all: Vec::new(),
    };
    let has_new_schedules = before.backups.schedules != after.backups.schedules;
    let is_written = |id| after.volume(id).is_some_and(|it| it.revision >= since);
    for new in after.live_vms() {
        if (has_new_schedules || new.revision >= since || new.volumes().any(is_written))
            && let Some(old) = before.live_vm(new.id)
        {
            found.vm(old, new);
        }
    }
    found.hosts_and_pools();
    found.trash();
    found.images_and_backups();
    for new in after
        .live_volumes()
        .filter(|it| it.phase == VolumePhase::Deleting)
    {
        if before
            .volume(new.id)
            .is_some_and(|old| old.phase != new.phase)
        {
            found.deleted(new.id.0, format!("volume `{}` ({})", new.name, new.size));
        }
    }
    for network in after.networks() {
        let was_exposed = (before.network(network.id)).is_some_and(|it| before.exposes_hosts(it));
        if after.exposes_hosts(network) && !was_exposed {
            let message = format!(
                "the VMs of all projects could reach the hosts through network `{}`",
                network.name
            );
            found.add(EffectKind::Exposes, network.id.0, message, true);
        }
    }
    found.all
}

fn named(state: &State, kind: ObjectKind, id: Uuid) -> String {
    let name = state.object(kind, id).map_or("", |it| it.name.as_str());
    format!("{} `{name}`", kind.noun())
}

struct Found<'a> {
    before: &'a State,
    after: &'a State,
    all: Vec<Effect>,
}

impl Found<'_> {
    fn add(&mut self, kind: EffectKind, object: Uuid, message: String, needs_consent: bool) {
        self.all.push(Effect {
            kind,
            object,
            message,
            needs_consent,
        });
    }

    fn deleted(&mut self, object: Uuid, what: String) {
        self.add(
            EffectKind::Deletes,
            object,
            format!("{what} would be deleted permanently"),
            false,
        );
    }

    /// What is lost with a host or an abandoned pool, in the trash or not.
    fn hosts_and_pools(&mut self) {
        let (before, after) = (self.before, self.after);
        for host in before.hosts().filter(|it| after.host(it.id).is_none()) {
            for (id, what) in joining::losses(before, host.id) {
                let is_listed_later = before.live_images().any(|it| it.id.0 == id);
                if !is_listed_later && after.image(ImageId(id)).is_none() {
                    self.deleted(id, what + before.trash_label(id));
                }
            }
        }
        let abandoned = before.pools().filter(|pool| {
            matches!(pool.kind, PoolKind::Replicated(_))
                && (after.pool(pool.id)).is_none_or(|it| it.phase == PoolPhase::Deleting)
        });
        for pool in abandoned {
            for volume in before.volumes().filter(|it| it.pool == Some(pool.id)) {
                let label = before.trash_label(volume.id.0);
                self.deleted(volume.id.0, format!("volume `{}`{label}", volume.name));
            }
        }
    }

    /// The objects that enter the trash, and those that are purged from it.
    fn trash(&mut self) {
        let (before, after) = (self.before, self.after);
        for (id, entry) in after.trash_entries() {
            if !before.is_trashed(id) {
                let what = named(before, entry.kind, id);
                let message = format!("{what} would be moved to the trash");
                self.add(EffectKind::Deletes, id, message, false);
            }
        }
        for (id, entry) in before.trash_entries() {
            let is_restored = after.object(entry.kind, id).is_some() && !after.is_trashed(id);
            if after.trash_entry(id).is_none() && !is_restored {
                self.deleted(id, named(before, entry.kind, id));
            }
            let Some(old) = before.vm(api::ids::VmId(id)).filter(|_| !is_restored) else {
                continue;
            };
            let (name, new) = (&old.name, after.vm(old.id));
            let new = new.filter(|_| after.trash_entry(id).is_some());
            if old.tpm && new.is_none() {
                self.deleted(id, format!("the TPM state of VM `{name}`"));
            }
            for snapshot in old
                .snapshots
                .taken
                .iter()
                .filter(|it| !it.hidden && !it.deleting)
            {
                let now = new.and_then(|it| it.snapshots.named(&snapshot.name));
                if now.is_none_or(|it| it.deleting) {
                    let what = format!("snapshot `{}` of VM `{name}` in the trash", snapshot.name);
                    self.deleted(id, what);
                }
            }
        }
    }

    /// The images, templates and backups that are deleted without entering the trash.
    fn images_and_backups(&mut self) {
        let (before, after) = (self.before, self.after);
        let is_present = |state: &State, id| {
            (state.image(id)).is_some_and(|it| it.phase != ImagePhase::Deleting)
        };
        let images = (before.live_images().map(|it| it.id))
            .filter(|id| is_present(before, *id) && !is_present(after, *id))
            .map(|id| (ObjectKind::Image, id.0));
        let templates = (before
            .live_templates()
            .map(|it| (ObjectKind::Template, it.id.0)))
        .filter(|(kind, id)| after.object(*kind, *id).is_none());
        let jobs = (after.backup_jobs()).filter(|it| before.backup_job(it.task).is_none());
        let backups = jobs.flat_map(|it| match &it.work {
            Work::Delete { backups } => backups.as_slice(),
            _ => &[],
        });
        let backups = backups.filter(|id| !before.is_trashed(id.0));
        let backups = backups.map(|id| (ObjectKind::Backup, id.0));
        for (kind, id) in images.chain(templates).chain(backups) {
            self.deleted(id, named(before, kind, id));
        }
    }

    fn vm(&mut self, old: &VmRecord, new: &VmRecord) {
        self.data(old, new);
        if new.phase == VmPhase::Deleting {
            return;
        }
        if new.phase == VmPhase::Stopping && (old.phase, old.stop) != (new.phase, new.stop) {
            let restarts = new.restart_after_stop || new.snapshots.work.is_some();
            let verb = match (restarts, new.stop == Some(StopMode::Kill)) {
                (true, _) => "restarted",
                (false, true) => "powered off without a shutdown",
                (false, false) => "shut down",
            };
            let message = format!("VM `{}` would be {verb}", new.name);
            self.add(EffectKind::Stops, new.id.0, message, false);
        }
        self.failover(old, new);
        self.backups(old, new);
        self.exposure(old, new);
        self.dangers(old, new);
    }

    fn data(&mut self, old: &VmRecord, new: &VmRecord) {
        let (id, name) = (new.id.0, &new.name);
        let is_removed = new.phase == VmPhase::Deleting && old.phase != new.phase;
        if is_removed {
            self.deleted(id, format!("VM `{name}`"));
            if old.tpm {
                self.deleted(id, format!("the TPM state of VM `{name}`"));
            }
            let volumes = written(new).filter(|_| new.snapshots.discard);
            for volume in volumes.filter_map(|it| self.after.volume(it)) {
                self.deleted(
                    volume.id.0,
                    format!("volume `{}` ({})", volume.name, volume.size),
                );
            }
        }
        for snapshot in old
            .snapshots
            .taken
            .iter()
            .filter(|it| !it.hidden && !it.dropped)
        {
            let now = new.snapshots.named(&snapshot.name);
            if is_removed || now.is_none_or(|it| it.dropped || it.deleting != snapshot.deleting) {
                self.deleted(id, format!("snapshot `{}` of VM `{name}`", snapshot.name));
            }
        }
        if old.on_disk.is_some() && new.on_disk.is_none() {
            self.deleted(id, format!("the saved memory of VM `{name}`"));
        }
        if let (None, Some(work)) = (&old.snapshots.work, &new.snapshots.work)
            && work.act == SnapshotAct::Revert
        {
            let what = format!("the present state of VM `{name}`");
            self.replaced(new, Some(what), work.undo.as_ref());
        }
        let is_new = |it: &&Restore| it.vm == new.id && !self.before.is_restoring(it.vm);
        if let Some(plan) = self.after.restores().find(is_new) {
            let has_tpm = undo::overwrites_tpm(self.before, old);
            let what = has_tpm.then(|| format!("the TPM state of VM `{name}`"));
            self.replaced(new, what, plan.undo.as_ref());
        }
    }

    /// The effects of a revert or a restore in place that overwrites `what`.
    fn replaced(&mut self, vm: &VmRecord, what: Option<String>, keeping: Option<&Undo>) {
        if let Some(message) = undo::eviction(vm, keeping) {
            self.add(EffectKind::Deletes, vm.id.0, message, false);
        }
        let Some(what) = what else { return };
        let message = match undo::why_final(self.after, keeping) {
            Some(why) => format!("{what} would be deleted: {why}"),
            None => format!("{what} would be replaced, and kept as an undo point"),
        };
        let is_unasked = matches!(keeping, Some(Undo::Impossible(_)));
        self.add(EffectKind::Deletes, vm.id.0, message, is_unasked);
    }

    fn failover(&mut self, old: &VmRecord, new: &VmRecord) {
        // Clients create a VM without disks, and then add its first one.
        let is_in_use = old.is_up() || !old.disks.is_empty();
        if is_in_use && takes_lease(self.before, old) && !takes_lease(self.after, new) {
            let is_asked = new.on_host_loss != OnHostLoss::Restart;
            let cause = self.after.roams(new).err().filter(|_| !is_asked);
            let cause = cause.map_or_else(String::new, |it| format!(": {}", it.message));
            let message = format!("VM `{}` would no longer fail over{cause}", new.name);
            self.add(EffectKind::Unprotects, new.id.0, message, !is_asked);
        }
    }

    fn backups(&mut self, old: &VmRecord, new: &VmRecord) {
        let former = Vec::from_iter(self.before.active_schedules_of(old));
        if !former.is_empty() && self.after.active_schedules_of(new).next().is_none() {
            // Pausing or deleting a schedule asks for this effect.
            let is_active = |id| {
                self.after
                    .backup_schedule(id)
                    .is_some_and(|it| !it.spec.paused)
            };
            let is_unasked = former.iter().any(|it| is_active(it.id));
            let message = format!("no schedule would back up VM `{}`", new.name);
            self.add(EffectKind::Unprotects, new.id.0, message, is_unasked);
        }
    }

    fn exposure(&mut self, old: &VmRecord, new: &VmRecord) {
        let (id, name) = (new.id.0, &new.name);
        for nic in new.nics.iter().filter(|it| it.security.groups.is_empty()) {
            let former = old.nics.iter().find(|it| it.mac == nic.mac);
            if former.is_some_and(|it| !it.security.groups.is_empty()) {
                let message = format!("NIC {} of VM `{name}` would accept all traffic", nic.mac);
                self.add(EffectKind::Exposes, id, message, false);
            }
        }
        if self.before.is_wholly_encrypted(old) {
            let plain = written(new).filter(|it| !self.after.is_encrypted(*it));
            for volume in Vec::from_iter(plain.filter_map(|it| self.after.volume(it))) {
                let message = format!(
                    "encrypted VM `{name}` would get the unencrypted disk `{}`, which `lqx volume \
                     move --encrypt` can convert",
                    volume.name
                );
                self.add(EffectKind::Exposes, id, message, true);
            }
        }
    }

    fn dangers(&mut self, old: &VmRecord, new: &VmRecord) {
        let next_machine = |vm: &VmRecord| vm.next_machine.unwrap_or(vm.machine_type());
        let measured = |vm: &VmRecord| (next_machine(vm), vm.enroll_2023_certificates);
        // A revert also takes the TPM and the guest's disks back.
        let has_run = old.generation > 0 && new.snapshots.work.is_none();
        if has_run && old.tpm && new.tpm && measured(new) != measured(old) {
            let message = format!(
                "the TPM of VM `{}` would measure other firmware or certificates, so BitLocker \
                 would ask for its recovery key",
                new.name
            );
            self.add(EffectKind::Endangers, new.id.0, message, true);
        }
        if let (Some(former), Some(now)) = (old.cloud_init_record(), new.cloud_init_record())
            && has_run
            && now.config.user_data.is_some()
            && now.config.user_data == former.config.user_data
            && now.revision != former.revision
        {
            let message = format!(
                "cloud-init would run the unchanged user data of VM `{}` again at its next boot",
                new.name
            );
            self.add(EffectKind::Endangers, new.id.0, message, true);
        }
        if old.snapshots.work.is_none()
            && let Some(message) = differences::unnoticed_revert(new)
        {
            self.add(
                EffectKind::Endangers,
                new.id.0,
                message,
                new.os.knows_hyperv(),
            );
        }
    }
}
