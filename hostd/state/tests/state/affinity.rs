//! VMs that are to be apart, together or somewhere, and hosts that may fail together.

use std::collections::BTreeSet;

use api::affinity::Affinity;
use api::failover::OnHostLoss;
use api::hosts::NumaNode;
use api::ids::{HostId, NetworkId, VmId};
use api::names::Ref;
use api::placement::Placement;
use api::units::Mib;
use api::vms::{VmCreate, VmMove, VmUpdate};
use expect_test::expect;
use hostd_state::records::hosts::Peer;
use hostd_state::{Applied, Command, Refused, Report, VmReport};
use uuid::Uuid;

use crate::common;
use crate::common::three::{BETA, GAMMA};
use crate::common::*;

fn world() -> World {
    let mut world = three::world();
    world.ok(raise());
    world
}

fn id(number: u128) -> VmId {
    VmId(Uuid::from_u128(500 + number))
}

fn apart(strict: bool) -> Affinity {
    Affinity {
        apart: Some(name("db")),
        strict,
        ..Affinity::default()
    }
}

fn wants(number: u128, affinity: Affinity) -> Command {
    let spec = VmCreate {
        affinity,
        ..vm_spec(&format!("vm-{number}"), 128)
    };
    create(id(number), spec)
}

fn in_zone(world: &mut World, host: HostId, zone: &str) {
    let zone = Some(name(zone));
    world.ok(Command::HostZoneSet { host, zone });
}

fn misplaced(world: &World, number: u128) -> Option<String> {
    let vm = world.vm(id(number));
    world.state.vm_view(vm).misplaced
}

#[test]
fn vms_that_are_to_be_apart_have_a_host_each_as_long_as_there_are_enough() {
    let mut world = world();
    for number in 1..=3 {
        world.ok(wants(number, apart(false)));
        assert_eq!(misplaced(&world, number), None);
    }
    let hosts = [1, 2, 3].map(|number| world.vm(id(number)).host);
    assert!(hosts.contains(&HOST) && hosts.contains(&BETA) && hosts.contains(&GAMMA));
    let refused = world.apply(wants(4, apart(true))).unwrap_err();
    assert!(
        refused.message.contains("of the same anti-affinity group"),
        "{refused:?}"
    );
    world.ok(wants(4, apart(false)));
    assert!(
        misplaced(&world, 4)
            .unwrap()
            .contains("of the same anti-affinity group")
    );
}

#[test]
fn a_zone_is_one_place_and_hosts_are_asked_for_by_it() {
    let mut world = world();
    for (host, zone) in [(HOST, "left"), (BETA, "left"), (GAMMA, "right")] {
        in_zone(&mut world, host, zone);
    }
    world.ok(wants(1, apart(false)));
    world.ok(wants(2, apart(false)));
    let hosts = [1, 2].map(|number| world.vm(id(number)).host);
    assert!(hosts.contains(&GAMMA), "{hosts:?}");
    let right = Affinity {
        zone: Some(name("right")),
        strict: true,
        ..Affinity::default()
    };
    world.ok(wants(3, right.clone()));
    assert_eq!(world.vm(id(3)).host, GAMMA);
    let host = Some(Ref::Id(HOST.0));
    let away = world.apply(Command::VmMove {
        vm: id(3),
        host: HOST,
        spec: VmMove {
            host,
            pool: None,
            drop_snapshots: false,
        },
    });
    expect!["host `alpha` violates a placement rule of VM `vm-3`: the host is not in zone `right`"]
        .assert_eq(&away.unwrap_err().message);
    // Its host is moved to another rack: that is seen at once, and it does not start there again.
    in_zone(&mut world, GAMMA, "left");
    expect!["host `gamma`: the host is not in zone `right`"]
        .assert_eq(&misplaced(&world, 3).unwrap());
    let start = world.start(id(3));
    assert!(world.apply(start).is_err());
    let update = VmUpdate {
        affinity: Some(Affinity::default()),
        ..VmUpdate::default()
    };
    world.ok(common::update(id(3), update));
    assert_eq!(misplaced(&world, 3), None);
}

