//! Schedules that cover projects or all VMs.

use api::backup_schedules::BackupScope;
use hostd_state::transitions::projects::ProjectChange;
use serde_json::{Value, from_value, json};

use super::*;

fn cover(world: &World, tags: &[&str], scope: Value) -> Command {
    let mut spec = world.state.backup_schedule(NIGHTLY).unwrap().spec.clone();
    spec.tags = tags.iter().map(|it| name(it)).collect();
    change(BackupChange::ScheduleUpdate {
        schedule: NIGHTLY,
        spec,
        scope: from_value::<Option<BackupScope>>(scope).unwrap(),
        zone: None,
    })
}

fn selected(world: &World) -> Vec<VmId> {
    let schedule = world.state.backup_schedule(NIGHTLY).unwrap();
    world.state.backup_schedule_view(schedule).selected_vms
}

#[test]
fn a_scope_includes_later_vms_and_survives_the_update_of_a_released_client() {
    let mut world = world();
    world.ok(raise());
    schedule(&mut world, 1, false);
    let id = ProjectId(Uuid::from_u128(100));
    let spec = from_value(json!({"name": "shop"})).unwrap();
    let change = ProjectChange::Create { id, spec };
    world.ok(Command::Project { change });
    world.ok(cover(&world, &[], json!({"all": true})));
    world.ok(vm_create(DB, "db", 64));
    assert_eq!(selected(&world), [WEB, DB]);
    for (tags, scope, expected) in [
        (&[][..], Value::Null, &[WEB, DB][..]),
        (&[], json!({"projects": ["default"]}), &[WEB, DB]),
        (&["prod"], Value::Null, &[WEB]),
        (&["prod"], json!({"projects": ["shop"]}), &[]),
        (&["prod"], json!({}), &[WEB]),
    ] {
        world.ok(cover(&world, tags, scope));
        assert_eq!(selected(&world), expected);
    }
    for (tags, scope, reason) in [
        (&[][..], json!({}), "must list"),
        (&["prod"], json!({"all": true}), "cannot also list"),
        (&[], json!({"projects": ["typo"]}), "no project `typo`"),
    ] {
        let command = cover(&world, tags, scope);
        assert_refused(&mut world, command, reason);
    }
}
