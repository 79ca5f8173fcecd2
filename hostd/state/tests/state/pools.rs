//! Shared pools, the volumes in them, and VMs that are not bound to their host.

use api::FaultCode;
use api::ids::{HostId, PoolId, VolumeId};
use api::pools::{PoolCreate, PoolKind, PoolPhase};
use api::tasks::TaskPhase;
use api::vms::{VmExit, VmMove, VmPhase, VmUpdate};
use api::volumes::Cloning;
use expect_test::expect;
use hostd_state::{Command, Report, VmReport};
use uuid::Uuid;

use crate::common::*;

const BETA: HostId = HostId(Uuid::from_u128(77));
const NAS: PoolId = PoolId(Uuid::from_u128(78));

fn pool_create(world: &mut World, pool: PoolId, text: &str, export: &str) -> Command {
    let task = world.task();
    let kind = PoolKind::Nfs {
        server: "nas.example".into(),
        export: export.into(),
    };
    let name = name(text);
    let spec = PoolCreate { name, kind };
    Command::PoolCreate { pool, task, spec }
}

fn says(host: HostId, report: Report) -> Command {
    let pool = NAS;
    Command::PoolObserved { pool, host, report }
}

/// Two hosts, and a pool that only the first has said something of.
fn world() -> World {
    let mut world = World::furnished();
    world.joined(BETA, "beta");
    let lan = Command::NetworkObserved {
        network: LAN,
        host: Some(BETA),
        report: Report::Ready,
    };
    world.ok(lan);
    let create = pool_create(&mut world, NAS, "nas", "/srv/vms");
    world.ok(create);
    world.ok(says(HOST, Report::Ready));
    world
}

fn in_pool(world: &mut World) -> Command {
    let mut create = world.volume_create(ROOT, "root", 64);
    if let Command::VolumeCreate { spec, .. } = &mut create {
        spec.pool = Some(by_name("nas"));
    }
    create
}

/// `web`, whose only volume is in the pool that both hosts have.
fn shared() -> World {
    let mut world = world();
    world.ok(says(BETA, Report::Ready));
    let create = in_pool(&mut world);
    world.ok(create);
    world.ok(Command::VolumeObserved {
        volume: ROOT,
        report: Report::Ready,
    });
    let mut spec = vm_spec("web", 256);
    spec.disks = vec![disk("root")];
    world.ok(create_vm(spec));
    world
}

fn create_vm(spec: api::vms::VmCreate) -> Command {
    create(WEB, spec)
}

#[test]
fn a_pool_is_ready_when_all_hosts_have_it_and_its_failures_have_a_host() {
    let mut world = world();
    let phase = |world: &World| world.state.pool(NAS).unwrap().phase;
    assert_eq!(phase(&world), PoolPhase::Creating);
    assert!(world.state.pool(NAS).unwrap().founded);
    world.ok(says(
        BETA,
        Report::Failed(fault(FaultCode::PoolUnreachable)),
    ));
    let pool = world.state.pool(NAS).unwrap();
    assert_eq!(pool.phase_on(HOST), PoolPhase::Ready);
    assert_eq!(pool.phase_on(BETA), PoolPhase::Failed);
    let why = pool.condition.clone().unwrap();
    expect!["pool_unreachable: host `beta`: it did not work"]
        .assert_eq(&format!("{}: {}", why.code, why.cause));
    world.ok(says(BETA, Report::Ready));
    assert_eq!(phase(&world), PoolPhase::Ready);

    let again = pool_create(&mut world, PoolId(Uuid::from_u128(79)), "more", "/srv/vms");
    expect!["in_use: pool `nas` already uses this export | use that pool, or another export"]
        .assert_eq(&world.refused(again));
    for (export, refusal) in [
        (
            "srv",
            expect![
                "invalid: invalid export path `srv` | use the absolute path on the server, such as `/srv/vms`"
            ],
        ),
        (
            "/srv/../etc",
            expect![
                "invalid: invalid export path `/srv/../etc` | use the absolute path on the server, such as `/srv/vms`"
            ],
        ),
    ] {
        let bad = pool_create(&mut world, PoolId(Uuid::from_u128(79)), "more", export);
        refusal.assert_eq(&world.refused(bad));
    }
}

