//! Turns the cumulative counters of this host and its VMs into samples.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use api::ids::VmId;
use api::units::Mib;
use futures_util::future::join_all;
use hostd_sys::background;
use hostd_sys::tasks::spawn_blocking;
use hostd_sys::text;
use tracing::warn;
use uuid::Uuid;

use super::history::Values;
use super::{Monitor, contention, lock};
use crate::host::Roots;
use crate::host::meter;
use crate::loops::Pacer;
use crate::vms::VmProcesses;

/// The delay before the second reading of a new object, which yields its first sample.
const FIRST_INTERVAL: Duration = Duration::from_secs(2);
/// The unit of `/sys/block/*/stat`, whatever the device's sector size.
const SECTOR_BYTES: u64 = 512;
/// No host moves this many bytes per second.
const RATE_MAX: f32 = 1e13;

#[derive(Clone, Copy)]
struct Reading {
    uptime_us: u64,
    host_cpus: u32,
    cpus: u32,
    cpu_us: u64,
    memory: Mib,
    /// Bytes read, written, received and transmitted.
    io: [u64; 4],
}

impl Reading {
    /// Returns `None` if a counter was reset, as by a restart or the removal of a device, or if
    /// the sample is impossible.
    fn since(&self, before: &Self) -> Option<Values> {
        let seconds = self
            .uptime_us
            .checked_sub(before.uptime_us)
            .filter(|us| *us > 0)? as f32
            / 1e6;
        let rate = |index: usize| {
            let rate = self.io[index].checked_sub(before.io[index])? as f32 / seconds;
            (rate <= RATE_MAX).then_some(rate)
        };
        let busy_seconds = self.cpu_us.checked_sub(before.cpu_us)? as f32 / 1e6;
        // The factor allows for the time between reading the clock and reading the counter.
        if busy_seconds > 2.0 * seconds * self.host_cpus.max(self.cpus) as f32 {
            return None;
        }
        let cpu = 100.0 * busy_seconds / seconds / self.cpus.max(1) as f32;
        Some([
            cpu,
            self.memory.bytes()? as f32,
            rate(0)?,
            rate(1)?,
            rate(2)?,
            rate(3)?,
        ])
    }
}

pub(super) async fn run(
    (monitor, roots, vms): (Arc<Monitor>, Roots, Arc<dyn VmProcesses>),
    mut pacer: Pacer,
) {
    let (monitor, vms) = (&*monitor, &*vms);
    let (mut before, mut is_early, mut failing) = (BTreeMap::new(), true, false);
    let mut contention = contention::Sampler::default();
    tokio::time::sleep(FIRST_INTERVAL).await;
    loop {
        pacer.next().await;
        let readings = read(monitor, roots.clone(), vms).await;
        if let Err(error) = &readings
            && !failing
        {
            warn!(%error, "could not read the performance counters");
        }
        if let Err(error) = &readings {
            background::failed(error);
        }
        failing = readings.is_err();
        let (readings, waits) = readings.unwrap_or_default();
        let samples: BTreeMap<_, _> = readings
            .iter()
            .filter_map(|(id, reading)| Some((*id, reading.since(before.get(id)?)?)))
            .collect();
        for (id, values) in &samples {
            lock(&monitor.store).record(*id, monitor.cluster.now().0 / 1000, *values);
        }
        contention
            .record(monitor, roots.clone(), waits, &samples)
            .await;
        *lock(&monitor.latest) = samples;
        monitor.update_vm_reports(vms);
        let all_known = readings.keys().all(|id| before.contains_key(id));
        // A series of starts must not keep all VMs at the short interval.
        is_early = !all_known && (!is_early || before.is_empty());
        if is_early {
            pacer.pause(FIRST_INTERVAL);
        }
        before = readings;
    }
}

