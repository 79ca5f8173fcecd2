//! The timeline, the VM list's usage and search, bulk operations and the email settings.

use hostd_testing::eventually;

use crate::lab::Lab;

#[test]
fn vms_are_found_changed_in_bulk_and_remembered_after_their_deletion() {
    let lab = Lab::start(2);
    lab.ok("vm create fin-app --memory 64M --disk-size 8M --host dev-2 --start");
    lab.ok("vm create idle --memory 64M --host dev-2");
    lab.ok("vm set idle --notes =1+1");
    lab.prints(
        0,
        "vm list --columns name,notes -o csv",
        "\"idle\",\"'=1+1\"",
    );

    // Only the simulated guest reports this address.
    assert!(eventually(
        || lab.names("vm list --search 198.018.000.001") == ["fin-app"]
    ));
    assert!(eventually(|| lab.ok("vm list --sort cpu").contains('%')));
    assert_eq!(lab.json("vm list --sort uptime")[0]["name"], "fin-app");
    lab.prints(0, "vm list --columns name,storage", "8 MiB");

    lab.ok("vm bulk tag fin-app idle --add env:prod --add old");
    lab.ok("vm bulk tag --tagged old --remove old");
    assert_eq!(
        lab.json("vm show idle")["tags"],
        serde_json::json!(["env:prod"])
    );
    lab.ok("vm bulk migrate --tagged env:prod --to dev-1");
    assert_eq!(lab.names("vm list --host dev-1"), ["fin-app", "idle"]);
    lab.ok("vm bulk snapshot fin-app --name before");
    lab.prints(
        1,
        "vm bulk snapshot fin-app --name before",
        "1 of 1 VMs failed",
    );
    lab.prints(
        0,
        "timeline --host dev-2 --search migrated",
        "from host `dev-2` to host `dev-1`",
    );

    lab.ok("host maintenance on dev-2");
    lab.ok("host maintenance off dev-2");
    let events = lab.ok("timeline --user admin --category event");
    for title in [
        "Maintenance mode entered",
        "Maintenance mode exited",
        "VM started",
    ] {
        assert!(events.contains(title), "{title}: {events}");
    }

    // A role has a name in the timeline after it was deleted by its ID.
    let role = lab.json("role create archivist export")["id"].clone();
    lab.runtime.block_on(async {
        let client = lab.cluster.client(0).unwrap();
        client.role_delete(role.as_str().unwrap()).await.unwrap();
    });
    let deletion = &lab.json("timeline --category action --limit 1")[0];
    assert_eq!(deletion["subject"]["name"], "archivist", "{deletion}");

    let id = lab.json("vm show idle")["id"].clone();
    lab.ok(&format!("vm delete {}", id.as_str().unwrap()));
    let deletion = &lab.json("timeline --search idle --category action --last 1h")[0];
    assert_eq!(
        [
            &deletion["title"],
            &deletion["user"],
            &deletion["subject"]["host_name"]
        ],
        ["Delete VM", "admin", "dev-1"]
    );
    lab.prints(0, "audit --object idle --action vm_delete", "Delete VM");
    lab.prints(0, "task list --limit 1", "idle");

    let set = "alerts email set mail.invalid --user lqx --password-stdin --from a@example.com";
    let mut set = lab.spawn(&format!("{set} --to b@example.com"));
    assert!(!set.input("hunter two\n").exits(0).contains("hunter"));
    lab.prints(0, "alerts email show", "587");
    lab.ok("alerts email delete");
    lab.prints(1, "alerts email test", "no mail server");
}

#[test]
fn a_list_that_was_cut_says_so_on_standard_error() {
    let lab = Lab::start(1);
    for name in ["a", "b"] {
        lab.ok(&format!("volume create {name} --size 1M"));
    }
    for list in [
        "audit --action volume_create",
        "timeline --category action --search volume",
        "task list",
    ] {
        let mut cut = lab.spawn(&format!("{list} --limit 1 -o csv"));
        assert!(cut.exits(0).contains("--limit"), "{list}");
        assert_eq!(cut.standard_output().lines().count(), 2);
        assert_eq!(lab.json(list).as_array().unwrap().len(), 2);
        assert!(!lab.ok(&format!("{list} --limit 2")).contains("--limit"));
    }
}
