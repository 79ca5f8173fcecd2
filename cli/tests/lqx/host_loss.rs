//! What `lqx` shows while a host is unreachable.

use hostd_testing::eventually;

use crate::lab::Lab;

/// The line of a table or of details that contains `text`.
#[track_caller]
fn line_with(output: &str, text: &str) -> String {
    let line = output.lines().find(|line| line.contains(text));
    assert!(line.is_some(), "no `{text}` in: {output}");
    line.unwrap_or_default().to_owned()
}

#[test]
fn a_vm_and_the_storage_of_an_unreachable_host_are_not_shown_as_working() {
    let mut lab = Lab::start(3);
    lab.ok("pool create san --shared-lun naa.5101 --nvme-tcp a.invalid,b.invalid/nqn.test");
    lab.ok("vm create stuck --memory 64M --disk-size 8M --local --host dev-3 --start");
    lab.ok("vm create fine --memory 64M --host dev-1 --start");
    assert!(eventually(|| lab.ok("pool show san").contains("dev-3 to")));
    lab.ok("host power-off dev-3");
    assert!(eventually(
        || lab.json("vm show stuck")["host_unreachable"] == true
    ));

    assert_eq!(lab.json("vm show stuck")["phase"], "running");
    let list = lab.ok("vm list --columns name,state,uptime");
    let row = line_with(&list, "stuck");
    assert_eq!(
        Vec::from_iter(row.split_whitespace())[..2],
        ["stuck", "unknown"]
    );
    assert!(!row.contains(|c: char| c.is_ascii_digit()), "{row}");
    assert!(line_with(&list, "fine").contains("running"));
    assert!(line_with(&lab.ok("vm show stuck"), "State").contains("unknown"));
    lab.prints(0, "status", "1 of 2 running");
    lab.prints(0, "metrics", "lqx_vms{phase=\"unknown\"} 1");
    lab.prints(0, "metrics", "lqx_vms{phase=\"running\"} 1");
    lab.prints(0, "alerts", "VM `stuck` is unknown: its host `dev-3`");
    assert!(line_with(&lab.ok("usage storage"), "dev-3").contains("unreachable"));
    let pool = lab.ok("pool show san");
    assert!(pool.contains("dev-3: host unreachable"), "{pool}");
    assert!(!pool.contains("dev-3: admitted"), "{pool}");
    let timeline = lab.ok("timeline --host dev-3 --user admin");
    assert!(line_with(&timeline, "Host unreachable").contains("was powered off"));

    // Without quorum, the cluster cannot record that a second host is unreachable.
    lab.ok("vm create late --memory 64M --host dev-2 --start");
    lab.cluster.hosts[1].stop();
    assert!(eventually(|| lab
        .ok("alerts")
        .contains("VM `late` is unknown")));
}

#[test]
fn a_task_on_a_lost_host_says_why_it_waits_and_the_removal_names_its_losses() {
    let lab = Lab::start(3);
    lab.ok("vm create local --memory 64M --disk-size 8M --host dev-3");
    lab.ok("volume create spare --size 8M --host dev-3");
    lab.ok("host power-off dev-3");
    assert!(eventually(|| lab
        .ok("alerts")
        .contains("`dev-3` is unreachable")));
    let output = lab
        .spawn("volume delete spare --timeout 1 --purge")
        .exits(4);
    assert!(output.contains("waiting since") && output.contains("host `dev-3` is unreachable"));

    lab.prints(1, "vm start local", "host `dev-3` is unreachable");
    lab.prints(0, "host delete dev-3 --dry-run", "would lose vm `local`");
    let question = lab.answers(2, "host delete dev-3 --force", "n");
    assert!(question.contains("vm `local`"), "{question}");
    lab.ok("vm show local");
    lab.answers(0, "host delete dev-3 --force", "y");
    lab.prints(0, "timeline --search local", "was removed");
}

