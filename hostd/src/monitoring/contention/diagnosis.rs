//! Names what slowed a VM most. Every cause is rated by the share of the time that it cost.

use std::collections::BTreeMap;
use std::ops::Range;

use api::contention::{Bottleneck, BusyNeighbour, Diagnosis};
use api::ids::VmId;
use api::projects::ObjectKind;
use api::units::Millis;
use hostd_state::records::space::Storage;
use hostd_state::rules::access::Resource;
use hostd_state::{State, VmRecord};
use uuid::Uuid;

use super::series::{Measured, Viewer, volume_name};
use super::{CPU_PERCENT, CPU_THROTTLED_PERCENT, CPU_WAIT_PERCENT};
use super::{DROPS, IN_FLIGHT, OPERATIONS, THROTTLED_PERCENT};
use super::{Device, Load, MEMORY_BYTES, MEMORY_STALL_PERCENT, PAUSED_PERCENT};
use super::{add, latency_ms, storage_key};
use crate::monitoring::Monitor;
use crate::monitoring::history::{Point, Values, Window};

/// A cause that costs a smaller percentage of the time is no bottleneck.
const LOST_MIN_PERCENT: f32 = 10.0;
/// Faster storage is healthy, however busy the guest keeps it.
const LATENCY_MIN_MS: f32 = 20.0;
/// A NIC that the guest does not use drops every broadcast, which slows nothing.
const PACKETS_MIN_PER_SECOND: f32 = 100.0;
/// TCP suffers from 1% of lost packets, which therefore rates like 10% of lost time.
const DROP_WEIGHT: f32 = 10.0;
/// A guest that uses this much of its vCPUs is limited by their number.
const SATURATED_PERCENT: f32 = 90.0;
const NEIGHBOURS_MAX: usize = 5;

#[derive(Debug, Clone, Copy)]
struct Cause<'a> {
    bottleneck: Bottleneck,
    lost_percent: f32,
    device: Option<&'a (Device, Values)>,
}

impl Monitor {
    /// Diagnoses a period. Times are in seconds since the Unix epoch.
    pub(crate) async fn diagnose(
        &self,
        vm: &VmRecord,
        period: Range<u64>,
        now_s: u64,
        views: Viewer<'_>,
    ) -> Diagnosis {
        let window = Window::covering(period, now_s);
        let measured = self.measured(vm.id, &window).await;
        let mut diagnosis = Diagnosis::default();
        diagnosis.step_seconds = window.step_seconds();
        let step_ms = diagnosis.step_seconds * 1000;
        diagnosis.since = Millis(window.steps.start * step_ms);
        diagnosis.until = Millis((window.steps.end * step_ms).min(now_s * 1000));
        diagnosis.unreachable_hosts = measured.unreachable_hosts.clone();
        let missing = &measured.unreachable_hosts;
        let is_missing =
            |state: &State| (state.host(vm.host)).is_some_and(|it| missing.contains(&it.name));
        let load = measured.load(&window);
        let cause = load.as_ref().and_then(|load| worst_cause(load, vm.vcpus));
        if cause.is_none() && self.cluster.read(is_missing) {
            diagnosis.verdict = "The VM's host did not supply its measurements.".to_owned();
            diagnosis.hint = "check that the host is reachable and up to date".to_owned();
            return diagnosis;
        }
        let Some(load) = &load else {
            diagnosis.verdict = "The VM has no measurements in this period.".to_owned();
            let hint = "if the VM has just started, try again in a minute; otherwise choose a \
                        period in which it ran";
            diagnosis.hint = hint.to_owned();
            return diagnosis;
        };
        diagnosis.figures = Some(load.figures());
        let Some(cause) = cause else {
            let brief = measured.worst_step(&window, vm.vcpus);
            let brief = brief.map(|step| Millis((step + 1) * step_ms).min(diagnosis.until));
            diagnosis.brief_bottleneck_until = brief;
            let has_gap = load.devices.len() < measured.devices.len();
            (diagnosis.bottleneck, diagnosis.verdict, diagnosis.hint) =
                acquit(load, has_gap, brief.is_some());
            return diagnosis;
        };
        let means = match cause.bottleneck {
            Bottleneck::CpuContention | Bottleneck::Memory | Bottleneck::Storage => {
                self.means(&window).await
            }
            _ => Vec::new(),
        };
        diagnosis.bottleneck = cause.bottleneck;
        self.cluster.read(|state| {
            (diagnosis.verdict, diagnosis.hint) = describe(state, load, cause, &means, views);
            diagnosis.neighbours = neighbours(state, vm.id, cause, &means, views);
        });
        diagnosis
    }
}

