//! Projects, roles, groups and grants.

use api::ErrorCode;
use api::client::Client;
use api::users::SessionCreate;
use serde_json::{from_value, json};

use crate::backups::{PASSPHRASE, add_target};
use crate::lab::Lab;

#[test]
fn a_member_works_in_one_project_within_its_quota() {
    let lab = Lab::start(1);
    let (address, fingerprint) = (lab.cluster.hosts[0].address, lab.cluster.fingerprint);
    lab.ok("project create Café --vcpus 2 --storage 1G");
    lab.ok("project create lab");
    for user in ["ann", "bob"] {
        lab.spawn(&format!("user create {user} --role none --password-stdin"))
            .input("long password\n")
            .exits(0);
    }
    lab.ok("group create team");
    lab.ok("group set team --add ann --add-external corp:shop");
    lab.prints(1, "group set team --remove bob", "not found");
    lab.prints(0, "group show team", "ann");
    lab.prints(2, "grant create operator --group team", "--project");
    lab.ok("grant create operator --group team --project café");
    lab.ok("role create archivist export");
    lab.ok("role set archivist --add vm-power");
    lab.prints(0, "role show archivist", "view, vm_power, export");
    lab.ok("grant create archivist --user bob --project lab");
    lab.prints(0, "grant list", "group team");
    lab.ok("network create lan --subnet 10.77.0.0/24");
    lab.ok("project share network lan");
    lab.ok("vm create old --memory 64M --disk-size 8M --network lan");
    lab.ok("project move café --vm old");
    lab.ok("vm create web --memory 64M");
    lab.prints(0, "vm list", "Café/old");
    add_target(&lab, PASSPHRASE, 0);
    lab.ok("--project café backup create old");
    lab.prints(0, "metrics", "lqx_backups{vm=\"Café/old\"");

    let login = format!("login {address} --fingerprint {fingerprint} --as own --password-stdin");
    lab.spawn(&format!("{login} --user ann"))
        .input("long password\n")
        .exits(0);
    lab.prints(0, "grant effective", "Project Café");
    lab.ok("vm create web --memory 64M --disk-size 8M --network lan");
    lab.prints(1, "vm create third --memory 64M", "quota of 2 vCPUs");
    assert_eq!(lab.names("vm list"), ["old", "web"]);
    lab.prints(0, "vm show web", "Café");
    lab.prints(0, "project list", "2 of 2");
    for list in ["volume", "image", "network", "template", "task", "router"] {
        lab.ok(&format!("{list} list"));
    }
    lab.prints(1, "host list", "cluster_view");
    let targets = lab.json("backup target list");
    assert_eq!(targets[0]["name"], "vault");
    assert!(!targets.to_string().contains("nas.invalid"), "{targets}");
    lab.ok("backup create web");
    lab.prints(0, "backup list --target vault --vm web", "vault");

    // An export is visible only to those who may export its source.
    lab.runtime.block_on(async {
        let sign_in = async |name: &str| {
            let client = Client::https(&address.to_string(), fingerprint).unwrap();
            let request: SessionCreate =
                from_value(json!({"name": name, "password": "long password"})).unwrap();
            let token = client.session_create(&request).await.unwrap().secret;
            client.with_token(token)
        };
        let (ann, bob) = (sign_in("ann").await, sign_in("bob").await);
        let export = ann.vm_export("web").await.unwrap();
        let refused = bob.export_get(export.host, export.id).await.unwrap_err();
        assert_eq!(refused.code(), Some(ErrorCode::NotFound));
        let refused = bob.export_delete(export.host, export.id).await.unwrap_err();
        assert_eq!(refused.code(), Some(ErrorCode::NotFound));
        ann.export_delete(export.host, export.id).await.unwrap();
    });

    lab.prints(1, "--appliance dev-1 project delete café", "still has VMs");
    lab.ok("--appliance dev-1 group delete team");
    lab.prints(1, "vm list", "`view` action");
}

#[test]
fn a_member_chooses_pools_and_hosts_and_loses_the_disks_of_an_unshared_template() {
    let lab = Lab::start(2);
    let (address, fingerprint) = (lab.cluster.hosts[0].address, lab.cluster.fingerprint);
    lab.ok("project create shop");
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.ok("vm create source --memory 64M --disk-size 1M");
    lab.ok("template create gold --from-vm source");
    lab.ok("project share template gold");
    lab.ok("--project shop vm create linked --template gold");
    lab.prints(1, "project unshare template gold", "linked clones");
    lab.ok("--project shop vm delete linked --volumes");
    lab.ok("project unshare template gold");
    // The owner's linked clone keeps the disk of a deleted template.
    lab.ok("template create old --from-vm source");
    lab.ok("project share template old");
    lab.ok("vm create own --template old");
    lab.ok("template delete old");
    assert_eq!(lab.names("image list"), ["gold-disk0", "old-disk0"]);

    let with_password = |line: &str| {
        let line = format!("{line} --password-stdin");
        lab.spawn(&line).input("long password\n").exits(0);
    };
    with_password("user create ann --role none");
    lab.ok("grant create admin --user ann --project shop");
    with_password(&format!(
        "login {address} --fingerprint {fingerprint} --as own --user ann"
    ));
    assert!(lab.names("image list").is_empty());
    lab.prints(1, "volume create x --from-image gold-disk0", "gold-disk0");
    lab.ok("vm create web --memory 64M --disk-size 8M --pool nas --host dev-1 --start");
    lab.ok("vm migrate web --to dev-2");
}
