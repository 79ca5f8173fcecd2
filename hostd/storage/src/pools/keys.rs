//! The keys of volumes, and the labels that keep each wrapped key beside its data.
//!
//! A wrong key shows only as garbage, and a guest that writes with it destroys the volume. A state
//! that was restored from a backup can have such a key, so the label of another key is never
//! ignored or overwritten.

use api::FaultCode;
use api::ids::{PoolId, VolumeId};
use api::pools::PoolKind;
use api::volumes::VolumePhase;
use hostd_state::Fault;
use hostd_state::records::encryption::{DataKeyId, KeyLabel, KeyOwner};
use hostd_state::transitions::encryption::EncryptionChange;
use hostd_sys::fault;
use vmm::crypt::Key;

use super::HostVolumes;
use super::pool::{Pool, Wait};
use super::stored_ids::moved;
use crate::driver::{DriverError, Object, PoolDriver};
use crate::keyring::{Keyring, label_of};

#[cfg(test)]
mod tests;

/// What the commit of a move changes about a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Placement {
    volume: VolumeId,
    pool: Option<PoolId>,
    pub(super) stored: VolumeId,
    key: Option<DataKeyId>,
}

/// The keys with which a copy reads and writes. A copy that keeps its key needs neither.
#[derive(Debug, Default)]
pub(super) struct CopyKeys {
    pub(super) source: Option<Key>,
    pub(super) target: Option<Key>,
}

impl CopyKeys {
    pub(super) fn differ(&self) -> bool {
        self.source != self.target
    }
}

impl HostVolumes {
    /// Replaces the empty keyring.
    #[must_use]
    pub fn with_keyring(self, keyring: Keyring) -> Self {
        Self { keyring, ..self }
    }

    /// The cluster keys of this host.
    pub fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// The wrapped key of an object, if it is encrypted. A volume may be given by a stored ID.
    pub(crate) fn label(&self, owner: KeyOwner) -> Result<Option<KeyLabel>, Fault> {
        let label = self.places.query(|state| {
            let owner = match owner {
                KeyOwner::Volume(id) => KeyOwner::Volume(state.volume_of_stored(id)),
                KeyOwner::MoveTarget(id) => KeyOwner::MoveTarget(state.volume_of_stored(id)),
                KeyOwner::Image(_) | KeyOwner::Vm(_) => owner,
            };
            label_of(state, owner).transpose()
        });
        label.transpose()
    }

    pub(super) fn copy_keys(&self, from: KeyOwner, to: VolumeId) -> Result<CopyKeys, Fault> {
        let (source, target) = (self.label(from)?, self.label(KeyOwner::Volume(to))?);
        if source == target {
            return Ok(CopyKeys::default());
        }
        let open = |label: Option<KeyLabel>| label.map(|it| self.keyring.open(&it)).transpose();
        Ok(CopyKeys {
            source: open(source)?,
            target: open(target)?,
        })
    }

    /// Precedes the creation of a volume, and fails until its key exists. The driver of a block
    /// pool then gets the label from [`crate::driver::Ownership::key_label`].
    pub(super) async fn prepare_label(&self, volume: VolumeId) -> Result<(), Fault> {
        let Some(label) = self.label(KeyOwner::Volume(volume))? else {
            return Ok(());
        };
        let Pool::Folder(store) = self.pool_of(volume)? else {
            return Ok(());
        };
        let stored = self.stored(volume);
        let written = store.work(move |files| Ok(files.label_new_volume(stored, &label)));
        Ok(written.await??)
    }

    /// Call it before reading a volume's key, and [`Self::confirm`] once the volume is open.
    pub(super) fn placement(&self, volume: VolumeId) -> Placement {
        let owner = KeyOwner::Volume(volume);
        Placement {
            volume,
            pool: self.places.of_volume(volume),
            stored: self.stored(volume),
            key: self.places.query(|state| state.data_key(owner)),
        }
    }

    /// Fails if the volume has moved since, or if a file pool has the label of another key. In
    /// other pools, reading the label would launch a program.
    pub(super) async fn confirm(&self, placement: Placement) -> Result<(), Fault> {
        let Placement {
            volume,
            pool,
            stored,
            ..
        } = placement;
        let wanted = self.label(KeyOwner::Volume(volume))?;
        // The source of a migration may be an LVM pool that this host cannot reach.
        let is_folder = pool.is_none_or(|it| self.shared().contains_key(&it));
        let mut found = None;
        if is_folder {
            let read = self
                .pool(pool)?
                .call(stored, Wait::Briefly, move |it| it.key_label(stored));
            found = read.await?;
        }
        if self.placement(volume) != placement {
            return Err(moved());
        }
        found.map_or(Ok(()), |it| self.check_label(volume, &it, wanted.as_ref()))
    }

    /// Fails if the source of a move or migration has the label of another key. The source is
    /// deleted afterwards, and its label may be the only record of that key.
    pub(super) async fn check_source(
        &self,
        pool: Option<PoolId>,
        stored: VolumeId,
    ) -> Result<(), Fault> {
        let read = self
            .pool(pool)?
            .call(stored, Wait::WhileHealthy, move |it| it.key_label(stored));
        let Some(found) = read.await? else {
            return Ok(());
        };
        let wanted = self.label(KeyOwner::Volume(stored))?;
        self.check_label(self.places.volume_of(stored), &found, wanted.as_ref())
    }

