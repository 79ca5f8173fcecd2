//! Completes a desired configuration from the VM's present values, and applies it to a stopped VM.

use api::cloud_init::CloudInit;
use api::ids::{TaskId, VmId, VolumeId};
use api::names::Ref;
use api::security_groups::NicSecuritySpec;
use api::vms::{
    Boot, BootDevice, BootSpec, DesiredDisk, DesiredNic, DiskBus, DiskSpec, Nic, NicSpec, VmApply,
    VmNextStart,
};

use super::pending::{self, PendingChange};
use super::subtask;
use crate::records::vms::changes::{Seed, Target};
use crate::records::{Refused, State, VmRecord};
use crate::rules::can;
use crate::rules::vms::{follow, hardware};
use crate::transitions::vms::{life, seeds, spec};
use crate::transitions::{Step, trash};

/// The tasks that delete volumes are numbered from here on, above those of a job's steps.
const FIRST_DELETION: u32 = 1 << 16;

impl Target {
    pub(super) fn new(
        state: &State,
        vm: &VmRecord,
        desired: &VmApply,
        macs: &[String],
    ) -> Result<Self, Refused> {
        if desired.settings.disks.is_some() || desired.settings.nics.is_some() {
            return Err(Refused::invalid(
                "`settings` cannot contain `disks` or `nics`",
                "list the devices beside `settings`",
            ));
        }
        let next_start = (desired.next_start.clone()).filter(|it| **it != VmNextStart::default());
        if next_start.is_some() && desired.allow_restart {
            return Err(Refused::invalid(
                "`next_start` and `allow_restart` cannot be combined",
                "specify one of them",
            ));
        }
        let old_disks: Vec<_> = vm.disks.iter().map(DiskSpec::from).collect();
        let disks = match &desired.disks {
            Some(all) => (all.iter().map(|it| disk(state, vm, it))).collect::<Result<_, _>>()?,
            None => old_disks.clone(),
        };
        let old_nics: Vec<_> = vm.nics.iter().map(NicSpec::from).collect();
        let nics = match &desired.nics {
            Some(all) => nics(state, vm, all, macs)?,
            None => old_nics.clone(),
        };
        let is_detached = |id: &VolumeId| disks.iter().all(|it| it.volume != Ref::Id(id.0));
        let is_own = |id: &VolumeId| state.volume(*id).and_then(|it| it.created_for) == Some(vm.id);
        let deleted: Vec<_> = (vm.disks.iter().map(|disk| disk.volume))
            .filter(|id| desired.delete_detached_volumes && is_detached(id) && is_own(id))
            .collect();
        if state.has(crate::records::Feature::WholeSnapshots) {
            (deleted.iter()).try_for_each(|id| vm.not_in_snapshots(*id))?;
        }
        if !deleted.is_empty() {
            can::delete_data(state, vm)?;
        }
        let mut update = desired.settings.clone();
        update.revision = None;
        update.boot = boot(vm, desired, (&old_disks, &disks), (&old_nics, &nics))?;
        update.disks = (disks != old_disks).then_some(disks);
        update.nics = (nics != old_nics).then_some(nics);
        Ok(Self {
            update,
            seed: seed(vm, desired)?,
            deleted,
            next_start,
        })
    }

    /// Applies everything to a stopped VM. May fail after changing the state.
    pub(super) fn configure(&self, step: &mut Step<'_>, id: VmId) -> Result<(), Refused> {
        // A seed that goes frees its drive or slot, and one that comes may need the new NICs.
        if self.seed == Seed::Remove {
            self.configure_seed(step, id)?;
        }
        spec::update(step, id, &self.update, &[])?;
        self.configure_seed(step, id)
    }

    /// Chooses the unspecified SCSI targets in `after` again, for a guest that keeps running.
    /// Returns whether any has changed.
    pub(super) fn avoid_vacated_targets(&self, before: &VmRecord, after: &mut VmRecord) -> bool {
        let planned = after.disks.clone();
        for (index, spec) in self.update.disks.iter().flatten().enumerate() {
            if spec.scsi_address.is_none() {
                hardware::avoid_vacated_target(after, index, &before.disks);
            }
        }
        after.disks != planned
    }

