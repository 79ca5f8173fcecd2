//! The file of `lqx vm apply`: a request, or the edited output of `lqx vm show -o json`.

use std::collections::BTreeSet;
use std::fmt;

use api::vms::{Vm, VmApply, VmUpdate};
use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Unexpected, Visitor};
use serde_json::{Map, Value, json};

use crate::size;

/// The fields of a shown VM that change without an edit, or are present only at times.
const STATUS: [&str; 18] = [
    "can",
    "condition",
    "default_queues",
    "failover",
    "generation",
    "home_nodes",
    "host_unreachable",
    "last_exit",
    "leased",
    "migration_task",
    "misplaced",
    "pci_devices",
    "pending",
    "pending_changes",
    "revision",
    "storage",
    "unprotected",
    "warnings",
];

#[derive(Debug, thiserror::Error)]
pub(super) enum FileError {
    #[error(transparent)]
    Syntax(#[from] serde_json::Error),
    #[error("expected a JSON object")]
    NotAnObject,
    #[error("the file shows another VM; its `id` differs")]
    OtherVm,
    #[error("`{path}`: {reason}")]
    Field { path: String, reason: String },
}

pub(super) struct ApplyFile(Map<String, Value>);

impl ApplyFile {
    pub(super) fn parse(text: &str) -> Result<Self, FileError> {
        let Value::Object(fields) = serde_json::from_str(text)? else {
            return Err(FileError::NotAnObject);
        };
        serde_json::from_str::<UniqueKeys>(text)?;
        Ok(Self(fields))
    }

    pub(super) fn is_shown_vm(&self) -> bool {
        self.0.contains_key("id")
    }

    /// Turns a shown VM into a request for what differs from `vm`, so that derived values do not
    /// become settings. Returns the differing fields that no request can change.
    pub(super) fn reduce(&mut self, vm: &Vm) -> Result<Vec<String>, FileError> {
        let present: Value = serde_json::from_str(&serde_json::to_string(vm)?)?;
        let (mut settings, mut ignored) = (Map::new(), Vec::new());
        let known = self.0.get("pending").cloned().unwrap_or_default();
        for (field, mut value) in std::mem::take(&mut self.0) {
            // The file's value supersedes a pending change that the file does not list.
            let is_outdated =
                present["pending"].get(&field).is_some() && known.get(&field).is_none();
            if (present[&field] == value && !is_outdated) || STATUS.contains(&field.as_str()) {
                continue;
            }
            match field.as_str() {
                "id" => return Err(FileError::OtherVm),
                "disks" | "nics" => {
                    let devices = value.as_array_mut().into_iter().flatten();
                    (devices.filter_map(Value::as_object_mut)).for_each(desired_device);
                    self.0.insert(field, value);
                }
                _ if present.get(&field).is_some() && !is_setting(&field) => ignored.push(field),
                _ => {
                    settings.insert(field, value);
                }
            }
        }
        self.0.insert("settings".to_owned(), settings.into());
        Ok(ignored)
    }

    pub(super) fn request(self) -> Result<VmApply, FileError> {
        let mut request = Value::Object(self.0);
        for field in ["memory", "memory_max"] {
            if let Some(value) = request.pointer_mut(&format!("/settings/{field}"))
                && let Some(text) = value.as_str()
            {
                let path = format!("settings.{field}");
                let size = size::parse(text).map_err(|reason| FileError::Field { path, reason })?;
                *value = size.0.into();
            }
        }
        serde_path_to_error::deserialize(request.clone()).map_err(|error| FileError::Field {
            path: error.path().to_string(),
            reason: without_strings(error.inner().to_string(), &request),
        })
    }
}

/// Removes the request's strings from an error. A misplaced one can be a secret, such as user data
/// in place of `cloud_init`.
fn without_strings(reason: String, value: &Value) -> String {
    match value {
        Value::String(text) => reason.replace(&Unexpected::Str(text).to_string(), "string"),
        Value::Array(items) => items.iter().fold(reason, without_strings),
        Value::Object(fields) => fields.values().fold(reason, without_strings),
        _ => reason,
    }
}

/// Every setting that a VM shows is optional in a request.
fn is_setting(field: &str) -> bool {
    serde_json::from_str::<VmUpdate>(&json!({field: null}).to_string()).is_ok()
}

/// Any JSON document without a duplicate key, of which a [`Value`] would keep only the last.
struct UniqueKeys;

impl<'de> Deserialize<'de> for UniqueKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

macro_rules! accept {
    ($($method:ident($($value:ty)?))*) => {$(
        fn $method<E: de::Error>(self $(, _: $value)?) -> Result<Self, E> {
            Ok(self)
        }
    )*};
}

impl<'de> Visitor<'de> for UniqueKeys {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    accept!(visit_unit() visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_f64(f64) visit_str(&str));

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        while items.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self, A::Error> {
        let mut keys = BTreeSet::new();
        while let Some((key, Self)) = entries.next_entry::<String, Self>()? {
            if let Some(key) = keys.replace(key) {
                return Err(de::Error::custom(format!("duplicate key `{key}`")));
            }
        }
        Ok(self)
    }
}

/// A request has no assigned address, and lists a NIC's security settings beside its others.
fn desired_device(device: &mut Map<String, Value>) {
    device.remove("address");
    device.remove("assigned_address");
    if let Some(Value::Object(security)) = device.get("security").cloned() {
        device.remove("security");
        for (field, value) in security {
            let prefix = if field == "groups" { "security_" } else { "" };
            device.insert(format!("{prefix}{field}"), value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_of_a_shown_vm_are_the_fields_of_an_update() {
        let schemas = &api::openapi::document()["components"]["schemas"];
        for field in schemas["Vm"]["properties"].as_object().unwrap().keys() {
            let expected = schemas["VmUpdate"]["properties"].get(field).is_some();
            assert_eq!(is_setting(field), expected, "{field}");
        }
    }

    #[test]
    fn a_duplicate_key_is_refused_at_any_depth() {
        let text = r#"{"id": 1.5, "disks": [{"bus": null, "size": -1, "bus": true}]}"#;
        let error = ApplyFile::parse(text).err().unwrap().to_string();
        assert!(error.starts_with("duplicate key `bus`"), "{error}");
        assert!(ApplyFile::parse(r#"{"disks": [{"bus": "a"}, {"bus": 1}]}"#).is_ok());
    }
}
