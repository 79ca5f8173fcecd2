//! Machines that join, as the cluster sees them.

use std::net::Ipv4Addr;
use std::time::Duration;

use api::client::Client;
use api::failover::ReserveSet;
use api::hosts::{HostPhase, Inventory, MaintenanceSet};
use api::ids::HostId;
use api::joining::{
    Invitation, JoinAnswer, JoinPhase, JoinRequest, JoinStart, JoinStatus, JoinTokenCreate,
    MemberAddress,
};
use api::placement::{ClusterAddressSet, Placement, PlacementSet};
use api::units::{Mib, Millis};
use api::users::Secret;
use api::{ErrorCode, FaultCode};
use hostd::http::{HostNames, TlsIdentity};
use hostd_state::apply::level::LEVEL;
use hostd_state::records::hosts::Peer;
use hostd_state::{Command, Meta};

use super::lab::{Lab, Wish};

pub fn asks(name: &str, token: Option<&Secret>) -> JoinRequest {
    JoinRequest {
        host: HostId::mint(),
        name: name.parse().unwrap(),
        version: "0".into(),
        level: LEVEL,
        inventory: Inventory {
            memory: Mib(4096),
            kvm: true,
            ..Inventory::default()
        },
        fingerprint: "0f".repeat(32),
        peer: MemberAddress {
            address: "192.0.2.8:7443".into(),
            key: format!("{:064x}", name.bytes().map(u64::from).sum::<u64>()),
        },
        claim: Secret(format!("{name}{}", "c".repeat(40))),
        token: token.cloned(),
    }
}

/// The lab's host is reached by others from now on.
async fn reachable(lab: &Lab) -> HostId {
    let host = lab.context.host().unwrap();
    let command = Command::HostReachable {
        host,
        peer: Peer {
            address: ([127, 0, 0, 1], 7443).into(),
            key: "ab".repeat(32),
        },
    };
    let cluster = lab.context.cluster().unwrap();
    cluster
        .propose(Meta::host(Millis::now()), command)
        .await
        .unwrap();
    host
}

async fn phase(admin: &Client, name: &str) -> Option<HostPhase> {
    let hosts = admin.host_list().await.unwrap().items;
    hosts
        .iter()
        .find(|host| host.name.as_str() == name)
        .map(|host| host.phase)
}

#[tokio::test]
async fn a_machine_with_a_token_is_a_member_at_once_and_is_told_what_it_has_to_know() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let here = reachable(&lab).await;
    let made = admin
        .join_token_create(&JoinTokenCreate::default())
        .await
        .unwrap();
    for part in [&made.secret.0, &made.address, &made.fingerprint] {
        assert!(made.command.0.contains(part.as_str()), "{part}");
    }
    assert_eq!(made.fingerprint, lab.tls.fingerprint().to_string());
    let asks = asks("beta", Some(&made.secret));
    let JoinAnswer::Welcome { members, authority } = lab.stranger().host_join(&asks).await.unwrap()
    else {
        panic!("it has to wait");
    };
    let members: Vec<_> = members.iter().map(|member| member.host).collect();
    assert_eq!(members, [here, asks.host]);
    assert_eq!(authority, lab.tls.authority_pem());
    assert_eq!(phase(&admin, "beta").await, Some(HostPhase::Joining));

    // The reply was lost: the same question has the same answer, though the token is used up.
    let again = lab.stranger().host_join(&asks).await.unwrap();
    assert!(matches!(again, JoinAnswer::Welcome { .. }));
    assert_eq!(admin.join_token_list().await.unwrap().items[0].uses_left, 0);
    let mut other = super::joining::asks("gamma", Some(&made.secret));
    let refused = lab.stranger().host_join(&other).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::Unauthenticated));
    // Who does not know the claim is not told.
    other.host = asks.host;
    other.token = None;
    let refused = lab.stranger().host_join(&other).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::InUse));

    admin.join_token_delete(made.id).await.unwrap();
    assert!(admin.join_token_list().await.unwrap().items.is_empty());
    assert!(
        admin
            .host_remove("beta", false)
            .await
            .unwrap()
            .lost
            .is_empty()
    );
    assert_eq!(phase(&admin, "beta").await, None);
}

