//! Queues follow the vCPU count, and each VM gets a home NUMA node.

use api::hosts::NumaNode;
use api::migration::VmMigrate;
use api::units::Mib;
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::transitions::vms::migration::MigrationReport;
use serde_json::{Value, json};

use super::*;

fn set(fields: Value) -> Command {
    update(WEB, serde_json::from_value(fields).unwrap())
}

fn power_off(world: &mut World, vm: VmId) {
    let ended = VmReport::Ended(VmExit::GuestPowerOff);
    world.ok(observed(vm, world.vm(vm).generation, ended));
}

/// The queue counts of the disks, and then of the NICs.
fn queues(world: &World) -> Vec<u8> {
    let vm = world.vm(WEB);
    let disks = vm.disks.iter().map(|it| vm.effective_disk(it).queues);
    let nics = vm.nics.iter().map(|it| vm.effective_nic(it).queues);
    disks.chain(nics).map(|it| it.unwrap_or(1)).collect()
}

#[test]
fn queues_follow_the_vcpus_at_boot_on_the_second_machine_type() {
    let mut world = world(4);
    let disks = json!([{"volume": "data", "queues": 2}, {"volume": "root", "bus": "nvme"}]);
    world.ok(set(json!({"vcpus": 3, "vcpus_max": 12, "disks": disks})));
    run(&mut world);
    assert_eq!(queues(&world), [2, 1, 1, 1]);
    world.ok(set(json!({"machine": "q35-lqx-2"})));
    assert_eq!(queues(&world), [2, 1, 1, 1]);
    power_off(&mut world, WEB);
    run(&mut world);
    assert_eq!(queues(&world), [2, 1, 3, 3]);

    let task = plug(&mut world, VmChange::Vcpus(12));
    plugged(&mut world, task);
    let suspend = world.suspend(WEB);
    world.ok(suspend);
    report(&mut world, VmReport::Ended(VmExit::Suspended));
    run(&mut world);
    assert_eq!(queues(&world), [2, 1, 3, 3]);
    power_off(&mut world, WEB);
    run(&mut world);
    assert_eq!(queues(&world), [2, 1, 8, 8]);
}

#[test]
fn a_memory_snapshot_restores_its_queues() {
    let mut world = world(4);
    world.ok(set(json!({"vcpus": 2, "machine": "q35-lqx-2"})));
    run(&mut world);
    let mut take = world.snapshot(SnapshotAct::Take, "warm");
    if let Command::VmSnapshot { memory, .. } = &mut take {
        *memory = true;
    }
    let task = world.ok(take).outcome.task.unwrap();
    report(&mut world, VmReport::Ended(VmExit::Suspended));
    world.ok(Command::VmSnapshotObserved {
        vm: WEB,
        task,
        report: Report::Ready,
        held: false,
    });
    report(&mut world, VmReport::Running);
    power_off(&mut world, WEB);
    world.ok(set(json!({"vcpus": 4})));
    run(&mut world);
    assert_eq!(queues(&world), [4, 4, 4]);
    power_off(&mut world, WEB);

    world.ok(set(json!({"disks": [{"volume": "data", "queues": 1}]})));
    let revert = world.snapshot(SnapshotAct::Revert, "warm");
    assert!(world.refused(revert).contains("queue counts"));
    world.ok(set(json!({"disks": [{"volume": "data"}]})));
    world.done(SnapshotAct::Revert, "warm");
    run(&mut world);
    assert_eq!(queues(&world), [2, 2, 2]);
}

/// A cluster whose first two hosts have two nodes with two CPUs and 1 GiB each.
fn numa_world(level: u32) -> World {
    let mut world = world(level);
    world.ok(register(HOST, "alpha", 16384));
    for host in [HOST, three::BETA] {
        let (cpus, memory) = (2, Mib(1024));
        let nodes = vec![NumaNode { cpus, memory }; 2];
        world.ok(Command::HostNuma { host, nodes });
    }
    world
}

/// Starts a VM on the first host and returns its home nodes.
fn home_of_new(world: &mut World, number: u128, memory: u64, vcpus: u8) -> Vec<u8> {
    let vm = VmId(Uuid::from_u128(900 + number));
    let spec = VmCreate {
        vcpus,
        memory: Mib(memory),
        ..three::on_disks(&format!("vm-{number}"), &[])
    };
    three::runs(world, vm, spec);
    world.state.vm_view(world.vm(vm)).home_nodes
}

fn reserved(world: &World, host: HostId) -> Vec<u64> {
    let view = world.state.host_view(world.state.host(host).unwrap());
    view.numa_memory_promised.iter().map(|it| it.0).collect()
}

#[test]
fn vms_go_to_the_least_loaded_node_that_has_unreserved_memory() {
    let mut world = numa_world(4);
    assert_eq!(home_of_new(&mut world, 1, 640, 1), [0]);
    assert_eq!(home_of_new(&mut world, 2, 128, 1), [1]);
    assert_eq!(home_of_new(&mut world, 3, 128, 2), [1]);
    // The first node has fewer vCPUs, but not enough memory.
    assert_eq!(home_of_new(&mut world, 4, 384, 1), [1]);
    assert_eq!(reserved(&world, HOST), [640, 640]);
    assert_eq!(home_of_new(&mut world, 5, 128, 4), [0, 1]);
    assert!(home_of_new(&mut world, 6, 512, 1).is_empty());
    assert_eq!(reserved(&world, HOST), [960, 960]);
    let first = VmId(Uuid::from_u128(901));
    power_off(&mut world, first);
    assert_eq!(reserved(&world, HOST), [320, 960]);
    assert!(world.vm(first).home_nodes().is_empty());
}

#[test]
fn older_clusters_and_pinned_vms_have_no_home() {
    assert!(home_of_new(&mut numa_world(3), 1, 128, 1).is_empty());
    let mut world = numa_world(4);
    world.ok(set(json!({"backing": {"cpus": "0"}})));
    run(&mut world);
    assert!(world.vm(WEB).home_nodes().is_empty());
}

#[test]
fn a_migration_reserves_a_home_on_its_destination() {
    let mut world = numa_world(4);
    home_of_new(&mut world, 1, 640, 1);
    // Its networks are local to each host.
    world.ok(set(json!({"nics": []})));
    run(&mut world);
    let task = world.task();
    let spec = VmMigrate {
        to: Some(by_name("beta")),
        ..VmMigrate::default()
    };
    let vm = WEB;
    world.ok(Command::VmMigrate { vm, task, spec });
    assert_eq!(world.vm(WEB).home_nodes(), [1]);
    assert_eq!(world.vm(WEB).next_home_nodes(), [0]);
    assert_eq!(reserved(&world, HOST), [640, 256]);
    assert_eq!(reserved(&world, three::BETA), [256, 0]);
    let report = MigrationReport::Received;
    world.ok(Command::VmMigrationObserved { vm, task, report });
    assert_eq!(world.vm(WEB).home_nodes(), [0]);
    assert_eq!(reserved(&world, HOST), [640, 0]);
    assert_eq!(reserved(&world, three::BETA), [256, 0]);
}
