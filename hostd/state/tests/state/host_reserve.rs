//! The memory that a host keeps for itself, and the most that a guest can have.

use api::units::Mib;
use hostd_state::rules::placement::admit;

use crate::common::{HOST, WEB, World, raise, register, update};

#[test]
fn the_reserve_grows_with_memory_once_all_hosts_support_that() {
    for (memory, reserve) in [(16 << 10, 512), (512 << 10, 10_670)] {
        let mut world = World::default();
        world.ok(register(HOST, "alpha", memory));
        admit(&world.state, HOST, Mib(memory - 512 - 16)).unwrap();
        world.ok(raise());
        admit(&world.state, HOST, Mib(memory - reserve - 16)).unwrap();
        admit(&world.state, HOST, Mib(memory - reserve - 15)).unwrap_err();
    }
}

#[test]
fn a_vm_cannot_be_given_more_memory_than_the_vmm_supports() {
    let set = |field: &str, mib: u64| {
        let fields = serde_json::json!({ field: mib });
        update(WEB, serde_json::from_value(fields).unwrap())
    };
    let mut world = World::with_web();
    world.ok(hostd_state::Command::LevelRaise { level: 4 });
    for field in ["memory", "memory_max"] {
        let refused = world.refused(set(field, 2 << 20));
        assert!(refused.contains("can have at most"), "{refused}");
    }
    world.ok(set("memory_max", 1 << 20));
    world.ok(raise());
    world.ok(set("memory_max", 4 << 20));
    let refused = world.refused(set("memory_max", (4 << 20) + 1));
    assert!(refused.contains("4194304 MiB"), "{refused}");
}