    /// Durably deletes a volume with all its layers, and any second copy that an abandoned change
    /// of its key has left. If the volume itself is missing, that copy may hold its data and stays.
    /// Idempotent.
    pub async fn remove(&self, volume: VolumeId) -> Result<(), Fault> {
        let Placement { pool, stored, .. } = self.placement(volume);
        let cluster_key = self
            .places
            .query(|state| state.encryption().current.clone());
        let may_have_two = cluster_key.is_some() && self.keeps_labels(pool);
        let names = self.stored_names(volume);
        let other = names.into_iter().find(|it| may_have_two && *it != stored);
        let removed = self
            .pool(pool)?
            .call(stored, Wait::Indefinitely, move |driver| {
                if let Some(other) = other {
                    let listed = driver.list()?;
                    let exists = |id: VolumeId| listed.contains(&Object::Volume(id));
                    // A recovery skips a volume whose label is damaged, so that may be the good copy.
                    if exists(stored) && exists(other) && driver.key_label(other).is_ok() {
                        driver.delete(Object::Volume(other))?;
                    }
                }
                driver.delete(Object::Volume(stored))
            });
        removed.await
    }

    /// Fails unless both labels wrap the same key.
    fn check_label(
        &self,
        volume: VolumeId,
        found: &KeyLabel,
        wanted: Option<&KeyLabel>,
    ) -> Result<(), Fault> {
        if let Some(wanted) = wanted
            && (found == wanted || self.keyring.open(found)? == self.keyring.open(wanted)?)
        {
            return Ok(());
        }
        Err(fault(
            FaultCode::WrongKey,
            format!("volume {volume} is encrypted with a key that the cluster does not expect"),
            "the data is untouched; restore a newer cluster backup, or decrypt it with its label",
        ))
    }

    /// An iSCSI volume fills its LUN, which leaves no room for a label.
    pub(super) fn keeps_labels(&self, pool: Option<PoolId>) -> bool {
        let is_iscsi = self
            .places
            .query(|state| Some(matches!(state.pool(pool?)?.kind, PoolKind::Iscsi(_))));
        is_iscsi != Some(true)
    }

    /// Updates the label that is stored with an encrypted volume, after its key has been rewrapped.
    /// Never replaces the label of another key.
    pub async fn refresh_key_label(&self, volume: VolumeId) -> Result<(), Fault> {
        let (placement, this) = (self.placement(volume), self.clone());
        let label = self.label(KeyOwner::Volume(volume))?;
        let Some(label) = label.filter(|_| self.keeps_labels(placement.pool)) else {
            return Ok(());
        };
        let pool = self.pool(placement.pool)?;
        let replaced = pool.call(placement.stored, Wait::Briefly, move |driver| {
            Ok(this.replace_label(driver, placement, &label))
        });
        replaced.await?
    }

    fn replace_label(
        &self,
        driver: &dyn PoolDriver,
        placement: Placement,
        label: &KeyLabel,
    ) -> Result<(), Fault> {
        let (volume, stored) = (placement.volume, placement.stored);
        match driver.key_label(stored)? {
            Some(found) if found == *label => return Ok(()),
            Some(found) => self.check_label(volume, &found, Some(label))?,
            None => {}
        }
        // Without a lease, this host's state may be older than what the pool holds.
        if placement.pool.is_some() && !self.places.has_lease() {
            return Err(DriverError::NotOwner(Object::Volume(stored)).into());
        }
        let is_settled = self.places.query(|state| {
            let it = state.volume(volume)?;
            Some(it.phase == VolumePhase::Ready && it.moving.is_none() && !it.is_unseen())
        });
        if is_settled != Some(true) || self.placement(volume) != placement {
            return Err(moved());
        }
        Ok(driver.set_key_label(stored, label)?)
    }

    /// Compares an unseen volume's key and stored ID with its pool, and returns the correction that
    /// the state needs. Fails with `volume_changed` if the pool has the volume under both IDs.
    pub async fn find_key_change(
        &self,
        volume: VolumeId,
    ) -> Result<Option<EncryptionChange>, Fault> {
        let placement = self.placement(volume);
        if !self.keeps_labels(placement.pool) {
            return Ok(None);
        }
        let (pool, names) = (self.pool(placement.pool)?, self.stored_names(volume));
        // All volumes are checked at once, and this kind of call limits how many programs run.
        let copies = pool.call(placement.stored, Wait::WhileHealthy, move |driver| {
            let (listed, mut copies) = (driver.list()?, Vec::new());
            for stored in names {
                if listed.contains(&Object::Volume(stored)) {
                    copies.push((stored, driver.key_label(stored)?));
                }
            }
            Ok(copies)
        });
        let mut copies: Vec<(VolumeId, Option<KeyLabel>)> = copies.await?;
        let Some((stored, label)) = copies.pop() else {
            return Ok(None);
        };
        if !copies.is_empty() {
            return Err(fault(
                FaultCode::VolumeChanged,
                "the pool has two copies of the volume, from an unfinished change of its key",
                "both copies are untouched; adopt one of those that `lqx pool findings` lists",
            ));
        }
        let known = self
            .places
            .query(|state| state.key_label(placement.key?).cloned());
        let has_same_key = match &label {
            Some(found) => self.check_label(volume, found, known.as_ref()).is_ok(),
            None => placement.key.is_none(),
        };
        let change = EncryptionChange::VolumeFound {
            volume,
            label,
            alternate: stored != volume,
        };
        Ok((!has_same_key || stored != placement.stored).then_some(change))
    }
}
