//! VMs that are not bound to their host, and where else they can run.

use api::hosts::CpuWord;
use api::names::Name;
use api::vms::CpuModel;

use super::{maximums, spec};
use crate::records::{HostRecord, Reason, Refused, State, VmRecord, usage};
use crate::rules::affinity::Burden;
use crate::rules::{backing, cpu, placement};

impl State {
    /// Nothing of the VM is on a disk of its host's own, so that another host can run it; if not, why.
    ///
    /// Its images do not matter: they are copied to where they are needed.
    ///
    /// # Errors
    /// What binds it.
    pub fn roams(&self, vm: &VmRecord) -> Result<(), Refused> {
        let bound_by = |what: String, hint| {
            let name = &vm.name;
            let host = self.host(vm.host).map_or("?", |host| host.name.as_str());
            let told = format!("VM `{name}` is bound to host `{host}`, which has {what}");
            Err(Refused::in_use(told, hint))
        };
        let hint = "only a VM whose volumes are all in shared pools can run on other hosts";
        let bound = |what| bound_by(what, hint);
        for id in vm.and_planned().flat_map(VmRecord::volumes) {
            let volume = self.volume(id);
            if let Some(volume) = volume.filter(|volume| !self.is_shared(volume)) {
                if self.retainer(id).is_some() {
                    let hint = "delete the snapshots that include the volume";
                    let what = match vm.undo_point_of(id).map(|it| &it.name) {
                        Some(point) => {
                            format!("detached volume `{}` of undo point `{point}`", volume.name)
                        }
                        None => format!("detached volume `{}`", volume.name),
                    };
                    return bound_by(what, hint);
                }
                return bound(format!("volume `{}`", volume.name));
            }
        }
        if self.home_pool(vm).is_none() {
            self.files_in_place(vm)?;
        }
        if let Some(folder) = vm.folders.first() {
            return bound_by(
                format!("its folder `{}`", folder.tag),
                "detach the shared folder first",
            );
        }
        if let Some(device) = vm.passthrough.first() {
            return bound_by(
                format!("its PCI device {device}"),
                "detach the PCI device first",
            );
        }
        if self.home_pool(vm).is_none() && self.has_complete_disks(vm).is_err() {
            let hint = "try again when the copy of the VM's disks has finished";
            return bound_by("the record of its copied blocks".to_owned(), hint);
        }
        let keeps_more = vm.uses_uefi() || vm.tpm || vm.state_on_disk().is_some();
        match self.home_pool(vm).is_none() && keeps_more {
            true => bound("its state files (UEFI variables, TPM or saved memory)".to_owned()),
            false => Ok(()),
        }
    }

    /// Something of the VM is in a shared pool, or nothing of it on any disk: it is not lost with its host.
    pub fn outlives_its_host(&self, vm: &VmRecord) -> bool {
        let mut volumes = vm.volumes().filter_map(|id| self.volume(id));
        volumes.any(|volume| self.is_shared(volume)) || self.roams(vm).is_ok()
    }

    /// A host can run a VM as the VM is, as far as it is known to have what the VM needs; whether it has the memory now is for
    /// [`crate::rules::placement::admit`].
    ///
    /// # Errors
    /// What speaks against it.
    pub fn can_run_on(&self, vm: &VmRecord, host: &HostRecord) -> Result<Burden, Refused> {
        if vm.host != host.id {
            self.roams(vm)?;
        }
        self.suits(vm, host)?;
        if vm.on_disk.is_some() {
            self.cpu_compatible(vm, host)?;
        }
        self.reaches_pools(vm, host)?;
        for id in usage::images(vm) {
            let image = self.image(id);
            let image = image.ok_or_else(|| Refused::not_found("image", id))?;
            image.reaches(self, host.id)?;
        }
        let wishes = self.wishes_against(vm, host)?;
        let copies = placement::missing_images(self, host.id, usage::images(vm));
        Ok(Burden::of_vm(vm, wishes, copies))
    }

    /// The machine as such would do for the VM.
    pub(crate) fn suits(&self, vm: &VmRecord, host: &HostRecord) -> Result<(), Refused> {
        placement::able(self, host, vm.memory_promised())?;
        backing::check(host, &vm.backing)?;
        spec::cpu(self, host.id, Some(vm.cpu))?;
        cpu::check_nesting(self, vm, host.id)?;
        super::tools::check_host(self, vm, host.id)?;
        maximums::check_address_width(self, vm, host.id)?;
        if vm.cpu == CpuModel::Cluster {
            has_features(host, &vm.name, &vm.cpu_features)?;
        }
        Ok(())
    }

    /// The host has the shared pools that the VM's volumes are in.
    pub(crate) fn reaches_pools(&self, vm: &VmRecord, host: &HostRecord) -> Result<(), Refused> {
        if vm.host != host.id && self.awaits_lock_revocation(vm, host.id) {
            let message = format!("the NFS locks of host `{}` are being revoked", host.name);
            return Err(Reason::Preparing.refusal(self, message));
        }
        let volumes = vm.disks.iter().filter_map(|disk| self.volume(disk.volume));
        let pools = volumes
            .map(|volume| volume.pool)
            .chain([self.home_pool(vm)]);
        let mut pools = pools.filter_map(|pool| self.pool(pool?));
        pools.try_for_each(|pool| pool.ready_on(self, host.id))
    }
}

/// The host's processor has all that the VM is shown.
fn has_features(host: &HostRecord, vm: &Name, shown: &[CpuWord]) -> Result<(), Refused> {
    let has = |word: &CpuWord| {
        let mut words = host.inventory.cpu_features.iter();
        words.any(|own| {
            let place = |word: &CpuWord| (word.leaf, word.subleaf, word.register);
            place(own) == place(word) && own.bits & word.bits == word.bits
        })
    };
    if shown.iter().all(has) {
        return Ok(());
    }
    Err(Refused::invalid(
        format!(
            "the CPU of host `{}` lacks features that VM `{vm}` uses",
            host.name
        ),
        "stop the VM and set its CPU model again",
    ))
}
