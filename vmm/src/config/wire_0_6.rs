//! The JSON form in which version 0.6.0 exchanges some fields of a machine and its devices.
//!
//! ```text
//! inventory  {…, "options": {"smbios": …, "devices": {"nic.lan": {"disconnected": true}}}}
//! hot-add    {"add_with_options": {"add": {"add_nic": …}, "options": {"disconnected": true}}}
//! ```
//! This version reads and writes that form. Its daemon controls processes of 0.6.0 after a live
//! update, and a daemon of 0.6.0 controls the processes that were started during a failed trial.
//! The lists below never grow: other fields stay where they are, and the plain form is read too.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::{Map, Value, from_value, json, to_value};

use super::VmmConfig;
use crate::control::{DeviceKind, Operation};

const MACHINE_OPTIONS: &[&str] = &[
    "ignore_unknown_msrs",
    "cores_per_socket",
    "vmware_uuid_order",
    "smbios",
    "vmware_tools",
    "vmware_backdoor",
    "scratch_mib",
];
const DEVICE_OPTIONS: &[&str] = &["disconnected", "acpi_index", "acpi_label", "identity"];

type Object = Map<String, Value>;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Wrapper {
    AddWithOptions {
        /// The name of the operation, and the configuration of its device.
        add: BTreeMap<String, Object>,
        options: Object,
    },
}

pub(crate) fn write_config(config: &VmmConfig) -> serde_json::Result<Vec<u8>> {
    let mut config: Object = from_value(to_value(config)?)?;
    let mut options = take(&mut config, MACHINE_OPTIONS);
    let mut by_device = Object::new();
    for (key, device) in devices(&mut config) {
        nest(&mut by_device, &key, take(device, DEVICE_OPTIONS));
    }
    nest(&mut options, "devices", by_device);
    nest(&mut config, "options", options);
    serde_json::to_vec(&config)
}

pub(crate) fn read_config(text: &[u8]) -> serde_json::Result<VmmConfig> {
    let mut config: Object = serde_json::from_slice(text)?;
    let mut options = unnest(&mut config, "options")?;
    let mut by_device = unnest(&mut options, "devices")?;
    config.extend(options);
    for (key, device) in devices(&mut config) {
        device.extend(unnest(&mut by_device, &key)?);
    }
    if !by_device.is_empty() {
        return Err(de::Error::custom("the options name an unknown device"));
    }
    from_value(config.into())
}

pub(crate) fn write_operation<S: Serializer>(op: &Operation, to: S) -> Result<S::Ok, S::Error> {
    if matches!(op, Operation::AddDisk(_) | Operation::AddNic(_)) {
        let add = to_value(op).and_then(from_value::<BTreeMap<String, Object>>);
        let mut add = add.map_err(ser::Error::custom)?;
        let options = Object::from_iter(add.values_mut().flat_map(|it| take(it, DEVICE_OPTIONS)));
        if !options.is_empty() {
            return Wrapper::AddWithOptions { add, options }.serialize(to);
        }
    }
    op.serialize(to)
}

pub(crate) fn read_operation<'de, D: Deserializer<'de>>(from: D) -> Result<Operation, D::Error> {
    let mut op = Value::deserialize(from)?;
    if op.get("add_with_options").is_some() {
        let Wrapper::AddWithOptions { mut add, options } =
            from_value(op).map_err(de::Error::custom)?;
        add.values_mut().for_each(|it| it.extend(options.clone()));
        op = json!(add);
    }
    from_value(op).map_err(de::Error::custom)
}

/// The disks and NICs of a configuration, with their [`DeviceKind::key`].
fn devices(config: &mut Object) -> impl Iterator<Item = (String, &mut Object)> {
    config.iter_mut().flat_map(|(name, list)| {
        let kind = match name.as_str() {
            "disks" => Some(DeviceKind::Disk),
            "nics" => Some(DeviceKind::Nic),
            _ => None,
        };
        let entries = list.as_array_mut().into_iter().flatten();
        entries.filter_map(move |entry| {
            let key = kind?.key(entry.get("id")?.as_str()?);
            Some((key, entry.as_object_mut()?))
        })
    })
}

fn take(from: &mut Object, names: &[&str]) -> Object {
    let names = names.iter();
    names.filter_map(|name| from.remove_entry(*name)).collect()
}

fn nest(parent: &mut Object, name: &str, members: Object) {
    if !members.is_empty() {
        parent.insert(name.to_owned(), members.into());
    }
}

fn unnest(parent: &mut Object, name: &str) -> serde_json::Result<Object> {
    parent.remove(name).map_or(Ok(Object::new()), from_value)
}

#[cfg(test)]
mod tests;
