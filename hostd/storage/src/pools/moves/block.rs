//! Moves that involve a block pool. Only the current contents of such a volume are copied.

use std::fs::File;
use std::io;

use api::ids::PoolId;
use api::pools::Medium;
use api::units::Percent;
use hostd_state::Fault;
use hostd_state::records::encryption::KeyOwner;

use super::{Leftover, MovePlan, target_id};
use crate::Progress;
use crate::driver::{self, Access, Fill, Object};
use crate::images::capture::copy_range;
use crate::pools::pool::Wait;
use crate::pools::{HostVolumes, Store};
use crate::vm_state::{Need, remove_state_volumes};

impl HostVolumes {
    /// Whether a move between these pools goes through their drivers instead of copying files.
    fn any_block(&self, pools: [Option<PoolId>; 2]) -> bool {
        self.places
            .query(|state| {
                pools
                    .into_iter()
                    .find(|it| state.pool_properties(*it).medium == Medium::BlockDevices)
            })
            .is_some()
    }

    /// Durably copies what the plan lists to another pool, with the key label, and replaces any
    /// earlier copy there. Returns the new head and its backing files, locked. Dropping the
    /// receiver of `progress` cancels the copy.
    pub async fn copy_to_pool(
        &self,
        mut plan: MovePlan,
        progress: Progress,
    ) -> Result<Vec<File>, Fault> {
        let (to, changes_key) = (plan.to, plan.rekey.is_some());
        plan.volume = plan.volume.filter(|it| it.1 != to || changes_key);
        let label = match &plan.volume {
            Some((files, from)) => self
                .label(KeyOwner::MoveTarget(files.volume))?
                .map(|label| (target_id(files.volume, *from, to), label)),
            None => None,
        };
        if let Some((files, from)) = &plan.volume
            && (changes_key || label.is_some() || !self.any_block([*from, None]))
        {
            self.check_source(*from, files.volume).await?;
        }
        if let Some((files, from)) = &mut plan.volume {
            files.size_bytes = self.size_to_move(files, *from).await?;
        }
        let chain = self.copy_contents(plan, progress).await?;
        if let Some((target, label)) = label {
            self.pool(to)?
                .call(target, Wait::Indefinitely, move |it| {
                    it.set_key_label(target, &label)
                })
                .await?;
        }
        Ok(chain)
    }

