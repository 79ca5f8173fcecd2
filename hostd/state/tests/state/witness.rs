//! Two hosts and a witness.

use api::backup_targets::{BackupLocation, BackupTargetCreate};
use api::ids::{BackupTargetId, HostId, ImageId, JoinTokenId, PoolId};
use api::images::ImageKind;
use api::networks::NetworkPhase;
use api::pools::PoolPhase;
use api::units::{Mib, Millis};
use api::users::Secret;
use api::vms::{VmCreate, VmPhase};
use hostd_state::apply::invariants;
use hostd_state::jobs::backups::BackupChange;
use hostd_state::transitions::edits::Edit;
use hostd_state::transitions::pools::datastore::DatastoreChange;
use hostd_state::{Command, Meta, Report, VmReport};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::three::{BETA, GAMMA, NAS, on_disks, runs};
use crate::common::*;

/// The lowest ID, so that whatever picks the first host would pick the witness.
const WITNESS: HostId = HostId(Uuid::from_u128(0));
const OTHER_POOL: PoolId = PoolId(Uuid::from_u128(71));
const IS_A_WITNESS: &str = "host `witness` is a witness";

fn token(number: u128, text: &str) -> Command {
    let change = Box::new(Edit::WitnessToken {
        id: JoinTokenId(Uuid::from_u128(500 + number)),
        hash: Secret(text.into()),
        uses: 2,
        expires_at: Millis(9_000_000),
    });
    Command::Edit { change }
}

/// The witness reports KVM and more memory than any host, so only its role keeps VMs away.
fn add_witness(world: &mut World, host: HostId, text: &str) {
    world.ok(token(host.0.as_u128(), text));
    world.ok(join(host, text, text, Some(text)));
    world.ok(register(host, text, 65536));
}

fn pool_create(world: &mut World, pool: PoolId, spec: Value) -> Command {
    let (task, spec) = (world.task(), from_value(spec).unwrap());
    Command::PoolCreate { pool, task, spec }
}

/// `alpha`, `beta` and `witness`, with the volume `root` in an NFS pool.
fn world() -> World {
    let mut world = World::furnished();
    world.ok(raise());
    world.joined(BETA, "beta");
    add_witness(&mut world, WITNESS, "witness");
    let spec = json!({"name": "nas", "kind": {"nfs": {"server": "nas", "export": "/srv"}}});
    let create = pool_create(&mut world, NAS, spec);
    world.ok(create);
    for host in [HOST, BETA] {
        world.ok(Command::PoolObserved {
            pool: NAS,
            host,
            report: Report::Ready,
        });
        world.ok(Command::NetworkObserved {
            network: LAN,
            host: Some(host),
            report: Report::Ready,
        });
    }
    let mut create = world.volume_create(ROOT, "root", 64);
    if let Command::VolumeCreate { spec, .. } = &mut create {
        spec.pool = Some(by_name("nas"));
    }
    world.ok(create);
    world.ok(Command::VolumeObserved {
        volume: ROOT,
        report: Report::Ready,
    });
    world
}

/// The same, with the protected VM `web` on `alpha`.
fn protected() -> World {
    let mut world = world();
    runs(&mut world, WEB, on_disks("web", &["root"]));
    assert!(world.vm(WEB).leased);
    world
}

fn lose(world: &mut World, host: HostId) {
    world.ok(Command::HostSilent { host });
    world.ok(Command::HostLost { host, term: 0 });
}

fn remove(host: HostId) -> Command {
    Command::HostRemove { host, force: false }
}

#[test]
fn pools_and_networks_become_ready_and_go_without_the_witness() {
    let mut world = world();
    let witness = world.state.host(WITNESS).unwrap();
    assert!(world.state.host_view(witness).witness);
    assert_eq!(world.state.network(LAN).unwrap().phase, NetworkPhase::Ready);
    let pool = world.state.pool(NAS).unwrap();
    assert_eq!(pool.phase, PoolPhase::Ready);
    assert_ne!(pool.phase_on(WITNESS), PoolPhase::Ready);

    let (network, task) = (LAN, world.task());
    world.ok(Command::NetworkDelete { network, task });
    for host in [Some(HOST), Some(BETA)] {
        world.ok(Command::NetworkRemoved { network, host });
    }
    assert!(world.state.network(LAN).is_none());
}

#[test]
fn a_vm_survives_the_loss_of_each_member() {
    let mut world = protected();
    lose(&mut world, WITNESS);
    assert_eq!((world.vm(WEB).host, world.vm(WEB).generation), (HOST, 1));
    assert_eq!(world.state.pool(NAS).unwrap().phase, PoolPhase::Ready);
    world.ok(Command::HostHeard { host: WITNESS });

    for (lost, survivor, generation) in [(HOST, BETA, 2), (BETA, HOST, 3)] {
        lose(&mut world, lost);
        world.ok(observed(WEB, generation, VmReport::Running));
        let vm = world.vm(WEB);
        assert_eq!((vm.host, vm.phase), (survivor, VmPhase::Running));
        assert!(vm.leased);
        world.ok(Command::HostHeard { host: lost });
    }
}