#[test]
fn a_vm_that_is_to_be_with_another_one_follows_it() {
    let mut world = world();
    let together = Affinity {
        together: Some(name("shop")),
        ..Affinity::default()
    };
    let first = VmCreate {
        affinity: together.clone(),
        host: Some(Ref::Id(GAMMA.0)),
        ..vm_spec("first", 128)
    };
    world.ok(create(id(1), first));
    world.ok(wants(2, together));
    assert_eq!(world.vm(id(2)).host, GAMMA);
}

#[test]
fn after_the_loss_of_a_host_wishes_count_less_than_being_up_unless_they_are_strict() {
    for (strict, goes_on) in [(false, true), (true, false)] {
        let mut world = world();
        for (number, host) in [(1, HOST), (2, BETA), (3, GAMMA)] {
            let spec = VmCreate {
                affinity: apart(strict),
                host: Some(Ref::Id(host.0)),
                on_host_loss: OnHostLoss::Restart,
                ..vm_spec(&format!("vm-{number}"), 128)
            };
            world.ok(create(id(number), spec));
        }
        for image in [KERNEL, INITRD] {
            for host in [BETA, GAMMA] {
                let report = Report::Ready;
                let _ = world.apply(Command::ImageCopied {
                    image,
                    host,
                    report,
                });
            }
        }
        let start = world.start(id(1));
        world.ok(start);
        world.ok(observed(id(1), 1, VmReport::Running));
        world.ok(Command::HostSilent { host: HOST });
        world.ok(Command::HostLost {
            host: HOST,
            term: 0,
        });
        assert_eq!(world.vm(id(1)).host != HOST, goes_on);
        assert_eq!(world.vm(id(1)).is_stranded(), !goes_on);
    }
}

#[test]
fn what_is_packed_leaves_a_host_for_what_is_large() {
    let mut world = world();
    let places = |world: &mut World, from: u128| -> BTreeSet<HostId> {
        let placed = (from..from + 3).map(|number| {
            world.ok(wants(number, Affinity::default()));
            world.vm(id(number)).host
        });
        placed.collect()
    };
    assert_eq!(places(&mut world, 1).len(), 3);
    let placement = Placement::Pack;
    world.ok(Command::PlacementSet { placement });
    assert_eq!(places(&mut world, 4).len(), 1);
}

#[test]
fn the_clusters_address_is_nobody_elses() {
    let mut world = three::world();
    let mut set = |address: &str| {
        let address = Some(address.parse().unwrap());
        world.apply(Command::AddressSet { address })
    };
    let why = |refused: Result<Applied, Refused>| refused.unwrap_err().message;
    expect!["10.77.0.9 belongs to network `lan`"].assert_eq(&why(set("10.77.0.9")));
    expect!["0.0.0.0 is not a valid host address"].assert_eq(&why(set("0.0.0.0")));
    set("192.0.2.200").unwrap();
    let over = world.network_create(NetworkId(Uuid::from_u128(77)), "over", "192.0.2.0/24");
    let over = world.apply(over);
    expect!["`192.0.2.0/24` contains the cluster's virtual IP address 192.0.2.200"]
        .assert_eq(&why(over));
    let peer = Peer {
        address: "192.0.2.7:7443".parse().unwrap(),
        key: "0f".repeat(32),
    };
    world.ok(Command::HostReachable { host: HOST, peer });
    let address = Some("192.0.2.7".parse().unwrap());
    let refused = world.apply(Command::AddressSet { address });
    expect!["192.0.2.7 is the address of host `alpha`"].assert_eq(&why(refused));
    assert_eq!(world.state.address(), Some("192.0.2.200".parse().unwrap()));
}

