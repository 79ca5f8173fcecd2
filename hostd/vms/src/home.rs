//! Puts a VM on the home NUMA nodes that the cluster chose for it.

use hostd_sys::Roots;
use hostd_sys::memory::{self, Node};
use tracing::warn;
use vmm::config::PlaceConfig;

use crate::backing::{self, BackingError};
use crate::plan::VmPlan;

/// Where a VM runs on this host.
pub(crate) struct Placement {
    /// The CPUs and the preferred memory of each virtual node.
    pub(crate) places: Vec<PlaceConfig>,
    /// The CPUs for all of the VM's threads. Empty if the VM has no home.
    pub(crate) home_cpus: Vec<u16>,
}

/// Places a VM, and reserves its huge pages.
pub(crate) fn prepare(roots: &Roots, plan: &VmPlan) -> Result<Placement, BackingError> {
    let reserve = |places: &[PlaceConfig]| match plan.backing.huge_pages {
        Some(pages) => backing::make_huge_pages(roots, plan.vm, pages, plan.memory_mib, places),
        None => Ok(()),
    };
    let (vm, home) = (plan.vm, &plan.platform.home_nodes);
    // A pinning that was set after the start takes effect with the next process.
    if !home.is_empty() && plan.backing.cpus.is_none() {
        match at_home(&memory::nodes(roots), home, plan.room.numa_nodes) {
            Some(placement) => match reserve(&placement.places) {
                Ok(()) => return Ok(placement),
                Err(error) => warn!(%vm, %error, "the VM runs without a home NUMA node"),
            },
            None => warn!(%vm, ?home, "the host no longer has the VM's home NUMA nodes"),
        }
    }
    let places = backing::places(roots, &plan.backing, plan.room.numa_nodes)?;
    reserve(&places)?;
    Ok(Placement {
        places,
        home_cpus: Vec::new(),
    })
}

fn at_home(nodes: &[Node], home: &[u8], virtual_nodes: u8) -> Option<Placement> {
    let place = |position: &u8| {
        let node = nodes.get(usize::from(*position))?;
        Some(PlaceConfig {
            cpus: node.cpus.as_ref()?.iter().collect(),
            nodes: vec![node.number],
        })
    };
    let places: Vec<PlaceConfig> = home.iter().map(place).collect::<Option<_>>()?;
    let home_cpus = places.iter().flat_map(|it| &it.cpus).copied().collect();
    (places.len() == usize::from(virtual_nodes.max(1))).then_some(Placement { places, home_cpus })
}

#[cfg(test)]
mod tests {
    use api::units::Mib;

    use super::*;

    #[test]
    fn positions_become_node_numbers_and_cpus() {
        let nodes = [(0, "0-1"), (2, ""), (5, "2-3")].map(|(number, cpus)| Node {
            number,
            cpus: cpus.parse().ok(),
            memory: Mib(1024),
            free: Mib(0),
        });
        let shown = |home: &[u8], virtual_nodes| {
            let Placement { places, home_cpus } = at_home(&nodes, home, virtual_nodes)?;
            let numbers = Vec::from_iter(places.into_iter().flat_map(|place| place.nodes));
            Some((numbers, home_cpus))
        };
        assert_eq!(shown(&[2], 0), Some((vec![5], vec![2, 3])));
        assert_eq!(shown(&[0, 2], 2), Some((vec![0, 5], vec![0, 1, 2, 3])));
        assert_eq!(shown(&[1], 0), None, "a node without CPUs");
        assert_eq!(shown(&[3], 0), None, "a node that is gone");
        assert_eq!(shown(&[0], 2), None, "too few nodes");
    }
}
