//! The appliance at rest: what runs in it, and how much it takes.

use anyhow::{Context, Result, ensure};
use testbed::expect::{eventually, secs};
use testbed::lab::lab_test;

/// Limits in MiB. The image's memory is everything but VMs, on a host of 2 GiB. It includes the
/// compressed engines, of which Ceph's daemons take 23 MiB.
const IMAGE_MIB_MAX: u64 = 310;
const HOSTD_MIB_MAX: u64 = 64;

#[derive(Debug)]
struct Memory {
    total_kib: u64,
    available_kib: u64,
    /// Free pages on the per-CPU lists, which `MemAvailable` omits. Since Linux 6.7 the size of
    /// these lists depends on recent activity.
    per_cpu_free_kib: u64,
}

impl Memory {
    fn parse(meminfo: &str, zoneinfo: &str) -> Result<Self> {
        let sum = |text: &str, key: &str| -> Result<u64> {
            let values = text
                .lines()
                .filter_map(|line| line.trim().strip_prefix(key));
            let numbers = values.map(|value| value.trim_end_matches("kB").trim().parse::<u64>());
            let numbers = numbers.collect::<Result<Vec<_>, _>>()?;
            ensure!(!numbers.is_empty(), "no `{key}` in {text}");
            Ok(numbers.iter().sum())
        };
        Ok(Self {
            total_kib: sum(meminfo, "MemTotal:")?,
            available_kib: sum(meminfo, "MemAvailable:")?,
            per_cpu_free_kib: 4 * sum(zoneinfo, "count:")?,
        })
    }

    fn used_kib(&self) -> u64 {
        self.total_kib - self.available_kib - self.per_cpu_free_kib
    }
}

/// One init, one daemon, nothing of others; and both in bounds.
#[test]
fn an_idle_appliance_is_small() -> Result<()> {
    lab_test("an_idle_appliance_is_small", async |lab| {
        let agent = lab.prepared().await?.agent()?;
        // The resumed appliance may still be loading its firewall rules.
        eventually("the appliance is idle and small", secs(60), async || {
            let modules = agent.read("/proc/modules")?;
            ensure!(
                modules.contains("nf_tables "),
                "no firewall rules are loaded"
            );
            let processes = agent.processes()?;
            let init = processes
                .iter()
                .find(|process| process.pid == 1)
                .context("no PID 1")?;
            ensure!(
                init.arguments
                    .first()
                    .is_some_and(|program| program.ends_with("init")),
                "{init:?}"
            );
            let ours = |words: &str| {
                processes
                    .iter()
                    .filter(|process| process.arguments.join(" ").contains(words))
                    .count()
            };
            ensure!(ours("hostd daemon") == 1, "daemons: {processes:?}");
            // Kernel threads have no arguments; our helper is the one guest in the house.
            let foreign: Vec<_> = processes
                .iter()
                .filter(|process| {
                    process.arguments.first().is_some_and(|name| {
                        !name.contains("hostd")
                            && !name.contains("lab-agent")
                            && name != "/proc/self/exe"
                    })
                })
                .filter(|process| process.pid != 1)
                .collect();
            ensure!(foreign.is_empty(), "{foreign:?}");

            let hostd = processes
                .iter()
                .find(|process| process.arguments.join(" ").contains("hostd daemon"));
            let hostd = hostd.context("no daemon")?.rss_kib / 1024;
            let memory = Memory::parse(
                &agent.read("/proc/meminfo")?,
                &agent.read("/proc/zoneinfo")?,
            )?;
            let used = memory.used_kib() / 1024;
            println!("hostd {hostd} MiB resident, image {used} MiB: {memory:?}");
            ensure!(hostd <= HOSTD_MIB_MAX, "hostd takes {hostd} MiB");
            ensure!(used <= IMAGE_MIB_MAX, "the image takes {used} MiB");
            Ok(Some(()))
        })
        .await
    })
}
