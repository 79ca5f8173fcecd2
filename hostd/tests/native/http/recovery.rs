//! One host goes on where many were lost, or a new one with what a backup holds.

use std::time::Duration;

use api::client::Client;
use api::recovery::{BackupCreate, Recovery, RestoreHead};
use api::users::{Role, Secret, SessionCreate};
use api::vms::{BootSpec, DiskSpec, VmCreate, VmPhase};
use api::volumes::VolumeCreate;
use api::{ErrorCode, FaultCode};

use super::lab::{Lab, PASSWORD, Wish};

const WITHIN: Duration = Duration::from_secs(10);

/// A VM that boots from a disk of its own, on a host or in a pool.
async fn with_disk(admin: &Client, name: &str, host: Option<&str>, pool: Option<&str>) -> VmCreate {
    let volume = VolumeCreate {
        host: host.map(|host| host.parse().unwrap()),
        pool: pool.map(|pool| pool.parse().unwrap()),
        local: pool.is_none(),
        ..VolumeCreate::empty(name.parse().unwrap(), api::units::Mib(1))
    };
    let made = admin.volume_create(&volume).await.unwrap();
    admin.task_wait(made.task, WITHIN).await.unwrap();
    let boot = BootSpec::Firmware {
        order: vec![],
        secure_boot: false,
    };
    VmCreate {
        host: host.map(|host| host.parse().unwrap()),
        disks: vec![DiskSpec::new(name.parse().unwrap())],
        ..VmCreate::new(name.parse().unwrap(), api::units::Mib(64), boot)
    }
}

async fn runs(admin: &Client, spec: &VmCreate) {
    admin.vm_create(spec).await.unwrap();
    let started = admin.vm_start(&spec.name).await.unwrap();
    admin.task_wait(started.task, WITHIN).await.unwrap();
}

async fn pool(admin: &Client) {
    let nas =
        serde_json::json!({"name": "nas", "kind": {"nfs": {"server": "nas", "export": "/vms"}}});
    let nas = serde_json::from_value(nas).unwrap();
    let made = admin.pool_create(&nas).await.unwrap();
    admin.task_wait(made.task, WITHIN).await.unwrap();
}

fn session(name: &str, password: &str) -> Option<SessionCreate> {
    Some(SessionCreate {
        name: name.parse().unwrap(),
        password: Secret(password.to_owned()),
    })
}

#[tokio::test]
async fn of_three_hosts_one_goes_on_alone_and_its_vms_never_notice() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    lab.user(&admin, "olaf", Role::Operator).await;
    let (beta, mut gamma) = (lab.beside("beta").await, lab.beside("gamma").await);
    pool(&admin).await;
    let own = with_disk(&admin, "own", Some("lqx-test"), None).await;
    runs(&admin, &own).await;
    let theirs = with_disk(&admin, "theirs", Some("beta"), None).await;
    runs(&admin, &theirs).await;
    let mut shared = with_disk(&admin, "shared", None, Some("nas")).await;
    shared.host = Some("gamma".parse().unwrap());
    runs(&admin, &shared).await;

    let mut ask = Recovery {
        give_up: vec!["beta".parse().unwrap()],
        admin: None,
        code: None,
    };
    let refused = async |ask: &Recovery| {
        let refused = lab.stranger().system_recover(ask).await.unwrap_err();
        refused.code().unwrap()
    };
    assert_eq!(refused(&ask).await, ErrorCode::Unauthenticated);
    ask.admin = session("admin", "guessed guessed");
    assert_eq!(refused(&ask).await, ErrorCode::Unauthenticated);
    ask.admin = session("olaf", PASSWORD);
    assert_eq!(refused(&ask).await, ErrorCode::Forbidden);
    ask.admin = session("admin", PASSWORD);
    assert_eq!(refused(&ask).await, ErrorCode::Invalid, "gamma is missing");
    ask.give_up.push("gamma".parse().unwrap());
    let founded = lab.stranger().system_recover(&ask).await.unwrap();
    assert_eq!(founded.lost, ["vm `theirs`", "volume `theirs`"]);
    gamma.end_vms().await;
    drop((beta, gamma));

    let launches = lab.launcher.launches();
    let fingerprint = lab.tls.fingerprint();
    let lab = lab.anew().await;
    assert_eq!(lab.tls.fingerprint(), fingerprint);
    let admin = lab.sign_in("admin").await;
    assert_eq!(admin.host_list().await.unwrap().items.len(), 1);
    let own = admin.vm_get("own").await.unwrap();
    assert_eq!((own.phase, own.generation), (VmPhase::Running, 1));
    let shared = admin.vm_get("shared").await.unwrap();
    assert_eq!(shared.phase, VmPhase::Failed);
    assert_eq!(shared.condition.unwrap().code, FaultCode::HostRemoved);
    assert_eq!(lab.launcher.launches(), launches, "nobody was started");
    let audit = admin.audit_list(None).await.unwrap().items;
    let recovered = audit.iter().find(|it| it.action == "system_recover");
    assert_eq!(recovered.unwrap().who, "admin");

    // It has looked at the files in the pool, and a user may start what was lost elsewhere.
    starts(&admin, "shared").await;
    let alone = Recovery {
        give_up: vec![],
        admin: None,
        code: None,
    };
    let refused = admin.system_recover(&alone).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::WrongPhase));
}

