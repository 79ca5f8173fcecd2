//! Assigns data keys to objects, records their labels, and forgets keys that nothing uses.

use api::FaultCode;
use api::ids::{ImageId, VmId, VolumeId};
use api::volumes::{Cloning, VolumePhase};

use super::LabelChange;
use crate::records::encryption::{DataKeyId, KeyLabel, KeyOwner, Tables, set_member};
use crate::records::{Fault, Gather, Refused, State, VmRecord, VolumeRecord};
use crate::transitions::vms::life;
use crate::transitions::{Step, volumes};

impl Tables {
    pub(crate) fn used_keys(&self) -> impl Iterator<Item = &DataKeyId> {
        (self.volumes.values())
            .chain(self.rekeys.values().flatten())
            .chain(self.images.values())
            .chain(self.vms.values())
    }
}

impl State {
    /// The WWID, key and label of each encrypted iSCSI LUN, which has no room for its label.
    pub fn lun_labels(&self) -> Vec<(String, DataKeyId, KeyLabel)> {
        let mut labels = Vec::new();
        for pool in self.pools() {
            labels.extend(self.lun_bindings(pool).filter_map(|lun| {
                let volume = self.volume(lun.volume)?;
                let owner = if volume.pool == Some(pool.id) {
                    KeyOwner::Volume(volume.id)
                } else if volume.moving.as_ref()?.to == Some(pool.id) {
                    KeyOwner::MoveTarget(volume.id)
                } else {
                    return None;
                };
                let key = self.data_key(owner)?;
                Some((lun.wwid.clone(), key, self.key_label(key)?.clone()))
            }));
        }
        labels
    }

    /// Whether the last export lacks the label of an encrypted LUN.
    pub fn has_unexported_lun_keys(&self) -> bool {
        let exported = &self.encryption.exported_luns;
        (self.lun_labels().iter()).any(|(wwid, key, _)| exported.get(wwid) != Some(key))
    }

    /// Parses a label that a user has copied from a key file.
    pub(crate) fn parse_key_label(&self, text: &str) -> Result<KeyLabel, Refused> {
        let label = text.parse::<KeyLabel>().map_err(|error| {
            let hint = "copy the last word of the LUN's line in the key file";
            Refused::invalid(error.to_string(), hint)
        })?;
        if self.encryption.knows(label.cluster_key()) {
            return Ok(label);
        }
        Err(Refused::not_ready(
            format!("the cluster does not have key {}", label.cluster_key()),
            "import the key file with `lqx encryption import` first",
        ))
    }
}

impl Step<'_> {
    /// A new data key, which the caller must assign to an object.
    pub(crate) fn allocate_data_key(&mut self) -> DataKeyId {
        let tables = &mut *self.state.encryption;
        tables.last_data_key += 1;
        tables.data_keys.insert(tables.last_data_key, None);
        tables.last_data_key
    }

    /// Forgets a data key, unless an object or a move still has it.
    pub(crate) fn release_data_key(&mut self, key: DataKeyId) {
        if !self.state.encryption.used_keys().any(|it| *it == key) {
            self.state.encryption.data_keys.remove(&key);
        }
    }

    /// Gives a VM its own key, unless it has one.
    pub(crate) fn encrypt_vm(&mut self, vm: VmId) {
        if self.state.data_key(KeyOwner::Vm(vm)).is_none() {
            let key = self.allocate_data_key();
            self.state.encryption.vms.insert(vm, key);
        }
    }

    /// Gives a VM its own key if one of its disks is encrypted or is being encrypted.
    pub(crate) fn assign_vm_key(&mut self, vm: &VmRecord) {
        let mut owners = vm
            .volumes()
            .flat_map(|id| [KeyOwner::Volume(id), KeyOwner::MoveTarget(id)]);
        if owners.any(|owner| self.state.data_key(owner).is_some()) {
            self.encrypt_vm(vm.id);
        }
    }

    /// Gives a volume that is about to be created the key of its source, or else a new key if
    /// that is requested or required. Existing data is never marked, because it is not ciphertext.
    pub(crate) fn assign_volume_key(&mut self, volume: &VolumeRecord, is_requested: bool) {
        let (state, id) = (&*self.state, volume.id);
        let pool = volume.pool.and_then(|pool| state.pool(pool));
        let is_imported =
            pool.is_some_and(|pool| pool.luns.iter().any(|it| it.volume == id && it.imported));
        let is_blank = volume.phase == VolumePhase::Creating && !is_imported;
        if !is_blank || !volume.kind.is_disk() || state.is_encrypted(id) {
            return;
        }
        let original = volume.original.map(|it| KeyOwner::Volume(it.volume));
        let source = original.or(volume.from_image.map(KeyOwner::Image));
        let is_required = state.requires_encryption(volume.pool, state.volumes.project(id.0));
        let key = match source.and_then(|it| state.data_key(it)) {
            Some(key) => key,
            None if is_requested || is_required => self.allocate_data_key(),
            None => return,
        };
        self.state.encryption.volumes.insert(id, key);
    }

    /// A template's image is a copy of its volume's ciphertext.
    pub(crate) fn assign_image_key(&mut self, image: ImageId, source: VolumeId) {
        if let Some(key) = self.state.data_key(KeyOwner::Volume(source)) {
            self.state.encryption.images.insert(image, key);
        }
    }

    /// Records the key with which existing data is encrypted, if it has one.
    pub(crate) fn adopt_volume_key(&mut self, volume: VolumeId, label: Option<&KeyLabel>) {
        let Some(label) = label else { return };
        let key = self.key_with_label(label);
        if let Some(old) = self.state.encryption.volumes.insert(volume, key) {
            self.release_data_key(old);
        }
    }

    /// Never changes an existing key, which other objects may share.
    fn key_with_label(&mut self, label: &KeyLabel) -> DataKeyId {
        let mut known = self.state.encryption.data_keys.iter();
        if let Some((key, _)) = known.find(|(_, it)| it.as_ref() == Some(label)) {
            return *key;
        }
        let key = self.allocate_data_key();
        (self.state.encryption.data_keys).insert(key, Some(label.clone()));
        key
    }

    /// Forgets the key of an object that no longer exists.
    pub(crate) fn forget_key_of(&mut self, owner: KeyOwner) {
        let tables = &mut *self.state.encryption;
        let key = match owner {
            KeyOwner::Volume(id) => {
                tables.alternates.remove(&id);
                tables.volumes.remove(&id)
            }
            KeyOwner::MoveTarget(id) => tables.rekeys.remove(&id).flatten(),
            KeyOwner::Image(id) => tables.images.remove(&id),
            KeyOwner::Vm(id) => tables.vms.remove(&id),
        };
        if let Some(key) = key {
            self.release_data_key(key);
        }
    }
}

