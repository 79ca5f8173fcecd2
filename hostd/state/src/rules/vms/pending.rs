//! Splits a requested setting into the values that differ from a VM's, and merges them again.
//!
//! A request has whole settings, such as `boot`, and names disks and NICs by position. Only the
//! parts that differ are stored, with the devices' identities, so that whatever happens to the
//! other parts and devices until the next start stays in effect.

use std::collections::BTreeSet;

use api::ids::VolumeId;
use api::vms::{DiskBusSet, DiskSpec, NicModelSet, NicSpec};
use serde_json::{Map, Value};

use crate::records::vms::pending::{Fields, PendingValue, fields};
use crate::records::{Gather, VmRecord, json};

/// The path and the value of a [`PendingValue`].
pub(crate) type Leaf = (Vec<String>, Value);

/// An update of this map keeps the keys that it omits.
const PARTIAL: &str = "pci_slots";

/// The identities of a VM's disks and NICs, by position.
pub(crate) struct Devices {
    disks: Vec<String>,
    nics: Vec<String>,
}

impl Devices {
    pub(crate) fn of(vm: &VmRecord) -> Self {
        Self {
            disks: vm.disks.iter().map(|it| it.volume.to_string()).collect(),
            nics: vm.nics.iter().map(|it| it.mac.clone()).collect(),
        }
    }

    fn list(&self, kind: &str) -> &[String] {
        if kind == "disk" {
            &self.disks
        } else {
            &self.nics
        }
    }

    /// Replaces positions by identities. A position without a device stays, to be refused later.
    fn identify(&self, setting: &str, value: Value) -> Value {
        translate(setting, value, &|kind, position| {
            let found = position
                .parse()
                .ok()
                .and_then(|it: usize| self.list(kind).get(it));
            // A request must not pass off its own text as an identity.
            Some(found.map_or(position.replace('.', "_"), |id| format!(".{id}")))
        })
    }

    /// The inverse of [`Self::identify`]. Omits the devices that have been removed.
    fn locate(&self, setting: &str, value: Value) -> Value {
        translate(setting, value, &|kind, text| match text.strip_prefix('.') {
            Some(id) => Some(self.list(kind).iter().position(|it| it == id)?.to_string()),
            None => Some(text.to_owned()),
        })
    }

    /// False for a value about a device that has been removed.
    pub(crate) fn has_subject_of(&self, value: &PendingValue) -> bool {
        let device = match &value.path[..] {
            [kind, id] if is_kind(kind) => Some((kind.as_str(), id.as_str())),
            [_, key] => key.split_once('.').filter(|it| is_kind(it.0)),
            _ => None,
        };
        device.is_none_or(|(kind, id)| self.list(kind).iter().any(|it| it == id))
    }

    /// A pending value without the entries of a boot order whose devices have been removed.
    pub(crate) fn without_removed(&self, mut value: Value) -> Value {
        let is_removed = |(kind, id): (&String, &Value)| {
            let id = id.as_str().and_then(|it| it.strip_prefix('.'));
            is_kind(kind) && id.is_some_and(|id| self.list(kind).iter().all(|it| it != id))
        };
        if let Value::Array(order) = &mut value {
            order.retain(|it| !it.as_object().into_iter().flatten().any(is_removed));
        }
        value
    }

    /// Whether an update with these settings says what becomes of `value`.
    pub(crate) fn is_named_by(&self, value: &PendingValue, settings: &Fields) -> bool {
        match (settings.get(value.setting()), &value.path[..]) {
            (Some(map), [name, key]) if name == PARTIAL => {
                self.identify(name, map.clone()).get(key).is_some()
            }
            (found, _) => found.is_some(),
        }
    }
}

fn is_kind(text: &str) -> bool {
    matches!(text, "disk" | "nic")
}

/// Replaces what follows `disk` or `nic` in a boot order or in the keys of a map of slots.
fn translate(setting: &str, mut value: Value, to: &dyn Fn(&str, &str) -> Option<String>) -> Value {
    if let ("boot", Some(Value::Array(order))) = (setting, value.pointer_mut("/firmware/order")) {
        order.retain_mut(|device| {
            let mut entries = device.as_object_mut().into_iter().flatten();
            let Some((kind, which)) = entries.find(|it| is_kind(it.0)) else {
                return true;
            };
            let new = to(
                kind,
                &which.as_str().map_or(which.to_string(), str::to_owned),
            );
            let new = new.map(|it| it.parse::<u64>().map_or(it.into(), Value::from));
            new.map(|new| *which = new).is_some()
        });
    }
    if let ("pci_slots" | "slot_numbers", Value::Object(map)) = (setting, &mut value) {
        let rename = |(key, value): (String, Value)| {
            let split = |kind| Some((kind, key.strip_prefix(kind)?));
            match split("disk").or(split("nic")) {
                Some((kind, which)) => Some((format!("{kind}{}", to(kind, which)?), value)),
                None => Some((key, value)),
            }
        };
        *map = std::mem::take(map).into_iter().filter_map(rename).collect();
    }
    value
}

/// A VM's value of a setting, as a request has it.
fn setting(vm: &VmRecord, name: &str) -> Value {
    if name == PARTIAL {
        return json(&vm.named_pci_slots());
    }
    macro_rules! find {
        ($field:ident, $columns:tt) => {
            if name == stringify!($field) {
                return json(&vm.$field);
            }
        };
    }
    api::vm_table!(all find);
    Value::Null
}

