//! How hosts come and go.

use api::FaultCode;
use api::hosts::HostPhase;
use api::ids::{HostId, JoinTokenId};
use api::names::Ref;
use api::networks::NetworkPhase;
use api::units::Millis;
use api::users::Secret;
use api::vms::VmPhase;
use expect_test::expect;
use hostd_state::transitions::joining::{APPLICANTS_KEEP, APPLICANTS_MAX};
use hostd_state::{Command, Report};
use uuid::Uuid;

use crate::common;
use crate::common::*;

const BETA: HostId = HostId(Uuid::from_u128(77));
const GAMMA: HostId = HostId(Uuid::from_u128(78));
const TOKEN: JoinTokenId = JoinTokenId(Uuid::from_u128(79));

fn token(uses: u32, expires_at: Millis) -> Command {
    Command::JoinTokenCreate {
        token: TOKEN,
        hash: Secret("t".into()),
        uses,
        expires_at,
    }
}

fn remove(host: HostId, force: bool) -> Command {
    Command::HostRemove { host, force }
}

#[test]
fn a_host_waits_until_it_is_approved_and_is_up_once_it_has_come() {
    let mut world = World::furnished();
    world.ok(join(BETA, "beta", "b", None));
    assert!(world.state.host(BETA).is_none());
    let waits = world.state.applicant(BETA).unwrap();
    let waits = world.state.applicant_view(waits);
    assert_eq!(waits.phase, HostPhase::Pending);
    assert_eq!(waits.code, None);
    let again = world.ok(join(BETA, "beta", "b", None));
    assert!(again.changes.is_empty(), "{again:?}");

    world.ok(Command::HostApprove { host: BETA });
    assert!(world.state.applicant(BETA).is_none());
    let view = |world: &World| world.state.host_view(world.state.host(BETA).unwrap());
    assert_eq!(view(&world).phase, HostPhase::Joining);
    // The answer was lost: the one who knows the claim gets it again, another does not.
    world.ok(join(BETA, "beta", "b", None));
    expect!["in_use: host `beta` is already a member | if the host was reinstalled, remove it from the cluster first"]
        .assert_eq(&world.refused(join(BETA, "beta", "x", None)));
    world.ok(register(BETA, "beta", 2048));
    assert_eq!(view(&world).phase, HostPhase::Up);
    // Who has come needs no claim any more, and nobody else may use it.
    world.refused(join(BETA, "beta", "b", None));
}

#[test]
fn the_code_stands_for_key_and_claim() {
    let code = |key: &str, claim: &str| {
        hostd_state::records::hosts::code(BETA, key, &Secret(claim.to_owned()))
    };
    assert_eq!(code("k", "c"), code("k", "c"));
    assert_ne!(code("k", "c"), code("k", "d"));
    assert_ne!(code("k", "c"), code("l", "c"));
    assert_ne!(code("k", "c"), code("kc", ""));
}

#[test]
fn a_token_lets_in_as_many_as_it_says_until_it_ends() {
    let mut world = World::furnished();
    let later = Millis(world.at.0 + 1_000_000);
    world.ok(token(1, later));
    // One that only waits does not keep the name from it.
    world.ok(join(GAMMA, "beta", "g", None));
    world.ok(join(BETA, "beta", "b", Some("t")));
    assert!(world.state.host(BETA).is_some());
    assert!(world.state.applicant(GAMMA).is_none());
    let no = expect![
        "unauthenticated: the join token is invalid, expired or used up | create a new token, or join without a token and approve the host"
    ];
    no.assert_eq(&world.refused(join(GAMMA, "gamma", "g", Some("t"))));
    no.assert_eq(&world.refused(join(GAMMA, "gamma", "g", Some("u"))));
    // Asking again with the used token is the same question.
    world.ok(join(BETA, "beta", "b", Some("t")));

    world.ok(Command::JoinTokenRevoke { token: TOKEN });
    world.ok(token(5, later));
    world.at = later;
    no.assert_eq(&world.refused(join(GAMMA, "gamma", "g", Some("t"))));
    world.refused(token(1, Millis(1)));
}

