//! Guest operations, against the development cluster's simulated agent.

use std::fs;

use crate::lab::Lab;

#[test]
fn programs_run_and_files_are_copied_once_the_permissions_are_granted() {
    let lab = Lab::start(1);
    lab.ok("vm create web --disk-size 8M --start");
    lab.prints(0, "vm agent web", "/ (ext4): 4");
    lab.prints(0, "vm agent web", "/mnt (xfs): unknown");

    lab.prints(1, "vm exec web -- true", "lqx user grant USER guest_exec");
    lab.ok("user grant admin guest_exec guest-files guest_credentials");
    assert_eq!(lab.ok("vm exec web ls -l -o json"), "ls -l -o json\n");
    assert_eq!(lab.spawn("vm exec web -- false").exits(1), "false\n");

    fs::write(lab.file("note"), "text").unwrap();
    lab.ok("vm cp note web:/etc/");
    fs::write(lab.file("note"), "old").unwrap();
    lab.prints(1, "vm cp web:/missing/note .", "hint:");
    assert_eq!(fs::read(lab.file("note")).unwrap(), b"old");
    lab.ok("vm cp web:/etc/note .");
    assert_eq!(fs::read(lab.file("note")).unwrap(), b"text");
    lab.prints(2, "vm cp note copy", "exactly one side");

    lab.prints(
        2,
        "vm ssh-keys web root --add note",
        "not a file of OpenSSH public keys",
    );
    let key =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcH laptop\n";
    fs::write(lab.file("key.pub"), key).unwrap();
    lab.prints(0, "vm ssh-keys web root --add key.pub", "laptop");
    assert_eq!(lab.ok("vm ssh-keys web root --remove key.pub").trim(), "");

    lab.ok("vm freeze web");
    lab.prints(1, "vm freeze web", "already frozen");
    lab.ok("vm thaw web");
    lab.prints(1, "vm thaw web", "no file system was frozen");

    lab.prints(
        0,
        "user revoke admin guest_exec",
        "admin: guest_files, guest_credentials",
    );
    lab.spawn("vm exec web -- true").exits(1);
}
