//! The changes that are stored for a VM's next start.

use std::collections::BTreeMap;

use api::ids::{ImageId, VolumeId};
use api::names::Ref;
use api::vms::{DiskBusSet, NicModelSet, VmUpdate};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::changes::Caller;
use crate::records::VmRecord;

/// Settings by their names in an update. `null` resets a setting.
pub(crate) type Fields = BTreeMap<String, Value>;

/// One value that a user has requested for the next start.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingValue {
    /// A setting's name and the keys within its JSON, such as `boot`, `firmware`, `secure_boot`.
    /// For a device, `disk` and the volume's ID, or `nic` and the MAC address.
    pub(crate) path: Vec<String>,
    /// Refers to objects and devices by their identities. `null` resets or removes the value.
    pub(crate) value: Value,
    pub(crate) author: Caller,
    /// The revision of the request. Its values are applied together or not at all.
    pub(crate) request: u64,
    /// Why it could not be applied. It is not tried again until the next request.
    pub(crate) failure: Option<String>,
}

impl PendingValue {
    /// The first part of the path.
    pub(crate) fn setting(&self) -> &str {
        self.path.first().map_or("", String::as_str)
    }
}

impl std::fmt::Debug for PendingValue {
    /// Omits the value, which can be a secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        (f.debug_struct("PendingValue").field("path", &self.path)).finish_non_exhaustive()
    }
}

/// The pending changes below level 7: whole settings, with one author for all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pending {
    /// Refers to objects by ID.
    pub(crate) settings: VmUpdate,
    pub(crate) disks: BTreeMap<VolumeId, DiskBusSet>,
    /// By MAC address.
    pub(crate) nics: BTreeMap<String, NicModelSet>,
    /// The disks and NICs that the positions in `settings` stand for.
    pub(crate) positions: (Vec<VolumeId>, Vec<String>),
    /// The author of the last change, whose rights must cover all of them.
    pub(crate) caller: Caller,
    /// Why the changes could not be applied. They are not tried again until the next request.
    pub(crate) failure: Option<String>,
}

impl VmRecord {
    /// Whether some pending changes are still to be tried.
    pub(crate) fn has_untried_changes(&self) -> bool {
        self.pending.iter().any(|it| it.failure.is_none())
            || self.pending_values.iter().any(|it| it.failure.is_none())
    }

    /// Repeats a change of disc in the pending drives, where the drive may have moved forward.
    pub(crate) fn change_pending_medium(
        &mut self,
        drive: usize,
        old: Option<ImageId>,
        new: Option<ImageId>,
    ) {
        let [old, new] = [old, new].map(|image| image.map(|id| Ref::Id(id.0)));
        let whole = (self.pending.as_mut()).and_then(|it| it.settings.cdroms.as_deref_mut());
        let drives = whole.into_iter().flatten().take(drive + 1);
        if let Some(found) = drives.filter(|it| it.image == old).last() {
            found.image = new.clone();
        }
        let value = (self.pending_values.iter_mut()).find(|it| it.setting() == "cdroms");
        let drives = value
            .and_then(|it| it.value.as_array_mut())
            .into_iter()
            .flatten();
        let drives = drives
            .take(drive + 1)
            .filter(|it| it["image"] == json!(old));
        if let Some(found) = drives.last() {
            *found = json!({"image": new});
        }
    }
}

/// The settings that an update sets or resets. A value takes precedence over a reset.
pub(crate) fn fields(update: &VmUpdate) -> Fields {
    let parsed = serde_json::to_vec(update).and_then(|text| serde_json::from_slice(&text));
    let mut fields: Fields = parsed.expect("an update is a JSON object");
    fields.retain(|name, value| !value.is_null() && name != "revision");
    if let Some(Value::Array(cleared)) = fields.remove("clear") {
        for name in cleared.iter().filter_map(Value::as_str) {
            fields.entry(name.to_owned()).or_default();
        }
    }
    fields
}

/// The inverse of [`fields`]. Goes through text, so that only one deserializer is compiled.
pub(crate) fn update_of(mut fields: Fields) -> serde_json::Result<VmUpdate> {
    let cleared = fields.extract_if(.., |_, value| value.is_null());
    let cleared: Value = cleared.map(|(name, _)| name).collect();
    fields.insert("clear".to_owned(), cleared);
    serde_json::from_slice(&serde_json::to_vec(&fields)?)
}
