//! Assigns the vCPUs to sockets, cores and NUMA nodes.
//!
//! By default, each node is one socket, and the vCPUs are dealt to the sockets in turn. With
//! [`cores_per_socket`](crate::config::VmmConfig::cores_per_socket), they fill one socket
//! after another, and the sockets are dealt to the nodes in turn. Neither depends on how many vCPUs
//! are present, so hot-add and migration change no vCPU's place.

use super::{MachinePlan, NUMA_NODES_MAX};

impl MachinePlan {
    /// The most vCPUs of one socket, each of which is a core.
    pub fn cores(&self) -> u8 {
        match self.config.cores_per_socket {
            0 => self.vcpus_max().div_ceil(self.node_count()),
            cores => cores.min(self.vcpus_max()),
        }
    }

    /// The number of sockets, including those that only hot-added vCPUs will fill.
    pub(crate) fn sockets(&self) -> u8 {
        match self.config.cores_per_socket {
            0 => self.node_count(),
            _ => self.vcpus_max().div_ceil(self.cores()),
        }
    }

    /// The socket of a vCPU and its core in that socket, all counted from 0.
    pub(crate) fn socket_and_core(&self, vcpu: u8) -> (u8, u8) {
        match self.config.cores_per_socket {
            0 => (vcpu % self.node_count(), vcpu / self.node_count()),
            _ => (vcpu / self.cores(), vcpu % self.cores()),
        }
    }

    /// The NUMA node of a vCPU, counted from 0. Hot-added memory belongs to the first node.
    pub fn node_of(&self, vcpu: u8) -> u8 {
        self.socket_and_core(vcpu).0 % self.node_count()
    }

    /// The APIC ID of a vCPU: the number of its core, below that of its socket.
    pub fn apic_id(&self, vcpu: u8) -> u8 {
        let (socket, core) = self.socket_and_core(vcpu);
        // Rounding less than doubles the numbers of 128 vCPUs, so they stay below the broadcast.
        socket * self.cores().next_power_of_two() + core
    }

    fn node_count(&self) -> u8 {
        self.nodes.len().clamp(1, usize::from(NUMA_NODES_MAX)) as u8
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::config::{Boot, VCPUS_MAX, VmmConfig};
    use crate::save::Shape;

    fn plan(vcpus_max: u8, cores: u8, numa_nodes: u8) -> MachinePlan {
        let boot = Boot::Bios {
            bios_fd: 10,
            vga_fd: 11,
        };
        let config = VmmConfig {
            vcpus: 2,
            vcpus_max,
            numa_nodes,
            memory_mib: 256,
            ..VmmConfig::least(boot, [3, 4, 5, 6])
        };
        let mut plan = MachinePlan::new(config).unwrap();
        plan.config.cores_per_socket = cores;
        plan
    }

    #[test]
    fn vcpus_fill_the_sockets_in_order_and_sockets_alternate_between_nodes() {
        let plan = plan(12, 3, 2);
        let all = |of: fn(&MachinePlan, u8) -> u8| Vec::from_iter((0..12).map(|it| of(&plan, it)));
        assert_eq!((plan.sockets(), plan.cores()), (4, 3));
        assert_eq!(
            all(MachinePlan::apic_id),
            [0, 1, 2, 4, 5, 6, 8, 9, 10, 12, 13, 14]
        );
        assert_eq!(
            all(MachinePlan::node_of),
            [0, 0, 0, 1, 1, 1, 0, 0, 0, 1, 1, 1]
        );
    }

    #[test]
    fn every_socket_size_gives_distinct_apic_ids_below_the_broadcast() {
        for cores in 1..=u8::MAX {
            let plan = plan(VCPUS_MAX, cores, 0);
            let ids = BTreeSet::from_iter((0..VCPUS_MAX).map(|it| plan.apic_id(it)));
            assert!(ids.len() == 128 && !ids.contains(&255), "{cores}");
        }
    }

    #[test]
    fn a_saved_guest_resumes_only_on_the_same_sockets() {
        // All three have the APIC IDs 0 to 3.
        let [default, one, two] = [0, 1, 2].map(|cores| Shape::of(&plan(4, cores, 0)));
        for (saved, now) in [(&default, &one), (&one, &two)] {
            let difference = saved.difference(now).unwrap();
            assert_eq!(difference, "the saved VM had different processors");
        }
        assert!(!serde_json::to_string(&default).unwrap().contains("cores"));
    }
}
