//! Child tasks and cancellation.

use std::fs::{self, File};

use hostd_testing::eventually;

use crate::backups::volume_file;
use crate::lab::Lab;

#[test]
fn a_clone_task_shows_its_copy_and_can_be_cancelled() {
    let lab = Lab::start(1);
    fs::write(lab.file("disk.raw"), vec![7; 1 << 20]).unwrap();
    lab.ok("vm create web --image disk.raw");
    // The copy waits for this lock, so only the cancellation can end it.
    let lock = File::open(volume_file(&lab, "web")).unwrap();
    lock.lock().unwrap();
    let clone = lab.json("vm clone web copy --no-wait");
    let child = clone["tasks"][0].as_str().unwrap();
    let shown = lab.json(&format!("task show {child}"));
    let parent = shown["parent"].as_str().unwrap();

    lab.prints(0, &format!("task show {child}"), parent);
    lab.prints(0, &format!("task show {parent}"), child);
    let children = lab.json(&format!("task list --parent {parent}"));
    assert_eq!(children.as_array().unwrap().len(), 1);
    assert_eq!(children[0]["id"], child);

    lab.prints(1, &format!("task cancel {child}"), parent);
    lab.ok(&format!("task cancel {parent}"));
    lab.prints(1, &format!("task wait {parent}"), "cancelled");
    lab.prints(1, &format!("task cancel {parent}"), "too late");
    let ended = lab.json(&format!("task show {parent}"));
    assert_eq!(ended["cancelled"], true);
    assert_eq!(ended["phase"]["failed"]["error"]["code"], "wrong_phase");
    assert!(eventually(|| lab.names("volume list") == ["web-disk0"]));
    assert_eq!(lab.names("vm list"), ["web"]);

    let text = lab.ok("vm clone web second --no-wait");
    lab.prints(0, &format!("task show {}", named_task(&text)), "Child");
}

/// The task that a command's output refers to.
pub fn named_task(text: &str) -> &str {
    let (_, rest) = text.split_once("`lqx task show ").unwrap();
    rest.split_once('`').unwrap().0
}