#[test]
fn nothing_is_placed_on_a_witness() {
    let mut world = world();
    let on = |host: Option<&str>| VmCreate {
        host: host.map(by_name),
        ..on_disks("web", &["root"])
    };
    let refusal = world.refused(create(WEB, on(Some("witness"))));
    assert!(refusal.contains(IS_A_WITNESS), "{refusal}");
    world.ok(create(WEB, on(None)));
    assert_ne!(world.vm(WEB).host, WITNESS);
    // A shared volume without a VM goes to the first host that is up.
    let spare = three::DATA;
    let mut create = world.volume_create(spare, "spare", 64);
    if let Command::VolumeCreate { spec, .. } = &mut create {
        (spec.pool, spec.host) = (Some(by_name("nas")), Some(by_name("beta")));
    }
    world.ok(create);
    world.ok(Command::VolumeObserved {
        volume: spare,
        report: Report::Ready,
    });
    world.ok(Command::HostSilent { host: BETA });
    assert_eq!(world.state.volume(spare).unwrap().host, HOST);

    // The witness serves the API, and hands the work to a compute host.
    let image = ImageId(Uuid::from_u128(90));
    let mut upload = world.image_create(image, "iso", ImageKind::Iso);
    if let Command::ImageCreate { host, .. } = &mut upload {
        *host = WITNESS;
    }
    world.ok(upload);
    assert_eq!(world.state.image(image).unwrap().host, HOST);
    let task = world.task();
    let change = Box::new(BackupChange::TargetCreate {
        target: BackupTargetId(Uuid::from_u128(91)),
        task,
        host: WITNESS,
        spec: backup_target(),
    });
    world.ok(Command::Backup { change });
    assert_eq!(world.state.next_backup_job(HOST).unwrap().task, task);
}

fn backup_target() -> Box<BackupTargetCreate> {
    let location = BackupLocation::Nfs {
        server: "nas".into(),
        export: "/backups".into(),
    };
    let spec = json!({"name": "vault", "location": location, "passphrase": "correct horse"});
    from_value(spec).unwrap()
}

#[test]
fn a_witness_delegates_to_a_host_that_is_up() {
    let mut world = world();
    assert_eq!(world.state.delegate_of(BETA), BETA);
    assert_eq!(world.state.delegate_of(WITNESS), HOST);
    world.ok(Command::HostSilent { host: HOST });
    assert_eq!(world.state.delegate_of(WITNESS), BETA);
}

#[test]
fn the_failover_reserve_covers_one_of_two_hosts() {
    let mut world = world();
    let large = |text, host, disks| VmCreate {
        host: Some(by_name(host)),
        memory: Mib(1024),
        ..on_disks(text, disks)
    };
    runs(&mut world, WEB, large("web", "alpha", &["root"]));
    world.volume(three::DATA, "data");
    // An unprotected VM must also leave room for the protected one.
    let local = world.state.volume(three::DATA).unwrap().host;
    assert_eq!(local, BETA, "placement prefers the empty host");
    world.ok(create(DB, large("db", "beta", &["data"])));
    let start = world.start(DB);
    let refusal = world.refused(start);
    assert!(refusal.contains("failover reserve"), "{refusal}");
}

#[test]
fn a_shared_lun_pool_neither_waits_for_the_witness_nor_admits_it() {
    let mut world = world();
    let spec = json!({"name": "san", "kind": {"shared_lun": {"luns": ["naa.1"]}}});
    let create = pool_create(&mut world, OTHER_POOL, spec);
    world.ok(create);
    for host in [HOST, BETA] {
        let checked = DatastoreChange::Checked {
            host,
            check: 0,
            reservations: true,
        };
        world.ok(checked.command(OTHER_POOL));
    }
    let key = world.state.datastore(OTHER_POOL).unwrap().members[&HOST];
    let volumes = Vec::new();
    world.ok(DatastoreChange::SetUp { key, volumes }.command(OTHER_POOL));
    for host in [HOST, BETA] {
        world.ok(Command::PoolObserved {
            pool: OTHER_POOL,
            host,
            report: Report::Ready,
        });
    }
    assert_eq!(
        world.state.pool(OTHER_POOL).unwrap().phase,
        PoolPhase::Ready
    );
    let members = &world.state.datastore(OTHER_POOL).unwrap().members;
    assert_eq!(members.keys().copied().collect::<Vec<_>>(), [HOST, BETA]);
}

#[test]
fn a_witness_does_not_stand_in_for_the_last_compute_host() {
    let mut world = world();
    let maintain = |host| Command::HostMaintenance { host, on: true };
    world.ok(maintain(BETA));
    let refusal = world.refused(maintain(HOST));
    assert!(refusal.contains("last host available"), "{refusal}");
    world.ok(maintain(WITNESS));
    world.ok(remove(BETA));
    let refusal = world.refused(remove(HOST));
    assert!(refusal.contains("not a witness"), "{refusal}");

    add_witness(&mut world, GAMMA, "second");
    assert!(!world.state.has_failover());
}

#[test]
fn a_witness_is_replaced_without_losing_protection() {
    let mut world = protected();
    add_witness(&mut world, GAMMA, "second");
    let third = HostId(Uuid::from_u128(30));
    for command in [
        token(1, "more"),
        join(third, "third", "key", Some("second")),
    ] {
        let refusal = world.refused(command);
        assert!(refusal.contains("already has 2 witnesses"), "{refusal}");
    }
    world.ok(remove(WITNESS));
    assert!(world.vm(WEB).leased);
    world.ok(remove(GAMMA));
    assert!(!world.vm(WEB).leased);
}

#[test]
fn recovery_on_the_witness_makes_it_an_ordinary_host() {
    let mut state = protected().state;
    state
        .found(WITNESS, &Meta::host(Millis(5_000_000)))
        .unwrap();
    assert_eq!(invariants::violations(&state), [""; 0]);
    assert!(!state.is_witness(WITNESS));
    assert_eq!(state.vm(WEB).unwrap().host, WITNESS);
}

#[test]
fn older_hosts_never_see_a_witness_token() {
    let mut world = World::furnished();
    world.ok(Command::LevelRaise { level: 3 });
    let meta = Meta::host(world.at);
    assert!(world.state.understood(&meta, &token(1, "t")).is_err());
}
