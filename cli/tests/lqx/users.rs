//! Users, passwords, tokens and the audit log.

use crate::lab::Lab;

#[test]
fn a_user_is_created_changes_the_password_and_appears_in_the_audit_log() {
    let lab = Lab::start(1);
    let (address, fingerprint) = (lab.cluster.hosts[0].address, lab.cluster.fingerprint);
    let login =
        format!("login {address} --fingerprint {fingerprint} --as own --user ops --password-stdin");
    lab.prints(2, "user create Ops", "--password-stdin");
    lab.spawn("user create Ops --password-stdin")
        .input("first password\r\n")
        .exits(0);
    lab.ok("user set ops --role operator");
    lab.prints(0, "user show OPS", "operator");

    lab.spawn(&login).input("first password\n").exits(0);
    lab.prints(0, "whoami", "Ops (operator)");
    lab.spawn("user list").exits(1);
    lab.spawn("user password --password-stdin")
        .input("first password\nsecond password\n")
        .exits(0);
    lab.spawn(&login).input("second password\n").exits(0);
    lab.ok("token create CI");
    lab.prints(0, "token show ci", "none");
    lab.ok("token rm ci");
    lab.prints(1, "token show ci", "not found");

    lab.spawn("--appliance dev-1 user password ops --password-stdin")
        .input("third password\n")
        .exits(0);
    lab.spawn("whoami").exits(1);
    lab.spawn(&login).input("third password\n").exits(0);
    lab.spawn(&login).input("first password\n").exits(1);

    let records = lab.json("--appliance dev-1 audit --user ops --action token_");
    let actions: Vec<_> = records
        .as_array()
        .unwrap()
        .iter()
        .map(|record| &record["action"])
        .collect();
    assert_eq!(actions, ["token_delete", "token_create"]);
    let mut newest = lab.spawn("--appliance dev-1 audit list --limit 3");
    newest.exits(0);
    assert_eq!(newest.standard_output().lines().count(), 4);
    lab.ok("--appliance dev-1 user rm ops");
    assert_eq!(lab.names("--appliance dev-1 user ls"), ["admin"]);
}

#[test]
fn a_script_rotates_its_saved_token_and_learns_of_a_shortened_lifetime() {
    let lab = Lab::start(1);
    let (address, fingerprint) = (lab.cluster.hosts[0].address, lab.cluster.fingerprint);
    let secret = lab.ok("token create ci --role viewer --days 1 --renewable");
    let secret = secret.trim();
    let path = &lab.cluster.lqx_config;
    let saved = || std::fs::read_to_string(path).unwrap();
    let login = format!(
        "\n[appliances.ci]\naddress = '{address}'\nfingerprint = '{fingerprint}'\ntoken = '{secret}'\n"
    );
    std::fs::write(path, saved() + &login).unwrap();

    lab.prints(0, "--appliance ci token create child", "expires early");
    let rotated = lab.json("--appliance ci token rotate");
    assert!(saved().contains(rotated["secret"].as_str().unwrap()) && !saved().contains(secret));
    lab.prints(0, "--appliance ci token show child", "Parent");
    lab.prints(0, "audit --with-token ci --limit 1", "admin (token ci)");
    assert_eq!(lab.json("audit --with-token c")[0], serde_json::Value::Null);
    lab.ok("token set ci --renewable false");
    lab.prints(1, "--appliance ci token rotate", "not allowed to renew");
}

#[test]
fn only_a_user_who_may_configure_a_vm_reverts_its_hardware() {
    let lab = Lab::start(1);
    let (address, fingerprint) = (lab.cluster.hosts[0].address, lab.cluster.fingerprint);
    lab.spawn("user create ann --role none --password-stdin")
        .input("long password\n")
        .exits(0);
    lab.ok("role create reverter vm_snapshot vm_power");
    lab.ok("grant create reverter --user ann --project default");
    lab.ok("vm create web --memory 64M --disk-size 8M");
    lab.ok("vm snapshot create web first");
    lab.ok("vm set web --memory 128M");
    let login = format!("login {address} --fingerprint {fingerprint} --as own --password-stdin");
    lab.spawn(&format!("{login} --user ann"))
        .input("long password\n")
        .exits(0);

    lab.prints(1, "vm snapshot revert web first --hardware", "vm_configure");
    lab.ok("vm snapshot revert web first");
    assert_eq!(lab.json("vm show web")["memory"], 128);

    lab.ok("vm start web");
    lab.ok("vm snapshot create web warm --memory");
    lab.ok("vm stop web");
    let cold = "vm snapshot revert web warm --discard-memory";
    lab.ok(cold);
    assert_eq!(lab.json("vm show web")["phase"], "stopped");
    // This revert would detach a disk.
    lab.ok("--appliance dev-1 volume create data --size 4M");
    lab.ok("--appliance dev-1 vm disk add web data");
    lab.spawn(cold).exits(1);
    lab.ok("--appliance dev-1 role set reverter --add vm_configure");
    lab.ok(cold);
    lab.ok("vm snapshot revert web first --hardware");
    assert_eq!(lab.json("vm show web")["memory"], 64);
}

#[test]
fn a_restore_applies_chosen_settings_only_for_a_user_who_may_configure_vms() {
    let lab = Lab::start(1);
    let (address, fingerprint) = (lab.cluster.hosts[0].address, lab.cluster.fingerprint);
    lab.spawn("user create ann --role none --password-stdin")
        .input("long password\n")
        .exits(0);
    lab.ok("role create restorer backup_restore");
    lab.ok("grant create restorer --user ann --project default");
    lab.ok("network create lan --subnet 10.9.0.0/24");
    lab.ok("network create dmz --subnet 10.8.0.0/24");
    lab.ok("vm create web --memory 64M --disk-size 8M --network lan");
    crate::backups::add_target(&lab, crate::backups::PASSPHRASE, 0);
    let backup = lab.json("backup create web")["id"].clone();
    let login = format!("login {address} --fingerprint {fingerprint} --as own --password-stdin");
    lab.spawn(&format!("{login} --user ann"))
        .input("long password\n")
        .exits(0);

    let restore = format!("backup restore {}", backup.as_str().unwrap());
    for place in ["--in-place", "--name copy"] {
        for choice in ["--map lan=dmz", "--memory 128M", "--memory 128M --dry-run"] {
            lab.prints(1, &format!("{restore} {place} {choice}"), "vm_configure");
        }
    }
    lab.ok(&format!("{restore} --in-place"));
    lab.ok("--appliance dev-1 role set restorer --add vm_configure");
    lab.ok(&format!("{restore} --in-place --map lan=dmz"));
}
