//! Lists how the result of a restore differs from its backup, and what it takes from the VM.

use api::backups::VmRestore;
use api::ids::{ProjectId, TaskId};
use api::names::Ref;
use api::projects::ObjectKind;

use super::{folders, identity, settings};
use crate::jobs::backups::references;
use crate::records::access::Restrictions;
use crate::records::backups::{Contents, Restore};
use crate::records::{Feature, State, VmRecord};
use crate::transitions::networks::addresses;
use crate::transitions::vms::snapshots::undo;

const DISCONNECTED: &str = "the unmapped NICs are disconnected, because the original VM exists";
const HOST_DEVICES: &str = "PCI devices and shared folders are not part of this backup";
const PCI_DEVICES: &str = "PCI devices are not part of a backup";

impl State {
    /// The parts of a backed-up VM that no restore brings back.
    pub fn restore_warnings(&self, project: ProjectId, contents: &Contents) -> Vec<String> {
        let none = Default::default();
        let config = references::resolve(self, project, contents, &none, &none);
        let config = config.as_ref().unwrap_or(&contents.config);
        let mut warnings = references::missing_discs(self, project, config);
        let omits_both = contents.had_host_devices && contents.folders.is_empty();
        warnings.extend(omits_both.then(|| HOST_DEVICES.to_owned()));
        warnings.extend(contents.had_passthrough.then(|| PCI_DEVICES.to_owned()));
        warnings
    }

    /// All warnings for the restore that `request` has just queued as `task`.
    pub fn queued_restore_warnings(
        &self,
        task: TaskId,
        request: &VmRestore,
        caller: Restrictions,
    ) -> Option<Vec<String>> {
        let plan = self.backup_job(task)?.restore()?;
        let contents = &self.backup(plan.backup)?.stored.as_ref()?.contents;
        let (vm, project) = (self.vm(plan.vm)?, self.vms.project(plan.vm.0));
        let mut warnings = self.restore_warnings(project, contents);
        warnings.extend(addresses::conflicts(self, vm, &contents.assignments()));
        if request.in_place {
            self.warn_of_changes(vm, plan, &mut warnings);
            warnings.extend(undo::eviction(vm, plan.undo.as_ref()));
            let why = undo::why_final(self, plan.undo.as_ref());
            let why = why.filter(|_| request.undo.is_some() || !self.has(Feature::UndoPoints));
            warnings.extend(why.map(|why| {
                format!("the present hardware, UEFI variables and TPM state are not kept: {why}")
            }));
        } else {
            let config = &mut plan.config.clone();
            let owner = (vm.id, project, caller);
            warnings.extend(settings::reconnect(self, owner, contents, request, config));
            let is_cut_off = plan
                .config
                .nics
                .iter()
                .any(|it| it.disconnected == Some(true));
            if is_cut_off && !request.keep_identity && settings::has_original(self, contents) {
                warnings.push(DISCONNECTED.to_owned());
            }
            if request.keep_identity {
                warnings.extend(self.schedule_warning(contents));
                warnings.extend(identity::warning(self, contents, vm.id));
            }
        }
        for folder in &plan.folders {
            let (tag, name) = (&folder.tag, &self.volume(folder.volume)?.name);
            warnings.push(
                match (plan.is_new, folders::counterpart(self, vm, folder)) {
                    (true, _) => {
                        format!("folder `{tag}` is restored as `{name}`, which no other VM has")
                    }
                    (false, Some(_)) => format!("the present folder `{tag}` is detached and kept"),
                    (false, None) => format!(
                        "folder `{tag}` is restored as `{name}` but not attached, because the VM \
                     shares that folder or no longer has it"
                    ),
                },
            );
        }
        for (index, (disk, id)) in contents.disks.iter().zip(&plan.volumes).enumerate() {
            let is_chosen = request.local || request.pool.is_some();
            let had_pool = match self.volume(plan.replaces.get(index)?.unwrap_or(disk.volume)) {
                Some(volume) => volume.pool.is_some(),
                None => disk.pool.is_some() || contents.pool_name(index).is_some(),
            };
            if had_pool && !is_chosen && self.volume(*id)?.pool.is_none() {
                warnings.push(format!(
                    "disk `{}` goes to local storage, which has no HA: its pool is not available",
                    disk.name
                ));
            }
        }
        Some(warnings)
    }

    fn warn_of_changes(&self, vm: &VmRecord, plan: &Restore, warnings: &mut Vec<String>) {
        let later = (vm.disks.iter()).filter(|it| !plan.replaces.contains(&Some(it.volume)));
        for volume in later.filter_map(|it| self.volume(it.volume)) {
            warnings.push(format!(
                "volume `{}` is detached and kept: it is not known to be a disk of the backup",
                volume.name
            ));
        }
        for volume in (plan.replaces.iter().flatten()).filter_map(|id| self.volume(*id)) {
            let is_kept = match plan.uses_trash {
                true => vm.has_ordinary_snapshot_of(volume.id),
                false => vm.snapshots.include(volume.id),
            };
            let fate = match is_kept {
                true => "kept: snapshots include it",
                false if plan.uses_trash => "moved to the trash",
                false if plan.delete_replaced => "deleted",
                false => continue,
            };
            warnings.push(format!("the replaced volume `{}` is {fate}", volume.name));
        }
        let names = |groups: &[Ref]| {
            let names = groups.iter().filter_map(|group| match group {
                Ref::Id(id) => Some(self.object(ObjectKind::SecurityGroup, *id)?.name.as_str()),
                Ref::Name(_) => None,
            });
            Vec::from_iter(names).join(", ")
        };
        for nic in &vm.nics {
            let new = (plan.config.nics.iter()).find(|it| it.mac.as_ref() == Some(&nic.mac));
            let (old, new) = (
                nic.security.to_spec(),
                new.and_then(|it| it.security.as_ref()),
            );
            if let Some(new) = new.filter(|it| it.groups != old.groups) {
                let (mac, old, new) = (&nic.mac, names(&old.groups), names(&new.groups));
                warnings.push(format!(
                    "the security groups of NIC {mac} change from [{old}] to [{new}]"
                ));
            }
        }
    }
}
