//! Turns the counters of a VM's threads, cgroup and devices into samples.

use std::collections::BTreeMap;
use std::fs;

use api::ids::VmId;
use api::vms::VmPhase;
use hostd_state::rules::balancing::VmCounters;
use hostd_state::{State, VmRecord};
use hostd_sys::tasks::spawn_blocking;
use hostd_sys::{lock, text};
use uuid::Uuid;

use super::{Device, IN_FLIGHT, Load, OPERATIONS, Summary, THROTTLED_PERCENT};
use super::{storage_key, storage_totals};
use crate::host::Roots;
use crate::host::meter::{VM_CGROUPS, field};
use crate::monitoring::Monitor;
use crate::monitoring::history::Values;

/// How many VMs, disks, NICs and pools a host keeps. Each takes 26 KiB.
const OBJECTS_MAX: usize = 2048;

/// The VMM's counters that add up to each column of a device.
type Columns = [&'static [&'static str]; 6];

const DISK: Columns = [
    &["read_bytes"],
    &["write_bytes"],
    &["reads", "writes", "flushes", "discards", "host_errors"],
    &[],
    &["throttled_microseconds"],
    &["wait_microseconds"],
];
const NIC: Columns = [
    &["received_bytes"],
    &["sent_bytes"],
    &["received_frames", "sent_frames"],
    &["receive_drops", "send_drops", "queue_drops"],
    &[
        "receive_throttled_microseconds",
        "send_throttled_microseconds",
    ],
    &[],
];
/// Converts each counter's increase per second into its column's unit.
const SCALES: Values = [1.0, 1.0, 1.0, 1.0, 1e-4, 1e-6];
/// No device exceeds these values. A limit counts a long delay when it begins.
const DEVICE_MAX: Values = [1e12, 1e12, 1e9, 1e9, 1e7, 1e7];
/// The kernel counts a wait when it ends, so a share of the time can somewhat exceed 100 percent.
const SHARE_MAX_PERCENT: f32 = 300.0;

/// The cumulative counters of one VM.
#[derive(Debug, Clone, Default)]
pub(in crate::monitoring) struct Reading {
    uptime_us: u64,
    vcpus: u8,
    is_paused: bool,
    /// The IDs of the vCPU threads.
    threads: Vec<String>,
    /// Time that the vCPU threads were runnable but not running, including `throttled_us`.
    delay_us: u64,
    throttled_us: u64,
    memory_stall_us: u64,
    devices: Vec<DeviceReading>,
}

#[derive(Debug, Clone)]
struct DeviceReading {
    device: Device,
    totals: [u64; 6],
    is_busy: bool,
}

/// Keeps the previous reading of each VM.
#[derive(Default)]
pub(in crate::monitoring) struct Sampler(BTreeMap<VmId, Reading>);

impl Sampler {
    /// Records one round. `usage` has the round's samples of resource use.
    pub(in crate::monitoring) async fn record(
        &mut self,
        monitor: &Monitor,
        roots: Roots,
        mut readings: Vec<(VmId, Reading)>,
        usage: &BTreeMap<Uuid, Values>,
    ) {
        let before = std::mem::take(&mut self.0);
        let completed = spawn_blocking(move || {
            readings.retain_mut(|(id, it)| it.read_cpu(&roots, *id, before.get(id)).is_some());
            (readings, before)
        });
        let (readings, before) = completed.await.unwrap_or_default();
        let now_s = monitor.now_s();
        let (mut store, mut latest) = (lock(&monitor.contention), BTreeMap::new());
        for (id, mut reading) in readings {
            let earlier = before.get(&id).zip(usage.get(&id.0));
            if let Some(load) = earlier.and_then(|(before, usage)| reading.since(before, usage)) {
                store.record_up_to(OBJECTS_MAX, id.0, now_s, load.vm);
                let mut disks = Vec::new();
                for (device, values) in &load.devices {
                    store.record_up_to(OBJECTS_MAX, device.key(id), now_s, *values);
                    if let Device::Disk(_, storage) = device {
                        disks.push((*storage, *values));
                    }
                }
                let figures = load.figures();
                latest.insert(id, Summary { figures, disks });
            }
            self.0.insert(id, reading);
        }
        for (storage, values) in storage_totals(&mut latest.values()) {
            store.record_up_to(OBJECTS_MAX, storage_key(storage), now_s, values);
        }
        drop(store);
        *lock(&monitor.loads) = latest;
    }
}

