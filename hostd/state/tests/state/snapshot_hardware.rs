//! Snapshots of VMs whose disks and hardware have changed since.

use api::FaultCode;
use api::ids::*;
use api::snapshots::SnapshotRevert;
use api::tasks::TaskPhase;
use api::units::Mib;
use api::vms::*;
use hostd_state::records::Problem;
use hostd_state::records::vms::snapshots::SnapshotAct::{Delete, Revert, Take};
use hostd_state::transitions::edits::Edit;
use hostd_state::{Command, Meta, Report, VmReport};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::*;

const LATER: VolumeId = VolumeId(Uuid::from_u128(80));
const QUARANTINE: SecurityGroupId = SecurityGroupId(Uuid::from_u128(81));

/// `web` with the disk `root`, one NIC and the snapshot `a`.
fn web() -> World {
    let mut world = World::furnished();
    world.ok(raise());
    world.volume(ROOT, "root");
    world.volume(LATER, "later");
    let spec = VmCreate {
        disks: vec![disk("root")],
        nics: vec![nic("lan")],
        ..vm_spec("web", 256)
    };
    world.ok(create(WEB, spec));
    world.done(Take, "a");
    world
}

fn set(world: &mut World, settings: Value) {
    world.ok(update(WEB, from_value(settings).unwrap()));
}

fn revert(world: &mut World, to: &str, options: Value) -> Command {
    let spec: SnapshotRevert = from_value(options).unwrap();
    let (vm, task, name) = (WEB, world.task(), name(to));
    Command::Edit {
        change: Box::new(Edit::SnapshotRevert {
            vm,
            task,
            name,
            spec,
        }),
    }
}

fn report(world: &mut World, report: Report) {
    let task = world.vm(WEB).snapshots.work.as_ref().unwrap().task;
    world.ok(Command::VmSnapshotObserved {
        vm: WEB,
        task,
        report,
        held: false,
    });
}

pub(crate) fn reverted(world: &mut World, to: &str, options: Value) {
    let command = revert(world, to, options);
    world.ok(command);
    report(world, Report::Ready);
}

fn disks(world: &World) -> Vec<VolumeId> {
    world.vm(WEB).disks.iter().map(|it| it.volume).collect()
}

#[test]
fn a_revert_restores_the_disks_and_on_request_the_hardware() {
    let mut world = web();
    let nics = world.vm(WEB).nics.clone();
    set(
        &mut world,
        json!({"disks": [disk("later")], "nics": [], "memory": 512, "notes": "new"}),
    );
    let unprivileged = world.snapshot(Revert, "a");
    assert!(world.refused(unprivileged).contains("`vm_configure`"));

    let command = revert(&mut world, "a", json!({}));
    let preview = world
        .state
        .clone()
        .preview_revert(&Meta::default(), WEB, &command)
        .unwrap();
    assert_eq!(
        preview.changes,
        ["detach volume `later`", "attach volume `root`"]
    );
    assert_eq!(
        preview.not_restored,
        ["set `memory` to 256", "attach NIC 52:54:00:00:06:00"]
    );
    let later = world.state.volume(LATER).unwrap().clone();
    reverted(&mut world, "a", json!({}));
    assert_eq!(
        (disks(&world), world.vm(WEB).memory),
        (vec![ROOT], Mib(512))
    );
    let kept = world.state.volume(LATER).unwrap();
    assert_eq!((kept.phase, &kept.files), (later.phase, &later.files));

    reverted(&mut world, "a", json!({"hardware": true}));
    let vm = world.vm(WEB);
    assert_eq!((vm.memory, &vm.nics, &*vm.notes), (Mib(256), &nics, "new"));
}

#[test]
fn a_revert_reserves_its_devices_and_a_failure_releases_them() {
    let mut world = web();
    let mac = Some(world.vm(WEB).nics[0].mac.clone());
    let rival = create(
        DB,
        VmCreate {
            nics: vec![NicSpec { mac, ..nic("lan") }],
            ..vm_spec("db", 256)
        },
    );
    set(&mut world, json!({"disks": [], "nics": []}));
    let command = revert(&mut world, "a", json!({"hardware": true}));
    world.ok(command);
    assert!(world.refused(rival.clone()).contains("already in use"));
    let start = world.start(WEB);
    assert!(world.refused(start).contains("is being reverted"));

    report(&mut world, Report::Failed(fault(FaultCode::NoSpace)));
    assert!(disks(&world).is_empty() && world.vm(WEB).nics.is_empty());
    assert_eq!(world.state.volume(ROOT).unwrap().files.next(), 3);
    world.ok(rival);
    let command = revert(&mut world, "a", json!({"hardware": true}));
    assert!(world.refused(command).contains("already in use"));
}

