//! The changes that are stored for a VM's next start.

use std::collections::BTreeMap;

use api::ids::{ImageId, VolumeId};
use api::names::Ref;
use api::vms::{DiskBusSet, NicModelSet, VmUpdate};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::changes::Caller;
use crate::records::{State, VmRecord};

/// Settings by their names in an update. `null` resets a setting.
pub(crate) type Fields = BTreeMap<String, Value>;

/// Only what was requested is stored, so that later changes to other settings are kept.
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

impl Pending {
    /// Repeats a change of disc in the pending drives, where the drive may have moved forward.
    pub(crate) fn change_medium(
        &mut self,
        drive: usize,
        old: Option<ImageId>,
        new: Option<ImageId>,
    ) {
        let [old, new] = [old, new].map(|image| image.map(|id| Ref::Id(id.0)));
        let drives = self.settings.cdroms.as_deref_mut().unwrap_or_default();
        if let Some(found) = drives
            .iter_mut()
            .take(drive + 1)
            .rfind(|it| it.image == old)
        {
            found.image = new;
        }
    }
}

impl State {
    /// A VM's pending changes as the API shows them.
    pub(crate) fn pending_view(&self, vm: &VmRecord) -> Fields {
        let Some(pending) = &vm.pending else {
            return Fields::new();
        };
        let mut view = fields(&pending.settings);
        if let Some(secret) = view.get_mut("ovf_environment") {
            *secret = "***".into();
        }
        for (id, to) in &pending.disks {
            let name = self
                .volume(*id)
                .map_or(id.to_string(), |it| it.name.to_string());
            view.insert(format!("disk.{name}"), json!(to));
        }
        for (mac, to) in &pending.nics {
            view.insert(format!("nic.{mac}"), json!(to));
        }
        view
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
