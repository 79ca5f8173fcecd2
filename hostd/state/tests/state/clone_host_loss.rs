//! Unfinished clones into a shared pool, when the host that copies them is lost.

use api::FaultCode;
use api::ids::{PoolId, VolumeId};
use api::vms::{Firmware, VmCreate, VmPhase};
use api::volumes::VolumePhase;
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::{Command, Meta, Report};
use serde_json::{from_value, json};
use uuid::Uuid;

use crate::common::three::{BETA, GAMMA};
use crate::common::*;

const COPY: VolumeId = VolumeId(Uuid::from_u128(90));

/// Starts to clone `web` into the NFS pool.
fn start_clone(world: &mut World) {
    let task = world.task();
    world.ok(Command::VmClone {
        vm: DB,
        of: WEB,
        spec: from_value(json!({"name": "db", "pool": "nas"})).unwrap(),
        volumes: vec![(COPY, task)],
        macs: Vec::new(),
    });
}

/// Three hosts, and volume `lun` in an iSCSI pool.
fn with_iscsi_volume(state_pool: Option<&str>) -> World {
    let mut world = three::world();
    world.ok(raise());
    let (pool, task) = (PoolId(Uuid::from_u128(71)), world.task());
    let iscsi = json!({"portal": "a", "target": "iqn.2025-01.test:vms", "state_pool": state_pool});
    let spec = from_value(json!({"name": "san", "kind": {"iscsi": iscsi}})).unwrap();
    world.ok(Command::PoolCreate { pool, task, spec });
    for host in [HOST, BETA, GAMMA] {
        let report = Report::Ready;
        world.ok(Command::PoolObserved { pool, host, report });
    }
    let lun = json!({
        "number": 1, "wwid": "naa.1", "size_bytes": 64 << 20, "blank": true, "reservations": true
    });
    let status = from_value(json!({"total_bytes": 0, "used_bytes": 0, "luns": [lun]})).unwrap();
    world.ok(Command::PoolMeasured { pool, status });
    let (volume, report) = (VolumeId(Uuid::from_u128(72)), Report::Ready);
    let mut create = world.volume_create(volume, "lun", 64);
    if let Command::VolumeCreate { spec, .. } = &mut create {
        spec.pool = Some(by_name("san"));
    }
    world.ok(create);
    world.ok(Command::VolumeObserved { volume, report });
    world
}

#[test]
fn a_copy_waits_for_the_host_that_stores_the_uefi_variables() {
    for (firmware, state_pool, waits) in [
        (Firmware::Bios, None, false),
        (Firmware::Uefi, Some("nas"), false),
        (Firmware::Uefi, None, true),
    ] {
        let mut world = with_iscsi_volume(state_pool);
        let spec = VmCreate {
            firmware,
            ..three::on_disks("web", &["lun"])
        };
        world.ok(create(WEB, spec));
        start_clone(&mut world);
        world.ok(Command::HostSilent { host: HOST });
        let host = world.state.volume(COPY).unwrap().host;
        assert_eq!(host == HOST, waits, "{firmware:?}, {state_pool:?}");
    }
}

/// The former cluster may have completed the clone, and its guest may have written to the disk.
#[test]
fn after_a_cluster_recovery_the_pool_decides_whether_a_clone_is_complete() {
    for is_listed in [true, false] {
        let mut world = three::world();
        world.ok(raise());
        three::runs(&mut world, WEB, three::on_disks("web", &["data"]));
        start_clone(&mut world);
        world.state.found(BETA, &Meta::host(world.at)).unwrap();
        assert!(world.state.awaits_volume(world.vm(DB)));
        world.ok(match is_listed {
            true => Command::VolumeSeen {
                volume: COPY,
                overlays: Vec::new(),
                size: api::units::Mib(64),
                hold: None,
            },
            false => Command::VolumeObserved {
                volume: COPY,
                report: Report::Failed(fault(FaultCode::VolumeLost)),
            },
        });
        assert_eq!(world.vm(DB).phase, VmPhase::Stopped);
        let start = world.start(DB);
        assert_eq!(world.apply(start).is_ok(), is_listed);
    }
}

#[test]
fn at_level_5_a_cluster_recovery_fails_a_live_clone_without_deleting_its_disk() {
    let mut world = three::world();
    world.ok(Command::LevelRaise { level: 5 });
    three::runs(&mut world, WEB, three::on_disks("web", &["data"]));
    start_clone(&mut world);
    world.state.found(BETA, &Meta::host(world.at)).unwrap();
    assert_eq!(world.state.volume(COPY).unwrap().phase, VolumePhase::Failed);
    assert_eq!(world.vm(DB).phase, VmPhase::Stopped);
    let start = world.start(DB);
    let refusal = world.refused(start);
    assert!(refusal.contains("volume `db"), "{refusal}");
}

#[test]
fn local_snapshots_do_not_bind_a_clone_in_a_shared_pool() {
    for level in [Command::LevelRaise { level: 5 }, raise()] {
        let mut world = three::world();
        world.ok(level);
        world.ok(create(WEB, three::on_disks("web", &["data"])));
        world.done(SnapshotAct::Take, "a");
        let task = world.task();
        world.ok(Command::VmClone {
            vm: DB,
            of: WEB,
            spec: from_value(json!({"name": "db", "pool": "nas", "host": "beta"})).unwrap(),
            volumes: vec![(COPY, task)],
            macs: Vec::new(),
        });
        assert_eq!(world.vm(DB).host, BETA);
    }
}