async fn read(
    monitor: &Monitor,
    roots: Roots,
    vms: &dyn VmProcesses,
) -> io::Result<(BTreeMap<Uuid, Reading>, Vec<(VmId, contention::Reading)>)> {
    let (counters, io) = spawn_blocking(move || (meter::read(&roots), host_io(&roots))).await?;
    let counters = counters?;
    super::memory_tier::record(monitor, &counters);
    let uptime_us = counters.uptime_us;
    let cpus = monitor
        .cluster
        .read(|state| Some(state.host(monitor.host)?.inventory.cpus));
    let host = cpus.map(|cpus| {
        (
            monitor.host.0,
            Reading {
                uptime_us,
                host_cpus: cpus,
                cpus,
                cpu_us: counters.cpu_us,
                memory: counters.memory,
                io,
            },
        )
    });
    let host_cpus = cpus.unwrap_or_default();
    let guests = counters.vms.into_iter().map(|(id, cgroup)| async move {
        let cpus = monitor.cluster.read(|state| {
            state
                .vm(id)
                .filter(|vm| vm.host == monitor.host)
                .map(|vm| u32::from(vm.vcpus))
        })?;
        let of_vmm = vms.counters(id).await;
        let usage = Reading {
            uptime_us,
            host_cpus,
            cpus,
            cpu_us: cgroup.cpu_us,
            memory: cgroup.memory,
            io: vm_io(&of_vmm)?,
        };
        let waits = monitor.cluster.read(|state| {
            let vm = state.vm(id)?;
            Some(contention::Reading::new(
                state, vm, uptime_us, &cgroup, &of_vmm,
            ))
        })?;
        Some(((id.0, usage), (id, waits)))
    });
    let (mut usage, waits): (BTreeMap<_, _>, _) =
        join_all(guests).await.into_iter().flatten().unzip();
    usage.extend(host);
    Ok((usage, waits))
}

/// Counts only hardware: bridges, bonds and mapped devices would repeat the same bytes.
fn host_io(roots: &Roots) -> [u64; 4] {
    let sum = |class: &str, file: &str, column: usize| -> u64 {
        let devices = fs::read_dir(roots.sys.join(class))
            .into_iter()
            .flatten()
            .flatten();
        // The paths of a multipath NVMe namespace are hidden devices.
        let is_hardware =
            |path: &PathBuf| path.join("device").exists() && text(path.join("hidden")) != "1";
        devices
            .map(|entry| entry.path())
            .filter(is_hardware)
            .filter_map(|path| {
                text(path.join(file))
                    .split_whitespace()
                    .nth(column)?
                    .parse::<u64>()
                    .ok()
            })
            .sum()
    };
    [
        sum("block", "stat", 2) * SECTOR_BYTES,
        sum("block", "stat", 6) * SECTOR_BYTES,
        sum("class/net", "statistics/rx_bytes", 0),
        sum("class/net", "statistics/tx_bytes", 0),
    ]
}

/// Returns `None` if the VMM did not answer. The values are untrusted.
fn vm_io(counters: &BTreeMap<String, u64>) -> Option<[u64; 4]> {
    let names = [
        ("disk.", ".read_bytes_total"),
        ("disk.", ".write_bytes_total"),
        ("nic.", ".received_bytes_total"),
        ("nic.", ".sent_bytes_total"),
    ];
    (!counters.is_empty()).then(|| {
        names.map(|(prefix, suffix)| {
            counters
                .iter()
                .filter(|(name, _)| name.starts_with(prefix) && name.ends_with(suffix))
                .fold(0, |sum, (_, value)| value.saturating_add(sum))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_become_rates_unless_they_were_reset_or_are_impossible() {
        let before = Reading {
            uptime_us: 0,
            host_cpus: 8,
            cpus: 4,
            cpu_us: 0,
            memory: Mib(1),
            io: [100; 4],
        };
        let after = Reading {
            uptime_us: 10_000_000,
            cpu_us: 10_000_000,
            io: [110, 120, 130, 140],
            ..before
        };
        assert_eq!(
            after.since(&before),
            Some([25.0, 1_048_576.0, 1.0, 2.0, 3.0, 4.0])
        );
        assert_eq!(
            Reading {
                io: [0; 4],
                ..after
            }
            .since(&before),
            None
        );
        assert_eq!(after.since(&after), None);
        let cpu_us = 894_093_900 * 10_000;
        assert_eq!(Reading { cpu_us, ..after }.since(&before), None);
        let io = [u64::MAX; 4];
        assert_eq!(Reading { io, ..after }.since(&before), None);
    }
}
