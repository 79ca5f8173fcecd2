//! Lists what a storage holds for the [survey](hostd_state::jobs::survey), and deletes unknown data.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use api::ids::{ImageId, VmId, VolumeId};
use api::units::Mib;
use futures_util::future::join_all;
use hostd_state::Fault;
use hostd_state::records::space::Storage;
use hostd_state::records::survey::{Data, Deletion, FoundState, FoundVolume, Listing};
use hostd_state::transitions::pools::datastore::RecoveredVolume;
use vmm::disk::qcow2::Format;

use super::HostVolumes;
use super::layout::read_layers;
use super::pool::{Pool, Wait};
use crate::driver::{self, DriverError, MIB, Object, PoolDriver};
use crate::file::FileVolumes;
use crate::{Overlay, passes};

/// How many volumes are read at a time.
const READS_MAX: usize = 8;
/// Limits what hostile storage can add to the replicated state.
const ENTRIES_MAX: usize = 50_000;
const LAYERS_MAX: usize = 256;

/// What is read once for a whole pool.
struct Index {
    objects: Vec<Object>,
    overlays: Vec<Overlay>,
    tags: Option<Vec<RecoveredVolume>>,
}

fn read_index(driver: &dyn PoolDriver) -> driver::Result<Index> {
    let overlays = driver
        .chains()
        .map(driver::Chains::list_layers)
        .transpose()?;
    let (objects, overlays) = (driver.list()?, overlays.unwrap_or_default());
    if objects.len() + overlays.len() > ENTRIES_MAX {
        let cause = format!("the storage has more than {ENTRIES_MAX} volumes and layers");
        return Err(DriverError::Unusable(cause));
    }
    let tags = match driver.datastore() {
        Some(datastore) => Some(datastore.tagged_volumes()?),
        None => None,
    };
    Ok(Index {
        objects,
        overlays,
        tags,
    })
}

fn read_volume(
    driver: &dyn PoolDriver,
    stored: VolumeId,
    index: &Index,
) -> driver::Result<FoundVolume> {
    let damaged = |what: &str| DriverError::Unusable(format!("{what} missing or damaged"));
    let layers = read_layers(driver, stored, &index.overlays)?;
    let mut found = FoundVolume::new(stored);
    let mut size_bytes = 0;
    for layer in &layers {
        let is_valid = layer.size_bytes > 0 && layer.on.is_some() == (layer.number > 0);
        if !is_valid || found.layers.len() >= LAYERS_MAX {
            return Err(damaged(&format!("the header of layer {} is", layer.number)));
        }
        found.layers.extend(layer.on.map(|on| (layer.number, on)));
        size_bytes = layer.size_bytes.max(size_bytes);
    }
    if let Some(tags) = &index.tags {
        let tags = tags.iter().find(|it| it.volume == stored);
        let tags = tags.ok_or_else(|| damaged("its tags are"))?;
        // Tags follow the state with a delay, so they may predate a newer layer.
        found.head = tags
            .chain
            .first()
            .copied()
            .filter(|it| *it == tags.last_layer);
        (found.base, found.is_incomplete) = (tags.base, tags.is_incomplete);
        size_bytes = tags.size_bytes.max(size_bytes);
    } else if let Some(chains) = driver.chains()
        && let Some((_, Format::Qcow2)) = chains.inspect_layer(stored, 0)?
    {
        found.base = Some(ImageId(stored.0));
    }
    found.size = Mib(size_bytes / MIB);
    (found.key, found.mark) = (driver.key_label(stored)?, driver.move_mark(stored)?);
    Ok(found)
}