/// Writes no volume record, because a new revision would discard its changed-block tracking.
pub(super) fn labelled(state: &mut State, changes: &[LabelChange]) {
    let tables = &mut *state.encryption;
    for change in changes {
        if tables.current.as_deref() == Some(change.new.cluster_key())
            && let Some(label) = tables.data_keys.get_mut(&change.key)
            && *label == change.old
        {
            *label = Some(change.new.clone());
        }
    }
}

pub(super) fn exported(state: &mut State, keys: &[DataKeyId]) {
    let luns = (state.lun_labels().into_iter()).map(|(wwid, key, _)| (wwid, key));
    state.encryption.exported_luns = luns.filter(|(_, key)| keys.contains(key)).gather();
}

/// The former cluster may have encrypted, rekeyed or decrypted the volume.
pub(crate) fn volume_found(
    step: &mut Step<'_>,
    id: VolumeId,
    label: Option<&KeyLabel>,
    alternate: bool,
) -> Result<(), Refused> {
    let mut volume = volumes::get(step, id)?;
    let is_alive = matches!(volume.phase, VolumePhase::Creating | VolumePhase::Ready);
    if !is_alive || !volume.is_unseen() {
        return Ok(());
    }
    let was_encrypted = step.state.is_encrypted(id);
    let is_renamed = set_member(&mut step.state.encryption.alternates, id, alternate);
    // Whoever can write to the storage must not be able to turn encryption off.
    if was_encrypted && label.is_none() && volume.phase == VolumePhase::Ready {
        let fault = Fault::new(
            FaultCode::VolumeChanged,
            "the volume has no key label: it was decrypted later, or the label was lost",
            "the files are untouched; to use them as they are, see `lqx pool findings`",
        );
        volumes::fail(step, volume, &fault);
        return Ok(());
    }
    step.adopt_volume_key(id, label);
    let became_encrypted = !was_encrypted && label.is_some();
    if became_encrypted {
        let users = step.state.usage.volumes.get(&id).cloned();
        for vm in users.unwrap_or_default() {
            step.encrypt_vm(vm);
        }
    }
    if is_renamed || became_encrypted {
        // The move made a full copy. Under the new key, the former base would read as garbage.
        volume.flattened |= volume.linked_to().is_some();
        volume.cloning = Cloning::Full;
        step.put_volume(volume.clone());
        volumes::fail_copies(step, id, &volume.name);
    }
    Ok(())
}

pub(super) fn vm_key_found(step: &mut Step<'_>, vm: VmId, label: &KeyLabel) -> Result<(), Refused> {
    life::get(step, vm)?;
    let key = step.key_with_label(label);
    if let Some(old) = step.state.encryption.vms.insert(vm, key) {
        step.release_data_key(old);
    }
    Ok(())
}
