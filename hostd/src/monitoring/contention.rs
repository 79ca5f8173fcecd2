//! What VMs wait for: CPUs, their own limits, memory, storage and the network.
//!
//! `sampling` turns counters into one [`Values`] per VM, disk, NIC and storage, and keeps them in a
//! second history file, so that the first keeps its released format. `series` collects that history
//! from all hosts, and `diagnosis` judges it. `metrics` and [`Latest`] use only the last sample.

mod diagnosis;
mod metrics;
mod sampling;
mod series;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use api::contention::VmFigures;
use api::ids::{PoolId, VmId, VolumeId};
use hostd_state::records::space::Storage;
use hostd_state::{State, VmRecord};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub(super) use self::metrics::register_metrics;
pub(super) use self::sampling::{Reading, Sampler};
pub(super) use self::series::routes;
use super::Monitor;
use super::history::Values;
use super::vm_usage::Reports;
use crate::vms::plan::parse_mac;

// The columns of a VM's values. They are stored, like those of a device.
const CPU_PERCENT: usize = 0;
const CPU_WAIT_PERCENT: usize = 1;
const CPU_THROTTLED_PERCENT: usize = 2;
const MEMORY_STALL_PERCENT: usize = 3;
const MEMORY_BYTES: usize = 4;
const PAUSED_PERCENT: usize = 5;

// The columns of the values of a disk, NIC or storage. The first four are per second.
const INBOUND_BYTES: usize = 0;
const OUTBOUND_BYTES: usize = 1;
const OPERATIONS: usize = 2;
const DROPS: usize = 3;
const THROTTLED_PERCENT: usize = 4;
/// The average number of requests in flight. Unlike a latency, it can be averaged and added.
const IN_FLIGHT: usize = 5;

/// The least latency of a request that has not completed within a whole sample.
const STUCK_MS: f32 = 10_000.0;

/// The last sample of every VM and pool whose host answered.
#[derive(Debug, Clone, Default)]
pub(crate) struct Latest {
    pub(crate) vms: BTreeMap<VmId, VmFigures>,
    pub(crate) pools: BTreeMap<PoolId, PoolFigures>,
}

/// The requests of all running VMs to one pool.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct PoolFigures {
    pub(crate) latency_ms: f32,
    pub(crate) iops: f32,
}

/// A VM's last sample, as its host reports it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Summary {
    figures: VmFigures,
    disks: Vec<(Storage, Values)>,
}

/// A disk or NIC of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Device {
    Disk(VolumeId, Storage),
    /// With its MAC address.
    Nic(String),
}

/// The averages of a VM and of its measured devices over a sample or a longer period.
#[derive(Debug, Clone, PartialEq)]
struct Load {
    vm: Values,
    devices: Vec<(Device, Values)>,
}

impl Monitor {
    /// The cluster's time in seconds since the Unix epoch.
    pub(crate) fn now_s(&self) -> u64 {
        self.cluster.now().0 / 1000
    }
}

impl Latest {
    pub(crate) fn of(reports: &Reports) -> Self {
        let mut latest = Self::default();
        for (id, report) in reports {
            latest
                .vms
                .extend(report.load.as_ref().map(|it| (*id, it.figures)));
        }
        let mut summaries = reports.values().filter_map(|it| it.load.as_ref());
        for (storage, values) in storage_totals(&mut summaries) {
            let figures = PoolFigures {
                latency_ms: latency_ms(&values).unwrap_or(0.0),
                iops: values[OPERATIONS],
            };
            latest.pools.extend(storage.pool().map(|id| (id, figures)));
        }
        latest
    }
}

impl Device {
    fn all(state: &State, vm: &VmRecord) -> Vec<Self> {
        let volumes = vm.disks.iter().filter_map(|it| state.volume(it.volume));
        let disks = volumes.map(|it| Self::Disk(it.id, Storage::of(it.pool, it.host)));
        let nics = vm.nics.iter().map(|nic| Self::Nic(nic.mac.clone()));
        disks.chain(nics).collect()
    }