impl Measured {
    fn load(&self, window: &Window) -> Option<Load> {
        let devices = (self.devices.iter())
            .filter_map(|(device, points)| Some((device.clone(), window.mean(points)?.values)));
        Some(Load {
            vm: window.mean(&self.vm)?.values,
            devices: devices.collect(),
        })
    }

    /// The step with the worst bottleneck, if any has one.
    fn worst_step(&self, window: &Window, vcpus: u8) -> Option<u64> {
        let rated = window.steps.clone().filter_map(|step| {
            let steps = step..step + 1;
            let load = self.load(&Window { steps, ..*window })?;
            Some((step, worst_cause(&load, vcpus)?.lost_percent))
        });
        Some(rated.max_by(|a, b| a.1.total_cmp(&b.1))?.0)
    }
}

fn worst_cause(load: &Load, vcpus: u8) -> Option<Cause<'_>> {
    let mut worst: Option<Cause<'_>> = None;
    let mut rate = |bottleneck, lost_percent: f32, device| {
        if lost_percent >= worst.map_or(LOST_MIN_PERCENT, |it| it.lost_percent) {
            worst = Some(Cause {
                bottleneck,
                lost_percent,
                device,
            });
        }
    };
    // Idle vCPUs must not dilute the wait of a busy one, so it is rated against the demand.
    let (wait, throttled) = (load.vm[CPU_WAIT_PERCENT], load.vm[CPU_THROTTLED_PERCENT]);
    let one_vcpu = 100.0 / f32::from(vcpus.max(1));
    let demand = (load.vm[CPU_PERCENT] + wait + throttled).clamp(one_vcpu, 100.0) / 100.0;
    let cpu_lost = (wait + throttled) / demand;
    match throttled > wait {
        true => rate(Bottleneck::CpuLimit, cpu_lost, None),
        false => rate(Bottleneck::CpuContention, cpu_lost, None),
    }
    rate(Bottleneck::Memory, load.vm[MEMORY_STALL_PERCENT], None);
    for entry @ (device, values) in &load.devices {
        let (held, packets) = (values[THROTTLED_PERCENT], values[OPERATIONS]);
        if let Device::Disk(..) = device {
            if latency_ms(values).is_some_and(|ms| ms >= LATENCY_MIN_MS) {
                // Requests also wait while the VM's I/O threads get no CPU, and while the disk is
                // at its limit, faster storage would not help.
                let busy = 100.0 * values[IN_FLIGHT].min(1.0);
                let lost = busy - held - cpu_lost;
                rate(Bottleneck::Storage, lost, Some(entry));
            }
            rate(Bottleneck::DiskLimit, held, Some(entry));
        } else {
            // A receive limit causes drops.
            if packets >= PACKETS_MIN_PER_SECOND && held < LOST_MIN_PERCENT {
                let lost = DROP_WEIGHT * drop_percent(values);
                rate(Bottleneck::NetworkDrops, lost.min(100.0), Some(entry));
            }
            rate(Bottleneck::NetworkLimit, held, Some(entry));
        }
    }
    rate(Bottleneck::Paused, load.vm[PAUSED_PERCENT], None);
    worst
}

fn drop_percent(nic: &Values) -> f32 {
    100.0 * nic[DROPS] / (nic[OPERATIONS] + nic[DROPS])
}