impl Reading {
    /// Everything but the counters of the vCPUs. The VMM's `counters` are untrusted.
    pub(in crate::monitoring) fn new(
        state: &State,
        vm: &VmRecord,
        uptime_us: u64,
        cgroup: &VmCounters,
        counters: &BTreeMap<String, u64>,
    ) -> Self {
        let devices = Device::all(state, vm).into_iter();
        Self {
            uptime_us,
            vcpus: vm.vcpus,
            is_paused: vm.phase == VmPhase::Paused,
            memory_stall_us: cgroup.memory_stall_us,
            devices: (devices.filter_map(|it| DeviceReading::new(it, counters))).collect(),
            ..Self::default()
        }
    }

    /// Adds the counters of the vCPUs. Returns `None` if the VM has no vCPU thread. Blocks.
    ///
    /// The cgroup's pressure file would include the I/O threads, so this reads each vCPU's
    /// `schedstat` (`Documentation/scheduler/sched-stats.rst`).
    fn read_cpu(&mut self, roots: &Roots, vm: VmId, before: Option<&Self>) -> Option<()> {
        let cgroup = roots.sys.join(VM_CGROUPS).join(vm.to_string());
        // During a migration, the limit and the vCPUs are in a child cgroup.
        let both = |file: &str| {
            let read = |dir: &str| fs::read_to_string(cgroup.join(dir).join(file));
            [".", "guest"].map(|dir| read(dir).unwrap_or_default())
        };
        let of_thread = |thread: &str, file: &str| text(roots.proc.join(thread).join(file));
        let delay_us = |threads: &[String]| {
            threads.iter().try_fold(0u64, |sum, thread| {
                let stat = of_thread(thread, "schedstat");
                let delay_ns: u64 = stat.split_whitespace().nth(1)?.parse().ok()?;
                sum.checked_add(delay_ns / 1000)
            })
        };
        // Searching all threads in every round would multiply the cost of an idle VM.
        let known = before.filter(|it| it.threads.len() >= usize::from(self.vcpus));
        (self.delay_us, self.threads) =
            match known.and_then(|it| Some((delay_us(&it.threads)?, it.threads.clone()))) {
                Some(known) => known,
                None => {
                    let all = both("cgroup.threads").concat();
                    let vcpus = all
                        .lines()
                        .filter(|it| of_thread(it, "comm").starts_with("vcpu"));
                    let threads: Vec<_> = vcpus.map(str::to_owned).collect();
                    (delay_us(&threads)?, threads)
                }
            };
        let throttled = both("cpu.stat").map(|it| field(&it, "throttled_usec").unwrap_or(0));
        self.throttled_us = throttled[0].saturating_add(throttled[1]);
        (!self.threads.is_empty()).then_some(())
    }

