//! Reads the layers and the size that a volume really has, and compares them with the state.
//!
//! A pool that was restored has other layers than the state records. Using the recorded chain would
//! then hide the newest data, and corrupt it with the first write.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use api::FaultCode;
use api::ids::{PoolId, VolumeId};
use api::units::Bytes;
use hostd_state::Fault;
use hostd_state::records::files::Files;
use hostd_sys::fault;
use vmm::disk::qcow2::Format;

use super::HostVolumes;
use super::pool::Wait;
use crate::Overlay;
use crate::driver::{self, Chains, DriverError, PoolDriver};

/// How much larger than its record an image may be copied. A VM process wrote its header.
const EXCESS_BYTES_MAX: u64 = 1 << 30;

/// A layer as its pool has it. The values are untrusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layer {
    /// Its number.
    pub number: u32,
    /// The layer that its header names as its backing file. After a merge, that one may be gone.
    pub on: Option<u32>,
    /// The size that a guest sees; 0 if the header is damaged. An image grows when a VM opens it.
    pub size_bytes: u64,
}

/// What the caller does with a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Reads or writes it, which an unknown side branch does not affect.
    Use,
    /// Like `Use`, but makes a clone or a layer of the recorded size.
    Derive,
    /// Copies its known layers, and then deletes all.
    Move,
}

/// How a pool differs from the state.
#[derive(Debug, thiserror::Error)]
enum Mismatch {
    #[error("its layer {0} is missing")]
    Missing(u32),
    #[error("its layer {0} is unknown, and may hold newer data")]
    Unknown(u32),
    #[error("it has {} instead of {}", Bytes(*found), Bytes(*recorded))]
    Size { found: u64, recorded: u64 },
}

impl Mismatch {
    fn fault(&self, volume: &dyn std::fmt::Display) -> Fault {
        let cause = format!("volume `{volume}` differs from the cluster's record: {self}");
        let next = "the data is untouched; power off the pool's VMs and run `lqx pool survey POOL`";
        fault(FaultCode::VolumeChanged, cause, next)
    }
}

/// The size and the backing layer in a qcow2 header.
fn read_header(image: &File) -> io::Result<(u64, Option<u32>)> {
    let mut header = [0; 512];
    match image.read_exact_at(&mut header, 0) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok((0, None)),
        read => read?,
    }
    if !header.starts_with(b"QFI\xfb") {
        return Ok((0, None));
    }
    let number = |bytes: &[u8]| bytes.iter().fold(0, |sum, it| (sum << 8) | u64::from(*it));
    let (start, count) = (number(&header[8..16]), number(&header[16..20]));
    let name = header.get(start as usize..start.saturating_add(count) as usize);
    let name = String::from_utf8_lossy(name.unwrap_or_default());
    let mut parts = name.split('.');
    let is_layer = parts
        .next()
        .is_some_and(|it| it.parse::<VolumeId>().is_ok());
    let on = parts.next().and_then(|it| it.parse().ok()).unwrap_or(0);
    Ok((number(&header[24..32]), is_layer.then_some(on)))
}

fn read_layer(chains: &dyn Chains, stored: VolumeId, number: u32) -> driver::Result<Option<Layer>> {
    let (size_bytes, on) = match chains.inspect_layer(stored, number)? {
        Some((file, Format::Qcow2)) => read_header(&file)?,
        Some((file, Format::Raw)) => (file.metadata()?.len(), None),
        None => return Ok(None),
    };
    let on = on.filter(|it| *it < number);
    Ok(Some(Layer {
        number,
        on,
        size_bytes,
    }))
}

/// Reads a volume's layers in ascending order, without a lock. `overlays` is the pool's listing.
pub(crate) fn read_layers(
    driver: &dyn PoolDriver,
    stored: VolumeId,
    overlays: &[Overlay],
) -> driver::Result<Vec<Layer>> {
    let Some(chains) = driver.chains() else {
        let (number, on, size_bytes) = (0, None, driver.size(stored)?);
        return Ok(vec![Layer {
            number,
            on,
            size_bytes,
        }]);
    };
    let its = overlays.iter().filter(|it| it.volume == stored);
    let numbers: std::collections::BTreeSet<u32> = its.map(|it| it.number).chain([0]).collect();
    let layers = numbers.into_iter().map(|it| read_layer(chains, stored, it));
    layers.filter_map(Result::transpose).collect()
}

/// The size that a complete copy of a disk needs, whose head is a qcow2 image.
pub(crate) fn size_to_copy(volume: VolumeId, head: &File, recorded: u64) -> Result<u64, Fault> {
    let (found, _) = read_header(head).map_err(DriverError::from)?;
    match found.saturating_sub(recorded) <= EXCESS_BYTES_MAX {
        true => Ok(found.max(recorded)),
        false => Err(Mismatch::Size { found, recorded }.fault(&volume)),
    }
}

/// Whether an unknown layer may lie on the head, or between two known layers.
fn is_in_chain(unknown: &Layer, found: &[Layer], files: &Files) -> bool {
    let may_lie_on = |upper: &Layer, lower: u32| match upper.on {
        Some(on) if found.iter().any(|it| it.number == on) => on == lower,
        // The named layer was merged into one with a lower number.
        on => lower < on.unwrap_or(upper.number),
    };
    let is_above = |it: &Layer| {
        let recorded = files.chain(it.number).get(1).copied();
        recorded.is_some_and(|on| on < unknown.number) && may_lie_on(it, unknown.number)
    };
    may_lie_on(unknown, files.head()) || found.iter().any(is_above)
}

