//! Exports the last sample of this host's VMs. The VMM's own counters cover each disk and NIC.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use api::ids::VmId;
use hostd_state::State;
use hostd_state::records::space::Storage;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::{OPERATIONS, Summary, latency_ms, storage_totals};

type Gauges = Family<[(&'static str, String); 1], Gauge<f64, AtomicU64>>;

const OF_VMS: [(&str, &str); 8] = [
    (
        "guest_cpu_wait_percent",
        "Time that a vCPU waited for a CPU",
    ),
    (
        "guest_cpu_throttled_percent",
        "Time that a CPU limit held a vCPU",
    ),
    (
        "guest_memory_stall_percent",
        "Time spent waiting for memory",
    ),
    ("guest_disk_latency_seconds", "Latency of the slowest disk"),
    ("guest_disk_iops", "Requests per second of all disks"),
    (
        "guest_disk_throttled_percent",
        "Time that a limit held a disk",
    ),
    (
        "guest_network_drops_per_second",
        "Dropped packets of all NICs",
    ),
    (
        "guest_network_throttled_percent",
        "Time that a limit held a NIC",
    ),
];
const OF_STORAGE: [(&str, &str); 2] = [
    ("storage_latency_seconds", "Latency for this host's VMs"),
    ("storage_iops", "Requests per second of this host's VMs"),
];

pub(in crate::monitoring) fn register_metrics(
    state: &State,
    loads: &BTreeMap<VmId, Summary>,
    registry: &mut Registry,
) {
    let mut family = |(name, help): (&str, &str)| {
        let gauges = Gauges::default();
        registry.register(name, help, gauges.clone());
        gauges
    };
    let (of_vms, of_storage) = (OF_VMS.map(&mut family), OF_STORAGE.map(&mut family));
    let set = |families: &[Gauges], label, values: &[f32]| {
        let labels = [label];
        for (family, value) in families.iter().zip(values) {
            family.get_or_create(&labels).set(f64::from(*value));
        }
    };
    for (id, Summary { figures: it, .. }) in loads {
        let Some(vm) = state.vm(*id) else { continue };
        let values = [
            it.cpu_wait_percent,
            it.cpu_throttled_percent,
            it.memory_stall_percent,
            it.disk_latency_ms / 1000.0,
            it.disk_iops,
            it.disk_throttled_percent,
            it.network_drops_per_second,
            it.network_throttled_percent,
        ];
        set(&of_vms, ("vm", state.qualified_name(vm)), &values);
    }
    for (storage, values) in storage_totals(&mut loads.values()) {
        let label = match storage {
            Storage::Pool(id) => state.pool(id).map(|it| ("pool", it.name.to_string())),
            Storage::Local(id) => state.host(id).map(|it| ("host", it.name.to_string())),
        };
        let Some(label) = label else { continue };
        let latency_s = latency_ms(&values).unwrap_or(0.0) / 1000.0;
        set(&of_storage, label, &[latency_s, values[OPERATIONS]]);
    }
}
