//! Shows a VM's pending changes, as whole settings for programs and in words for people.

use api::ids::{ImageId, VolumeId};
use api::units::Bytes;
use api::vms::{
    DISK_SETTINGS, DiskSpec, NIC_SETTINGS, NicSpec, Setting, VM_SETTINGS, VmPendingChange,
};
use serde_json::Value;

use super::pending::{self, Devices};
use crate::records::vms::pending::{Fields, PendingValue, fields};
use crate::records::{State, VmRecord, json};

const SECRET: &str = "ovf_environment";

/// A VM's pending changes as the API shows them.
#[derive(Default)]
pub(crate) struct PendingView {
    pub(crate) settings: Fields,
    pub(crate) changes: Vec<VmPendingChange>,
    pub(crate) failures: Vec<String>,
}

impl State {
    pub(crate) fn pending_view(&self, vm: &VmRecord) -> PendingView {
        if vm.pending.is_none() && vm.pending_values.is_empty() {
            return PendingView::default();
        }
        let (mut values, devices) = (pending::all(vm), Devices::of(vm));
        values.retain(|it| devices.has_subject_of(it));
        let mut settings = match &vm.pending {
            Some(whole) => fields(&whole.settings),
            None => pending::merged(vm, &values),
        };
        if let Some(secret) = settings.get_mut(SECRET) {
            *secret = "***".into();
        }
        let of_devices = values
            .iter()
            .filter(|it| matches!(it.setting(), "disk" | "nic"));
        settings.extend(of_devices.map(|it| (self.pending_key(it), it.value.clone())));
        let mut failures = Vec::from_iter(vm.pending.iter().filter_map(|it| it.failure.clone()));
        for failure in values.iter().flat_map(|it| &it.failure) {
            failures.extend((!failures.contains(failure)).then(|| failure.clone()));
        }
        PendingView {
            settings,
            changes: self.describe_pending(vm, &values),
            failures,
        }
    }

    /// The key in a VM's `pending`.
    fn pending_key(&self, value: &PendingValue) -> String {
        match &value.path[..] {
            [kind, id] if kind == "disk" || kind == "nic" => format!("{kind}.{}", self.named(id)),
            _ => value.setting().to_owned(),
        }
    }

    pub(crate) fn describe_pending(
        &self,
        vm: &VmRecord,
        values: &[PendingValue],
    ) -> Vec<VmPendingChange> {
        let mut all = Vec::new();
        for value in values {
            let mut add = |label: String, unit, old: &Value, new: &Value| {
                let mut change = VmPendingChange::default();
                (change.setting, change.label) = (self.pending_key(value), label);
                (change.old, change.new) = (self.text(old, new, unit), self.text(new, old, unit));
                change.user = (value.author.user).and_then(|id| Some(self.user(id)?.name.clone()));
                change.problem = value.failure.clone();
                all.push(change);
            };
            if let Some(setting) = Setting::find(VM_SETTINGS, value.setting()) {
                let new = Devices::of(vm).without_removed(value.value.clone());
                let mut pair = [pending::present(vm, &value.path), new];
                for secret in pair.iter_mut().filter(|_| setting.name == SECRET) {
                    let is_set = secret.as_str().is_some_and(|it| !it.is_empty());
                    *secret = if is_set { "***" } else { "none" }.into();
                }
                let label = match &value.path[..] {
                    [_, .., part] => {
                        format!("{}: {}", setting.label, self.named(part).replace('_', " "))
                    }
                    _ => setting.label.to_owned(),
                };
                add(label, setting.unit(), &pair[0], &pair[1]);
            } else if let Some((device, table, old)) = self.device_of(vm, value) {
                let requested = table
                    .iter()
                    .map(|it| (it, &old[it.name], &value.value[it.name]));
                for (setting, old, new) in requested.filter(|it| !it.2.is_null() && it.1 != it.2) {
                    add(
                        format!("{device}: {}", setting.label),
                        setting.unit(),
                        old,
                        new,
                    );
                }
            }
        }
        all
    }

    /// The name, the table of settings and the definition of the device that a value concerns.
    fn device_of(
        &self,
        vm: &VmRecord,
        value: &PendingValue,
    ) -> Option<(String, &'static [Setting], Value)> {
        let id = value.path.get(1)?;
        if let Some(disk) = vm.disks.iter().find(|it| it.volume.to_string() == *id) {
            let name = format!("Disk {}", self.named(id));
            return Some((name, DISK_SETTINGS, json(&DiskSpec::from(disk))));
        }
        let nic = vm.nics.iter().find(|it| it.mac == *id)?;
        Some((format!("NIC {id}"), NIC_SETTINGS, json(&NicSpec::from(nic))))
    }

    /// A value in words. `other` is the value that it is compared with.
    fn text(&self, value: &Value, other: &Value, unit: Option<&str>) -> String {
        let inner = |value| self.text(value, &Value::Null, None);
        let parts: Vec<String> = match value {
            // JSON omits a flag that is off, and a list that is empty.
            Value::Null if other.is_array() => Vec::new(),
            Value::Null if *other != true => return "default".to_owned(),
            Value::Null | Value::Bool(false) => return "no".to_owned(),
            Value::Bool(true) => return "yes".to_owned(),
            Value::String(text) => return self.named(text),
            Value::Number(number) => {
                return match (unit, number.as_u64()) {
                    (Some("MiB"), Some(size)) => Bytes(size.saturating_mul(1 << 20)).to_string(),
                    (Some(unit), _) => format!("{number} {unit}"),
                    (None, _) => number.to_string(),
                };
            }
            Value::Array(items) => items.iter().map(inner).collect(),
            Value::Object(parts) => {
                let part = |(name, value): (&String, _)| match inner(value) {
                    text if text == "default" => format!("no {}", name.replace('_', " ")),
                    text => format!("{} {text}", name.replace('_', " ")),
                };
                parts.iter().map(part).collect()
            }
        };
        if parts.is_empty() {
            "none".to_owned()
        } else {
            parts.join(", ")
        }
    }

    /// Replaces the ID of a volume or image by its name, also in a device's identity.
    fn named(&self, text: &str) -> String {
        let (kind, id) = match text.split_once('.') {
            Some((kind @ ("" | "disk" | "nic"), id)) => (kind, id),
            _ => ("", text),
        };
        let name = id.parse().ok().and_then(|id| {
            let volume = self.volume(VolumeId(id)).map(|it| &it.name);
            volume.or(self.image(ImageId(id)).map(|it| &it.name))
        });
        format!("{kind} {}", name.map_or(id, |it| it.as_str()))
            .trim_start()
            .to_owned()
    }
}
