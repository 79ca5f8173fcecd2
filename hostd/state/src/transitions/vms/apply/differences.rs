//! Compares a VM with its desired form, and finds out how a running guest can get each change.

use std::collections::BTreeSet;

use api::ErrorCode;
use api::ids::{NetworkId, VolumeId};
use api::names::Ref;
use api::vms::{
    Boot, CdromSpec, Disk, NIC_SETTINGS, Nic, NicUpdate, Setting, SettingChange, VmApply,
    VmDifference, VmPciDevice, VmPhase,
};
use serde_json::{Value, json};

use super::has_guest;
use crate::records::vms::changes::{HotPlug, LiveChanges, Target, VmChange};
use crate::records::vms::pending::{Fields, fields, update_of};
use crate::records::{Refused, State, VmRecord};
use crate::rules::vms::{live_update, pci_slots};
use crate::transitions::step::to_value;

/// The result of a comparison.
pub(super) struct Differences {
    pub(super) changes: Vec<VmDifference>,
    /// Complete only if no change needs a restart.
    pub(super) live: LiveChanges,
}

struct Comparison<'a> {
    state: &'a State,
    before: &'a VmRecord,
    after: &'a VmRecord,
    /// The PCI devices that the guest has. Empty if only its VMM knows them.
    devices: Vec<VmPciDevice>,
    free_ports: usize,
    found: Differences,
}

/// How a running guest gets a change.
enum Method {
    /// The guest's hardware stays as it is.
    Settings,
    HotPlug(Box<HotPlug>),
    Restart,
}

impl Method {
    fn hot_plug_if(is_possible: bool, change: VmChange, undo: VmChange) -> Self {
        match is_possible {
            true => Self::HotPlug(Box::new(HotPlug { change, undo })),
            false => Self::Restart,
        }
    }
}

impl Differences {
    pub(super) fn find(
        state: &State,
        (before, after): (&VmRecord, &VmRecord),
        desired: &VmApply,
        target: &Target,
    ) -> Result<Self, Refused> {
        let ports = before.hotplug_ports().into_iter();
        let is_free = |port: &u8| !before.pci_slots.values().any(|it| it == port);
        let mut this = Comparison {
            state,
            before,
            after,
            devices: state.pci_devices(before),
            free_ports: ports.filter(is_free).count(),
            found: Self {
                changes: Vec::new(),
                live: LiveChanges::default(),
            },
        };
        // Removals come first: they free ports, and they fail most often, with nothing to undo.
        this.detached_disks(&target.deleted);
        this.detached_nics();
        this.disks();
        this.nics();
        this.settings(desired).map_err(|error| {
            let message = format!("could not compare the settings: {error}");
            Refused::new(ErrorCode::Internal, message, "report this as a bug")
        })?;
        this.cloud_init();
        if target.next_start.is_some() {
            let description = "store changes for the next start".to_owned();
            this.note("next_start", None, description, Method::Settings);
        }
        Ok(this.found)
    }
}