#[test]
fn a_protection_without_effect_is_reported_when_it_is_set_and_as_an_alert() {
    let lab = Lab::start(2);
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.ok("vm create web --memory 64M --disk-size 8M --pool nas --host dev-1 --start");
    lab.prints(0, "vm set web --restart-priority high", "at least 3 hosts");
    lab.prints(0, "alerts", "VM `web` would not restart on another host");
    lab.ok("vm set web --on-host-loss stay");
    assert!(!lab.ok("alerts").contains("would not restart"));

    lab.ok("vm create db --memory 64M --host dev-1 --start --apart pair");
    lab.prints(0, "vm set web --apart pair", "violates a placement rule");
    lab.prints(0, "alerts", "violates a placement rule");

    crate::backups::add_target(&lab, crate::backups::PASSPHRASE, 0);
    let schedule = "backup schedule create nightly --tags unused --every 24h --keep-last 1";
    lab.prints(0, schedule, "selects no VMs");
    lab.prints(0, "alerts", "selects no VMs");
}

#[test]
fn removing_a_host_lists_its_trash_and_copies_the_images_that_only_it_stores() {
    let lab = Lab::start(2);
    lab.ok("vm create base --memory 64M --disk-size 8M --host dev-2");
    lab.ok("template create gold --from-vm base");
    lab.ok("project create lab");
    lab.ok("--project lab volume create scratch --size 8M");
    lab.ok("--project lab volume delete scratch");
    lab.ok("vm delete base --volumes");
    lab.prints(0, "host delete dev-2 --dry-run", "can be removed");
    for (removal, entry) in [
        ("host delete dev-2", "base"),
        ("project delete lab", "scratch"),
    ] {
        lab.prints(0, &format!("{removal} --dry-run"), &format!("{entry}`"));
        lab.prints(0, "trash list", entry);
    }
    lab.prints(0, "project delete lab", "deleted permanently");
    lab.ok("host delete dev-2");
    assert_eq!(lab.names("host list"), ["dev-1"]);
    lab.ok("vm create web --template gold");
}

/// Starts `db`, whose guest ignores the power button and cannot be saved.
fn start_stuck_guest(lab: &Lab) {
    lab.ok("vm create db --memory 64M --disk-size 4M --start");
    let launcher = lab.cluster.hosts[0].launcher().unwrap();
    launcher.deaf(true);
    let full = serde_json::json!({"code": "no_room", "cause": "the disk is full", "next": "wait"});
    launcher.fail(Some(serde_json::from_value(full).unwrap()));
}

#[test]
fn a_host_stays_in_service_rather_than_cut_a_guests_power() {
    let lab = Lab::start(1);
    lab.ok("vm create web --memory 64M --disk-size 4M --start");
    start_stuck_guest(&lab);
    let mut reboot = lab.spawn("host reboot");
    reboot.wait_for("shutting down or suspending");
    let launcher = lab.cluster.hosts[0].launcher().unwrap();
    let web = serde_json::from_value(lab.json("vm show web")["id"].clone()).unwrap();
    let off = hostd_dev::Phase::Ended(api::vms::VmExit::GuestPowerOff);
    launcher.becomes(web, off);
    assert!(eventually(|| lab.ok("task list").contains("failed")));
    launcher.fail(None);
    assert_eq!(launcher.launches(), 2);

    let refusal = reboot.exits(1);
    assert!(
        refusal.contains("1 VM(s)") && refusal.contains("`db` (the disk is full)"),
        "{refusal}"
    );
    assert!(eventually(|| launcher.launches() == 3));
    let db = lab.json("vm show db");
    assert!(
        db["phase"] == "running" && db["last_exit"].is_null(),
        "{db}"
    );
    launcher.deaf(false);
    lab.prints(0, "host reboot", "rebooting");
}

#[test]
fn an_update_stops_and_names_a_guest_that_would_lose_power() {
    let lab = Lab::start(1);
    lab.wait_for_cluster_updates();
    start_stuck_guest(&lab);
    std::fs::write(lab.file("update.efi"), "simulated version 9.0.0").unwrap();
    let error = lab
        .spawn("cluster update update.efi --reboot --restart-vms")
        .exits(1);
    assert!(error.contains("`db` (the disk is full)"), "{error}");
    assert!(lab.json("vm show db")["last_exit"].is_null());
}