    /// Returns `None` if a counter was reset or the result is impossible. If that applies only to
    /// a device, only that device is omitted.
    fn since(&mut self, before: &Self, [cpu_percent, memory_bytes, ..]: &Values) -> Option<Load> {
        let elapsed_us = self.uptime_us.checked_sub(before.uptime_us)?;
        if elapsed_us == 0 || self.threads != before.threads {
            return None;
        }
        let share = |us: u64, threads: u8| {
            let percent = 100.0 * us as f32 / elapsed_us as f32 / f32::from(threads.max(1));
            (percent <= SHARE_MAX_PERCENT).then_some(percent.min(100.0))
        };
        let delay_us = self.delay_us.checked_sub(before.delay_us)?;
        // The cgroup's figure includes the I/O threads, so the vCPUs' delay bounds it.
        let throttled_us = delay_us.min(self.throttled_us.checked_sub(before.throttled_us)?);
        let vm = [
            *cpu_percent,
            share(delay_us - throttled_us, self.vcpus)?,
            share(throttled_us, self.vcpus)?,
            share(self.memory_stall_us.checked_sub(before.memory_stall_us)?, 1)?,
            *memory_bytes,
            if self.is_paused { 100.0 } else { 0.0 },
        ];
        let devices = self.devices.iter_mut().filter_map(|now| {
            let before = before.devices.iter().find(|it| it.device == now.device)?;
            Some((now.device.clone(), now.since(before, elapsed_us)?))
        });
        let devices = devices.collect();
        Some(Load { vm, devices })
    }
}

impl DeviceReading {
    /// Returns `None` if the VMM does not time the device, as those of earlier versions do not.
    fn new(device: Device, counters: &BTreeMap<String, u64>) -> Option<Self> {
        let (prefix, columns) = match &device {
            Device::Disk(volume, _) => (format!("disk.{volume}"), DISK),
            Device::Nic(mac) => (format!("nic.{}", mac.replace(':', "-")), NIC),
        };
        let total = |name: &&str| counters.get(&format!("{prefix}.{name}_total")).copied();
        total(&columns[THROTTLED_PERCENT][0])?;
        let in_flight = counters.get(&format!("{prefix}.requests_in_flight"));
        Some(Self {
            totals: columns.map(|it| it.iter().filter_map(total).fold(0, u64::saturating_add)),
            is_busy: in_flight.is_some_and(|count| *count > 0),
            device,
        })
    }

    fn since(&mut self, before: &Self, elapsed_us: u64) -> Option<Values> {
        // The VMM counts a wait only at the disk's next event, which hung storage never causes.
        // Counting one request's wait in advance makes the next samples omit that time.
        if self.is_busy && before.is_busy && self.totals[OPERATIONS] == before.totals[OPERATIONS] {
            let waited_us = before.totals[IN_FLIGHT].saturating_add(elapsed_us);
            self.totals[IN_FLIGHT] = self.totals[IN_FLIGHT].max(waited_us);
        }
        let mut values = SCALES;
        for (column, value) in values.iter_mut().enumerate() {
            let increase = self.totals[column].checked_sub(before.totals[column])?;
            *value *= increase as f32 / (elapsed_us as f32 / 1e6);
            if *value > DEVICE_MAX[column] {
                return None;
            }
        }
        values[THROTTLED_PERCENT] = values[THROTTLED_PERCENT].min(100.0);
        Some(values)
    }
}

#[cfg(test)]
mod tests {
    use api::ids::{HostId, VolumeId};
    use hostd_state::records::space::Storage;

    use super::super::latency_ms;
    use super::*;

    const SECOND_US: u64 = 1_000_000;
    const USAGE: Values = [40.0, 1024.0, 0.0, 0.0, 0.0, 0.0];

    fn disk(counters: &[(&str, u64)]) -> Option<DeviceReading> {
        let volume = VolumeId(Uuid::nil());
        let named = |(name, value): &(&str, u64)| (format!("disk.{volume}.{name}"), *value);
        let device = Device::Disk(volume, Storage::Local(HostId(Uuid::nil())));
        DeviceReading::new(device, &counters.iter().map(named).collect())
    }

    fn timed(reads: u64, wait_us: u64, in_flight: u64) -> DeviceReading {
        let counters = [
            ("throttled_microseconds_total", 0),
            ("reads_total", reads),
            ("wait_microseconds_total", wait_us),
            ("requests_in_flight", in_flight),
        ];
        disk(&counters).unwrap()
    }

    fn rounded_latency(values: Option<Values>) -> Option<f32> {
        latency_ms(&values.unwrap()).map(f32::round)
    }