#[tokio::test]
async fn a_machine_that_could_not_follow_the_cluster_is_told_so() {
    let lab = Lab::new().await;
    reachable(&lab).await;
    let cluster = lab.context.cluster().unwrap();
    let raise = Command::LevelRaise { level: LEVEL };
    let raised = cluster.propose(Meta::host(Millis::now()), raise).await;
    raised.unwrap();
    let older = JoinRequest {
        level: LEVEL - 1,
        ..asks("beta", None)
    };
    let refused = lab.stranger().host_join(&older).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::Invalid));
    assert!(refused.to_string().contains("version"), "{refused}");
    let newer = JoinRequest {
        level: LEVEL + 1,
        ..older
    };
    let answer = lab.stranger().host_join(&newer).await.unwrap();
    assert!(matches!(answer, JoinAnswer::Pending { .. }));
}

fn approval(code: &str) -> api::hosts::HostApproval {
    let code = code.to_owned();
    api::hosts::HostApproval { code }
}

#[tokio::test]
async fn a_machine_without_one_waits_until_it_is_approved() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    reachable(&lab).await;
    let asks = asks("beta", None);
    let JoinAnswer::Pending { code } = lab.stranger().host_join(&asks).await.unwrap() else {
        panic!("it was let in");
    };
    let shown = admin.host_get("beta").await.unwrap();
    assert_eq!((shown.phase, shown.code), (HostPhase::Pending, None));
    assert!(!format!("{:?}", admin.host_list().await.unwrap()).contains(&code));
    let guess = admin
        .host_approve("beta", &approval("aaaa-aaaa-aaaa"))
        .await;
    assert_eq!(guess.unwrap_err().code(), Some(api::ErrorCode::Invalid));
    let typed = approval(&code.to_uppercase().replace('-', " "));
    assert_eq!(
        admin.host_approve("beta", &typed).await.unwrap().phase,
        HostPhase::Joining
    );
    let answer = lab.stranger().host_join(&asks).await.unwrap();
    assert!(matches!(answer, JoinAnswer::Welcome { .. }));

    // Sent away, it may ask again.
    admin.host_remove("beta", false).await.unwrap();
    let answer = lab.stranger().host_join(&asks).await.unwrap();
    assert!(matches!(answer, JoinAnswer::Pending { .. }));
}

#[tokio::test]
async fn the_maintenance_of_a_host_is_begun_shown_and_ended() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    reachable(&lab).await;
    let answer = lab.stranger().host_join(&asks("beta", None)).await.unwrap();
    let JoinAnswer::Pending { code } = answer else {
        panic!("it was let in");
    };
    admin.host_approve("beta", &approval(&code)).await.unwrap();
    let (on, off) = (MaintenanceSet { on: true }, MaintenanceSet { on: false });
    let begun = admin.host_maintenance_set("beta", &on).await.unwrap();
    assert_eq!(begun.maintenance.unwrap().staying, []);
    let shown = admin.host_get("beta").await.unwrap();
    assert!(shown.maintenance.is_some());
    let ended = admin.host_maintenance_set("beta", &off).await.unwrap();
    assert_eq!(ended.maintenance, None);
    // Where else would a VM start?
    let refused = admin.host_maintenance_set("lqx-test", &on).await;
    assert_eq!(refused.unwrap_err().code(), Some(ErrorCode::InUse));
}

#[tokio::test]
async fn the_loss_of_a_host_is_played_through_and_memory_is_kept_for_it() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let loss = admin.host_loss_get("lqx-test").await.unwrap();
    assert!(!loss.decides, "nobody else is there");
    assert_eq!(loss.vms, []);
    let unknown = admin.host_loss_get("beta").await.unwrap_err();
    assert_eq!(unknown.code(), Some(ErrorCode::NotFound));
    assert_eq!(admin.reserve_get().await.unwrap().hosts, 1);
    let set = admin.reserve_set(&ReserveSet { hosts: 2 }).await.unwrap();
    assert_eq!(set.hosts, 2);
    assert!(set.missing.unwrap().contains("needs 4 hosts"));
    assert_eq!(admin.reserve_get().await.unwrap().hosts, 2);
}