/// The finding for a VM without a bottleneck. `has_gap` means that a device was not measured.
fn acquit(load: &Load, has_gap: bool, had_brief_one: bool) -> (Bottleneck, String, String) {
    if has_gap {
        let verdict =
            "No bottleneck was found, but a disk or NIC has no measurements in this period.";
        let hint = "choose a later period, or run `lqx vm live-upgrade` if the VMM is outdated";
        return (Bottleneck::Unknown, verdict.to_owned(), hint.to_owned());
    }
    let it = load.figures();
    let (opening, hint) = if had_brief_one {
        let hint = "a short interval had a bottleneck; diagnose that interval";
        ("On average, the platform is not the cause", hint)
    } else if it.cpu_percent >= SATURATED_PERCENT {
        let hint = "the guest uses all its vCPUs; add vCPUs, or reduce its work";
        ("The platform is not the cause", hint)
    } else {
        let hint = "check the guest's processes, its free memory and the services that it calls";
        ("The platform is not the cause", hint)
    };
    let verdict = format!(
        "{opening}: the vCPUs were {:.0}% busy and waited {:.1}% of the time, and disk requests \
         took {:.1} ms.",
        it.cpu_percent,
        it.cpu_wait_percent + it.cpu_throttled_percent,
        it.disk_latency_ms
    );
    (Bottleneck::None, verdict, hint.to_owned())
}

/// The verdict and the hint.
fn describe(
    state: &State,
    load: &Load,
    cause: Cause<'_>,
    means: &[BTreeMap<Uuid, Point>],
    views: Viewer<'_>,
) -> (String, String) {
    let [used, wait, throttled, stall, _, paused] = load.vm;
    let (verdict, hint) = match (cause.bottleneck, cause.device) {
        (Bottleneck::CpuLimit, _) => (
            format!(
                "The CPU limit of a resource pool held the vCPUs {throttled:.0}% of the time, while they ran {used:.0}% of it."
            ),
            "raise the CPU limit of the VM's resource pool or of its parents, or move the VM to another resource pool",
        ),
        (Bottleneck::Memory, _) => (
            format!("The VM waited for the host's memory {stall:.0}% of the time."),
            "raise the VM's memory guarantee, or move VMs off its host",
        ),
        (Bottleneck::Paused, _) => (
            format!("The host kept the VM paused {paused:.0}% of the time."),
            "see the VM's condition and timeline for the cause, such as full or unavailable storage",
        ),
        (_, None) => (
            format!(
                "The host's CPUs were busy with other work: the vCPUs waited {wait:.0}% of the time, and ran {used:.0}% of it."
            ),
            "migrate this VM or a busy neighbour to another host, or raise the VM's CPU shares with a resource pool",
        ),
        (bottleneck, Some((Device::Disk(volume, storage), values))) => {
            let (name, iops) = (volume_name(state, *volume, views), values[OPERATIONS]);
            let pool = storage.pool().and_then(|id| state.pool(id));
            let place = match (storage, pool.filter(|_| views(state, Resource::Cluster))) {
                // The volume may have been moved since the period.
                _ if !was_slow(*storage, means) => "The disk's storage".to_owned(),
                (Storage::Local(_), _) => "The host's local storage".to_owned(),
                (_, Some(pool)) => format!("Pool `{}`", pool.name),
                (_, None) => "The pool".to_owned(),
            };
            let (held, ms) = (values[THROTTLED_PERCENT], latency_ms(values).unwrap_or(0.0));
            match bottleneck {
                Bottleneck::DiskLimit => (
                    format!(
                        "The I/O limit of disk `{name}` held its requests {held:.0}% of the time, at {iops:.0} IOPS."
                    ),
                    "raise the disk's limit with `lqx vm disk limit`, or the I/O limit of its pool",
                ),
                _ => (
                    format!(
                        "{place} was slow: requests of disk `{name}` took {ms:.0} ms on average, at {iops:.0} IOPS."
                    ),
                    "check the storage and its network, limit a busy neighbour's disk, or move the volume to faster storage",
                ),
            }
        }
        (Bottleneck::NetworkLimit, Some((Device::Nic(mac), values))) => (
            format!(
                "The rate limit of NIC {mac} held its packets {:.0}% of the time.",
                values[THROTTLED_PERCENT]
            ),
            "raise or remove the limit with `lqx vm nic limit`",
        ),
        (_, Some((Device::Nic(mac), values))) => (
            format!(
                "NIC {mac} dropped {:.1}% of its packets, {:.0} per second.",
                drop_percent(values),
                values[DROPS]
            ),
            "enlarge the receive ring in the guest, add vCPUs, or use the virtio model",
        ),
    };
    (verdict, hint.to_owned())
}

