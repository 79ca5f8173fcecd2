//! Resource pools: the tree, admission, placement, and the allocation of a host.
//!
//! The simulated cluster has three hosts with 16 CPUs and 64 GiB each. Its VMs have 2 GiB.

use std::collections::BTreeMap;

use api::ids::{HostId, ProjectId, ResourcePoolId, VmId};
use api::names::Ref;
use api::projects::ObjectKind;
use api::resource_pools::ResourcePoolSpec;
use api::units::Mib;
use api::vms::{VmCreate, VmUpdate};
use expect_test::expect;
use hostd_state::apply::snapshot;
use hostd_state::records::access::{ObjectId, Restrictions};
use hostd_state::records::vms::changes::VmChange;
use hostd_state::transitions::projects::ProjectChange;
use hostd_state::transitions::resource_pools::ResourcePoolChange;
use hostd_state::{Command, Meta};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::balancing::simulation::Simulation;
use crate::common::three::{BETA, GAMMA};
use crate::common::*;

/// Creates the pool, or replaces its settings.
fn put(world: &World, pool: &str, mut settings: Value) -> Command {
    settings["name"] = pool.into();
    let spec: ResourcePoolSpec = serde_json::from_value(settings).unwrap();
    let change = match world.state.resource_pools().named(&spec.name) {
        Some(old) => ResourcePoolChange::Update { id: old.id, spec },
        None => ResourcePoolChange::Create {
            id: ResourcePoolId(Uuid::from_u128(5000 + u128::from(world.state.revision()))),
            spec,
        },
    };
    Command::ResourcePool { change }
}

fn set(world: &mut World, pool: &str, settings: Value) {
    world.ok(put(world, pool, settings));
}

fn refusal(world: &mut World, pool: &str, settings: Value) -> String {
    world.refused(put(world, pool, settings))
}

fn assign(vm: VmId, pool: Option<&str>) -> Command {
    let pool = pool.map(by_name);
    let change = ResourcePoolChange::Assign { vm, pool };
    Command::ResourcePool { change }
}

fn start(cluster: &mut Simulation, host: HostId, pool: &str, vcpus: u8) -> VmId {
    cluster.start(host, vcpus.into(), |spec| {
        (spec.resource_pool, spec.vcpus) = (Some(by_name(pool)), vcpus);
    })
}

/// Creates a stopped VM on `host`, and returns the command that starts the VM.
fn stopped(world: &mut World, host: HostId, change: impl FnOnce(&mut VmCreate)) -> Command {
    let number = world.state.revision();
    let vm = VmId(Uuid::from_u128(9000 + u128::from(number)));
    let mut spec = three::on_disks(&format!("new{number}"), &[]);
    spec.host = Some(Ref::Id(host.0));
    change(&mut spec);
    world.ok(create(vm, spec));
    world.start(vm)
}

fn sized(pool: Option<&'static str>, gib: u64) -> impl FnOnce(&mut VmCreate) {
    move |spec| (spec.resource_pool, spec.memory) = (pool.map(by_name), Mib(gib << 10))
}

/// The entitlements and limits of `vms` in millicores. Only the `idle` VMs are not fully busy.
fn cpu(cluster: &Simulation, vms: &[VmId], idle: &[VmId]) -> Vec<(u64, Option<u64>)> {
    let demands: BTreeMap<_, _> = idle.iter().map(|vm| (*vm, 0.0)).collect();
    let of = |vm: &VmId| {
        let host = cluster.world.vm(*vm).host;
        let allocation = cluster.world.state.allocations(host, &demands)[vm];
        let limit = allocation.cpu_limit.map(|limit| limit.round() as u64);
        (allocation.cpu_entitlement.round() as u64, limit)
    };
    vms.iter().map(of).collect()
}