#[test]
fn a_memory_snapshot_restores_its_nics() {
    let mut world = web();
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    world.take_with_memory("warm");
    let (before, kill) = (world.vm(WEB).clone(), world.kill(WEB));
    world.ok(kill);
    world.ok(observed(
        WEB,
        before.generation,
        VmReport::Ended(VmExit::Stopped),
    ));
    set(&mut world, json!({"nics": [nic("lan"), nic("lan")]}));
    reverted(&mut world, "warm", json!({}));
    let vm = world.vm(WEB);
    assert_eq!(vm.phase, VmPhase::Suspended);
    assert_eq!((&vm.nics, &vm.pci_slots), (&before.nics, &before.pci_slots));
}

#[test]
fn a_revert_ends_a_quarantine_only_on_request() {
    // The second time, the snapshot's NIC has been replaced.
    for mac in [Some("52:54:00:00:06:00"), None] {
        let mut world = web();
        let spec = from_value(json!({"name": "quarantine", "rules": []})).unwrap();
        let change = hostd_state::transitions::sdn::SdnChange::GroupCreate {
            id: QUARANTINE,
            spec,
        };
        world.ok(Command::Sdn { change });
        let security = json!({"groups": ["quarantine"]});
        set(
            &mut world,
            json!({"nics": [{"network": "lan", "mac": mac, "security": security}], "vcpus": 2}),
        );
        reverted(&mut world, "a", json!({"hardware": true}));
        assert_eq!(world.vm(WEB).nics[0].security.groups, [QUARANTINE]);
        reverted(&mut world, "a", json!({"security_groups": true}));
        assert!(world.vm(WEB).nics[0].security.groups.is_empty());
    }
}

#[test]
fn a_detached_volume_stays_with_its_snapshots() {
    let mut world = web();
    set(&mut world, json!({"disks": []}));
    let view = world.state.volume_view(world.state.volume(ROOT).unwrap());
    assert_eq!((view.attached_to, view.retained_by), (None, Some(WEB)));
    let disks = vec![DiskSpec {
        read_only: true,
        ..disk("root")
    }];
    let reader = create(
        DB,
        VmCreate {
            disks,
            ..vm_spec("db", 256)
        },
    );
    let delete = Command::VolumeDelete {
        volume: ROOT,
        task: world.task(),
    };
    for command in [reader.clone(), delete] {
        assert!(world.refused(command).contains("includes that disk"));
    }
    world.done(Delete, "a");
    assert!(world.state.volume(ROOT).unwrap().files.is_one());
    world.ok(reader);
}

#[test]
fn a_snapshot_with_two_branches_is_merged_by_a_later_deletion() {
    let mut world = web();
    world.done(Take, "b");
    world.done(Revert, "a");
    let (files, delete) = (
        world.state.volume(ROOT).unwrap().files.clone(),
        world.snapshot(Delete, "a"),
    );
    world.ok(delete);
    let listed = world.vm(WEB).snapshots.view();
    assert_eq!(
        Vec::from_iter(listed.into_iter().map(|it| (it.name, it.parent))),
        [(name("b"), None)]
    );
    assert_eq!(world.state.volume(ROOT).unwrap().files, files);

    let delete = world.snapshot(Delete, "b");
    let task = world.ok(delete).outcome.task.unwrap();
    for phase in [TaskPhase::Running, TaskPhase::Succeeded] {
        report(&mut world, Report::Ready);
        assert_eq!(world.state.task(task).unwrap().phase, phase);
    }
    assert!(world.vm(WEB).snapshots.taken.is_empty());
    assert!(world.state.volume(ROOT).unwrap().files.is_one());
}

