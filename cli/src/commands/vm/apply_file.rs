//! The file of `lqx vm apply`: a request, or the edited output of `lqx vm show -o json`.

use api::vms::{Vm, VmApply, VmUpdate};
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
        // A `Value` keeps only the last of two equal keys.
        match serde_json::from_str::<VmApply>(text) {
            Err(error) if error.to_string().starts_with("duplicate field") => Err(error.into()),
            _ => Ok(Self(fields)),
        }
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
        serde_path_to_error::deserialize(request).map_err(|error| {
            let (path, text) = (error.path().to_string(), error.inner().to_string());
            // Text in the wrong place can be a secret, such as user data in place of `cloud_init`.
            let reason = match text.rsplit_once(", expected ") {
                Some((found, expected)) if found.starts_with("invalid type: string") => {
                    format!("invalid type: string, expected {expected}")
                }
                _ => text,
            };
            FileError::Field { path, reason }
        })
    }
}

fn is_setting(field: &str) -> bool {
    let error = serde_json::from_str::<VmUpdate>(&json!({field: null}).to_string()).err();
    error.is_none_or(|error| !error.to_string().starts_with("unknown field"))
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