#[test]
fn two_hosts_never_have_one_name_or_one_key() {
    let mut world = World::furnished();
    world.joined(BETA, "beta");
    for (command, expected) in [
        (
            join(GAMMA, "beta", "g", None),
            expect![
                "exists: the cluster already has a host named `beta` | install the new host under another name"
            ],
        ),
        (
            join(GAMMA, "gamma", "beta", None),
            expect![
                "in_use: host `beta` already uses this key | reinstall the host: each host needs a unique identity"
            ],
        ),
        (
            register(GAMMA, "gamma", 2048),
            expect![
                "not_found: host `gamma` is not a member of this cluster | reinstall the host and join it to the cluster"
            ],
        ),
    ] {
        expected.assert_eq(&world.refused(command));
    }
    world.ok(join(GAMMA, "gamma", "g", None));
    let delta = HostId(Uuid::from_u128(80));
    expect!["exists: a host named `gamma` already has a pending join request | use another host name, or remove the pending host"]
        .assert_eq(&world.refused(join(delta, "gamma", "d", None)));
    expect!["in_use: host `gamma` already has a pending join request with a different claim | if that request is stale, remove the pending host first"]
        .assert_eq(&world.refused(join(GAMMA, "gamma", "other", None)));
    // A member takes the name meanwhile.
    world.ok(register(BETA, "gamma", 2048));
    world.refused(Command::HostApprove { host: GAMMA });
    world.ok(remove(GAMMA, false));
    assert!(world.state.applicant(GAMMA).is_none());
}

#[test]
fn those_that_wait_are_bounded() {
    let mut world = World::furnished();
    let host = |n: usize| HostId(Uuid::from_u128(5000 + n as u128));
    for n in 0..APPLICANTS_MAX {
        world.ok(join(host(n), &format!("h{n}"), &format!("k{n}"), None));
    }
    let one_more = join(BETA, "beta", "b", None);
    assert!(world.refused(one_more.clone()).starts_with("exhausted"));
    world.at.0 += APPLICANTS_KEEP.0 + 100_000;
    world.ok(one_more);
    assert_eq!(world.state.applicants().count(), 1);
}

#[test]
fn a_host_goes_with_nothing_on_it_and_a_dead_one_with_all() {
    let mut world = World::furnished();
    let only = world.refused(remove(HOST, true));
    assert!(only.starts_with("in_use: host `alpha` is the last host in the cluster"));
    world.joined(BETA, "beta");
    let mut create = world.volume_create(ROOT, "root", 64);
    if let Command::VolumeCreate { spec, .. } = &mut create {
        spec.host = Some(by_name("beta"));
    }
    world.ok(create);
    let mut spec = vm_spec("web", 64);
    spec.boot = api::vms::BootSpec::Firmware {
        order: vec![],
        secure_boot: false,
    };
    spec.disks = vec![disk("root")];
    world.ok(common::create(WEB, spec));
    assert_eq!(world.vm(WEB).host, BETA, "where its disk is");

    let up = expect![
        "in_use: host `beta` has vm `web`, volume `root` | move or delete these objects first; `force` applies only to unreachable hosts"
    ];
    up.assert_eq(&world.refused(remove(BETA, false)));
    up.assert_eq(&world.refused(remove(BETA, true)));
    world.ok(Command::HostSilent { host: BETA });
    expect!["in_use: host `beta` has vm `web`, volume `root` | wait until the host is online, or use `force`: VMs on shared pools move to other hosts and everything else on the host is lost"]
        .assert_eq(&world.refused(remove(BETA, false)));
    world.ok(remove(BETA, true));
    assert!(world.state.host(BETA).is_none());
    assert!(world.state.vm(WEB).is_none() && world.state.volume(ROOT).is_none());
    // Who is out does not come back by saying its name.
    world.refused(register(BETA, "beta", 2048));
    world.joined(BETA, "beta");
    world.ok(remove(BETA, false));
}

