//! Deletion protection. The model test covers restores, copies and failovers.

use hostd_state::apply::command::storage::StorageChange;

use super::*;

fn protect(world: &mut World, is_on: bool) {
    world.ok(patch(WEB, json!({"deletion_protection": is_on})));
}

#[test]
fn no_request_deletes_a_protected_vm_or_its_volumes() {
    let mut world = world();
    protect(&mut world, true);
    // A released request does not know the setting.
    world.ok(update(WEB, from_value(json!({"notes": "kept"})).unwrap()));
    let change = StorageChange::DeleteVm {
        vm: WEB,
        task: world.task(),
    };
    let detach = json!({
        "disks": disks(&["data"]), "delete_detached_volumes": true,
        "settings": {"deletion_protection": false},
    });
    let detach = request(&mut world, detach).command();
    for command in [world.vm_delete(WEB), Command::Storage { change }, detach] {
        expect!["in_use: VM `web` and its volumes are protected from deletion | turn the protection off with `lqx vm set VM --protect-deletion no`"]
            .assert_eq(&world.refused(command));
    }
    let can = world.state.vm_view(world.vm(WEB)).can;
    assert!(
        can.iter()
            .any(|it| it.action == "delete" && it.why_not.is_some())
    );
    protect(&mut world, false);
    let delete = world.vm_delete(WEB);
    world.ok(delete);
}

#[test]
fn a_protection_from_during_an_apply_keeps_the_detached_volume() {
    let mut world = running();
    let spec =
        json!({"disks": disks(&["data"]), "delete_detached_volumes": true, "allow_restart": true});
    let task = apply(&mut world, spec).unwrap();
    protect(&mut world, true);
    let error = finish(&mut world, task, &[]).unwrap_err();
    assert!(error.contains("its volumes stay"), "{error}");
    assert_eq!(
        world.state.volume(volume_id("os")).unwrap().phase,
        VolumePhase::Ready
    );
}

#[test]
fn the_removal_of_a_dead_host_does_not_delete_a_protected_vm() {
    let mut world = three::world();
    world.ok(raise());
    world.ok(create(WEB, three::on_disks("web", &["data"])));
    protect(&mut world, true);
    world.ok(away(HOST)[0].clone());
    let remove = Command::HostRemove {
        host: HOST,
        force: true,
    };
    let refusal = world.refused(remove.clone());
    assert!(refusal.contains("protected from deletion"), "{refusal}");
    protect(&mut world, false);
    world.ok(remove);
    assert!(world.state.vm(WEB).is_none());
}