    #[test]
    fn only_vcpu_threads_count_and_a_new_process_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let (roots, vm) = (Roots::below(dir.path()), VmId::mint());
        let write = |path: std::path::PathBuf, text: &str| {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let thread = |id: &str, name: &str, delay_ns: u64| {
            write(roots.proc.join(id).join("comm"), &format!("{name}\n"));
            write(
                roots.proc.join(id).join("schedstat"),
                &format!("5 {delay_ns} 7\n"),
            );
        };
        let cgroup = roots.sys.join(VM_CGROUPS).join(vm.to_string());
        let mut first = Reading {
            vcpus: 2,
            ..Reading::default()
        };
        assert_eq!(first.read_cpu(&roots, vm, None), None);

        thread("10", "disk-root", 900_000);
        thread("11", "vcpu0", 1000);
        thread("12", "vcpu1", 2000);
        write(cgroup.join("cgroup.threads"), "10\n11\n");
        write(cgroup.join("guest/cgroup.threads"), "12\n");
        write(cgroup.join("cpu.stat"), "usage_usec 9\nthrottled_usec 4\n");
        write(cgroup.join("guest/cpu.stat"), "throttled_usec 1\n");
        first.read_cpu(&roots, vm, None).unwrap();
        assert_eq!((first.delay_us, first.throttled_us), (3, 5));

        // A live upgrade replaces the threads, and with them their counters.
        fs::remove_dir_all(roots.proc.join("11")).unwrap();
        thread("21", "vcpu0", 8000);
        write(cgroup.join("cgroup.threads"), "21\n");
        let mut second = first.clone();
        second.uptime_us = SECOND_US;
        second.read_cpu(&roots, vm, Some(&first)).unwrap();
        assert_eq!(second.delay_us, 10);
        assert_eq!(second.since(&first, &USAGE), None);
    }

    #[test]
    fn throttled_time_is_not_counted_as_waiting_and_impossible_shares_are_dropped() {
        let before = Reading {
            vcpus: 2,
            ..Reading::default()
        };
        let after = |delay_s: u64, throttled_s: u64| {
            let mut after = Reading {
                uptime_us: 10 * SECOND_US,
                delay_us: delay_s * SECOND_US,
                throttled_us: throttled_s * SECOND_US,
                memory_stall_us: SECOND_US,
                ..before.clone()
            };
            after.since(&before, &USAGE).map(|it| it.vm.map(f32::round))
        };
        assert_eq!(after(10, 6), Some([40.0, 20.0, 30.0, 10.0, 1024.0, 0.0]));
        assert_eq!(after(2, 15), Some([40.0, 0.0, 10.0, 10.0, 1024.0, 0.0]));
        assert_eq!(after(21, 0), Some([40.0, 100.0, 0.0, 10.0, 1024.0, 0.0]));
        assert_eq!(after(9000, 0), None);
    }

    #[test]
    fn a_disks_sample_needs_a_timing_vmm_and_possible_counters() {
        assert!(disk(&[("reads_total", 5)]).is_none());
        let before = timed(100, SECOND_US, 0);
        let since = |mut after: DeviceReading| after.since(&before, 10 * SECOND_US);
        assert_eq!(
            rounded_latency(since(timed(600, 3 * SECOND_US, 1))),
            Some(4.0)
        );
        assert_eq!(rounded_latency(since(before.clone())), None);
        assert_eq!(since(timed(99, SECOND_US, 0)), None);
        assert_eq!(since(timed(u64::MAX, SECOND_US, 0)), None);
    }

    #[test]
    fn a_hung_request_shows_while_it_hangs_and_counts_once() {
        let (first, mut second) = (timed(0, 0, 1), timed(0, 0, 1));
        let hung = second.since(&first, 10 * SECOND_US);
        assert_eq!(rounded_latency(hung), Some(10_000.0));
        let rest = timed(1, 12 * SECOND_US, 0).since(&second, 10 * SECOND_US);
        assert_eq!(rounded_latency(rest), Some(2000.0));
    }
}