async fn backup(admin: &Client, phrase: &str) -> Vec<u8> {
    let passphrase = Secret(phrase.to_owned());
    let mut coming = admin
        .backup_create(&BackupCreate { passphrase })
        .await
        .unwrap();
    let mut file = Vec::new();
    while let Some(bytes) = coming.next().await.unwrap() {
        file.extend(bytes);
    }
    file
}

#[tokio::test]
async fn a_backup_brings_the_cluster_up_on_a_new_host_and_starts_nothing() {
    const PHRASE: &str = "a phrase nobody guesses";
    let mut old = Lab::new().await;
    let admin = old.admin().await;
    pool(&admin).await;
    let mut web = with_disk(&admin, "web", None, Some("nas")).await;
    web.autostart = true;
    runs(&admin, &web).await;
    let local = with_disk(&admin, "local", None, None).await;
    runs(&admin, &local).await;
    let file = backup(&admin, PHRASE).await;
    old.end_vms().await;
    // What the pool's server has is there whoever asks.
    let wish = Wish {
        exports: old.exports.clone(),
        ..Wish::default()
    };
    let new = Lab::wish(wish).await;
    let head = |phrase: &str, token: Secret| RestoreHead {
        passphrase: Secret(phrase.to_owned()),
        setup_token: Some(token),
    };
    let stranger = new.stranger();
    let refused = async |head: RestoreHead, file: &[u8]| {
        let refused = stranger.system_restore(&head, file).await.unwrap_err();
        refused.code().unwrap()
    };
    let token = new.setup_token();
    let guessed = head(PHRASE, Secret("guessed".to_owned()));
    assert_eq!(refused(guessed, &file).await, ErrorCode::Unauthenticated);
    let wrong = head("another phrase", token.clone());
    assert_eq!(refused(wrong, &file).await, ErrorCode::Invalid);
    let right = head(PHRASE, token);
    let cut = refused(right.clone(), &file[..file.len() / 2]).await;
    assert_eq!(cut, ErrorCode::ChecksumMismatch);
    assert!(!new.restart.is_cancelled(), "it is as it was");
    let founded = stranger.system_restore(&right, &file).await.unwrap();
    assert_eq!(founded.lost, ["vm `local`", "volume `local`"]);

    let new = new.anew().await;
    assert_eq!(new.tls.fingerprint(), old.tls.fingerprint());
    let admin = new.sign_in("admin").await;
    let hosts = admin.host_list().await.unwrap().items;
    assert_eq!(hosts.len(), 1);
    assert_eq!(hosts[0].id, new.context.host().unwrap());
    let web = admin.vm_get("web").await.unwrap();
    assert_eq!(web.phase, VmPhase::Failed);
    assert_eq!(web.condition.unwrap().code, FaultCode::HostRemoved);
    assert_eq!(new.launcher.launches(), 0);
    starts(&admin, "web").await;
    let trail = admin.audit_list(None).await.unwrap().items;
    for action in ["backup_create", "system_restore"] {
        assert!(trail.iter().any(|it| it.action == action), "{action}");
    }
    // Now it has something to lose.
    let refused = admin.system_restore(&right, &file).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::InUse));
}

/// Starts a VM as soon as that may be done.
async fn starts(admin: &Client, vm: &str) {
    let starting = async {
        loop {
            match admin.vm_start(vm).await {
                Ok(started) => return started,
                Err(error) => assert_eq!(error.code(), Some(ErrorCode::NotReady), "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let started = tokio::time::timeout(WITHIN, starting).await.unwrap();
    admin.task_wait(started.task, WITHIN).await.unwrap();
    assert_eq!(admin.vm_get(vm).await.unwrap().phase, VmPhase::Running);
}