#[test]
fn any_order_of_snapshots_and_disk_changes_leaves_whole_volumes() {
    for seed in 0..40_u64 {
        let (mut world, mut random) = (web(), hostd_testing::Random(seed));
        let mut below = |count| random.below(count);
        let finish = |world: &mut World| {
            while world.vm(WEB).snapshots.work.is_some() {
                report(world, Report::Ready);
            }
        };
        for step in 0..24 {
            let mut all = world.vm(WEB).snapshots.view();
            all.retain(|it| !it.deleting);
            let chosen = all.get(below(all.len().max(1))).map(|it| it.name.as_str());
            let command = match (below(5), chosen) {
                (0, Some(to)) => revert(&mut world, to, json!({"hardware": step % 2 == 0})),
                (1, Some(name)) => world.snapshot(Delete, name),
                (2 | 3, _) => {
                    let disks = ["root", "later"].into_iter().filter(|_| below(3) > 0);
                    update(
                        WEB,
                        VmUpdate {
                            disks: Some(disks.map(disk).collect()),
                            ..VmUpdate::default()
                        },
                    )
                }
                _ => world.snapshot(Take, &format!("s{step}")),
            };
            world.ok(command);
            finish(&mut world);
        }
        let delete = world.vm_delete(WEB);
        world.ok(delete);
        finish(&mut world);
        for id in [ROOT, LATER] {
            assert!(
                world.state.volume(id).unwrap().files.is_one(),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn a_retained_local_volume_is_named_as_the_obstacle_to_failover() {
    let mut world = web();
    set(&mut world, json!({"disks": []}));
    let refused = world.state.roams(world.vm(WEB)).unwrap_err();
    assert!(refused.message.ends_with("detached volume `root`"));
    assert!(refused.hint.starts_with("delete the snapshots"));
}

/// The snapshot `b` and the current state both depend on the deleted snapshot `a`.
fn with_hidden_snapshot() -> World {
    let mut world = web();
    world.done(Take, "b");
    world.done(Revert, "a");
    let delete = world.snapshot(Delete, "a");
    world.ok(delete);
    world
}

#[test]
fn a_deletion_fails_with_the_merge_of_a_hidden_snapshot() {
    let mut world = with_hidden_snapshot();
    let delete = world.snapshot(Delete, "b");
    let task = world.ok(delete).outcome.task.unwrap();
    report(&mut world, Report::Ready);
    report(&mut world, Report::Failed(fault(FaultCode::NoSpace)));
    assert!(matches!(
        world.state.task(task).unwrap().phase,
        TaskPhase::Failed { .. }
    ));
    let left = world.vm(WEB).snapshots.view().remove(0);
    world.done(Delete, left.name.as_str());
    assert!(world.state.volume(ROOT).unwrap().files.is_one());
}

#[test]
fn a_revert_merges_the_hidden_snapshot_that_it_frees() {
    let mut world = with_hidden_snapshot();
    let command = revert(&mut world, "b", json!({}));
    let task = world.ok(command).outcome.task.unwrap();
    for phase in [TaskPhase::Running, TaskPhase::Succeeded] {
        report(&mut world, Report::Ready);
        assert_eq!(world.state.task(task).unwrap().phase, phase);
    }
    assert_eq!(world.vm(WEB).snapshots.taken.len(), 1);
}

/// Three hosts. `web` has the disk `attached`, and its snapshot also includes `retained`.
fn retaining(attached: &str, retained: &str) -> World {
    let mut world = three::world();
    world.ok(raise());
    world.ok(create(WEB, three::on_disks("web", &[attached, retained])));
    world.done(Take, "a");
    set(&mut world, json!({"disks": [disk(attached)]}));
    world
}

fn clone_to_beta(world: &mut World) -> Command {
    Command::VmClone {
        vm: DB,
        of: WEB,
        spec: from_value(json!({"name": "db", "host": "beta"})).unwrap(),
        volumes: vec![(LATER, world.task())],
        macs: Vec::new(),
    }
}

#[test]
fn a_retained_local_volume_does_not_bind_a_clone() {
    let mut world = retaining("root", "data");
    let clone = clone_to_beta(&mut world);
    world.ok(clone);
    assert_ne!(world.vm(DB).host, HOST);
}

#[test]
fn a_placement_that_waits_for_a_host_keeps_its_code_and_hint() {
    let [released, current] = [5, 6].map(|level| {
        let mut world = three::world();
        world.ok(Command::LevelRaise { level });
        three::runs(&mut world, WEB, three::on_disks("web", &["root"]));
        world.joined(HostId(Uuid::from_u128(82)), "delta");
        for host in [three::BETA, three::GAMMA] {
            world.ok(Command::HostSilent { host });
        }
        let (vm, task, spec) = (WEB, world.task(), from_value(json!({})).unwrap());
        world
            .apply(Command::VmMigrate { vm, task, spec })
            .unwrap_err()
    });
    assert!(
        current.is_transient() && !released.is_transient(),
        "{current}"
    );
    assert_eq!((current.code, current.hint), (released.code, released.hint));
}

#[test]
fn a_detached_volume_of_a_running_vm_can_be_exported_except_during_its_merge() {
    let mut world = web();
    set(&mut world, json!({"disks": []}));
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    let subject = hostd_state::jobs::exports::Subject::Volume(ROOT);
    assert!(world.state.export_source(subject).is_ok());
    let delete = world.snapshot(Delete, "a");
    world.ok(delete);
    assert!(world.state.export_source(subject).is_err());
}

#[test]
fn a_nic_whose_network_is_gone_returns_by_the_hint() {
    let mut world = web();
    let mac = world.vm(WEB).nics[0].mac.clone();
    set(&mut world, json!({"nics": []}));
    let (network, host, report) = (NetworkId(Uuid::from_u128(88)), Some(HOST), Report::Ready);
    let creation = world.network_create(network, "other", "10.9.0.0/24");
    world.ok(creation);
    world.ok(Command::NetworkObserved {
        network,
        host,
        report,
    });
    let (network, task) = (LAN, world.task());
    world.ok(Command::NetworkDelete { network, task });
    world.ok(Command::NetworkRemoved { network, host });

    let command = revert(&mut world, "a", json!({"hardware": true}));
    let refusal = world.refused(command);
    assert!(
        refusal.contains(&format!("NIC {mac}")) && refusal.contains("first add"),
        "{refusal}"
    );
    set(
        &mut world,
        json!({"nics": [{"network": "other", "mac": mac}]}),
    );
    reverted(&mut world, "a", json!({"hardware": true}));
}