fn was_slow(storage: Storage, means: &[BTreeMap<Uuid, Point>]) -> bool {
    let (key, mut total) = (storage_key(storage), Values::default());
    for point in means.iter().filter_map(|host| host.get(&key)) {
        add(&mut total, &point.values);
    }
    latency_ms(&total).is_some_and(|ms| ms >= LATENCY_MIN_MS)
}

/// The busiest other VMs on the same storage, or on the host on which `own` waited longest.
fn neighbours(
    state: &State,
    own: VmId,
    cause: Cause<'_>,
    means: &[BTreeMap<Uuid, Point>],
    views: Viewer<'_>,
) -> Vec<BusyNeighbour> {
    let sum = |hosts: &[BTreeMap<Uuid, Point>], key: Uuid, column: usize| -> f32 {
        let points = hosts.iter().filter_map(|host| host.get(&key));
        points.map(|it| it.values[column] * it.samples as f32).sum()
    };
    let waited = match cause.bottleneck {
        Bottleneck::Memory => MEMORY_STALL_PERCENT,
        _ => CPU_WAIT_PERCENT,
    };
    let hosts = match cause.device {
        Some(_) => means,
        None => (means.chunks(1))
            .max_by(|a, b| sum(a, own.0, waited).total_cmp(&sum(b, own.0, waited)))
            .unwrap_or_default(),
    };
    let samples = |vm: VmId| -> f32 {
        let points = hosts.iter().filter_map(|host| host.get(&vm.0));
        points.map(|it| it.samples as f32).sum()
    };
    let mut busiest: Vec<BusyNeighbour> = Vec::new();
    for vm in state
        .vms()
        .filter(|vm| vm.id != own && samples(vm.id) > 0.0)
    {
        let (total, unit) = match (cause.bottleneck, cause.device) {
            (_, Some((Device::Disk(_, storage), _))) => {
                let mut disks = Device::all(state, vm);
                disks.retain(|it| matches!(it, Device::Disk(_, other) if other == storage));
                let iops = disks.iter().map(|it| sum(hosts, it.key(vm.id), OPERATIONS));
                (iops.sum(), "IOPS")
            }
            (Bottleneck::Memory, _) => (sum(hosts, vm.id.0, MEMORY_BYTES) / 2f32.powi(30), "GiB"),
            _ => (
                sum(hosts, vm.id.0, CPU_PERCENT) * f32::from(vm.vcpus) / 100.0,
                "CPUs",
            ),
        };
        // A neighbour that ran for only a part of the period counts for that part.
        let usage = total / samples(vm.id).max(samples(own));
        if usage >= 0.05 && views(state, Resource::Object(ObjectKind::Vm, vm.id.0)) {
            let neighbour = BusyNeighbour::new(vm.id, state.qualified_name(vm), usage, unit);
            busiest.insert(busiest.partition_point(|it| it.usage >= usage), neighbour);
            busiest.truncate(NEIGHBOURS_MAX);
        }
    }
    busiest
}

#[cfg(test)]
mod tests {
    use api::ids::{HostId, VolumeId};

    use super::*;
    use crate::monitoring::history::Store;

    /// Use, wait, throttled time and memory stalls.
    fn load([used, wait, throttled, stall]: [f32; 4], device: Option<(Device, Values)>) -> Load {
        Load {
            vm: [used, wait, throttled, stall, 0.0, 0.0],
            devices: device.into_iter().collect(),
        }
    }

    fn disk(iops: f32, latency_ms: f32, throttled: f32) -> Option<(Device, Values)> {
        let device = Device::Disk(VolumeId::mint(), Storage::Local(HostId::mint()));
        Some((
            device,
            [0.0, 0.0, iops, 0.0, throttled, iops * latency_ms / 1000.0],
        ))
    }

    fn nic(packets: f32, drops: f32, throttled: f32) -> Option<(Device, Values)> {
        let device = Device::Nic("02:00:00:00:00:01".to_owned());
        Some((device, [0.0, 0.0, packets, drops, throttled, 0.0]))
    }

