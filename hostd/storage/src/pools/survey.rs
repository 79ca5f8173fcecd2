//! Measures a pool and its volumes, and applies a file pool's overcommit limit.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use api::ids::{PoolId, VmId, VolumeId};
use api::space::OVERCOMMIT_PERCENT_MIN;
use hostd_state::records::space::Measurement;
use hostd_state::{Fault, State};

use super::pool::Pool;
use super::{HostVolumes, Store};
use crate::driver::Object;
use crate::error::{StorageError, at};
use crate::file::{FileVolumes, blocking};
use crate::space::{self, Space};
use crate::vm_state::firmware::write_or_remove;

/// Enough for 100,000 files at 5 ms. A server that stops responding ends the wait in seconds.
const SCAN_LIMIT: Duration = Duration::from_secs(1200);

/// What a pool holds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Survey {
    /// The space that each volume and its snapshots take, as far as the pool can tell.
    pub used: BTreeMap<VolumeId, u64>,
    /// The part of `used` that is in overlay files.
    pub overlays: BTreeMap<VolumeId, u64>,
    space: Option<Space>,
    /// The length of each volume's raw file, also while that file is being filled.
    reserved: BTreeMap<VolumeId, u64>,
}

impl Survey {
    /// The measurement of a file pool. The files of volumes that are not `counted` by the
    /// replicated state are reported as foreign files.
    pub fn measurement(&self, counted: impl Fn(VolumeId) -> bool) -> Option<Measurement> {
        let space = self.space?;
        let reserved = self.reserved.iter().filter(|(id, _)| counted(**id));
        let taken = space.size_bytes.saturating_sub(space.free_bytes) + space.promised_bytes;
        Some(Measurement {
            total_bytes: space.size_bytes,
            free_bytes: space.free_bytes,
            other_bytes: taken.saturating_sub(reserved.map(|(_, bytes)| bytes).sum()),
            reserve_bytes: space.reserve_bytes(),
        })
    }

    /// Replaces stored IDs with volume IDs. A second copy in the volume's own pool is part of its
    /// reservation during a move, and a foreign file otherwise.
    fn by_volume(&self, state: &State) -> Self {
        let (mut used, mut reserved) = (BTreeMap::new(), BTreeMap::<VolumeId, u64>::new());
        let mut overlays = BTreeMap::new();
        for (&stored, &bytes) in &self.used {
            let volume = state.volume_of_stored(stored);
            if state.stored_id(volume) == stored {
                used.insert(volume, bytes);
                overlays.insert(volume, self.overlays.get(&stored).copied().unwrap_or(0));
            }
        }
        for (&stored, &bytes) in &self.reserved {
            let volume = state.volume_of_stored(stored);
            if state.stored_id(volume) == stored || state.move_changes_key(volume) {
                *reserved.entry(volume).or_default() += bytes;
            }
        }
        Self {
            used,
            overlays,
            space: self.space,
            reserved,
        }
    }
}

impl FileVolumes {
    fn survey(&self) -> Result<Survey, StorageError> {
        let mut survey = Survey {
            space: Some(Space::of(&self.volumes).map_err(at("inspect", &self.volumes))?),
            ..Survey::default()
        };
        let folder = &self.volumes;
        for entry in fs::read_dir(folder).map_err(at("read", folder))? {
            let entry = entry.map_err(at("read", folder))?;
            let name = entry.file_name();
            let parts = name.to_str().and_then(|name| name.split_once('.'));
            let file = parts.and_then(|(id, rest)| Some((id.parse::<VolumeId>().ok()?, rest)));
            let (Some((volume, rest)), Ok(metadata)) = (file, entry.metadata()) else {
                continue;
            };
            if rest == "raw" || rest.ends_with("qcow2") {
                *survey.used.entry(volume).or_default() += metadata.blocks() * 512;
            }
            if rest.ends_with(".qcow2") {
                *survey.overlays.entry(volume).or_default() += metadata.blocks() * 512;
            }
            if rest == "raw" || rest.ends_with(".tmp") {
                *survey.reserved.entry(volume).or_default() += metadata.len();
            }
        }
        Ok(survey)
    }

    fn firmware_states(&self) -> Result<BTreeMap<VmId, u64>, StorageError> {
        let (folder, mut found) = (self.firmware.folder(), BTreeMap::new());
        for entry in fs::read_dir(folder).map_err(at("read", folder))? {
            let name = entry.map_err(at("read", folder))?.file_name();
            let parts = name.to_str().and_then(|name| name.split_once('.'));
            if let Some((id, "vars" | "secure" | "tpm")) = parts
                && let Ok(vm) = id.parse()
            {
                found.insert(vm, 0);
            }
        }
        Ok(found)
    }

    fn store_overcommit(&self, percent: u32) -> Result<(), StorageError> {
        if space::overcommit_percent(&self.volumes) == percent {
            return Ok(());
        }
        let text = (percent != OVERCOMMIT_PERCENT_MIN).then(|| format!("{percent}\n"));
        let path = self.volumes.join(space::OVERCOMMIT_FILE);
        write_or_remove(&path, text.as_ref().map(String::as_bytes))
    }
}