#[tokio::test]
async fn what_is_said_for_all_hosts_is_kept() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let placement = Placement::Pack;
    let set = PlacementSet { placement };
    assert_eq!(admin.placement_set(&set).await.unwrap(), set);
    assert_eq!(admin.placement_get().await.unwrap(), set);

    let address = Some(Ipv4Addr::new(192, 0, 2, 10));
    let with = |address| ClusterAddressSet { address };
    admin.address_set(&with(address)).await.unwrap();
    let now = admin.address_get().await.unwrap();
    let host = admin.system_get().await.unwrap().host;
    assert!(host.is_some());
    assert_eq!((now.address, now.host), (address, host));
    let nobodys = with(Some(Ipv4Addr::new(224, 0, 0, 1)));
    let refused = admin.address_set(&nobodys).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::Invalid));
    let none = admin.address_set(&with(None)).await.unwrap();
    assert_eq!((none.address, none.host), (None, None));
}

#[tokio::test]
async fn who_asks_too_often_waits_and_who_is_known_does_not() {
    let lab = Lab::wish(Wish {
        attempts_max: 2,
        ..Wish::default()
    })
    .await;
    lab.admin().await;
    let asks: Vec<_> = ["a", "b", "c"]
        .map(|name| super::joining::asks(name, None))
        .into();
    for asks in &asks[..2] {
        lab.stranger().host_join(asks).await.unwrap();
    }
    let refused = lab.stranger().host_join(&asks[2]).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::RateLimited));
    for _ in 0..5 {
        lab.stranger().host_join(&asks[0]).await.unwrap();
    }
    let mut weak = asks[0].clone();
    weak.claim = Secret("1234".into());
    let refused = lab.stranger().host_join(&weak).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::BadRequest));
}

fn invitation(lab: &Lab, token: Option<Secret>) -> Invitation {
    Invitation {
        address: Some(lab.address.to_string()),
        fingerprint: lab.tls.fingerprint().to_string(),
        token,
    }
}

async fn machine() -> Lab {
    let wish = Wish {
        name: "beta",
        ..Wish::default()
    };
    Lab::wish(wish).await
}

