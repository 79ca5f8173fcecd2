//! Separates from a VM's definition the values that a lower cluster level cannot store.

use std::collections::BTreeMap;
use std::fmt;

use api::vms::{DISK_SETTINGS, NIC_SETTINGS, Setting, Transfer, VM_SETTINGS, VmCreate};
use serde_json::Value;

use crate::records::backups::Contents;
use crate::records::feature::FLOOR;
use crate::records::{Gather, json};

/// Bounds the work for an untrusted backup. A VM has at most 76 devices.
const VALUES_MAX: usize = 512;

/// A device, by its position in a definition.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Device {
    Disk(usize),
    Nic(usize),
}

/// A value that a lower level lacks.
pub(crate) struct Newer {
    pub(crate) device: Option<Device>,
    setting: &'static Setting,
    value: Value,
    /// What that level has instead. `null` if it lacks the whole setting.
    substitute: Value,
}

/// The values in `config` that a cluster at `level` cannot store.
pub(crate) fn than(config: &VmCreate, level: u32) -> Vec<Newer> {
    let reduced = config.clone().for_level(level);
    if reduced == *config {
        return Vec::new();
    }
    let disks = (0..config.disks.len()).map(|it| (Some(Device::Disk(it)), DISK_SETTINGS));
    let nics = (0..config.nics.len()).map(|it| (Some(Device::Nic(it)), NIC_SETTINGS));
    let (whole, reduced, mut all) = (json(config), json(&reduced), Vec::new());
    for (device, table) in [(None, VM_SETTINGS)].into_iter().chain(disks).chain(nics) {
        for setting in table
            .iter()
            .filter(|it| !["disks", "nics"].contains(&it.name))
        {
            let pointer = pointer(device, setting);
            let [value, substitute] =
                [&whole, &reduced].map(|it| it.pointer(&pointer).cloned().unwrap_or_default());
            if value != substitute {
                all.push(Newer {
                    device,
                    setting,
                    value,
                    substitute,
                });
            }
        }
    }
    all
}

impl Newer {
    /// Whether the guest does not boot without the value.
    pub(crate) fn is_essential(&self) -> bool {
        // A guest may have no boot driver for the bus that replaces its own.
        self.setting.failover == Transfer::Essential || self.setting.name == "bus"
    }

    /// Puts the value into `config`, if that has the substitute.
    pub(crate) fn restore_if_substituted(self, config: &mut VmCreate) {
        let pointer = pointer(self.device, self.setting);
        if *json(config).pointer(&pointer).unwrap_or(&Value::Null) == self.substitute {
            set(config, &pointer, self.value);
        }
    }
}

impl fmt::Display for Newer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.setting.label)?;
        match self.value.as_str().zip(self.substitute.as_str()) {
            Some((value, substitute)) => write!(f, " {value} (becomes {substitute})"),
            None => Ok(()),
        }
    }
}

impl Contents {
    /// Removes the values for which the previous release would reject the whole backup, and returns
    /// them by their JSON pointers.
    pub fn take_newer(&mut self) -> BTreeMap<String, Value> {
        let taken = than(&self.config, FLOOR).into_iter();
        self.config = self.config.clone().for_level(FLOOR);
        taken
            .map(|it| (pointer(it.device, it.setting), it.value))
            .gather()
    }

    /// The inverse of [`Self::take_newer`]. Skips the values of later versions.
    pub fn restore_newer(&mut self, values: BTreeMap<String, Value>) {
        for (pointer, value) in values.into_iter().take(VALUES_MAX) {
            set(&mut self.config, &pointer, value);
        }
    }
}

fn pointer(device: Option<Device>, setting: &Setting) -> String {
    match device {
        None => format!("/{}", setting.name),
        Some(Device::Disk(index)) => format!("/disks/{index}/{}", setting.name),
        Some(Device::Nic(index)) => format!("/nics/{index}/{}", setting.name),
    }
}

/// Changes nothing if this version does not know the setting or the value.
fn set(config: &mut VmCreate, pointer: &str, value: Value) {
    let (mut whole, (parent, name)) = (json(config), pointer.rsplit_once('/').unwrap_or_default());
    if let Some(Value::Object(fields)) = whole.pointer_mut(parent) {
        fields.insert(name.to_owned(), value);
    }
    if let Ok(changed) = api::json::from_slice(whole.to_string().as_bytes()) {
        *config = changed;
    }
}