#[test]
fn the_tree_has_no_cycles_and_a_bounded_depth() {
    let world = &mut Simulation::new().world;
    set(world, "p1", json!({}));
    for level in 2..=8 {
        let parent = format!("p{}", level - 1);
        set(world, &format!("p{level}"), json!({"parent": parent}));
    }
    set(world, "other", json!({}));
    for (pool, settings, cause) in [
        ("p9", json!({"parent": "p8"}), "deeper than 8"),
        ("p1", json!({"parent": "other"}), "`p8` would be nested"),
        ("p1", json!({"parent": "p1"}), "in itself"),
        ("p1", json!({"parent": "p8"}), "in itself"),
        ("p1", json!({"parent": "nope"}), "no resource pool `nope`"),
        ("p1", json!({"revision": 1}), "revision_conflict"),
        ("p1", json!({"cpu": {"shares": 0}}), "1 to 1000000"),
        ("p1", json!({"cpu": {"limit_millicores": 99}}), "at least"),
        ("p1", json!({"memory": {"limit": u64::MAX}}), "too large"),
        (
            "p1",
            json!({"memory": {"reservation": 2, "limit": 1}}),
            "exceeds the limit",
        ),
    ] {
        let refused = refusal(world, pool, settings);
        assert!(refused.contains(cause), "{refused}");
    }
}

#[test]
fn only_an_empty_pool_is_deleted_and_snapshots_keep_the_rest() {
    let mut cluster = Simulation::new();
    set(&mut cluster.world, "top", json!({}));
    set(&mut cluster.world, "sub", json!({"parent": "top"}));
    let vm = start(&mut cluster, HOST, "sub", 2);
    let world = &mut cluster.world;
    let pools = world.state.resource_pools().iter();
    let views: Vec<_> = pools.map(|it| world.state.resource_pool_view(it)).collect();
    assert!(views.iter().all(|pool| pool.running_vcpus == 2));
    let restored = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    assert_eq!(restored, world.state);

    let [top, sub] = [0, 1].map(|index| Command::ResourcePool {
        change: ResourcePoolChange::Delete {
            id: views[index].id,
        },
    });
    assert!(world.refused(top.clone()).contains("the pool `sub`"));
    assert!(world.refused(sub.clone()).contains("contains VM `vm0`"));
    for command in [assign(vm, None), sub, top] {
        world.ok(command);
    }
}

#[test]
fn reservations_fit_the_parent_and_the_cluster_without_its_failover_reserve() {
    let world = &mut Simulation::new().world;
    let cpus = |cpus: u64| json!({"reservation_millicores": cpus * 1000});
    expect!["exhausted: the CPU reservations would total 29000 millicores, but the cluster can reserve only 28800 millicores outside its failover reserve | lower a reservation or the failover reserve, or add a host"]
        .assert_eq(&refusal(world, "top", json!({"cpu": cpus(29)})));
    let memory = json!({"memory": {"reservation": 128 << 10}});
    assert!(refusal(world, "top", memory).contains("failover reserve"));
    set(world, "top", json!({"cpu": cpus(28)}));
    set(world, "a", json!({"parent": "top", "cpu": cpus(20)}));
    for (pool, settings) in [
        ("b", json!({"parent": "top", "cpu": cpus(9)})),
        ("top", json!({"cpu": cpus(19)})),
    ] {
        assert!(refusal(world, pool, settings).contains("the pools in `top`"));
    }
    assert!(refusal(world, "a", json!({"cpu": cpus(20)})).contains("would total"));

    // An overcommitted cluster accepts changes that reserve no more.
    world.ok(Command::HostSilent { host: BETA });
    world.ok(Command::HostSilent { host: GAMMA });
    set(world, "top", json!({"cpu": cpus(27)}));
    assert!(refusal(world, "top", json!({"cpu": cpus(28)})).contains("would total"));
}

