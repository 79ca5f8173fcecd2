//! The entries of the trash.
//!
//! A deleted object keeps its record, so its host, its pool and its keys treat it as before. Its
//! table only stops finding it by name or reference, and listing it for users. Code that selects
//! objects for users must therefore use the `live_` queries.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use api::ids::{TaskId, UserId, VmId};
use api::names::Name;
use api::projects::ObjectKind;
use api::trash::{RETENTION_HOURS_DEFAULT, TrashSettings, UNDO_HOURS_DEFAULT};
use api::units::Millis;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::backups::BackupRecord;
use crate::records::schedules::Deadline;
use crate::records::templates::TemplateRecord;
use crate::records::{Feature, ImageRecord, State, VmRecord, VolumeRecord};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tables {
    /// By the ID of the object. An object that is being purged has no entry, but stays hidden.
    pub(crate) entries: BTreeMap<Uuid, Entry>,
    pub(crate) purging: BTreeMap<Uuid, Purge>,
    pub(crate) retention_hours: Option<u32>,
    pub(crate) undo_hours: Option<u32>,
    /// At most one for each user. The next purge removes those that no longer matter.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) purges: Vec<Purges>,
}

/// From this many purges on, a user raises an alert.
pub(crate) const PURGES_MANY: u64 = 10;
/// The alert ends this long after the first of them.
pub(crate) const PURGES_KEPT_MS: u64 = 86_400_000;

/// The objects that one user has recently deleted permanently.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Purges {
    /// The user. `None` is a host's console.
    pub by: Option<UserId>,
    /// The user's name, which outlasts the account.
    pub name: String,
    /// The time of the first purge.
    pub since: Millis,
    /// The number of objects.
    pub count: u64,
}

/// The deletion of an object that can still be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The object's type.
    pub kind: ObjectKind,
    /// When the object was deleted.
    pub deleted_at: Millis,
    /// Who deleted it.
    pub deleted_by: Option<UserId>,
    /// When it is purged. Only the steady time decides.
    pub expiry: Deadline,
    /// The object with which this one was deleted, and with which it is listed and purged.
    pub with: Option<Uuid>,
    /// The retention at the time of the deletion.
    pub(crate) hours: u32,
    /// The revision of the deletion.
    pub(crate) revision: u64,
    /// Why the last purge has failed.
    pub(crate) failure: Option<String>,
    /// The names of the networks, security groups and volumes that the object used.
    pub(crate) names: BTreeMap<Uuid, Name>,
    pub(crate) links: Option<Box<Links>>,
}

/// What a deleted VM has given up, so that it blocks nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Links {
    /// The record before the deletion, without its snapshots.
    pub(crate) former: VmRecord,
    /// The VMs that started after this one.
    pub(crate) followers: Vec<VmId>,
    /// The assigned addresses, by MAC address.
    pub(crate) addresses: BTreeMap<String, Ipv4Addr>,
    /// By MAC address.
    pub(crate) floating_ips: BTreeMap<String, Ipv4Addr>,
    /// See [`crate::records::networks::Tables::unguarded`].
    pub(crate) unguarded: Vec<String>,
}

/// An object that is being deleted permanently. Its entry returns if that fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Purge {
    pub(crate) entry: Entry,
    /// The task of the deletion, once that has begun.
    pub(crate) task: Option<TaskId>,
}

impl State {
    /// Whether an object of any kind is in the trash, or is being purged from it.
    pub fn is_trashed(&self, id: Uuid) -> bool {
        self.vms.is_trashed(id)
            || self.volumes.is_trashed(id)
            || self.images.is_trashed(id)
            || self.templates.all.is_trashed(id)
            || self.backups.catalog.is_trashed(id)
    }

    /// The number of objects for which [`Self::is_trashed`] holds.
    pub(crate) fn trashed_count(&self) -> usize {
        self.vms.trashed_len()
            + self.volumes.trashed_len()
            + self.images.trashed_len()
            + self.templates.all.trashed_len()
            + self.backups.catalog.trashed_len()
    }

    pub(crate) fn is_purging(&self, id: Uuid) -> bool {
        self.trash.purging.contains_key(&id)
    }

    /// The record that a VM in the trash had before its deletion.
    pub(crate) fn former_vm(&self, id: VmId) -> Option<&VmRecord> {
        Some(&self.trash_entry(id.0)?.links.as_ref()?.former)
    }

    /// The deleted VM that still has a volume. No other VM has that volume.
    pub(crate) fn deleted_user(&self, volume: api::ids::VolumeId) -> Option<&VmRecord> {
        let user = self.sole_user(volume);
        self.vm(user.filter(|it| self.vms.is_trashed(it.0))?)
    }

    /// The entry of an object that can be restored.
    pub fn trash_entry(&self, id: Uuid) -> Option<&Entry> {
        self.trash.entries.get(&id)
    }

    /// All entries, with the IDs of their objects.
    pub fn trash_entries(&self) -> impl Iterator<Item = (Uuid, &Entry)> {
        self.trash.entries.iter().map(|(id, entry)| (*id, entry))
    }

    /// The users who have purged many objects within the last day.
    pub fn many_purges(&self, now: Millis) -> impl Iterator<Item = &Purges> {
        (self.trash.purges.iter()).filter(move |it| {
            it.count >= PURGES_MANY && now.0.abs_diff(it.since.0) < PURGES_KEPT_MS
        })
    }

    /// The periods that apply to a deletion or revert now.
    pub fn trash_settings(&self) -> TrashSettings {
        TrashSettings {
            available: self.has(Feature::Trash),
            retention_hours: (self.trash.retention_hours).unwrap_or(RETENTION_HOURS_DEFAULT),
            undo_hours: self.trash.undo_hours.unwrap_or(UNDO_HOURS_DEFAULT),
        }
    }

    /// A VM, unless it is in the trash.
    pub fn live_vm(&self, id: VmId) -> Option<&VmRecord> {
        self.vm(id).filter(|_| !self.vms.is_trashed(id.0))
    }

    /// The VMs outside the trash.
    pub fn live_vms(&self) -> impl DoubleEndedIterator<Item = &VmRecord> {
        self.vms.live()
    }

    /// The volumes outside the trash.
    pub fn live_volumes(&self) -> impl DoubleEndedIterator<Item = &VolumeRecord> {
        self.volumes.live()
    }

    /// The images outside the trash.
    pub fn live_images(&self) -> impl DoubleEndedIterator<Item = &ImageRecord> {
        self.images.live()
    }

    /// The templates outside the trash.
    pub fn live_templates(&self) -> impl DoubleEndedIterator<Item = &TemplateRecord> {
        self.templates.all.live()
    }

    /// The backups outside the trash.
    pub fn live_backups(&self) -> impl DoubleEndedIterator<Item = &BackupRecord> {
        self.backups.catalog.live()
    }
}
