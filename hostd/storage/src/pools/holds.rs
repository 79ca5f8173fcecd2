//! The evidence on storage for which a volume is [held](hostd_state::transitions::volumes::held).
//!
//! A LUN of an iSCSI pool has no room for a key label or a mark, so its contents are the evidence.
//! With a wrong key, with none for ciphertext or with one for plaintext, every written sector reads
//! as random bytes. A partition table or a superblock never does.

use api::FaultCode;
use api::ids::{PoolId, VolumeId};
use api::pools::{PoolPhase, Reach};
use hostd_state::Fault;
use hostd_state::records::volumes::moves::MoveMark;
use hostd_sys::fault;

use super::HostVolumes;
use super::block_pool::on_thread;
use super::pool::Wait;
use crate::driver::{MIB, Object};
use crate::export::Disk;

const SECTOR_BYTES: usize = 512;
/// A random sector has 221 different byte values, with a standard deviation below 5.
const RANDOM_VALUES_MIN: usize = 176;

/// What a guest would read. A disk is the greatest of its sectors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Contents {
    Blank,
    Random,
    Structured,
}

impl HostVolumes {
    /// Durably sets or removes the mark on the copy `stored` in `pool`.
    pub async fn set_move_mark(
        &self,
        pool: PoolId,
        stored: VolumeId,
        mark: Option<MoveMark>,
    ) -> Result<(), Fault> {
        // An abandoned call could otherwise undo a later one.
        let replaced = self
            .pool(Some(pool))?
            .call(stored, Wait::Indefinitely, move |driver| {
                match mark.is_some() || driver.move_mark(stored)?.is_some() {
                    true => driver.set_move_mark(stored, mark.as_ref()),
                    false => Ok(()),
                }
            });
        replaced.await
    }

    /// Why an unseen volume must be [held](hostd_state::transitions::volumes::held), if it must.
    /// Only reads.
    pub async fn find_hold(&self, volume: VolumeId) -> Result<Option<Fault>, Fault> {
        if !self.keeps_labels(self.places.of_volume(volume)) {
            return self.check_recovered_lun(volume).await;
        }
        let (pool, stored) = (self.pool_of(volume)?, self.stored(volume));
        let mark = pool.call(stored, Wait::WhileHealthy, move |it| it.move_mark(stored));
        Ok(mark.await?.map(|it| it.fault()))
    }

    async fn check_recovered_lun(&self, volume: VolumeId) -> Result<Option<Fault>, Fault> {
        match self.sample(volume).await {
            // A VM of the surviving host has used the LUN throughout.
            Err(fault) if fault.code == FaultCode::VolumeInUse => Ok(None),
            Err(fault) => Err(fault),
            Ok(Contents::Random) => Ok(Some(unreadable())),
            Ok(Contents::Structured) => self.find_other_copy(volume).await,
            Ok(Contents::Blank) => Ok(Some(fault(
                FaultCode::VolumeUnconfirmed,
                "the LUN is blank, so the former cluster may have moved or deleted the volume",
                "if the volume was never formatted, run `lqx volume accept`",
            ))),
        }
    }

    /// Looks for the destination of a move in the shared pools that list their own contents.
    async fn find_other_copy(&self, volume: VolumeId) -> Result<Option<Fault>, Fault> {
        let (host, stored) = (self.place.host, self.stored(volume));
        let pools = self.places.query(|state| {
            let shared = state
                .pools()
                .filter(|it| it.kind.properties().reach == Reach::AllHosts);
            Some(Vec::from_iter(shared.map(|it| {
                let mark = MoveMark::new(state, Some(it.id), host);
                (it.id, it.name.clone(), it.phase_on(host), mark)
            })))
        });
        for (pool, name, phase, mark) in pools.unwrap_or_default() {
            if phase == PoolPhase::Deleting || !self.keeps_labels(Some(pool)) {
                continue;
            }
            if phase == PoolPhase::Failed {
                let cause = format!("pool `{name}` is unavailable, and may have a newer copy");
                let next = "unless the volume was moved there, run `lqx volume accept`";
                return Ok(Some(fault(FaultCode::VolumeUnconfirmed, cause, next)));
            }
            let has_copy = self
                .pool(Some(pool))?
                .call(stored, Wait::WhileHealthy, move |it| {
                    // A marked copy is the source of a move, and thus older.
                    Ok(it.list()?.contains(&Object::Volume(stored))
                        && it.move_mark(stored)?.is_none())
                });
            if has_copy.await? {
                return Ok(Some(mark.fault()));
            }
        }
        Ok(None)
    }

    /// Fails if a new volume is an imported LUN that seems to need another key.
    pub(super) async fn check_imported_lun(&self, volume: VolumeId) -> Result<(), Fault> {
        let is_imported = self.places.query(|state| {
            let mut luns = state.pool(state.volume(volume)?.pool?)?.luns.iter();
            Some(luns.any(|it| it.volume == volume && it.imported))
        });
        match is_imported == Some(true) && self.sample(volume).await? == Contents::Random {
            true => Err(unreadable()),
            false => Ok(()),
        }
    }

    /// Reads the first and the last MiB of a LUN with the key that the state has for it.
    async fn sample(&self, volume: VolumeId) -> Result<Contents, Fault> {
        let size = self
            .places
            .query(|state| state.volume(volume)?.size.bytes());
        let size = size.ok_or_else(super::stored_ids::moved)?;
        let mut disk = Disk::open(self, &self.own.converter, (volume, size), &[0], None).await?;
        on_thread(move || {
            let (mut found, mut bytes) = (Contents::Blank, vec![0; MIB as usize]);
            for offset in [0, size.saturating_sub(MIB)] {
                disk.read(offset, &mut bytes)
                    .map_err(std::io::Error::other)?;
                found = bytes
                    .chunks(SECTOR_BYTES)
                    .map(classify)
                    .fold(found, Ord::max);
            }
            Ok(found)
        })
        .await
    }
}

fn classify(sector: &[u8]) -> Contents {
    let mut occurs = [false; 256];
    for byte in sector {
        occurs[usize::from(*byte)] = true;
    }
    match occurs.iter().filter(|it| **it).count() {
        1 if occurs[0] => Contents::Blank,
        RANDOM_VALUES_MIN.. => Contents::Random,
        _ => Contents::Structured,
    }
}

fn unreadable() -> Fault {
    fault(
        FaultCode::VolumeUnconfirmed,
        "the LUN reads as random data, so the cluster may have the wrong key for it, or none",
        "delete the volume, which keeps the data, and import the LUN with the label that the newest \
         key file has for it, if any; if the guest wrote such data, run `lqx volume accept`",
    )
}
