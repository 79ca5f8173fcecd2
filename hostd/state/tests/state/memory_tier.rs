//! Guarantees stay within RAM, and full sizes within RAM plus the tier.

use api::FaultCode;
use api::ids::{HostId, PoolDiskId, ResourcePoolId, VmId, VolumeId};
use api::memory_tier::MemoryTierSet;
use api::names::Ref;
use api::resource_pools::ResourcePoolSpec;
use api::units::Mib;
use api::vms::VmPhase;
use hostd_state::transitions::memory_tier::{TierChange, TierReport};
use hostd_state::transitions::resource_pools::ResourcePoolChange;
use hostd_state::{Command, Report, VmReport};
use proptest::prelude::*;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::common::three::{BETA, GAMMA};
use crate::common::*;

const TIER: PoolDiskId = PoolDiskId(Uuid::from_u128(50));
const POOL: ResourcePoolId = ResourcePoolId(Uuid::from_u128(51));
const HOSTS: [HostId; 3] = [HOST, BETA, GAMMA];
/// What each host has for guests.
const RAM: u64 = 1536;

fn report(host: HostId, report: TierReport) -> Command {
    TierChange::Observed { id: TIER, report }.command(host)
}

/// Three hosts with tiers of these sizes, and a resource pool that guarantees 25%.
fn cluster(tiers: [u64; 3], reserve: u32) -> World {
    let mut world = three::world();
    world.ok(raise());
    world.ok(Command::ReserveSet { hosts: reserve });
    for (host, size) in HOSTS.into_iter().zip(tiers) {
        let spec = MemoryTierSet {
            disk: "ssd".to_owned(),
            erase: false,
        };
        world.ok(TierChange::Set { id: TIER, spec }.command(host));
        world.ok(report(host, TierReport::Ready { size: Mib(size) }));
    }
    let spec = ResourcePoolSpec::new(name("dense"));
    let change = ResourcePoolChange::Create { id: POOL, spec };
    world.ok(Command::ResourcePool { change });
    world.ok(set_pool(25));
    world
}

fn set_pool(percent: u8) -> Command {
    let mut spec = ResourcePoolSpec::new(name("dense"));
    spec.memory.guarantee_percent = Some(percent);
    let change = ResourcePoolChange::Update { id: POOL, spec };
    Command::ResourcePool { change }
}

fn vm(number: usize) -> VmId {
    VmId(Uuid::from_u128(100 + number as u128))
}

fn set(number: usize, fields: Value) -> Command {
    update(vm(number), serde_json::from_value(fields).unwrap())
}

/// Creates the next VM in the pool and starts it.
fn run(world: &mut World, host: HostId, memory: u64, percent: Option<u8>) -> Result<(), String> {
    let number = world.state.vms().count();
    let (id, text) = (vm(number), format!("vm-{number}"));
    let volume = VolumeId(Uuid::from_u128(500 + number as u128));
    let mut command = world.volume_create(volume, &text, 64);
    if let Command::VolumeCreate { spec, .. } = &mut command {
        spec.pool = Some(by_name("nas"));
    }
    world.ok(command);
    world.ok(Command::VolumeObserved {
        volume,
        report: Report::Ready,
    });
    let mut spec = three::on_disks(&text, &[&text]);
    (spec.host, spec.memory) = (Some(Ref::Id(host.0)), Mib(memory));
    (spec.resource_pool, spec.memory_guarantee_percent) = (Some(by_name("dense")), percent);
    world.ok(create(id, spec));
    let start = world.start(id);
    world.apply(start).map_err(|refused| refused.message)?;
    world.ok(observed(id, 1, VmReport::Running));
    Ok(())
}

/// Two VMs of 1000 MiB run on the first host. The other hosts are full.
fn overcommitted() -> World {
    let mut world = cluster([2000, 0, 0], 0);
    for (host, memory) in [(HOST, 1000), (HOST, 1000), (BETA, 1500), (GAMMA, 1500)] {
        run(&mut world, host, memory, None).unwrap();
    }
    world
}

#[track_caller]
fn mentions(message: &str, part: &str) {
    assert!(message.contains(part), "{message}");
}

