//! What hosts have found in storage during a survey.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{ImageId, VmId, VolumeId};
use api::survey::Finding;
use api::units::{Mib, Millis};
use serde::{Deserialize, Serialize};

use crate::records::State;
use crate::records::encryption::KeyLabel;
use crate::records::files::Files;
use crate::records::space::Storage;
use crate::records::volumes::moves::MoveMark;

/// A copy of a volume as storage holds it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct FoundVolume {
    /// Its stored ID.
    pub stored: VolumeId,
    /// The size that a guest sees.
    pub size: Mib,
    /// Its overlays in ascending order, each with the backing layer that its header names.
    pub layers: Vec<(u32, u32)>,
    /// The active layer, if the pool records it.
    pub head: Option<u32>,
    /// The image of a linked clone. An NFS pool names the base after the volume instead.
    pub base: Option<ImageId>,
    /// The label of its key.
    pub key: Option<KeyLabel>,
    /// The mark of a move.
    pub mark: Option<MoveMark>,
    /// The pool records that the copy was still being filled.
    pub is_incomplete: bool,
    /// Why the copy could not be read.
    pub problem: Option<String>,
}

impl FoundVolume {
    /// A copy of which nothing has been read.
    pub fn new(stored: VolumeId) -> Self {
        Self {
            stored,
            size: Mib(0),
            layers: Vec::new(),
            head: None,
            base: None,
            key: None,
            mark: None,
            is_incomplete: false,
            problem: None,
        }
    }
}

/// The UEFI variables, TPM state and saved memory of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct FoundState {
    /// The VM.
    pub vm: VmId,
    /// The epoch of the state volume, or 0 in a folder.
    pub epoch: u64,
    /// The length of the files in a folder.
    pub size_bytes: Option<u64>,
}

/// What one storage holds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Listing {
    /// The cluster's revision before the listing.
    pub since: u64,
    /// The copies for which [`State::needs_reading`] holds.
    pub volumes: Vec<FoundVolume>,
    /// The states of all VMs.
    pub states: Vec<FoundState>,
    /// The saved memory in a folder, with its generation as the epoch.
    pub memory: Vec<FoundState>,
    /// From the definitions that are stored with `volumes`.
    pub snapshots: Vec<StoredSnapshots>,
    /// Why the storage could not be listed.
    pub problem: Option<String>,
}

/// Stored data that an administrator can delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Data {
    /// The copy with this stored ID.
    Volume(VolumeId),
    /// The top layer of an unused branch, which [`crate::transitions::intents`] removes.
    Layer(VolumeId, u32),
    /// A VM's state of one epoch.
    State(VmId, u64),
    /// The saved memory of one generation, which [`crate::transitions::intents`] removes.
    Memory(VmId, u64),
}

/// An administrator's request to delete unknown data. It serves for one attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    /// The revision of the request.
    pub request: u64,
    /// Where the data is.
    pub storage: Storage,
    /// What to delete.
    pub data: Data,
    /// Why the attempt has failed.
    pub(crate) problem: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Tables {
    /// A listing that began before this revision is out of date.
    pub(crate) since: u64,
    pub(crate) listings: Vec<(Storage, Listing)>,
    /// How much storage was unlisted at the last full comparison, and whether hosts were at work.
    pub(crate) progress: Option<(usize, bool)>,
    /// The volumes that have not been found yet.
    pub(crate) volumes: BTreeSet<VolumeId>,
    /// The VMs whose state has not been found yet, with their count of reverts and restores.
    pub(crate) vms: BTreeMap<VmId, u32>,
    /// The volumes of lost hosts, whose records stay until every pool has been searched.
    pub(crate) stranded: BTreeSet<VolumeId>,
    pub(crate) deletions: Vec<Deletion>,
    pub(crate) changes: Vec<Finding>,
}

/// The snapshots of one disk, according to a stored definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct StoredSnapshots {
    pub(crate) volume: VolumeId,
    #[cfg_attr(test, schema(value_type = Object))]
    pub(crate) files: Files,
    /// The number, date and layer of each snapshot.
    #[cfg_attr(test, schema(value_type = Vec<Vec<u64>>))]
    pub(crate) taken: Vec<(u32, Millis, u32)>,
}

impl State {
    /// Why the last attempt to list a storage has failed.
    pub fn listing_problem(&self, storage: Storage) -> Option<&String> {
        let mut all = self.survey.listings.iter();
        let (_, last) = all.find(|it| it.0 == storage && it.1.since >= self.survey.since)?;
        last.problem.as_ref()
    }
}