/// The VMs with files in a folder, which names each file after its VM.
fn read_states(files: &FileVolumes) -> driver::Result<Listing> {
    let mut listing = Listing::default();
    let mut sizes = BTreeMap::<VmId, u64>::new();
    for entry in
        fs::read_dir(files.firmware.folder())?.chain(fs::read_dir(files.suspended.folder())?)
    {
        let entry = entry?;
        let name = entry.file_name();
        if let Some((vm, kind)) = name.to_str().and_then(|it| it.split_once('.'))
            && !["key", "map", "tmp"].iter().any(|it| kind.ends_with(it))
            && let (Ok(vm), Ok(metadata)) = (vm.parse(), entry.metadata())
        {
            let size = sizes.entry(vm).or_default();
            *size = size.saturating_add(metadata.len());
            if let Ok(epoch) = kind.parse() {
                let size_bytes = Some(metadata.len());
                listing.memory.push(FoundState {
                    vm,
                    epoch,
                    size_bytes,
                });
            }
        }
    }
    if sizes.len().max(listing.memory.len()) > ENTRIES_MAX {
        let cause = format!("the storage has the state of more than {ENTRIES_MAX} VMs");
        return Err(DriverError::Unusable(cause));
    }
    let state = |(vm, size)| FoundState {
        vm,
        epoch: 0,
        size_bytes: Some(size),
    };
    listing.states = sizes.into_iter().map(state).collect();
    Ok(listing)
}

impl HostVolumes {
    /// Reads what the survey needs to know about a storage.
    pub async fn list_contents(&self, storage: Storage) -> Result<Listing, Fault> {
        let (pool, mut listing) = (storage.pool(), Listing::default());
        // A LUN of an iSCSI pool does not carry its volume's ID.
        if !self.keeps_labels(pool) {
            return Ok(listing);
        }
        let index = Arc::new(match self.pool(pool)? {
            Pool::Devices(devices) => devices.call_pool(read_index).await?,
            Pool::Folder(store) => {
                listing = store.ask(|files| Ok(read_states(&files)?)).await?;
                store.ask(|files| Ok(read_index(&files)?)).await?
            }
        });
        let mut wanted = Vec::new();
        for object in &index.objects {
            match *object {
                Object::VmState(vm, epoch) => listing.states.push(FoundState {
                    vm,
                    epoch,
                    size_bytes: None,
                }),
                Object::Volume(id) => wanted.extend(self.places.query(|state| {
                    let is_scratch = super::clones::is_scratch(id) && state.volume(id).is_none();
                    (!is_scratch && state.needs_reading(storage, id)).then_some(id)
                })),
            }
        }
        for some in wanted.chunks(READS_MAX) {
            let mut reads = Vec::new();
            for &id in some {
                let index = index.clone();
                reads.push(
                    self.pool(pool)?
                        .call(id, Wait::Briefly, move |it| read_volume(it, id, &index)),
                );
            }
            let results = join_all(reads).await;
            for (id, result) in some.iter().zip(results) {
                listing.volumes.push(match result {
                    Ok(found) => found,
                    Err(fault) if passes(&fault) => return Err(fault),
                    Err(fault) => FoundVolume {
                        problem: Some(fault.cause),
                        ..FoundVolume::new(*id)
                    },
                });
            }
        }
        if let Some(pool) = pool.filter(|_| !wanted.is_empty()) {
            let definitions = match self.definitions(pool, Some(wanted)).await {
                Err(fault) if passes(&fault) => return Err(fault),
                // The survey reports each snapshot that it cannot confirm without them.
                read => read.unwrap_or_default(),
            };
            for stored in definitions.values().flatten() {
                let found = self.places.query(|it| Some(it.stored_snapshots(stored)));
                listing.snapshots.extend(found.unwrap_or_default());
            }
        }
        Ok(listing)
    }

    /// Deletes unknown data, if the replicated state still has the request after the wait for the
    /// pool. Data that is open or locked stays.
    pub async fn delete_unknown(&self, deletion: Deletion) -> Result<(), Fault> {
        let (id, object) = match deletion.data {
            Data::Volume(id) => (id, Object::Volume(id)),
            Data::State(vm, epoch) => (VolumeId(vm.0), Object::VmState(vm, epoch)),
            Data::Layer(..) | Data::Memory(..) => {
                return Err(DriverError::Unsupported("this deletion").into());
            }
        };
        let (places, host) = (self.places.clone(), self.place.host);
        let pool = self.pool(deletion.storage.pool())?;
        let deleted = pool.call(id, Wait::WhileHealthy, move |driver| {
            let is_due =
                |state: &hostd_state::State| Some(state.data_to_delete(host).contains(&deletion));
            match places.has_lease() && places.query(is_due) == Some(true) {
                true => driver.delete(object),
                false => Err(DriverError::NotOwner(object)),
            }
        });
        deleted.await
    }
}