#[test]
fn vms_that_are_strictly_together_leave_a_lost_host_together() {
    let mut world = world();
    let together = Affinity {
        together: Some(name("shop")),
        strict: true,
        ..Affinity::default()
    };
    // The others need the images, too, and so have them.
    for (number, host) in [(3, BETA), (4, GAMMA)] {
        let spec = VmCreate {
            host: Some(Ref::Id(host.0)),
            ..vm_spec(&format!("vm-{number}"), 128)
        };
        world.ok(create(id(number), spec));
        for image in [KERNEL, INITRD] {
            let report = Report::Ready;
            world.ok(Command::ImageCopied {
                image,
                host,
                report,
            });
        }
    }
    for number in [1, 2] {
        let spec = VmCreate {
            affinity: together.clone(),
            host: Some(Ref::Id(HOST.0)),
            on_host_loss: OnHostLoss::Restart,
            ..vm_spec(&format!("vm-{number}"), 128)
        };
        world.ok(create(id(number), spec));
        let start = world.start(id(number));
        world.ok(start);
        world.ok(observed(id(number), 1, VmReport::Running));
    }
    world.ok(Command::HostSilent { host: HOST });
    world.ok(Command::HostLost {
        host: HOST,
        term: 0,
    });
    let hosts = [1, 2].map(|number| world.vm(id(number)).host);
    assert!(hosts[0] != HOST && hosts[0] == hosts[1], "{hosts:?}");
}

#[test]
fn a_vm_goes_where_it_need_not_be_divided_among_numa_nodes() {
    let mut world = world();
    let divided = |host, cpus, memory| {
        let memory = Mib(memory);
        let nodes = vec![NumaNode { cpus, memory }; 2];
        Command::HostNuma { host, nodes }
    };
    let mut numbers = 1..;
    let mut goes = |world: &mut World, vcpus, memory| {
        let vm = id(numbers.next().unwrap());
        let spec = VmCreate {
            vcpus,
            ..vm_spec(&format!("vm-{}", vm.0.as_u128()), memory)
        };
        world.ok(create(vm, spec));
        world.vm(vm).host
    };
    // It has the most to spare, whatever comes.
    world.ok(register(HOST, "alpha", 16384));
    world.ok(divided(HOST, 2, 1024));
    assert_eq!(goes(&mut world, 2, 128), HOST);
    assert_ne!(goes(&mut world, 3, 128), HOST);
    assert_ne!(goes(&mut world, 2, 1024), HOST);
    // Where it is divided anywhere, room decides again.
    world.ok(divided(BETA, 2, 1024));
    world.ok(divided(GAMMA, 2, 1024));
    assert_eq!(goes(&mut world, 3, 128), HOST);
}

#[test]
fn a_host_keeps_the_name_it_was_given_whatever_it_says_of_itself() {
    let mut world = world();
    let rename = |host, text: &str| Command::HostRename {
        host,
        name: name(text),
    };
    world.ok(rename(BETA, "delta"));
    expect!["exists: host `gamma` already exists | choose another name; names are compared ignoring case"].assert_eq(&world.refused(rename(BETA, "gamma")));
    // It starts before it has heard of it, and another machine has its old name.
    let other = HostId(Uuid::from_u128(77));
    world.ok(join(other, "beta", "another key", None));
    world.ok(Command::HostApprove { host: other });
    let record = world.state.host(BETA).unwrap().clone();
    world.ok(Command::HostRegister {
        host: BETA,
        name: name("beta"),
        version: record.version.clone(),
        inventory: record.inventory.clone(),
        fingerprint: record.fingerprint.clone(),
    });
    assert_eq!(world.state.host(BETA), Some(&record));
}

#[test]
fn a_clone_is_placed_with_its_source_in_an_affinity_group() {
    for (level, is_together) in [(5, false), (6, true)] {
        let mut world = three::world();
        world.ok(Command::LevelRaise { level });
        let affinity = Affinity {
            together: Some(name("shop")),
            strict: true,
            ..Affinity::default()
        };
        let spec = VmCreate {
            affinity,
            ..three::on_disks("web", &["root"])
        };
        world.ok(create(WEB, spec));
        let volumes = vec![(api::ids::VolumeId(id(1).0), world.task())];
        let spec = serde_json::from_str(r#"{"name": "copy"}"#).unwrap();
        world.ok(Command::VmClone {
            vm: DB,
            of: WEB,
            spec,
            volumes,
            macs: Vec::new(),
        });
        assert_eq!(world.vm(DB).host == world.vm(WEB).host, is_together);
    }
}
