//! What an undo point blocks, and what it survives.

use super::*;
use crate::common::three::BETA;
use crate::destroy::assert_needs_destroy;
use crate::encryption;
use crate::undo_points::{finish, points, revert};

fn revert_to_a(world: &mut World) {
    let command = revert(world, "a");
    world.ok(command);
    finish(world);
}

#[test]
fn a_blocked_attach_names_the_point_and_its_expiry() {
    let world = &mut world_with(three::on_disks("web", &["root", "data"]));
    world.done(Take, "a");
    revert_to_a(world);
    world.ok(patch(WEB, json!({"disks": [{"volume": "root"}]})));
    let refusal = world.refused(create(DB, three::on_disks("db", &["data"])));
    let point = points(world).remove(0);
    let expiry = format!("undo point `{point}` expires at 1970-01-02 00:16 UTC");
    assert!(refusal.contains(&expiry), "{refusal}");
    assert!(refusal.contains("also delete the VM's snapshots"));
}

#[test]
fn a_move_needs_the_right_to_destroy_only_if_it_drops_a_point() {
    let world = &mut world();
    world.ok(encryption::import(&[1]));
    world.done(Take, "a");
    let moving = |world: &mut World, encrypted: Option<bool>| {
        let spec = json!({"encrypted": encrypted, "drop_snapshots": true});
        let (volume, task, spec) = (ROOT, world.task(), from_value(spec).unwrap());
        Command::VolumeMove { volume, task, spec }
    };
    let (state, dropping) = (world.state.clone(), moving(world, Some(true)));
    as_operator(world, dropping).unwrap();

    world.state = state;
    revert_to_a(world);
    let (dropping, keeping) = (moving(world, Some(true)), moving(world, None));
    assert_needs_destroy(world, dropping);
    as_operator(world, keeping).unwrap();
}

#[test]
fn a_vm_whose_host_is_lost_starts_nowhere_before_its_point_is_taken() {
    let world = &mut three::world();
    world.ok(raise());
    three::runs(world, WEB, three::on_disks("web", &["root"]));
    world.done(Take, "a");
    let command = revert(world, "a");
    world.ok(command);
    let (host, term, force) = (HOST, 0, true);
    for command in [
        Command::HostSilent { host },
        Command::HostLost { host, term },
    ] {
        world.ok(command);
    }
    assert_eq!(world.vm(WEB).phase, VmPhase::Stopped);
    world.ok(Command::HostRemove { host, force });
    let vm = world.vm(WEB);
    assert!([BETA, three::GAMMA].contains(&vm.host));
    assert_eq!((vm.phase, points(world).len()), (VmPhase::Stopped, 0));

    finish(world);
    assert_eq!(points(world).len(), 1);
    let files = &world.state.volume(ROOT).unwrap().files;
    assert_eq!(files.chain(files.head()), [3, 0]);
    assert_eq!(world.vm(WEB).phase, VmPhase::Starting);
}