#[test]
fn a_start_needs_ram_for_its_guarantee_and_room_for_its_size() {
    let mut world = overcommitted();
    let refused = run(&mut world, HOST, 1000, Some(100)).unwrap_err();
    mentions(&refused, "974 MiB of RAM left for memory guarantees");
    run(&mut world, HOST, 1000, Some(0)).unwrap();
    let refused = run(&mut world, HOST, 500, Some(0)).unwrap_err();
    mentions(&refused, "488 MiB left for guests");
    mentions(
        &world.refused(TierChange::Remove.command(HOST)),
        "would lack",
    );
}

#[test]
fn every_way_to_raise_a_running_guarantee_needs_ram() {
    let mut world = overcommitted();
    world.ok(set(0, json!({"memory_guarantee_percent": 100})));
    for command in [
        set(1, json!({"memory_guarantee_percent": 60})),
        set(1, json!({"clear": ["resource_pool"]})),
        set_pool(60),
    ] {
        mentions(&world.refused(command), "left for memory guarantees");
    }
    world.ok(set(0, json!({"clear": ["memory_guarantee_percent"]})));
    world.ok(set_pool(60));
    assert_eq!(world.vm(vm(0)).memory_guaranteed(), Mib(600));
    assert_eq!(world.vm(vm(1)).memory_tierable(), Mib(400));
}

#[test]
fn a_failed_tier_stops_no_running_vm_but_a_restart_must_fit() {
    let mut world = overcommitted();
    world.ok(report(
        HOST,
        TierReport::Failed(fault(FaultCode::DiskFailed)),
    ));
    assert_eq!(world.state.tier_shortfall(HOST), Some(Mib(2032 - RAM)));
    world.ok(observed(
        vm(0),
        1,
        VmReport::Ended(api::vms::VmExit::GuestReset),
    ));
    let phases = [0, 1].map(|number| world.vm(vm(number)).phase);
    assert_eq!(phases, [VmPhase::Failed, VmPhase::Running]);
    world.ok(TierChange::Remove.command(HOST));
    world.ok(report(HOST, TierReport::Removed));
    assert_eq!(world.state.host(HOST).unwrap().memory_tier, None);
}

#[test]
fn the_failover_reserve_counts_the_tiers_of_the_other_hosts() {
    let started = |tiers, percent| {
        let mut world = cluster(tiers, 1);
        let starts = HOSTS.map(|host| run(&mut world, host, 1000, Some(percent)));
        starts.iter().flatten().count()
    };
    assert_eq!(started([1000, 1000, 0], 50), 3);
    assert_eq!(started([1000, 0, 0], 50), 2);
    assert_eq!(started([1000, 1000, 1000], 90), 2);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn no_requests_overcommit_a_host_and_an_intact_reserve_suffices(
        tiers in prop::array::uniform3(0..3000_u64),
        reserve in 0..2_u32,
        steps in prop::collection::vec((0..9_u8, 0..9_usize, 2..20_u64, 0..=100_u8), 10..30),
    ) {
        let mut world = cluster(tiers, reserve);
        for (kind, number, size, percent) in steps {
            let host = HOSTS[number % 3];
            match kind {
                0 => drop(world.apply(set_pool(percent))),
                1 => drop(world.apply(set(number, json!({"memory_guarantee_percent": percent})))),
                2 => drop(world.apply(set(number, json!({"clear": ["resource_pool"]})))),
                3 => drop(world.apply(TierChange::Remove.command(host))),
                _ => drop(run(&mut world, host, size * 64, (kind > 5).then_some(percent))),
            }
            let state = &world.state;
            for host in state.hosts() {
                let vms = || state.vms().filter(|vm| vm.host == host.id && vm.is_up());
                let guaranteed: u64 = vms().map(|vm| vm.memory_guaranteed().0 + 16).sum();
                let total: u64 = vms().map(|vm| vm.memory.0 + 16).sum();
                prop_assert!(guaranteed <= RAM && total <= RAM + host.tier_size().0);
                if reserve > 0 && state.reserve_view().missing.is_none() {
                    let loss = state.host_loss(host.id, true, world.at).unwrap();
                    prop_assert!(loss.vms.iter().all(|vm| vm.on.is_some()), "{:?}", loss);
                }
            }
        }
    }
}