/// Runs work that grows with the number of files, so that its duration does not indicate an outage.
pub(super) async fn scan<R: Send + 'static>(
    store: Store,
    work: impl FnOnce(&FileVolumes) -> Result<R, StorageError> + Send + 'static,
) -> Result<R, Fault> {
    match store {
        Store::Own(files) => blocking(move || work(&files)).await,
        Store::Shared(pool) => {
            pool.ask_within(SCAN_LIMIT, |files| blocking(move || work(&files)))
                .await
        }
    }
}

async fn briefly<R: Send + 'static>(
    store: Store,
    work: impl FnOnce(&FileVolumes) -> Result<R, StorageError> + Send + 'static,
) -> Result<R, Fault> {
    match store {
        Store::Own(files) => blocking(move || work(&files)).await,
        Store::Shared(pool) => pool.ask(|files| blocking(move || work(&files))).await,
    }
}

impl HostVolumes {
    /// Measures a pool, or with `None` local storage.
    pub async fn survey(&self, pool: Option<PoolId>) -> Result<Survey, Fault> {
        let survey = match self.pool(pool)? {
            Pool::Folder(store) => scan(store, FileVolumes::survey).await?,
            Pool::Devices(devices) => {
                let used = devices.call_pool(|driver| driver.volume_usage()).await?;
                Survey {
                    used: used.into_iter().collect(),
                    ..Survey::default()
                }
            }
        };
        let translated = self.places.query(|state| Some(survey.by_volume(state)));
        Ok(translated.unwrap_or(survey))
    }

    /// The VMs with UEFI variables or TPM state in a pool, each with the epoch of its oldest state
    /// volume, or 0.
    pub async fn firmware_states(
        &self,
        pool: Option<PoolId>,
    ) -> Result<BTreeMap<VmId, u64>, Fault> {
        let devices = match self.pool(pool)? {
            Pool::Folder(store) => return briefly(store, FileVolumes::firmware_states).await,
            Pool::Devices(devices) => devices,
        };
        let mut found = BTreeMap::new();
        for object in devices.call_pool(|driver| driver.list()).await? {
            if let Object::VmState(vm, epoch) = object {
                let oldest = found.entry(vm).or_insert(epoch);
                *oldest = epoch.min(*oldest);
            }
        }
        Ok(found)
    }

    /// Lets the volumes of a file pool add up to this percentage of its size. Idempotent.
    pub async fn set_overcommit(&self, pool: Option<PoolId>, percent: u32) -> Result<(), Fault> {
        match self.pool(pool)? {
            Pool::Folder(store) => {
                briefly(store, move |files| files.store_overcommit(percent)).await
            }
            // Only the state machine limits such a pool.
            Pool::Devices(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use api::FaultCode;
    use api::units::Percent;

    use crate::file::overlays::tests::{Pool, SIZE};
    use crate::{Progress, VolumePlan};

    use super::*;

    #[tokio::test]
    async fn a_volume_uses_what_it_and_its_snapshots_hold_and_reserves_its_size() {
        let pool = Pool::new().await;
        let before = pool.files.survey().unwrap().used[&pool.volume];
        assert!((1..SIZE / 4).contains(&before), "{before}");
        let overlay = pool.host.create_overlay(pool.overlay(1), 0, SIZE, false);
        overlay.await.unwrap();
        pool.write(&[1, 0], 4000, 7);
        let survey = pool.files.survey().unwrap();
        assert!(survey.used[&pool.volume] > before);
        let in_overlay = survey.used[&pool.volume] - before;
        assert_eq!(survey.overlays[&pool.volume], in_overlay);
        let other = |counted: bool| survey.measurement(|_| counted).unwrap().other_bytes;
        assert_eq!(other(false) - other(true), SIZE);
    }

    #[tokio::test]
    async fn only_an_overcommit_limit_admits_a_volume_larger_than_the_pool() {
        let pool = Pool::new().await;
        let size = pool.files.space().unwrap().size_bytes;
        let create = || {
            let plan = VolumePlan::empty(VolumeId::mint(), size);
            pool.host.create(plan, Progress::new(Percent(0)))
        };
        let full = create().await.unwrap_err();
        assert_eq!(full.code, FaultCode::NoSpace);
        assert!(full.cause.contains("iB is required"), "{}", full.cause);
        pool.files.store_overcommit(200).unwrap();
        create().await.unwrap();
        assert_eq!(create().await.unwrap_err().code, FaultCode::NoSpace);
        // Snapshots and uploads still find the free space of the overcommitted pool.
        assert!(pool.files.space().unwrap().left() > 0);
        pool.files.store_overcommit(100).unwrap();
        assert_eq!(pool.files.space().unwrap().left(), 0);
    }
}