impl HostVolumes {
    /// Fails with `volume_changed` if a volume's layers are not those that the state records.
    pub(crate) async fn check_layout(
        &self,
        volume: VolumeId,
        purpose: Purpose,
    ) -> Result<(), Fault> {
        // A host may have removed a layer, or finished a snapshot, since the pool was read.
        match self.compare_layout(volume, purpose).await {
            Err(fault) if fault.code == FaultCode::VolumeChanged => {
                self.compare_layout(volume, purpose).await
            }
            result => result,
        }
    }

    async fn compare_layout(&self, volume: VolumeId, purpose: Purpose) -> Result<(), Fault> {
        let volume = self.places.volume_of(volume);
        if !self.pool_of(volume)?.has_chains() {
            return Ok(());
        }
        let (pool, stored) = (self.places.of_volume(volume), self.stored(volume));
        let read = self.pool(pool)?.call(stored, Wait::Briefly, move |driver| {
            let overlays = driver.chains().map(Chains::list_layers).transpose()?;
            read_layers(driver, stored, &overlays.unwrap_or_default())
        });
        let layers = read.await?;
        let has_images = self.layered_pool(pool).is_some();
        let mismatch = self.places.query(|state| {
            let record = state.volume(volume)?;
            let (files, recorded) = (&record.files, record.size.bytes()?);
            let missing = files
                .all()
                .find(|n| layers.iter().all(|it| it.number != *n));
            let unknown = layers.iter().find(|it| {
                !state.knows_layer(record, it.number)
                    && (purpose == Purpose::Move || is_in_chain(it, &layers, files))
            });
            // An image grows when a VM opens it, but a raw layer 0 has grown before its record.
            let is_raw = !has_images && record.linked_to().is_none();
            let known = layers
                .iter()
                .filter(|it| files.all().any(|n| n == it.number));
            let short = (known.map(|it| it.size_bytes).max())
                .filter(|it| is_raw && it.div_ceil(driver::MIB) < record.size.0);
            let sizes = layers.iter().filter(|it| !files.is_over(it.number));
            let most = record.growing_to.unwrap_or(record.size).bytes()?;
            let long = (sizes.map(|it| it.size_bytes).max())
                .filter(|it| purpose == Purpose::Derive && *it > most);
            let mismatch = (missing.map(Mismatch::Missing))
                .or(unknown.map(|it| Mismatch::Unknown(it.number)))
                .or((short.or(long)).map(|found| Mismatch::Size { found, recorded }));
            Some(mismatch?.fault(&record.name))
        });
        mismatch.map_or(Ok(()), Err)
    }

    /// Checks the source of a move, and returns the size that a copy of its images needs.
    pub(super) async fn size_to_move(
        &self,
        files: &super::transfer::VolumeFiles,
        from: Option<PoolId>,
    ) -> Result<u64, Fault> {
        let (stored, recorded) = (files.volume, files.size_bytes);
        self.check_layout(stored, Purpose::Move).await?;
        let head = files.chain.first().copied().unwrap_or(0);
        let size = self.pool(from)?.call(stored, Wait::Briefly, move |driver| {
            let head = driver.chains().map(|it| it.inspect_layer(stored, head));
            Ok(match head.transpose()?.flatten() {
                Some((image, Format::Qcow2)) => size_to_copy(stored, &image, recorded),
                _ => Ok(recorded),
            })
        });
        size.await?
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::file::overlays::tests::{Pool, SIZE};

    #[tokio::test]
    async fn headers_give_the_links_and_the_virtual_sizes() {
        for pool in [Pool::new().await, Pool::linked().await] {
            for (number, on) in [(1, 0), (2, 1), (3, 0)] {
                let created = pool
                    .host
                    .create_overlay(pool.overlay(number), on, 2 * SIZE, false);
                created.await.unwrap();
            }
            std::fs::write(pool.files.overlay_path(pool.overlay(4)), "QFI").unwrap();
            let overlays = pool.files.list_layers().unwrap();
            let layers = read_layers(&pool.files, pool.volume, &overlays).unwrap();
            let found = Vec::from_iter(layers.iter().map(|it| (it.on, it.size_bytes / SIZE)));
            assert_eq!(
                found,
                [
                    (None, 1),
                    (Some(0), 2),
                    (Some(1), 2),
                    (Some(0), 2),
                    (None, 0)
                ]
            );
        }
    }

    #[test]
    fn only_a_side_branch_is_outside_the_chain() {
        // The state has layer 3 on layer 0.
        let files = json!({"head": 3, "last": 9, "overlays": [{"file": 3, "on": 0}]});
        let files: Files = from_value(files).unwrap();
        let layer = |number, on| Layer {
            number,
            on,
            size_bytes: SIZE,
        };
        for (below_head, unknown, expected) in [
            (0, layer(1, Some(0)), false),
            (0, layer(4, Some(0)), false),
            (0, layer(4, Some(3)), true),
            (0, layer(5, Some(4)), true),
            (0, layer(4, None), true),
            (1, layer(1, Some(0)), true),
            (2, layer(1, Some(0)), true),
        ] {
            let found = [layer(0, None), layer(3, Some(below_head)), unknown];
            assert_eq!(is_in_chain(&unknown, &found, &files), expected, "{found:?}");
        }
    }
}
