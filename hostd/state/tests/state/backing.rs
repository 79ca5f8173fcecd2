//! VMs that are bound to parts of their host, and large ones that are divided as it is.

use crate::common::*;
use api::backing::{Backing, HugePages};
use api::hosts::{CpuWeakness, NumaNode};
use api::units::Mib;
use api::vms::*;
use expect_test::expect;
use hostd_state::{Command, VmReport};

fn backing(cpus: &str, huge_pages: Option<HugePages>) -> Backing {
    let cpus = cpus.parse().ok();
    Backing { cpus, huge_pages }
}

fn set(update: VmUpdate) -> Command {
    let macs = Vec::new();
    Command::VmUpdate {
        vm: WEB,
        update,
        macs,
    }
}

fn give(cpus: &str, huge_pages: Option<HugePages>) -> Command {
    let backing = Some(backing(cpus, huge_pages));
    set(VmUpdate {
        backing,
        ..VmUpdate::default()
    })
}

#[test]
fn a_vm_has_only_cpus_and_pages_that_there_can_be() {
    let mut world = World::with_web();
    let cpus = world.state.host(HOST).unwrap().inventory.cpus;
    expect!["invalid: host `alpha` has no CPU 1000; its 2 CPUs are numbered from 0 | choose other CPUs, or remove the CPU pinning"]
        .assert_eq(&world.refused(give("1,1000", None)));
    world.ok(give(&format!("0-{}", cpus - 1), Some(HugePages::Mib2)));
    assert!(world.vm(WEB).backing.huge_pages.is_some());
    let with = |memory, memory_max| {
        set(VmUpdate {
            memory,
            memory_max,
            ..VmUpdate::default()
        })
    };
    expect![
        "invalid: 255 MiB is not a multiple of the huge page size | choose a multiple of 2 MiB"
    ]
    .assert_eq(&world.refused(with(Some(Mib(255)), None)));
    expect!["invalid: VM `web` uses huge pages, which do not support memory hot-add | set `memory_max` equal to `memory`, or disable huge pages"].assert_eq(&world.refused(with(None, Some(Mib(512)))));
    world.ok(with(Some(Mib(512)), Some(Mib(512))));
    expect![
        "invalid: 512 MiB is not a multiple of the huge page size | choose a multiple of 1024 MiB"
    ]
    .assert_eq(&world.refused(give("", Some(HugePages::Gib1))));
    world.ok(give("", None));
    world.ok(with(Some(Mib(255)), None));
}

#[test]
fn a_vm_is_open_to_what_its_hosts_processor_leaves_open() {
    let mut world = World::with_web();
    let tell = |names: &[(&str, bool)]| {
        let weaknesses = names.iter().map(|(name, open)| CpuWeakness {
            name: (*name).to_owned(),
            answer: String::new(),
            open: *open,
        });
        let (host, weaknesses) = (HOST, weaknesses.collect());
        Command::HostWeaknesses { host, weaknesses }
    };
    let open_to = |world: &World| world.state.vm_view(world.vm(WEB)).open_to;
    assert!(open_to(&world).is_empty());
    world.ok(tell(&[("mds", true), ("retbleed", false)]));
    assert_eq!(open_to(&world), ["mds"]);
    world.ok(tell(&[("mds", false)]));
    assert!(open_to(&world).is_empty());
}

#[test]
fn a_vm_that_is_larger_than_a_numa_node_is_divided_as_its_host_is_from_its_start_on() {
    let mut world = World::with_web();
    let node = |cpus, memory| NumaNode {
        cpus,
        memory: Mib(memory),
    };
    let host = HOST;
    // The last one has memory alone.
    let nodes = vec![node(2, 500), node(2, 500), node(2, 500), node(0, 500)];
    world.ok(Command::HostNuma { host, nodes });
    world.ok(raise());
    let mut divided = |vcpus, memory, numa_nodes| {
        world.ok(set(VmUpdate {
            vcpus: Some(vcpus),
            memory: Some(Mib(memory)),
            numa_nodes,
            ..VmUpdate::default()
        }));
        let start = world.start(WEB);
        world.ok(start);
        let vm = world.vm(WEB);
        let (generation, nodes) = (vm.generation, vm.numa_nodes.or(vm.mirrored));
        world.ok(observed(WEB, generation, VmReport::Running));
        let exit = VmExit::GuestPowerOff;
        world.ok(observed(WEB, generation, VmReport::Ended(exit)));
        nodes
    };
    for (vcpus, memory, nodes) in [
        (2, 400, None),
        (3, 400, Some(2)),
        (2, 600, Some(2)),
        (4, 1100, Some(3)),
        (1, 1100, None),
        (6, 400, Some(3)),
        (60, 400, Some(3)),
    ] {
        assert_eq!(divided(vcpus, memory, None), nodes, "{vcpus} {memory}");
    }
    assert_eq!(divided(6, 400, Some(1)), Some(1), "as it was said");
}