#[test]
fn a_network_is_ready_when_every_host_that_is_up_has_it() {
    let mut world = World::furnished();
    let lan = |world: &World| {
        let lan = world.state.network(LAN).unwrap();
        (lan.phase, lan.condition.clone().map(|why| why.cause))
    };
    let says = |host, report| Command::NetworkObserved {
        network: LAN,
        host: Some(host),
        report,
    };
    world.ok(join(BETA, "beta", "b", None));
    world.ok(Command::HostApprove { host: BETA });
    assert_eq!(lan(&world).0, NetworkPhase::Ready, "it has not come yet");
    world.ok(register(BETA, "beta", 2048));
    assert_eq!(lan(&world).0, NetworkPhase::Creating);
    // Meanwhile a VM of the host that has it starts.
    let mut spec = vm_spec("web", 64);
    spec.nics = vec![nic("lan")];
    world.ok(create(WEB, spec));
    let start = world.start(WEB);
    world.ok(start);
    assert_eq!(world.vm(WEB).phase, VmPhase::Starting);

    world.ok(says(BETA, Report::Failed(fault(FaultCode::NetworkError))));
    let why = Some("host `beta`: it did not work".to_owned());
    assert_eq!(lan(&world), (NetworkPhase::Failed, why.clone()));
    world.ok(says(HOST, Report::Ready));
    assert_eq!(
        lan(&world),
        (NetworkPhase::Failed, why),
        "one does not speak for all"
    );
    world.ok(Command::HostSilent { host: BETA });
    assert_eq!(lan(&world).0, NetworkPhase::Ready);
    world.ok(Command::HostHeard { host: BETA });
    assert_eq!(lan(&world).0, NetworkPhase::Failed);
    world.ok(says(BETA, Report::Ready));
    assert_eq!(lan(&world), (NetworkPhase::Ready, None));
}

#[test]
fn a_network_is_gone_when_no_host_has_it_any_more() {
    let mut world = World::furnished();
    world.joined(BETA, "beta");
    world.joined(GAMMA, "gamma");
    let task = world.task();
    world.ok(Command::NetworkDelete { network: LAN, task });
    let gone = |host| Command::NetworkRemoved {
        network: LAN,
        host: Some(host),
    };
    world.ok(gone(BETA));
    world.ok(gone(BETA));
    assert!(world.state.network(LAN).is_some());
    world.ok(gone(HOST));
    assert!(world.state.network(LAN).is_some());
    // The last one died: it clears up when it comes back.
    world.ok(Command::HostSilent { host: GAMMA });
    assert!(world.state.network(LAN).is_none());
    let ended = world.state.task(task).unwrap();
    assert_eq!(ended.phase, api::tasks::TaskPhase::Succeeded);
}

#[test]
fn what_is_new_goes_where_it_can_be_and_where_most_memory_is_left() {
    let mut world = World::default();
    world.ok(register(HOST, "alpha", 2048));
    world.joined(BETA, "beta");
    world.joined(GAMMA, "gamma");
    let firmware = |text: &str| {
        let boot = api::vms::BootSpec::Firmware {
            order: vec![],
            secure_boot: false,
        };
        api::vms::VmCreate::new(name(text), api::units::Mib(256), boot)
    };
    let id = |n: u128| api::ids::VmId(Uuid::from_u128(900 + n));
    let placed = |world: &World, n| world.vm(id(n)).host;
    for (n, expected) in [HOST, BETA, GAMMA, HOST].into_iter().enumerate() {
        let n = n as u128;
        world.ok(create(id(n), firmware(&format!("vm{n}"))));
        assert_eq!(placed(&world, n), expected, "vm {n}");
    }
    // Volumes that are made one after the other are together, so that one VM can have them.
    let other = api::ids::VolumeId(Uuid::from_u128(91));
    for (volume, text) in [(ROOT, "root"), (other, "data")] {
        let create = world.volume_create(volume, text, 64);
        world.ok(create);
        assert_eq!(world.state.volume(volume).unwrap().host, BETA);
    }
    let mut asked = firmware("asked");
    asked.host = Some(Ref::Id(GAMMA.0));
    world.ok(create(id(10), asked.clone()));
    assert_eq!(placed(&world, 10), GAMMA);
    asked.name = name("apart");
    asked.disks = vec![disk("root")];
    let refused = world.refused(create(id(11), asked.clone()));
    expect!["invalid: volume `root` is on another host | choose a volume on the VM's host or in a shared pool"]
        .assert_eq(&refused);
    asked.host = None;
    world.ok(Command::HostSilent { host: BETA });
    expect![[r#"exhausted: no suitable host: `alpha`: volume `root` is on another host; `beta`: host `beta` is unreachable; `gamma`: volume `root` is on another host | make all required resources available on one host, or request less"#]]
        .assert_eq(&world.refused(create(id(11), asked.clone())));
    world.ok(Command::HostHeard { host: BETA });
    world.ok(create(id(11), asked));
    assert_eq!(placed(&world, 11), BETA);
    let mut huge = firmware("huge");
    huge.memory = api::units::Mib(1600);
    assert!(
        world
            .refused(create(id(12), huge))
            .starts_with("exhausted: no suitable host: `alpha`: host `alpha` can provide")
    );
}