#[test]
fn a_volume_is_made_by_a_host_that_has_the_pool() {
    let mut world = world();
    world.ok(says(
        BETA,
        Report::Failed(fault(FaultCode::PoolUnreachable)),
    ));
    let mut create = in_pool(&mut world);
    if let Command::VolumeCreate { spec, .. } = &mut create {
        spec.host = Some(by_name("beta"));
    }
    expect!["not_ready: host `beta` cannot reach pool `nas` | check the pool's condition"]
        .assert_eq(&world.refused(create.clone()));
    if let Command::VolumeCreate { spec, .. } = &mut create {
        spec.host = None;
        spec.cloning = Cloning::Linked;
        spec.from_image = Some(by_name("debian"));
    }
    expect!["invalid: a linked clone must be on local storage with its image, not in a shared pool | omit `clone` to create a full copy, or omit `pool`"]
        .assert_eq(&world.refused(create.clone()));
    let create = in_pool(&mut world);
    world.ok(create);
    let volume = world.state.volume(ROOT).unwrap();
    assert_eq!((volume.host, volume.pool), (HOST, Some(NAS)));

    let task = world.task();
    let delete = Command::PoolDelete { pool: NAS, task };
    expect!["in_use: volume `root` is in pool `nas` | delete the pool's volumes first"]
        .assert_eq(&world.refused(delete));

    // Its host dies over it: another one that has the pool goes on.
    world.ok(says(BETA, Report::Ready));
    world.ok(Command::HostSilent { host: HOST });
    assert_eq!(world.state.volume(ROOT).unwrap().host, BETA);
}

#[test]
fn a_vm_roams_when_all_its_volumes_are_shared() {
    let mut world = shared();
    let web = world.vm(WEB).clone();
    world.state.roams(&web).unwrap();
    assert_eq!(world.state.home_pool(&web), Some(NAS));
    let beta = world.state.host(BETA).unwrap().clone();
    // Kernel and initrd.
    assert_eq!(world.state.can_run_on(&web, &beta).unwrap().copies, 2);
    world.ok(says(
        BETA,
        Report::Failed(fault(FaultCode::PoolUnreachable)),
    ));
    let refused = world.state.can_run_on(&web, &beta).unwrap_err();
    expect!["host `beta` cannot reach pool `nas`"].assert_eq(&refused.message);
    world.ok(says(BETA, Report::Ready));

    let more = VolumeId(Uuid::from_u128(80));
    let mut create = world.volume_create(more, "local", 64);
    if let Command::VolumeCreate { spec, .. } = &mut create {
        spec.host = Some(by_name("alpha"));
    }
    world.ok(create);
    let disks = Some(vec![disk("root"), disk("local")]);
    let spec = VmUpdate {
        disks,
        ..VmUpdate::default()
    };
    world.ok(update(WEB, spec));
    let web = world.vm(WEB).clone();
    let refused = world.state.can_run_on(&web, &beta).unwrap_err();
    expect!["VM `web` is bound to host `alpha`, which has volume `local`"]
        .assert_eq(&refused.message);
}