    pub(super) fn configure_seed(&self, step: &mut Step<'_>, id: VmId) -> Result<(), Refused> {
        let config = match &self.seed {
            Seed::Set(config) => Some(config),
            Seed::Remove if life::get(step, id)?.cloud_init.is_some() => None,
            Seed::Keep | Seed::Remove => return Ok(()),
        };
        seeds::set_cloud_init(step, id, config).map(drop)
    }

    /// Stores the changes for the next start. May fail after changing the state.
    pub(super) fn store_pending(&self, step: &mut Step<'_>, id: VmId) -> Result<(), Refused> {
        let Some(next) = &self.next_start else {
            return Ok(());
        };
        let mut settings = Box::new(next.settings.clone());
        settings.revision = None;
        let mut changes = vec![PendingChange::Settings(settings)];
        for (volume, &to) in &next.disks {
            let parsed = volume.parse::<Ref>();
            let volume = parsed.map_err(|_| Refused::not_found("volume", volume))?;
            changes.push(PendingChange::Disk { volume, to });
        }
        for (mac, &to) in &next.nics {
            let mac = mac.clone();
            changes.push(PendingChange::Nic { mac, to });
        }
        pending::store(step, id, &changes)
    }

    /// May fail after changing the state.
    pub(super) fn delete_volumes(
        &self,
        step: &mut Step<'_>,
        vm: VmId,
        task: TaskId,
    ) -> Result<(), Refused> {
        for (number, volume) in (FIRST_DELETION..).zip(&self.deleted) {
            // The protection can have been turned on since the request.
            (step.state.vm(vm)).map_or(Ok(()), |it| can::delete_data(step.state, it))?;
            let deletion = subtask(task, number);
            trash::delete_volume(step, *volume, deletion)?;
            step.task_adopt(deletion, task);
        }
        Ok(())
    }
}

fn disk(state: &State, vm: &VmRecord, desired: &DesiredDisk) -> Result<DiskSpec, Refused> {
    let volume = state.volume_ref(&desired.volume);
    let volume = volume.ok_or_else(|| Refused::not_found("volume", &desired.volume))?;
    let old = vm.disks.iter().find(|disk| disk.volume == volume.id);
    let bus = desired.bus.or(old.map(|it| it.bus));
    let queues = old.filter(|_| bus.is_some_and(DiskBus::has_queues));
    let mut disk = DiskSpec {
        read_only: (desired.read_only.or(old.map(|it| it.read_only))).unwrap_or_default(),
        limits: (desired.limits.or(old.map(|it| it.limits))).unwrap_or_default(),
        bus,
        scsi_address: desired.scsi_address.or(old.and_then(|it| it.scsi_address)),
        queues: desired.queues.or(queues.and_then(|it| it.queues)),
        on_error: (desired.on_error.or(old.map(|it| it.on_error))).unwrap_or_default(),
        physical_sector_size: (desired.physical_sector_size)
            .or(old.and_then(|it| it.physical_sector_size)),
        ..DiskSpec::new(Ref::Id(volume.id.0))
    };
    api::disk_table!(apply(desired, disk));
    old.into_iter().for_each(|old| disk.inherit(old));
    Ok(disk)
}

fn nics(
    state: &State,
    vm: &VmRecord,
    desired: &[DesiredNic],
    macs: &[String],
) -> Result<Vec<NicSpec>, Refused> {
    let matches = match_nics(state, desired, &vm.nics);
    let mut specs = Vec::new();
    for (index, (nic, old)) in desired.iter().zip(matches).enumerate() {
        let network = state.network_ref(&nic.network);
        let network = network.ok_or_else(|| Refused::not_found("network", &nic.network))?;
        let mac = (nic.mac.as_ref().or(old.map(|it| &it.mac))).or(macs.get(index));
        let model = nic.model.or(old.map(|it| it.model));
        let queues = old.filter(|_| model.is_some_and(|it| it.has_queues()));
        let security = old.map(|it| it.security.to_spec()).unwrap_or_default();
        let mut spec = NicSpec {
            mac: mac.map(|mac| mac.to_ascii_lowercase()),
            limits: nic.limits.or(old.map(|it| it.limits)).unwrap_or_default(),
            model,
            queues: nic.queues.or(queues.and_then(|it| it.queues)),
            security: Some(NicSecuritySpec {
                anti_spoofing: nic.anti_spoofing.unwrap_or(security.anti_spoofing),
                groups: nic.security_groups.clone().unwrap_or(security.groups),
                addresses: nic.addresses.clone().unwrap_or(security.addresses),
            }),
            ..NicSpec::new(Ref::Id(network.id.0))
        };
        api::nic_table!(apply(nic, spec));
        old.into_iter().for_each(|old| spec.inherit(old));
        specs.push(spec);
    }
    Ok(specs)
}