    async fn copy_contents(
        &self,
        mut plan: MovePlan,
        progress: Progress,
    ) -> Result<Vec<File>, Fault> {
        let (to, rekey) = (plan.to, plan.rekey.take());
        let is_raw = self.any_block([to, plan.volume.as_ref().and_then(|it| it.1)]);
        if let Some((mut files, from)) = plan
            .vm_files
            .take_if(|it| is_raw || self.any_block([to, it.1]))
        {
            let home = self.places.query(|state| state.state_pool(to));
            let source = self.vm_store(from, files.vm, Need::Existing).await?;
            let (reader, files, any, extra) = source
                .work(move |pool| {
                    let unknown = pool.unknown_snapshots(&files)?;
                    files.snapshots.extend(unknown.numbers);
                    let mut any = false;
                    for entry in pool.vm_entries(&files) {
                        any |= entry.open()?.is_some();
                    }
                    Ok((pool, files, any, unknown.with_memory))
                })
                .await?;
            let need = if any { Need::Current } else { Need::Existing };
            let target = self.vm_store_with_room(home, files.vm, need, extra).await?;
            // Local storage also stands in for a missing state volume, and must then stay as it is.
            let is_local = |store: &Store| matches!(store, Store::Own(_));
            if !is_local(&target) || (home.is_none() && !is_local(&source)) {
                let (unreported, _receiver) = tokio::sync::watch::channel(Percent(0));
                target
                    .work(move |pool| {
                        super::copy(None, Some((files, reader)), &pool, None, &unreported)
                    })
                    .await?;
            }
        }
        if !is_raw {
            let flattened = (plan.volume)
                .take_if(|it| rekey.is_some() || (it.0.linked.is_some() && it.0.all == [0]));
            let Some((files, from)) = flattened else {
                return self.copy_files(plan, progress).await;
            };
            let (unreported, _receiver) = tokio::sync::watch::channel(Percent(0));
            self.copy_files(plan, unreported).await?;
            return self.copy_layered(files, from, to, rekey, progress).await;
        }
        let Some((files, from)) = plan.volume else {
            return Ok(Vec::new());
        };
        let has_layers = files.all != [0] || files.linked.is_some();
        let is_layered = self.layered_pool(from).or(self.layered_pool(to)).is_some();
        if has_layers || is_layered || rekey.is_some() {
            return self.copy_layered(files, from, to, rekey, progress).await;
        }
        let (volume, object, mirrored) =
            (files.volume, Object::Volume(files.volume), files.mirrored);
        let (size, source) = self
            .pool(from)?
            .call(volume, Wait::Indefinitely, move |driver| {
                let source = (!mirrored).then(|| driver.attach(volume, Access::ReadOnly));
                Ok((driver.size(volume)?, source.transpose()?))
            })
            .await?;
        let scan = self.scan_of(volume, |_| from);
        let mark = self.destination_mark(to, mirrored);
        self.pool(to)?
            .call(volume, Wait::Indefinitely, move |driver| {
                driver.delete(object)?;
                let fill = source.map(|source| {
                    move |target: &File| -> driver::Result<()> {
                        let mut check = || report(&progress, 0);
                        let map = scan.as_ref().map(|it| it.run(&mut check)).transpose()?;
                        let whole = Vec::from_iter(Some(0..size));
                        for range in map.flatten().unwrap_or(whole) {
                            copy_range(&source, target, range, size, &|it| report(&progress, it))?;
                        }
                        Ok(())
                    }
                });
                let fill = fill.as_ref().map(|it| it as Fill<'_>);
                driver.create_marked(volume, size, fill, mark.as_ref())?;
                Ok(vec![driver.attach(
                    volume,
                    if mirrored {
                        Access::Exclusive
                    } else {
                        Access::ReadOnly
                    },
                )?])
            })
            .await
    }

    /// Durably removes an obsolete copy from `pool`. Idempotent. Never removes the copy that the
    /// replicated state refers to, or the last copy of a volume.
    pub async fn remove_leftover(
        &self,
        leftover: Leftover,
        pool: Option<PoolId>,
    ) -> Result<(), Fault> {
        self.remove_any_copy(leftover, pool).await?;
        match (leftover, pool) {
            (Leftover::Volume(volume), None) => self.remove_unused_base(volume).await,
            _ => Ok(()),
        }
    }

    async fn remove_any_copy(&self, leftover: Leftover, pool: Option<PoolId>) -> Result<(), Fault> {
        match (leftover, self.state_volume_pool(pool)?) {
            (Leftover::VmFiles(vm), Some(block)) if self.places.of_vm(vm) != pool => {
                remove_state_volumes(&block, vm, u64::MAX).await
            }
            (Leftover::Volume(volume), _)
                if self.any_block([pool, self.current_copy(volume).0]) =>
            {
                let (object, (home, current)) = (Object::Volume(volume), self.current_copy(volume));
                if (home, current) != (pool, volume)
                    && self
                        .pool(home)?
                        .call(volume, Wait::Indefinitely, |it| it.list())
                        .await?
                        .contains(&Object::Volume(current))
                {
                    self.pool(pool)?
                        .call(volume, Wait::Indefinitely, move |it| it.delete(object))
                        .await?;
                }
                Ok(())
            }
            _ => self.remove_copy(leftover, pool).await,
        }
    }
}

/// Dropping the receiver of `progress` cancels the copy.
pub(super) fn report(progress: &Progress, percent: u64) -> io::Result<()> {
    let sent = progress.send(Percent(percent as u8));
    sent.map_err(|_| io::Error::other("cancelled"))
}
