//! Pool measurements, and the assignment of an iSCSI target's LUNs to volumes.

use api::ids::{HostId, PoolId, TaskId, VolumeId};
use api::names::Ref;
use api::pools::{Allocation, Lun, LunImport, PoolFeature, PoolStatus};
use api::units::Mib;
use api::volumes::VolumeCreate;

use crate::records::pools::LunBinding;
use crate::records::space::Storage;
use crate::records::{Outcome, PoolRecord, Refused, State, VolumeRecord};
use crate::transitions::{Step, everywhere, volumes};

/// Which LUN a volume needs.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LunChoice {
    AtLeast(Mib),
    Exactly(Mib),
    Import(u32),
}

impl State {
    /// Refuses to grow a volume to any size but that of its LUN.
    pub(crate) fn lun_has_size(&self, volume: &VolumeRecord, size: Mib) -> Result<(), Refused> {
        let mut luns = volume
            .pool
            .and_then(|id| self.pool(id))
            .into_iter()
            .flat_map(luns);
        if luns.any(|lun| lun.volume == Some(volume.id) && size_of(lun) == size) {
            return Ok(());
        }
        self.pool_supports(volume.pool, PoolFeature::Grow)
    }
}

fn luns(pool: &PoolRecord) -> impl Iterator<Item = &Lun> {
    pool.status.iter().flat_map(|status| &status.luns)
}

fn size_of(lun: &Lun) -> Mib {
    Mib(lun.size_bytes >> 20)
}

/// For an iSCSI pool, returns the pool's record with a LUN bound to `volume`, and the LUN's size.
pub(crate) fn bind(
    state: &State,
    pool: Option<PoolId>,
    volume: VolumeId,
    choice: LunChoice,
) -> Result<Option<(PoolRecord, Mib)>, Refused> {
    let pool = pool.and_then(|id| state.pool(id));
    let Some(pool) = pool.filter(|it| it.kind.properties().allocation == Allocation::WholeLuns)
    else {
        return Ok(None);
    };
    let bound: Vec<_> = state
        .pools()
        .flat_map(|it| state.lun_bindings(it))
        .map(|it| &it.wwid)
        .collect();
    let candidates = luns(pool)
        .filter(|lun| !bound.contains(&&lun.wwid))
        .filter(|lun| !state.pools().any(|it| it.has_shared_lun(&lun.wwid)))
        .filter(|lun| match choice {
            LunChoice::AtLeast(size) => lun.blank && size_of(lun) >= size,
            LunChoice::Exactly(size) => lun.blank && size.bytes() == Some(lun.size_bytes),
            LunChoice::Import(number) => lun.number == number,
        });
    let lun = candidates
        .min_by_key(|lun| (lun.size_bytes, lun.number))
        .ok_or_else(|| {
            let what = match choice {
                LunChoice::AtLeast(size) => format!("blank LUN of at least {size}"),
                LunChoice::Exactly(size) => format!("blank LUN of exactly {size}"),
                LunChoice::Import(number) => format!("unused LUN {number}"),
            };
            let trash = state.trash_note(Storage::Pool(pool.id));
            Refused::exhausted(
                format!("pool `{}` has no {what}{trash}", pool.name),
                "list the LUNs with `lqx pool show`, and add one on the target if necessary",
            )
        })?;
    let binding = LunBinding {
        volume,
        wwid: lun.wwid.clone(),
        imported: matches!(choice, LunChoice::Import(_)),
        reservations: lun.reservations,
    };
    let mut record = pool.clone();
    record.luns = state.lun_bindings(pool).cloned().chain([binding]).collect();
    mark_bound(&mut record);
    Ok(Some((record, size_of(lun))))
}

/// A bound LUN is never blank, so it is reused only after a measurement that follows its release.
fn mark_bound(pool: &mut PoolRecord) {
    for lun in pool.status.iter_mut().flat_map(|status| &mut status.luns) {
        lun.volume = pool
            .luns
            .iter()
            .find(|it| it.wwid == lun.wwid)
            .map(|it| it.volume);
        lun.blank &= lun.volume.is_none();
    }
}

pub(crate) fn measured(
    step: &mut Step<'_>,
    id: PoolId,
    status: &PoolStatus,
) -> Result<Outcome, Refused> {
    let mut pool: PoolRecord = everywhere::get(step, id.0)?;
    pool.luns = step.state.lun_bindings(&pool).cloned().collect();
    pool.status = Some(status.clone());
    mark_bound(&mut pool);
    if step.state.pool(id) != Some(&pool) {
        step.put_pool(pool);
        crate::transitions::space::record_trend(step, Storage::Pool(id));
    }
    Ok(Outcome::object(id.0))
}

pub(crate) fn import(
    step: &mut Step<'_>,
    pool: PoolId,
    volume: VolumeId,
    task: TaskId,
    near: HostId,
    spec: &LunImport,
) -> Result<Outcome, Refused> {
    let record: PoolRecord = everywhere::get(step, pool.0)?;
    if record.kind.properties().allocation != Allocation::WholeLuns {
        return Err(Refused::invalid(
            format!("pool `{}` has no LUNs", record.name),
            "choose an iSCSI pool",
        ));
    }
    let mut create = VolumeCreate::empty(spec.name.clone(), Mib(1));
    create.pool = Some(Ref::Id(pool.0));
    let label = spec.key_label.as_deref();
    let label = label.map(|it| step.state.parse_key_label(it)).transpose()?;
    let outcome = volumes::create_on(
        step,
        volume,
        task,
        near,
        &create,
        LunChoice::Import(spec.lun),
    )?;
    step.adopt_volume_key(volume, label.as_ref());
    Ok(outcome)
}