impl Comparison<'_> {
    fn note(&mut self, field: &str, device: Option<String>, description: String, method: Method) {
        let is_live = match method {
            Method::Settings => true,
            Method::HotPlug(step) => {
                let is_link = matches!(step.change, VmChange::UpdateNic { .. });
                self.found.live.hot_plugs.push(*step);
                is_link || !self.is_saved()
            }
            Method::Restart => false,
        };
        self.found.changes.push(VmDifference {
            field: field.to_owned(),
            device,
            description,
            needs_restart: has_guest(self.before) && !is_live,
            destroys_data: false,
        });
    }

    fn is_saved(&self) -> bool {
        matches!(self.before.phase, VmPhase::Suspending | VmPhase::Suspended)
    }

    fn volume_name(&self, id: VolumeId) -> String {
        (self.state.volume(id)).map_or_else(|| id.to_string(), |it| it.name.to_string())
    }

    fn network_name(&self, id: NetworkId) -> String {
        (self.state.network(id)).map_or_else(|| id.to_string(), |it| it.name.to_string())
    }

    /// Whether the named device can be hot-removed, in which case its port becomes free.
    fn release_port(&mut self, name: &str) -> bool {
        let device = self.devices.iter().find(|it| it.device == name);
        let is_removable = device.is_none_or(|it| it.hot_plug);
        self.free_ports += usize::from(is_removable);
        is_removable
    }

    fn take_port(&mut self) -> bool {
        let is_free = self.free_ports > 0;
        self.free_ports = self.free_ports.saturating_sub(1);
        is_free
    }

    fn detached_disks(&mut self, deleted: &[VolumeId]) {
        for (index, old) in self.before.disks.iter().enumerate() {
            let new = self.after.disks.iter().find(|it| it.volume == old.volume);
            if new.is_some_and(|new| !is_reattached(old, new)) {
                continue;
            }
            let is_removable =
                old.address().is_some() || self.release_port(&format!("disk{index}"));
            let method = Method::hot_plug_if(is_removable, detach_disk(old), attach_disk(old));
            let (name, is_deleted) = (self.volume_name(old.volume), deleted.contains(&old.volume));
            let description = match new {
                Some(_) => format!("detach volume `{name}` to change its write access"),
                None if is_deleted => format!("detach and delete volume `{name}`"),
                None => format!("detach volume `{name}`"),
            };
            self.note("disks", Some(old.volume.to_string()), description, method);
            if let Some(change) = self.found.changes.last_mut() {
                change.destroys_data = is_deleted;
            }
        }
    }

    fn disks(&mut self) {
        let slots = &self.before.pci_slots;
        let mut controllers = BTreeSet::new();
        let mut positions = Vec::new();
        for new in &self.after.disks {
            let mut all = self.before.disks.iter().enumerate();
            let old = all.find(|(_, old)| old.volume == new.volume && !is_reattached(old, new));
            positions.push(old.map(|(position, _)| position));
            let (device, name) = (Some(new.volume.to_string()), self.volume_name(new.volume));
            let Some((_, old)) = old else {
                let has_controller = (new.controller().map(pci_slots::controller_key))
                    .is_some_and(|key| slots.contains_key(&key) || !controllers.insert(key));
                let fits = has_controller || self.take_port();
                let method = Method::hot_plug_if(fits, attach_disk(new), detach_disk(new));
                self.note("disks", device, format!("attach volume `{name}`"), method);
                continue;
            };
            if old.limits != new.limits {
                let limit = |disk: &Disk| VmChange::LimitDisk {
                    volume: Ref::Id(disk.volume.0),
                    limits: disk.limits,
                };
                let description = format!("change the I/O limits of volume `{name}`");
                let method = Method::hot_plug_if(true, limit(new), limit(old));
                self.note("disks", device.clone(), description, method);
            }
            let limits = new.limits;
            if *new
                != (Disk {
                    limits,
                    ..old.clone()
                })
            {
                let description = format!("reconfigure the disk on volume `{name}`");
                self.note("disks", device, description, Method::Restart);
            }
        }
        self.order("disks", "disks", &positions);
    }

    fn detached_nics(&mut self) {
        for (index, old) in self.before.nics.iter().enumerate() {
            if self.after.nics.iter().all(|new| new.mac != old.mac) {
                let is_removable = self.release_port(&format!("nic{index}"));
                let method = Method::hot_plug_if(is_removable, detach_nic(old), attach_nic(old));
                let network = self.network_name(old.network);
                let description = format!("detach NIC {} from network `{network}`", old.mac);
                self.note("nics", Some(old.mac.clone()), description, method);
            }
        }
    }

    fn nics(&mut self) {
        let mut positions = Vec::new();
        for new in &self.after.nics {
            let position = self.before.nics.iter().position(|old| old.mac == new.mac);
            positions.push(position);
            match position.and_then(|position| self.before.nics.get(position)) {
                Some(old) => self.nic(old, new),
                None => {
                    let fits = new.acpi_index == 0 && self.take_port();
                    let method = Method::hot_plug_if(fits, attach_nic(new), detach_nic(new));
                    let network = self.network_name(new.network);
                    let description = format!("attach a NIC to network `{network}`");
                    self.note("nics", Some(new.mac.clone()), description, method);
                }
            }
        }
        self.order("nics", "NICs", &positions);
    }

    fn nic(&mut self, old: &Nic, new: &Nic) {
        let mac = &new.mac;
        let device = || Some(mac.clone());
        // A NIC is disconnected before it changes its network, and connected afterwards.
        if new.disconnected {
            self.added_nic_settings(old, new);
        }
        if old.security != new.security {
            let security = (mac.clone(), new.security.to_spec());
            self.found.live.security.push(security);
            let description = format!("change the security settings of NIC {mac}");
            self.note("nics", device(), description, Method::Settings);
        }
        if old.network != new.network {
            let connect = |nic: &Nic| VmChange::MoveNic {
                mac: mac.clone(),
                network: Ref::Id(nic.network.0),
            };
            // A guest reads the MTU only when its driver loads.
            let mtu = |nic: &Nic| self.state.network(nic.network).map(|it| it.mtu());
            let is_live = mtu(old) == mtu(new);
            let method = Method::hot_plug_if(is_live, connect(new), connect(old));
            let network = self.network_name(new.network);
            let description = format!("connect NIC {mac} to network `{network}`");
            self.note("nics", device(), description, method);
        }
        if old.limits != new.limits {
            let limit = |nic: &Nic| VmChange::LimitNic {
                mac: mac.clone(),
                limits: nic.limits,
            };
            let method = Method::hot_plug_if(true, limit(new), limit(old));
            let description = format!("change the rate limits of NIC {mac}");
            self.note("nics", device(), description, method);
        }
        if (old.model, old.queues) != (new.model, new.queues) {
            let description = format!("change the model or queues of NIC {mac}");
            self.note("nics", device(), description, Method::Restart);
        }
        if !new.disconnected {
            self.added_nic_settings(old, new);
        }
    }

    fn added_nic_settings(&mut self, old: &Nic, new: &Nic) {
        let mac = &new.mac;
        macro_rules! compare {
            ($name:ident) => {
                if old.$name != new.$name {
                    let setting = Setting::of(NIC_SETTINGS, stringify!($name));
                    let update = |nic: &Nic| {
                        let (mac, mut to) = (mac.clone(), NicUpdate::default());
                        to.$name = nic.$name.clone().into();
                        VmChange::UpdateNic { mac, to }
                    };
                    let is_live = setting.change == SettingChange::Live;
                    let method = Method::hot_plug_if(is_live, update(new), update(old));
                    let (name, value) = (setting.name, json!(new.$name));
                    let description = format!("set `{name}` of NIC {mac} to {value}");
                    self.note("nics", Some(mac.clone()), description, method);
                }
            };
        }
        api::nic_table!(added compare);
    }

    /// `positions` has the former position of each desired device. Hot-plug only appends.
    fn order(&mut self, field: &str, noun: &str, positions: &[Option<usize>]) {
        if !positions.is_sorted_by_key(|position| position.unwrap_or(usize::MAX)) {
            let description = format!("change the order of the {noun}");
            self.note(field, None, description, Method::Restart);
        }
    }

    /// Compares the settings that the request names, as the API shows them.
    fn settings(&mut self, desired: &VmApply) -> serde_json::Result<()> {
        let (old, new) = (self.shown(self.before)?, self.shown(self.after)?);
        let mut requested = fields(&desired.settings);
        requested.extend((desired.secure_boot).map(|on| ("secure_boot".to_owned(), on.into())));
        let mut live = Fields::new();
        for (name, value) in requested {
            let differs = match name.as_str() {
                "ovf_environment" => self.before.ovf_environment != self.after.ovf_environment,
                _ => old[&name] != new[&name],
            };
            if !differs {
                continue;
            }
            let method = match name.as_str() {
                "memory" => self.memory(),
                "vcpus" => self.vcpus(),
                "cdroms" => self.media(),
                "secure_boot" => Method::Restart,
                _ => {
                    let alone = update_of([(name.clone(), value.clone())].into())?;
                    let admitted = live_update::admit(self.state, self.before, &alone);
                    if admitted.is_ok_and(|it| it == alone) {
                        live.insert(name.clone(), value);
                        Method::Settings
                    } else {
                        Method::Restart
                    }
                }
            };
            let description = match (short(&old[&name]), short(&new[&name])) {
                (Some(old), Some(new)) => format!("change `{name}` from {old} to {new}"),
                _ => format!("change `{name}`"),
            };
            self.note(&name, None, description, method);
        }
        self.found.live.settings = update_of(live)?;
        Ok(())
    }

    /// The VM's settings under the names that they have in a request.
    fn shown(&self, vm: &VmRecord) -> serde_json::Result<Value> {
        let mut view = to_value(&self.state.vm_view_brief(vm))?;
        view["machine"] = (vm.next_machine.unwrap_or(vm.machine_type()).as_str()).into();
        view["pci_slots"] = json!(vm.named_pci_slots());
        view["secure_boot"] = matches!(
            vm.boot,
            Boot::Firmware {
                secure_boot: true,
                ..
            }
        )
        .into();
        Ok(view)
    }

    fn memory(&self) -> Method {
        let (old, new) = (self.before, self.after);
        let range = old.memory_least.unwrap_or(old.memory)..=old.memory_max.unwrap_or(old.memory);
        let (change, undo) = (VmChange::Memory(new.memory), VmChange::Memory(old.memory));
        Method::hot_plug_if(range.contains(&new.memory), change, undo)
    }

    fn vcpus(&self) -> Method {
        let (old, new) = (self.before, self.after);
        let fits = old.vcpus_max.is_some_and(|max| new.vcpus <= max);
        Method::hot_plug_if(fits, VmChange::Vcpus(new.vcpus), VmChange::Vcpus(old.vcpus))
    }

    fn media(&mut self) -> Method {
        let (old, new) = (&self.before.cdroms, &self.after.cdroms);
        if old.len() != new.len() || self.is_saved() {
            return Method::Restart;
        }
        for (drive, (old, new)) in (0..).zip(old.iter().zip(new)) {
            let image = new.image.map(|id| Ref::Id(id.0));
            let medium = (old != new).then_some((drive, CdromSpec { image }));
            self.found.live.media.extend(medium);
        }
        Method::Settings
    }

    fn cloud_init(&mut self) {
        let revision = |vm: &VmRecord| vm.cloud_init.as_ref().map(|it| it.revision);
        let (description, method) = match (revision(self.before), revision(self.after)) {
            (old, new) if old == new => return,
            (None, _) => ("add cloud-init settings", Method::Restart),
            (_, None) => ("remove the cloud-init settings", Method::Restart),
            _ => (
                "change the cloud-init settings, which reruns cloud-init at the next boot",
                Method::Settings,
            ),
        };
        self.note("cloud_init", None, description.to_owned(), method);
    }
}

/// A running guest gets other write access only by losing and regaining the disk.
fn is_reattached(old: &Disk, new: &Disk) -> bool {
    old.read_only != new.read_only && old.bus == new.bus
}

fn attach_disk(disk: &Disk) -> VmChange {
    VmChange::AddDisk(disk.into())
}

fn detach_disk(disk: &Disk) -> VmChange {
    VmChange::RemoveDisk {
        volume: Ref::Id(disk.volume.0),
        force: false,
    }
}

fn attach_nic(nic: &Nic) -> VmChange {
    VmChange::AddNic {
        spec: nic.into(),
        mac: nic.mac.clone(),
    }
}

fn detach_nic(nic: &Nic) -> VmChange {
    VmChange::RemoveNic {
        mac: nic.mac.clone(),
        force: false,
    }
}

/// A value that fits into a sentence.
fn short(value: &Value) -> Option<String> {
    let is_scalar = value.is_number() || value.is_boolean() || value.is_string();
    Some(value.to_string()).filter(|text| is_scalar && text.len() <= 70)
}