/// Waits until the machine's status is as wanted.
async fn status(lab: &Lab, what: impl Fn(&JoinStatus) -> bool) -> JoinStatus {
    let joining = &lab.context.services().unwrap().joining;
    let looking = async {
        loop {
            let status = joining.status();
            if what(&status) {
                return status;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let found = tokio::time::timeout(Duration::from_secs(20), looking).await;
    found.unwrap_or_else(|_| panic!("{:?}", joining.status()))
}

/// What the next start of the daemon makes of it.
fn starts_anew_as_a_member_of(cluster: &Lab, machine: &Lab) {
    let folder = machine.dir.path();
    assert!(hostd::joining::carry_out(folder).unwrap());
    let tls = TlsIdentity::open(&folder.join("tls"), &HostNames::default()).unwrap();
    assert_eq!(tls.fingerprint(), cluster.tls.fingerprint());
    let members = std::fs::read_to_string(folder.join("peer/members.json")).unwrap();
    let members: Vec<serde_json::Value> = serde_json::from_str(&members).unwrap();
    let both = [cluster, machine].map(|lab| lab.context.host().unwrap().to_string());
    let told: Vec<_> = members
        .iter()
        .map(|member| member["host"].as_str().unwrap())
        .collect();
    assert_eq!(told, both);
    assert!(!folder.join("raft").exists());
}

#[tokio::test]
async fn a_machine_asks_until_it_is_approved_and_starts_anew_as_a_member() {
    let cluster = Lab::new().await;
    let admin = cluster.admin().await;
    reachable(&cluster).await;
    let machine = machine().await;
    let mut wish = JoinStart {
        to: invitation(&cluster, None),
        setup_token: Some(Secret("guessed".into())),
    };
    let refused = machine.stranger().system_join(&wish).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::Unauthenticated));
    wish.setup_token = Some(machine.setup_token());
    machine.stranger().system_join(&wish).await.unwrap();

    let waits = status(&machine, |status| status.phase == JoinPhase::Pending).await;
    let shown = admin.host_get("beta").await.unwrap();
    let code = waits.code.unwrap();
    assert_eq!((shown.phase, shown.code), (HostPhase::Pending, None));
    let told = machine
        .context
        .services()
        .unwrap()
        .joining
        .status()
        .condition;
    assert!(told.unwrap().cause.contains(&code), "the console shows it");
    assert!(!machine.restart.is_cancelled());
    admin.host_approve("beta", &approval(&code)).await.unwrap();
    machine.restart.cancelled().await;
    // Nothing is acknowledged any more that would be lost.
    let late = machine.stranger().system_join(&wish).await.unwrap_err();
    assert_eq!(late.code(), Some(ErrorCode::Unavailable));
    starts_anew_as_a_member_of(&cluster, &machine);
}

#[tokio::test]
async fn a_machine_with_a_token_joins_by_itself_once_it_reaches_the_cluster() {
    let cluster = Lab::new().await;
    let admin = cluster.admin().await;
    let made = admin
        .join_token_create(&JoinTokenCreate::default())
        .await
        .unwrap();
    let machine = machine().await;
    let here = machine.admin().await;
    let mut to = invitation(&cluster, Some(made.secret));
    to.fingerprint = "0f".repeat(32);
    let wish = |to: &Invitation| JoinStart {
        to: to.clone(),
        setup_token: None,
    };
    here.system_join(&wish(&to)).await.unwrap();
    let stuck = status(&machine, |status| status.condition.is_some()).await;
    assert_eq!(stuck.condition.unwrap().code, FaultCode::WrongFingerprint);
    assert!(admin.host_list().await.unwrap().items.len() == 1);

    here.system_join_cancel().await.unwrap();
    assert_eq!(here.system_join_get().await.unwrap().phase, JoinPhase::Idle);
    to.fingerprint = cluster.tls.fingerprint().to_string();
    here.system_join(&wish(&to)).await.unwrap();
    // It is a member, and cannot come before it knows whom to listen to.
    let stuck = status(&machine, |status| status.condition.is_some()).await;
    assert_eq!(stuck.condition.unwrap().code, FaultCode::NotReady);
    reachable(&cluster).await;
    machine.restart.cancelled().await;
    starts_anew_as_a_member_of(&cluster, &machine);
}

#[tokio::test]
async fn a_machine_that_has_something_of_its_own_joins_nobody() {
    let cluster = Lab::new().await;
    let machine = machine().await;
    let here = machine.admin().await;
    let size = api::units::Mib(1);
    let volume = api::volumes::VolumeCreate::empty("precious".parse().unwrap(), size);
    let volume = here.volume_create(&volume).await.unwrap();
    let wish = JoinStart {
        to: invitation(&cluster, None),
        setup_token: None,
    };
    let refused = here.system_join(&wish).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::InUse));
    assert!(
        refused.to_string().contains("volume `precious`"),
        "{refused}"
    );
    let within = Duration::from_secs(20);
    here.task_wait(volume.task, within).await.unwrap();
    let gone = here
        .call(
            &api::endpoints::volume_delete,
            &[&"precious"],
            &[("purge", 1)],
            &(),
        )
        .await
        .unwrap();
    here.task_wait(gone.task, within).await.unwrap();
    here.system_join(&wish).await.unwrap();
    status(&machine, |status| status.phase == JoinPhase::Pending).await;

    // What is made while it waits keeps it from being let in.
    here.volume_create(&api::volumes::VolumeCreate::empty(
        "late".parse().unwrap(),
        size,
    ))
    .await
    .unwrap();
    let stuck = status(&machine, |status| status.phase == JoinPhase::Asking).await;
    assert_eq!(stuck.condition.unwrap().code, FaultCode::NotEmpty);
}