#[test]
fn a_vm_that_is_down_goes_to_another_host() {
    let mut world = shared();
    let to = |host: Option<&str>| Command::VmMove {
        vm: WEB,
        host: HOST,
        spec: VmMove {
            host: host.map(by_name),
            pool: None,
            drop_snapshots: false,
        },
    };
    world.ok(to(None));
    assert_eq!(world.vm(WEB).host, BETA);
    // Its images follow, and then it can be started there; its volume is looked after there from then on.
    for image in [KERNEL, INITRD] {
        world.ok(Command::ImageCopied {
            image,
            host: BETA,
            report: Report::Ready,
        });
    }
    let start = world.start(WEB);
    world.ok(start);
    assert_eq!(world.state.volume(ROOT).unwrap().host, BETA);
    expect!["wrong_phase: VM `web` is starting | stop the VM first"]
        .assert_eq(&world.refused(to(Some("alpha"))));
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::GuestPowerOff)));
    world.ok(to(Some("alpha")));
    assert_eq!(world.vm(WEB).host, HOST);
    world.ok(says(
        BETA,
        Report::Failed(fault(FaultCode::PoolUnreachable)),
    ));
    expect!["not_ready: host `beta` cannot reach pool `nas` | check the pool's condition"]
        .assert_eq(&world.refused(to(Some("beta"))));
    expect![[r#"exhausted: no suitable host: `alpha`: VM `web` is already on that host; `beta`: host `beta` cannot reach pool `nas` | make all required resources available on one host, or request less"#]]
        .assert_eq(&world.refused(to(None)));
}

#[test]
fn a_vm_waits_for_its_storage_and_says_so() {
    let mut world = shared();
    let start = world.start(WEB);
    let task = world.task();
    world.ok(start);
    let locked = VmReport::Waits(fault(FaultCode::VolumeLocked));
    world.ok(observed(WEB, 1, locked.clone()));
    assert_eq!(world.vm(WEB).phase, VmPhase::Starting);
    let code = |world: &World| {
        let view = world.state.vm_view(world.vm(WEB));
        view.condition.map(|condition| condition.code.to_string())
    };
    assert_eq!(code(&world).as_deref(), Some("volume_locked"));
    assert!(world.ok(observed(WEB, 1, locked)).changes.is_empty());
    world.ok(observed(WEB, 1, VmReport::Running));
    assert_eq!(code(&world), None);

    // Its server goes away under it, and comes back.
    world.ok(says(HOST, Report::Failed(fault(FaultCode::PoolAway))));
    assert_eq!(code(&world).as_deref(), Some("pool_away"));
    assert_eq!(world.vm(WEB).phase, VmPhase::Running);
    world.ok(says(HOST, Report::Ready));
    assert_eq!(code(&world), None);

    // Who does not want to wait stops it.
    let kill = Command::VmKill { vm: WEB, task };
    world.ok(kill);
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Stopped)));
    assert_eq!(world.vm(WEB).phase, VmPhase::Stopped);
}

#[test]
fn what_is_in_a_pool_outlives_its_host() {
    let mut world = shared();
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    world.ok(Command::HostSilent { host: HOST });
    let host = |world: &World| world.state.volume(ROOT).unwrap().host;
    assert_eq!(host(&world), HOST, "it stays with the VM that is up");
    world.ok(Command::HostRemove {
        host: HOST,
        force: true,
    });
    assert_eq!(host(&world), BETA);
}

#[test]
fn a_pool_is_gone_when_all_hosts_have_given_it_up() {
    let mut world = world();
    let task = world.task();
    world.ok(Command::PoolDelete { pool: NAS, task });
    for host in [HOST, BETA] {
        assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Running);
        world.ok(Command::PoolRemoved { pool: NAS, host });
    }
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);
    assert!(world.state.pool(NAS).is_none());
}

#[test]
fn lost_writes_are_recorded_until_the_pool_is_surveyed() {
    use hostd_state::jobs::survey::SurveyChange;
    let mut world = shared();
    world.ok(Command::LevelRaise { level: 7 });
    assert_eq!(world.state.write_check(NAS, HOST), None);
    world.ok(raise());
    assert_eq!(world.state.write_check(NAS, HOST), Some((0, Vec::new())));
    let lost = |epoch| SurveyChange::LostWrites { pool: NAS, epoch }.command();
    let is_lost = |world: &World| world.state.pool(NAS).unwrap().has_lost_writes;
    world.ok(lost(0));
    world.ok(SurveyChange::Start { pool: None }.command());
    assert!(is_lost(&world));

    world.ok(SurveyChange::Start { pool: Some(NAS) }.command());
    // A host that was offline during the survey.
    world.ok(lost(0));
    assert!(!is_lost(&world));
    let (epoch, _) = world.state.write_check(NAS, HOST).unwrap();
    world.ok(lost(epoch));
    assert!(is_lost(&world));
}

#[test]
fn an_unavailable_default_pool_is_refused_and_never_replaced_by_local_storage() {
    let mut world = world();
    for host in [HOST, BETA] {
        world.ok(says(
            host,
            Report::Failed(fault(FaultCode::PoolUnreachable)),
        ));
    }
    let mut create = world.volume_create(ROOT, "root", 64);
    if let Command::VolumeCreate { spec, .. } = &mut create {
        (world.state.default_pool(&mut spec.pool, &mut spec.local)).unwrap();
    }
    let refusal = world.refused(create);
    assert!(refusal.contains("cannot reach pool `nas`"), "{refusal}");
}
