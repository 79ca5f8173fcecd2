//! Requests whose side effects need consent.

use hostd_state::transitions::projects::ProjectChange;
use hostd_state::{Command, Meta};
use serde_json::{from_value, json};

use crate::common::three::{self, BETA, GAMMA, on_disks, runs};
use crate::common::*;

fn world() -> World {
    let mut world = three::world();
    world.ok(raise());
    world
}

/// The refusal of a request without consent, if any.
fn unasked(world: &mut World, command: Command) -> Option<String> {
    let meta = Meta {
        guarded: command.may_need_consent(),
        ..Meta::host(world.at)
    };
    world.apply_with(meta, command).err().map(|it| it.message)
}

fn has_run(world: &mut World, spec: api::vms::VmCreate) {
    runs(world, WEB, spec);
    let kill = world.kill(WEB);
    world.ok(kill);
    world.ok(observed(WEB, 1, died()));
}

#[test]
fn new_measurements_need_consent_once_the_tpm_is_in_use() {
    let mut world = world();
    let mut spec = on_disks("web", &["root"]);
    spec.tpm = Some(true);
    spec.machine = from_value(json!("q35-lqx-3")).unwrap();
    spec.boot = from_value(json!({"firmware": {"secure_boot": true}})).unwrap();
    has_run(&mut world, spec);
    for change in [
        json!({"machine": "q35-lqx-4"}),
        json!({"enroll_2023_certificates": true}),
    ] {
        let refusal = unasked(&mut world, patch(WEB, change.clone())).unwrap();
        assert!(refusal.contains("BitLocker"), "{refusal}");
        world.ok(patch(WEB, change));
    }
    assert_eq!(
        unasked(&mut world, patch(WEB, json!({"tags": ["a"]}))),
        None
    );
}

#[test]
fn old_user_data_runs_again_only_with_consent() {
    let mut world = world();
    let set = |config| Command::VmCloudInitSet {
        vm: WEB,
        config: Some(from_value(config).unwrap()),
    };
    has_run(&mut world, on_disks("web", &["root"]));
    let script = json!({"user_data": "#!/bin/sh\nmkfs.ext4 /dev/vdb\n"});
    assert_eq!(unasked(&mut world, set(script)), None);
    let refusal = unasked(&mut world, set(json!({"hostname": "other"}))).unwrap();
    assert!(refusal.contains("user data"), "{refusal}");
}

#[test]
fn sharing_the_management_network_needs_consent() {
    let mut world = world();
    let report = json!({
        "uplinks": [{"name": "lan", "mtu": 1500}], "addresses": [], "lan": {"untagged": ["lan"]},
    });
    for host in [HOST, BETA, GAMMA] {
        let report = from_value(report.clone()).unwrap();
        world.ok(Command::HostNetworkObserved { host, report });
    }
    let share = |world: &mut World, number, spec| {
        let (network, task) = (
            api::ids::NetworkId(uuid::Uuid::from_u128(number)),
            world.task(),
        );
        let spec = from_value(spec).unwrap();
        world.ok(Command::NetworkCreate {
            network,
            task,
            spec,
        });
        let object = from_value(json!({"kind": "network", "id": network})).unwrap();
        let change = ProjectChange::Share {
            object,
            shared: true,
        };
        unasked(world, Command::Project { change })
    };
    let tagged =
        json!({"name": "guests", "kind": {"uplink": {"uplink": "lan"}}, "options": {"vlan": 20}});
    assert_eq!(share(&mut world, 901, tagged), None);
    let untagged = json!({"name": "office", "kind": {"uplink": {"uplink": "lan"}}});
    let refusal = share(&mut world, 902, untagged).unwrap();
    assert!(refusal.contains("reach the hosts"), "{refusal}");
}