/// What a VM has at the path of a pending value. For a device, that is its bus or model.
pub(crate) fn present(vm: &VmRecord, path: &[String]) -> Value {
    match path {
        [kind, id] if kind == "disk" => {
            let disk = vm.disks.iter().find(|it| it.volume.to_string() == *id);
            disk.map_or(Value::Null, |it| json(&DiskSpec::from(it))["bus"].take())
        }
        [kind, mac] if kind == "nic" => {
            let nic = vm.nics.iter().find(|it| it.mac == *mac);
            nic.map_or(Value::Null, |it| json(&NicSpec::from(it))["model"].take())
        }
        [name, keys @ ..] => {
            let whole = Devices::of(vm).identify(name, setting(vm, name));
            keys.iter().fold(&whole, |value, key| &value[key]).clone()
        }
        [] => Value::Null,
    }
}

/// The parts in which a requested setting differs from the VM's. Its positions refer to `devices`.
pub(crate) fn differences(vm: &VmRecord, devices: &Devices, name: &str, new: Value) -> Vec<Leaf> {
    let mut path = vec![name.to_owned()];
    let (mut old, mut new) = (present(vm, &path), devices.identify(name, new));
    // An enum has one key, whose value holds the fields of the variant.
    let variant = (new.as_object().filter(|it| it.len() == 1))
        .and_then(|it| it.iter().find(|it| it.1.is_object()).map(|it| it.0.clone()));
    if let Some(variant) = variant {
        if old.get(&variant).is_none() {
            return vec![(path, new)];
        }
        (old, new) = (old[&variant].take(), new[&variant].take());
        path.push(variant);
    }
    let (Value::Object(old_parts), Value::Object(new_parts)) = (&old, &new) else {
        return Vec::from_iter((old != new).then_some((path, new)));
    };
    let removed = old_parts.keys().filter(|_| name != PARTIAL);
    let keys: BTreeSet<&String> = new_parts.keys().chain(removed).gather();
    let changed = keys.into_iter().filter(|key| old[*key] != new[*key]);
    let leaf = |key: &String| {
        (
            [&path[..], std::slice::from_ref(key)].concat(),
            new[key].clone(),
        )
    };
    changed.map(leaf).collect()
}

/// The whole settings that result from `values`, as a request has them. Omits the devices' values.
pub(crate) fn merged(vm: &VmRecord, values: &[PendingValue]) -> Fields {
    let mut all = Fields::new();
    for value in values.iter().filter(|it| !is_kind(it.setting())) {
        let base = || match value.setting() {
            PARTIAL => Value::Object(Map::new()),
            _ => present(vm, &value.path[..1]),
        };
        let whole = all.entry(value.setting().to_owned()).or_insert_with(base);
        set(whole, &value.path[1..], &value.value);
    }
    let devices = Devices::of(vm);
    for (name, value) in &mut all {
        *value = devices.locate(name, value.take());
    }
    all
}

/// If an enum has another variant by now, the result has both, and is refused when it is parsed.
fn set(target: &mut Value, keys: &[String], value: &Value) {
    match (keys, target) {
        ([], target) => *target = value.clone(),
        ([key], Value::Object(parts)) if value.is_null() => _ = parts.remove(key),
        ([key, rest @ ..], Value::Object(parts)) => {
            set(parts.entry(key).or_insert(Map::new().into()), rest, value);
        }
        (_, _) => {}
    }
}

pub(crate) fn disk_path(volume: VolumeId) -> Vec<String> {
    vec!["disk".to_owned(), volume.to_string()]
}

pub(crate) fn nic_path(mac: &str) -> Vec<String> {
    vec!["nic".to_owned(), mac.to_owned()]
}

pub(crate) fn disk_change(value: &PendingValue) -> Option<(VolumeId, DiskBusSet)> {
    let volume = value.path.get(1).filter(|_| value.setting() == "disk")?;
    let to = api::json::from_slice(value.value.to_string().as_bytes()).ok()?;
    Some((VolumeId(volume.parse().ok()?), to))
}

pub(crate) fn nic_change(value: &PendingValue) -> Option<(&str, NicModelSet)> {
    let mac = value.path.get(1).filter(|_| value.setting() == "nic")?;
    Some((
        mac,
        api::json::from_slice(value.value.to_string().as_bytes()).ok()?,
    ))
}

/// A VM's pending values, converted if they are from below level 7.
pub(crate) fn all(vm: &VmRecord) -> Vec<PendingValue> {
    let Some(old) = &vm.pending else {
        return vm.pending_values.clone();
    };
    let devices = Devices {
        disks: old.positions.0.iter().map(ToString::to_string).collect(),
        nics: old.positions.1.clone(),
    };
    let settings = fields(&old.settings).into_iter();
    let settings = settings.flat_map(|(name, value)| differences(vm, &devices, &name, value));
    let disks = old.disks.iter().map(|(id, to)| (disk_path(*id), json(to)));
    let nics = old.nics.iter().map(|(mac, to)| (nic_path(mac), json(to)));
    let value = |(path, value): Leaf| PendingValue {
        path,
        value,
        author: old.caller.clone(),
        request: 0,
        failure: old.failure.clone(),
    };
    settings.chain(disks).chain(nics).map(value).collect()
}
