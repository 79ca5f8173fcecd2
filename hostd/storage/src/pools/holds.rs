//! The evidence on storage for which a volume is [held](hostd_state::volumes::held).

use api::ids::{PoolId, VolumeId};
use hostd_state::Fault;
use hostd_state::moves::mark::MoveMark;

use super::HostVolumes;
use super::pool::Wait;

impl HostVolumes {
    pub(super) async fn replace_move_mark(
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

    pub(super) async fn reason_to_hold(&self, volume: VolumeId) -> Result<Option<Fault>, Fault> {
        let (pool, stored) = (self.pool_of(volume)?, self.stored(volume));
        let mark = pool.call(stored, Wait::WhileHealthy, move |it| it.move_mark(stored));
        Ok(mark.await?.map(|it| it.fault()))
    }
}
