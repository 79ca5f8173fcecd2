//! What a pool supports, and whether hosts can reach it.

mod replicated;

use api::ids::{HostId, PoolId};
use api::pools::{HostPaths, PoolFeature, PoolStatus, Reach, VmStateHome};

use crate::records::{Feature, PoolRecord, Refused, State, VmRecord, VolumeRecord};

impl State {
    /// Whether all hosts can access a volume.
    pub fn is_shared(&self, volume: &VolumeRecord) -> bool {
        self.pool_properties(volume.pool).reach == Reach::AllHosts
    }

    /// Whether those files are in a state volume, which one host mounts at a time.
    pub fn has_state_volume(&self, vm: &VmRecord) -> bool {
        self.pool_properties(self.home_pool(vm)).vm_state == VmStateHome::StateVolume
    }

    /// Refuses if a pool lacks a feature.
    pub(crate) fn pool_supports(
        &self,
        pool: Option<PoolId>,
        feature: PoolFeature,
    ) -> Result<(), Refused> {
        let pool = pool.and_then(|id| self.pool(id));
        let Some(pool) = pool.filter(|it| it.kind.unsupported().contains(&feature)) else {
            return Ok(());
        };
        let other_pool = "move the volume to another pool with `lqx volume move` first";
        let (what, hint) = match feature {
            PoolFeature::Shared => ("access from other hosts", other_pool),
            PoolFeature::Snapshots => ("snapshots", other_pool),
            PoolFeature::Clones => ("clones", other_pool),
            PoolFeature::Grow => (
                "growing volumes",
                "grow the LUN on the target, then resize the volume to the LUN's new size",
            ),
            PoolFeature::LinkedClones => (
                "linked clones of images",
                "create a full copy, or clone a VM",
            ),
            PoolFeature::MoveSnapshots => (
                "moving volumes that have snapshots",
                "delete the VM's snapshots first",
            ),
        };
        Err(Refused::invalid(
            format!("pool `{}` does not support {what}", pool.name),
            hint,
        ))
    }

    pub(crate) fn has_snapshots(&self, volume: &VolumeRecord) -> bool {
        let users = self.usage.volumes.get(&volume.id).into_iter().flatten();
        let snapshots = users
            .filter_map(|vm| self.vm(*vm))
            .flat_map(|vm| &vm.snapshots.taken);
        !volume.files.is_one()
            || snapshots
                .flat_map(|it| &it.disks)
                .any(|disk| disk.volume == volume.id)
    }

    /// Whether a host should report these paths.
    pub fn lacks_paths(&self, pool: PoolId, report: &HostPaths) -> bool {
        let Some(pool) = self.pool(pool).filter(|_| self.has(Feature::PoolPaths)) else {
            return false;
        };
        let known = pool.paths.iter().find(|it| it.host == report.host);
        known != Some(report).filter(|it| !it.paths.is_empty())
    }

    /// The paths of the hosts that are up. Those of other hosts may be outdated.
    pub fn pool_paths(&self, pool: &PoolRecord) -> Vec<HostPaths> {
        let is_up = |host: HostId| self.host(host).is_some_and(|it| it.is_up());
        let current = pool.paths.iter().filter(|it| is_up(it.host));
        current.cloned().collect()
    }

    /// The pool's measurements, with a warning about LUNs that are in use through a single path.
    pub(crate) fn pool_status(&self, pool: &PoolRecord) -> Option<PoolStatus> {
        let mut status = pool.status.clone()?;
        let mut warnings = Vec::from_iter(status.warning.take());
        if pool.datastore.as_ref().is_some_and(|it| !it.reservations) {
            let warning = "a LUN has no usable persistent reservations, so the pool's VMs do \
                           not fail over automatically";
            warnings.push(warning.to_owned());
        }
        for report in self.pool_paths(pool) {
            let numbers = Vec::from_iter(report.unprotected_luns.iter().map(u32::to_string));
            if let Some(host) = self.host(report.host).filter(|_| !numbers.is_empty()) {
                warnings.push(format!(
                    "host `{}` uses LUN {} through a single path, and is not protected against a \
                     path failure until each VM on such a LUN is restarted or migrated",
                    host.name,
                    numbers.join(", ")
                ));
            }
        }
        status.warning = (!warnings.is_empty()).then(|| warnings.join("; "));
        Some(status)
    }
}