type NicRule<'a> = &'a dyn Fn(&DesiredNic, &Nic) -> bool;

/// Finds the NIC that each entry stands for: by MAC address, then by network, then in order.
fn match_nics<'a>(state: &State, desired: &[DesiredNic], old: &'a [Nic]) -> Vec<Option<&'a Nic>> {
    let network = |nic: &DesiredNic| state.network_ref(&nic.network).map(|it| it.id);
    let rules: [NicRule<'_>; 3] = [
        &|new, old| (new.mac.as_ref()).is_some_and(|mac| mac.eq_ignore_ascii_case(&old.mac)),
        &|new, old| new.mac.is_none() && network(new) == Some(old.network),
        &|new, _| new.mac.is_none(),
    ];
    let mut free: Vec<&Nic> = old.iter().collect();
    let mut matches = vec![None; desired.len()];
    for rule in rules {
        for (new, found) in desired.iter().zip(&mut matches) {
            if found.is_none() {
                let index = free.iter().position(|old| rule(new, old));
                *found = index.map(|index| free.remove(index));
            }
        }
    }
    matches
}

/// The boot configuration to set, in which an omitted order follows its devices.
fn boot(
    vm: &VmRecord,
    desired: &VmApply,
    (old_disks, disks): (&[DiskSpec], &[DiskSpec]),
    (old_nics, nics): (&[NicSpec], &[NicSpec]),
) -> Result<Option<BootSpec>, Refused> {
    let (order, secure_boot) = match (&desired.settings.boot, &vm.boot) {
        (Some(BootSpec::Firmware { order, secure_boot }), _) => (order.clone(), *secure_boot),
        (None, Boot::Firmware { order, secure_boot }) => {
            let drives = (desired.settings.cdroms.as_ref()).map_or(vm.cdroms.len(), Vec::len);
            let moved = order.iter().filter_map(|device| match *device {
                BootDevice::Disk(index) => {
                    follow(index, old_disks, disks, |it| &it.volume).map(BootDevice::Disk)
                }
                BootDevice::Nic(index) => {
                    follow(index, old_nics, nics, |it| &it.mac).map(BootDevice::Nic)
                }
                BootDevice::Cdrom(index) => (usize::from(index) < drives).then_some(*device),
            });
            (moved.collect(), *secure_boot)
        }
        (kernel, _) if desired.secure_boot != Some(true) => return Ok(kernel.clone()),
        _ => {
            return Err(Refused::invalid(
                "Secure Boot requires firmware boot",
                "omit `secure_boot`, or boot by firmware",
            ));
        }
    };
    let secure_boot = desired.secure_boot.unwrap_or(secure_boot);
    Ok(Some(BootSpec::Firmware { order, secure_boot }))
}

fn seed(vm: &VmRecord, desired: &VmApply) -> Result<Seed, Refused> {
    let present = vm.cloud_init_record();
    Ok(match (&desired.cloud_init, desired.remove_cloud_init) {
        (Some(_), true) => {
            return Err(Refused::invalid(
                "`cloud_init` and `remove_cloud_init` cannot be combined",
                "specify one of them",
            ));
        }
        (Some(config), false) => {
            // Renaming the VM must not rerun cloud-init, which replaces the SSH host keys.
            let kept = present.and_then(|it| it.config.hostname.clone());
            Seed::Set(CloudInit {
                hostname: config.hostname.clone().or(kept),
                ..config.clone()
            })
        }
        (None, true) if present.is_some() => Seed::Remove,
        (None, _) => Seed::Keep,
    })
}