#[test]
fn a_memory_limit_refuses_starts_hot_adds_and_moves() {
    let mut cluster = Simulation::new();
    set(
        &mut cluster.world,
        "top",
        json!({"memory": {"limit": 5120}}),
    );
    set(&mut cluster.world, "sub", json!({"parent": "top"}));
    start(&mut cluster, BETA, "top", 1);
    let outside = cluster.start(GAMMA, 0.0, |_| ());
    let vm = cluster.start(HOST, 0.0, |spec| {
        (spec.resource_pool, spec.memory_max) = (Some(by_name("sub")), Some(Mib(8192)));
    });
    let world = &mut cluster.world;
    let mut grow = |memory| Command::VmPlug {
        vm,
        task: world.task(),
        change: VmChange::Memory(Mib(memory)),
    };
    let (too_much, enough) = (grow(4096), grow(3072));
    let by_update = VmUpdate {
        resource_pool: Some(by_name("sub")),
        ..VmUpdate::default()
    };
    for command in [
        stopped(world, HOST, sized(Some("sub"), 2)),
        too_much,
        assign(outside, Some("sub")),
        update(outside, by_update),
    ] {
        expect!["exhausted: resource pool `top` would need 6144 MiB for its running VMs and nested reservations, but its memory limit is 5120 MiB | stop or shrink a VM in the resource pool, or raise the limit"]
            .assert_eq(&world.refused(command));
    }
    world.ok(enough);
    let lower = json!({"memory": {"limit": 4096}});
    assert!(refusal(world, "top", lower).contains("would need 5120 MiB"));
    world.ok(assign(vm, Some("top")));

    // A pool at its limit still fails over.
    world.ok(Command::HostSilent { host: HOST });
    world.ok(Command::HostLost {
        host: HOST,
        term: 0,
    });
    assert_ne!(world.vm(vm).host, HOST);
}

#[test]
fn reserved_memory_is_kept_from_other_vms() {
    let world = &mut Simulation::new().world;
    let memory = json!({"reservation": 100 << 10, "limit": 110 << 10});
    set(world, "top", json!({"memory": memory}));
    let nested = json!({"parent": "top", "memory": {"reservation": 90 << 10}});
    set(world, "sub", nested);
    let outside = stopped(world, HOST, sized(None, 30));
    assert!(world.refused(outside).contains("not reserved for resource"));
    let sibling = stopped(world, HOST, sized(Some("top"), 21));
    assert!(world.refused(sibling).contains("nested reservations"));
    for (host, pool, gib) in [(HOST, None, 20), (BETA, Some("sub"), 40)] {
        let start = stopped(world, host, sized(pool, gib));
        world.ok(start);
    }
    let more = json!({"memory": {"reservation": 10 << 10}});
    assert!(refusal(world, "other", more).contains("of free memory"));
}

#[test]
fn starts_migrations_and_failover_respect_cpu_reservations() {
    let mut cluster = Simulation::new();
    let reserved = json!({"cpu": {"reservation_millicores": 28_000}});
    set(&mut cluster.world, "gold", reserved);
    let first = start(&mut cluster, HOST, "gold", 10);
    start(&mut cluster, BETA, "gold", 10);
    // By free memory alone, failover would choose beta.
    cluster.start(GAMMA, 0.0, |spec| spec.memory = Mib(8192));
    let world = &mut cluster.world;
    let third = stopped(world, BETA, |spec| {
        (spec.resource_pool, spec.vcpus) = (Some(by_name("gold")), 5);
    });
    assert!(world.refused(third).contains("would be 15000 millicores"));
    let to_beta = world.state.migration_verdict(first, BETA).unwrap_err();
    assert!(to_beta.message.contains("CPU reservations"), "{to_beta}");
    assert_eq!(world.state.migration_verdict(first, GAMMA), Ok(()));

    for (lost, refuge) in [(HOST, GAMMA), (GAMMA, BETA)] {
        world.ok(Command::HostSilent { host: lost });
        world.ok(Command::HostLost {
            host: lost,
            term: 0,
        });
        assert_eq!(world.vm(first).host, refuge);
    }
}

