//! Scheduled backups of the cluster configuration.

use api::client::Client;
use api::users::SessionCreate;
use hostd_dev::DevHost;

use super::*;

const OWN_PASSPHRASE: &str = "another long passphrase";

fn with_passphrase(lab: &Lab, line: &str, passphrase: &str, status: i32) -> String {
    lab.spawn(&format!("cluster {line} --passphrase-stdin"))
        .input(&format!("{passphrase}\n"))
        .exits(status)
}

#[test]
fn a_new_host_restores_the_configuration_from_a_target() {
    let mut lab = Lab::start(1);
    add_target(&lab, PASSPHRASE, 0);
    assert!(with_passphrase(&lab, "scheduled-backup set", "short", 1).contains("characters"));
    with_passphrase(&lab, "scheduled-backup set --keep 2", OWN_PASSPHRASE, 0);
    lab.prints(1, "backup target delete vault", "configuration backups");
    let has_alert = || {
        lab.json("alerts list")
            .to_string()
            .contains("configuration_backup_old")
    };
    fs::rename(lab.file(REPOSITORY), lab.file("away")).unwrap();
    lab.prints(1, "cluster scheduled-backup run", "contains no repository");
    assert!(has_alert());
    fs::rename(lab.file("away"), lab.file(REPOSITORY)).unwrap();
    lab.ok("cluster scheduled-backup run");
    assert!(!has_alert());
    lab.ok("network create lan --subnet 10.77.0.0/24");
    let status = lab.json("cluster scheduled-backup run");
    assert_eq!(
        files_below(&lab.file(REPOSITORY).join("snapshots")).len(),
        2
    );
    assert_eq!(
        lab.json("backup target rescan vault")["ignored_snapshots"],
        0
    );
    let log = fs::read_to_string(lab.file("cluster/dev-1/hostd.log")).unwrap();
    assert!(!format!("{status}{log}{}", lab.json("audit")).contains(OWN_PASSPHRASE));

    lab.cluster.hosts[0].stop();
    let root = lab.file("cluster");
    let new = lab
        .runtime
        .block_on(DevHost::start(&root, "new", None))
        .unwrap();
    let token = || lab.runtime.block_on(new.setup_token()).ok().flatten();
    assert!(eventually(|| token().is_some()));
    let host = format!(
        "{} --machine-fingerprint {} --setup-token {}",
        new.address,
        new.fingerprint,
        token().unwrap().0
    );
    let (snapshot, source) = (
        text(&status["snapshots"][1]),
        format!("--nfs nas.invalid:/vault {host}"),
    );
    let list = format!("scheduled-backup list {source}");
    assert!(with_passphrase(&lab, &format!("{list}x"), PASSPHRASE, 1).contains("setup token"));
    assert!(with_passphrase(&lab, &list, PASSPHRASE, 0).contains(snapshot));
    let fetch = format!("scheduled-backup fetch {snapshot} saved {source}");
    with_passphrase(&lab, &fetch, PASSPHRASE, 0);
    with_passphrase(&lab, &format!("restore saved {host}"), PASSPHRASE, 1);
    with_passphrase(&lab, &format!("restore saved {host}"), OWN_PASSPHRASE, 0);

    let client = Client::https(&new.address.to_string(), lab.cluster.fingerprint).unwrap();
    let request = SessionCreate {
        name: hostd_dev::ADMIN.parse().unwrap(),
        password: lab.cluster.password.clone(),
    };
    let sign_in = || lab.runtime.block_on(client.session_create(&request));
    assert!(eventually(|| sign_in().is_ok()));
    let admin = client.clone().with_token(sign_in().unwrap().secret);
    lab.runtime.block_on(admin.network_get("lan")).unwrap();
}