    /// Identifies the device in the history. A volume that several VMs share has one key for each.
    fn key(&self, vm: VmId) -> Uuid {
        let own = match self {
            Self::Disk(volume, _) => volume.0.as_u128(),
            Self::Nic(mac) => (parse_mac(mac).unwrap_or_default().iter())
                .fold(1, |number, byte| number << 8 | u128::from(*byte)),
        };
        Uuid::from_u128(vm.0.as_u128() ^ own)
    }
}

impl Load {
    fn figures(&self) -> VmFigures {
        let mut all = VmFigures::default();
        all.cpu_percent = self.vm[CPU_PERCENT];
        all.cpu_wait_percent = self.vm[CPU_WAIT_PERCENT];
        all.cpu_throttled_percent = self.vm[CPU_THROTTLED_PERCENT];
        all.memory_stall_percent = self.vm[MEMORY_STALL_PERCENT];
        for (device, values) in &self.devices {
            let throttled = values[THROTTLED_PERCENT];
            if let Device::Disk(..) = device {
                all.disk_latency_ms = all.disk_latency_ms.max(latency_ms(values).unwrap_or(0.0));
                all.disk_iops += values[OPERATIONS];
                all.disk_throttled_percent = all.disk_throttled_percent.max(throttled);
            } else {
                all.network_drops_per_second += values[DROPS];
                all.network_throttled_percent = all.network_throttled_percent.max(throttled);
            }
        }
        all
    }
}

/// Applies Little's law. Returns `None` if there were no requests.
fn latency_ms(values: &Values) -> Option<f32> {
    match values[OPERATIONS] > 0.0 {
        true => Some(1000.0 * values[IN_FLIGHT] / values[OPERATIONS]),
        false => (values[IN_FLIGHT] > 0.0).then(|| values[IN_FLIGHT].min(1.0) * STUCK_MS),
    }
}

fn storage_totals(vms: &mut dyn Iterator<Item = &Summary>) -> BTreeMap<Storage, Values> {
    let mut totals = BTreeMap::new();
    for (storage, values) in vms.flat_map(|vm| &vm.disks) {
        add(totals.entry(*storage).or_default(), values);
    }
    totals
}

fn add(total: &mut Values, values: &Values) {
    for (total, value) in total.iter_mut().zip(values) {
        *total += value;
    }
}

/// Identifies a storage in the history.
fn storage_key(storage: Storage) -> Uuid {
    match storage {
        Storage::Pool(pool) => pool.0,
        Storage::Local(host) => host.0,
    }
}

/// The keys of everything that exists, whose history is therefore worth keeping.
pub(super) fn current_keys(state: &State) -> BTreeSet<Uuid> {
    let mut keys = BTreeSet::new();
    keys.extend(state.pools().map(|pool| pool.id.0));
    keys.extend(state.hosts().map(|host| host.id.0));
    for vm in state.vms() {
        keys.insert(vm.id.0);
        keys.extend(Device::all(state, vm).iter().map(|it| it.key(vm.id)));
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitoring::vm_usage::Report;

    #[test]
    fn a_pools_latency_is_weighted_by_the_requests_of_its_vms() {
        let pool = PoolId::mint();
        let mut reports = Reports::new();
        // 300 requests of 1 ms, and 100 requests of 9 ms.
        for (iops, in_flight) in [(300.0, 0.3), (100.0, 0.9)] {
            let mut report = Report::default();
            report.load = Some(Summary {
                figures: VmFigures::default(),
                disks: vec![(Storage::Pool(pool), [0.0, 0.0, iops, 0.0, 0.0, in_flight])],
            });
            reports.insert(VmId::mint(), report);
        }
        reports.insert(VmId::mint(), Report::default());
        let latest = Latest::of(&reports);
        assert_eq!(latest.vms.len(), 2);
        assert_eq!(latest.pools[&pool].iops, 400.0);
        assert!((latest.pools[&pool].latency_ms - 3.0).abs() < 0.001);
    }
}