#[test]
fn shares_divide_a_host_by_pool_and_an_idle_vm_leaves_its_part_to_its_pool() {
    let mut cluster = Simulation::new();
    set(&mut cluster.world, "a", json!({"cpu": {"shares": 6000}}));
    set(&mut cluster.world, "b", json!({"cpu": {"shares": 2000}}));
    set(&mut cluster.world, "a1", json!({"parent": "a"}));
    let members = [("a", 12), ("a1", 16), ("b", 8), ("b", 8)];
    let vms = members.map(|(pool, vcpus)| start(&mut cluster, HOST, pool, vcpus));
    let entitled = |cluster: &Simulation, idle: &[VmId]| -> Vec<u64> {
        cpu(cluster, &vms, idle).iter().map(|vm| vm.0).collect()
    };
    assert_eq!(entitled(&cluster, &[]), [9000, 3000, 2000, 2000]);
    assert_eq!(entitled(&cluster, &vms[..1]), [9000, 12_000, 2000, 2000]);

    let reserved = json!({"cpu": {"shares": 2000, "reservation_millicores": 8000}});
    set(&mut cluster.world, "b", reserved);
    assert_eq!(entitled(&cluster, &[]), [6000, 2000, 4000, 4000]);

    // A limit lowers the quota, and raises the weights of the others.
    let limited = json!({"cpu": {"shares": 2000, "limit_millicores": 1000}});
    set(&mut cluster.world, "b", limited);
    assert_eq!(entitled(&cluster, &[]), [11_250, 3750, 2000, 2000]);
}

#[test]
fn a_cpu_limit_is_divided_among_hosts_and_follows_demand_and_migration() {
    let mut cluster = Simulation::new();
    let limit = |millicores: u64| json!({"cpu": {"limit_millicores": millicores}});
    set(&mut cluster.world, "capped", limit(4000));
    let members = [(HOST, 4), (HOST, 4), (BETA, 8)];
    let vms = members.map(|(host, vcpus)| start(&mut cluster, host, "capped", vcpus));
    let limits = |cluster: &Simulation, idle: &[VmId]| -> Vec<u64> {
        let all = cpu(cluster, &vms, idle);
        all.iter().map(|vm| vm.1.unwrap()).collect()
    };
    assert_eq!(limits(&cluster, &[]), [1000, 1000, 2000]);
    assert_eq!(limits(&cluster, &vms[..1]), [20, 1980, 2000]);
    assert_eq!(limits(&cluster, &vms), [1000, 1000, 2000]);

    cluster.begin_migration(vms[0], BETA);
    let incoming = cluster.world.state.allocations(BETA, &BTreeMap::new())[&vms[0]];
    assert_eq!(incoming.cpu_limit, None);
    assert_eq!(limits(&cluster, &[]), [1000, 1000, 2000]);
    cluster.finish_migration(vms[0]);
    assert_eq!(limits(&cluster, &vms[2..]), [2980, 1000, 20]);

    set(&mut cluster.world, "capped", limit(100));
    start(&mut cluster, GAMMA, "capped", 1);
    start(&mut cluster, GAMMA, "capped", 1);
    let sixth = stopped(&mut cluster.world, HOST, sized(Some("capped"), 1));
    assert!(cluster.world.refused(sixth).contains("6 running VMs"));
}

#[test]
fn memory_protection_follows_reservations_and_shares() {
    let world = &mut World::furnished();
    world.ok(raise());
    let high = json!({"memory": {"shares": 8000, "reservation": 300}});
    set(world, "high", high);
    set(world, "low", json!({"memory": {"shares": 2000}}));
    for pool in ["high", "low"] {
        let start = stopped(world, HOST, |spec| {
            (spec.resource_pool, spec.memory) = (Some(by_name(pool)), Mib(740));
        });
        world.ok(start);
    }
    let allocations = world.state.allocations(HOST, &BTreeMap::new());
    let memory = allocations.values();
    let memory = memory.map(|vm| (vm.memory_reserved.0, vm.memory_entitlement.0));
    // The host has 1536 MiB for guests, and each VM could use 96 MiB of cache.
    assert_eq!(memory.collect::<Vec<_>>(), [(300, 836), (0, 700)]);
}

#[test]
fn balancing_does_not_mistake_throttling_for_overload() {
    for (limit, moves) in [(json!(null), 1), (json!(4000), 0)] {
        let mut cluster = Simulation::new();
        let settings = json!({"cpu": {"limit_millicores": limit}});
        set(&mut cluster.world, "pool", settings);
        let vms = [(); 2].map(|()| start(&mut cluster, HOST, "pool", 9));
        // Each VM uses 2 CPUs, and waits for 80% of the time.
        let mut plan = Default::default();
        for _ in 0..12 {
            for vm in vms {
                cluster.demand.insert(vm, 2.0);
                let host = cluster.counters.get_mut(&HOST).unwrap();
                host.vms.entry(vm).or_default().cpu_stall_us += 24_000_000;
            }
            plan = cluster.measure(1);
        }
        assert_eq!(plan.recommendations.len(), moves, "{plan:?}");
    }
}