    #[test]
    fn the_cause_that_cost_most_time_is_the_bottleneck() {
        use Bottleneck::{CpuContention, CpuLimit, DiskLimit, Memory, NetworkDrops, NetworkLimit};
        let calm = [20.0, 1.0, 0.0, 0.0];
        let cases = [
            ("saturated vCPU", 1, load([99.0, 1.0, 0.0, 0.0], None), None),
            (
                "CPU limit",
                1,
                load([20.0, 12.0, 68.0, 0.0], None),
                Some(CpuLimit),
            ),
            (
                "busy host",
                2,
                load([50.0, 45.0, 0.0, 0.0], None),
                Some(CpuContention),
            ),
            (
                "one busy vCPU of 16",
                16,
                load([3.0, 3.0, 0.0, 0.0], None),
                Some(CpuContention),
            ),
            ("16 busy vCPUs", 16, load([90.0, 3.0, 0.0, 0.0], None), None),
            (
                "tiered memory",
                1,
                load([20.0, 1.0, 0.0, 30.0], None),
                Some(Memory),
            ),
            (
                "disk limit",
                1,
                load(calm, disk(100.0, 30.0, 90.0)),
                Some(DiskLimit),
            ),
            (
                "slow storage",
                1,
                load(calm, disk(9.0, 100.0, 0.0)),
                Some(Bottleneck::Storage),
            ),
            (
                "busy, fast storage",
                1,
                load(calm, disk(50_000.0, 0.6, 0.0)),
                None,
            ),
            (
                "a rare slow flush",
                1,
                load(calm, disk(0.2, 80.0, 0.0)),
                None,
            ),
            (
                "starved I/O thread",
                1,
                load([20.0, 0.0, 70.0, 0.0], disk(25.0, 40.0, 0.0)),
                Some(CpuLimit),
            ),
            (
                "drops",
                1,
                load(calm, nic(5000.0, 200.0, 0.0)),
                Some(NetworkDrops),
            ),
            (
                "drops at a limit",
                1,
                load(calm, nic(5000.0, 900.0, 60.0)),
                Some(NetworkLimit),
            ),
            ("unused NIC", 1, load(calm, nic(0.0, 30.0, 0.0)), None),
        ];
        for (case, vcpus, load, expected) in cases {
            let found = worst_cause(&load, vcpus).map(|it| it.bottleneck);
            assert_eq!(found, expected, "{case}");
        }
        let mut paused = load([0.0; 4], disk(0.1, 10_000.0, 0.0));
        paused.vm[PAUSED_PERCENT] = 100.0;
        let found = worst_cause(&paused, 1).map(|it| it.bottleneck);
        assert_eq!(found, Some(Bottleneck::Paused));
    }

    #[test]
    fn a_brief_bottleneck_is_pointed_out_and_found_in_its_own_period() {
        const NOW: u64 = 1_800_000_000;
        let mut store = Store::default();
        for ago in (10..3600).step_by(10) {
            let wait = if (1810..=1820).contains(&ago) {
                80.0
            } else {
                0.0
            };
            store.record(Uuid::nil(), NOW - ago, [10.0, wait, 0.0, 0.0, 0.0, 0.0]);
        }
        let measured = Measured {
            vm: store.points(Uuid::nil(), 3600),
            devices: Vec::new(),
            unreachable_hosts: Vec::new(),
        };
        let found = |window: &Window| {
            worst_cause(&measured.load(window).unwrap(), 1).map(|it| it.bottleneck)
        };
        let hour = Window::covering(NOW - 3600..NOW, NOW);
        assert_eq!(found(&hour), None);
        let until = (measured.worst_step(&hour, 1).unwrap() + 1) * hour.step_seconds();
        assert_eq!(until, NOW - 1800);
        let minute = Window::covering(until - 60..until, NOW);
        assert_eq!(found(&minute), Some(Bottleneck::CpuContention));
    }

    #[test]
    fn the_platform_is_not_acquitted_without_figures_of_the_devices() {
        let calm = load([95.0, 1.0, 0.0, 0.0], None);
        assert_eq!(acquit(&calm, true, false).0, Bottleneck::Unknown);
        let (bottleneck, verdict, hint) = acquit(&calm, false, false);
        assert_eq!(bottleneck, Bottleneck::None);
        assert!(verdict.starts_with("The platform is not the cause: the vCPUs were 95% busy"));
        assert!(hint.contains("add vCPUs"));
    }
}
