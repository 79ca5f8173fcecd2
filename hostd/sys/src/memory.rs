//! The host's memory and NUMA nodes.

use api::backing::CpuList;
use api::units::Mib;

use crate::{Roots, text};

/// Memory the kernel has.
pub fn memory(roots: &Roots) -> Mib {
    amount(&text(roots.proc.join("meminfo")), "MemTotal:")
}

/// The memory that can be allocated without swapping.
pub fn available(roots: &Roots) -> Mib {
    amount(&text(roots.proc.join("meminfo")), "MemAvailable:")
}

/// A line of a `meminfo`, the machine's or a node's.
fn amount(meminfo: &str, what: &str) -> Mib {
    let kib = meminfo
        .lines()
        .find_map(|line| line.split_once(what))
        .and_then(|(_, rest)| rest.trim().strip_suffix(" kB")?.trim().parse::<u64>().ok());
    Mib(kib.unwrap_or(0) / 1024)
}

/// A NUMA node of this machine, with memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Its number.
    pub number: u16,
    /// Its logical CPUs; none if it has memory alone.
    pub cpus: Option<CpuList>,
    /// Its memory.
    pub memory: Mib,
    /// What of that is free.
    pub free: Mib,
}

/// The NUMA nodes that have memory, by number.
pub fn nodes(roots: &Roots) -> Vec<Node> {
    let nodes = roots.sys.join("devices/system/node");
    let numbers = std::fs::read_dir(&nodes).into_iter().flatten().flatten();
    let numbers = numbers.filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        name.strip_prefix("node")?.parse::<u16>().ok()
    });
    let mut numbers: Vec<u16> = numbers.collect();
    numbers.sort_unstable();
    let nodes = numbers.into_iter().map(|number| {
        let node = nodes.join(format!("node{number}"));
        let meminfo = text(node.join("meminfo"));
        Node {
            number,
            cpus: text(node.join("cpulist")).parse().ok(),
            memory: amount(&meminfo, "MemTotal:"),
            free: amount(&meminfo, "MemFree:"),
        }
    });
    nodes.filter(|node| node.memory.0 > 0).collect()
}