#[test]
fn a_project_s_vms_stay_in_its_pool() {
    const SHOP: ProjectId = ProjectId(Uuid::from_u128(100));
    const COPY: VmId = VmId(Uuid::from_u128(101));
    let world = &mut World::furnished();
    let project = |change| Command::Project { change };
    let move_to = |to, VmId(id)| {
        let kind = ObjectKind::Vm;
        let objects = vec![ObjectId { kind, id }];
        project(ProjectChange::Move { id: to, objects })
    };
    let as_member = |world: &mut World, command| {
        let meta = Meta {
            project: Some(SHOP),
            restrictions: Restrictions {
                no_host_resources: true,
                ..Restrictions::default()
            },
            ..Meta::host(world.at)
        };
        let applied = world.apply_with(meta, command);
        applied.map(drop).map_err(|refused| refused.message)
    };
    let pool_of = |world: &World, vm| {
        let pool = world
            .state
            .resource_pools()
            .get(world.vm(vm).resource_pool?.0);
        Some(pool?.name.to_string())
    };
    world.ok(raise());
    let spec = serde_json::from_value(json!({"name": "shop"})).unwrap();
    world.ok(project(ProjectChange::Create { id: SHOP, spec }));
    set(world, "fast", json!({}));
    three::runs(world, WEB, three::on_disks("web", &[]));
    as_member(world, create(DB, three::on_disks("db", &[]))).unwrap();
    let start = world.start(DB);
    world.ok(start);

    // Existing VMs join the pool if they fit, and so do new VMs.
    let limited = |limit: u64| json!({"project": "shop", "memory": {"limit": limit}});
    assert!(refusal(world, "shop", limited(100)).contains("would need 256 MiB"));
    set(world, "shop", limited(300));
    as_member(world, create(COPY, three::on_disks("copy", &[]))).unwrap();
    for vm in [DB, COPY] {
        assert_eq!(pool_of(world, vm).unwrap(), "shop");
    }
    let start = world.start(COPY);
    assert!(as_member(world, start).unwrap_err().contains("limit"));

    for pool in ["fast", "missing"] {
        let resource_pool = Some(by_name(pool));
        let change = VmUpdate {
            resource_pool: resource_pool.clone(),
            ..VmUpdate::default()
        };
        let spec = VmCreate {
            resource_pool,
            ..three::on_disks("new", &[])
        };
        for command in [update(DB, change), create(VmId(Uuid::max()), spec)] {
            expect!["choosing a resource pool requires the cluster-wide `cluster_operate` action"]
                .assert_eq(&as_member(world, command).unwrap_err());
        }
    }

    set(world, "sub", json!({"parent": "shop"}));
    world.ok(assign(DB, Some("sub")));
    let nested = json!({"parent": "shop", "project": "default"});
    for (command, cause) in [
        (assign(DB, Some("fast")), "must stay in"),
        (assign(WEB, Some("sub")), "another project"),
        (put(world, "sub", json!({})), "VM `shop/db`"),
        (put(world, "sub", nested), "they are nested"),
        (put(world, "fast", limited(300)), "already has"),
        (move_to(SHOP, WEB), "memory limit"),
    ] {
        let refused = world.refused(command);
        assert!(refused.contains(cause), "{refused}");
    }
    world.ok(assign(DB, None));
    assert_eq!(pool_of(world, DB).unwrap(), "shop");

    world.ok(move_to(ProjectId::DEFAULT, DB));
    world.ok(move_to(SHOP, WEB));
    assert_eq!(pool_of(world, DB), None);
    assert_eq!(pool_of(world, WEB).unwrap(), "shop");
    for vm in [WEB, COPY] {
        world.ok(move_to(ProjectId::DEFAULT, vm));
    }
    let delete = project(ProjectChange::Delete { id: SHOP });
    assert!(world.refused(delete).contains("resource pool `shop`"));
}
