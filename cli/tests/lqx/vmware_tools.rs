//! VMware Tools as the guest agent, guestinfo, and the host setting.

use hostd_testing::eventually;
use serde_json::json;

use crate::lab::Lab;

#[test]
fn guestinfo_is_set_listed_cloned_and_never_shown() {
    let lab = Lab::start(1);
    lab.ok("vm create web --memory 64M --disk-size 8M");
    lab.prints(
        0,
        "vm guestinfo set web guestinfo.Metadata=hunter=1",
        "--vmware-tools yes",
    );
    let file = lab.file("user-data");
    std::fs::write(&file, "hunter2").unwrap();
    let stdin = std::fs::File::open(file).unwrap().into();
    lab.spawn_with("vm guestinfo set web --file userdata=-", stdin, &[])
        .exits(0);
    lab.prints(2, "vm guestinfo set web hunter3", "KEY=VALUE");
    lab.prints(2, "vm guestinfo set web hunter4==", "KEY=VALUE");
    lab.ok("vm clone web copy");
    lab.prints(
        0,
        "vm guestinfo unset web METADATA other",
        "no guestinfo key other",
    );
    assert_eq!(lab.json("vm guestinfo list web"), json!(["userdata"]));
    assert_eq!(
        lab.json("vm guestinfo list copy"),
        json!(["metadata", "userdata"])
    );
    for line in ["vm show web", "audit", "timeline"] {
        assert!(!lab.json(line).to_string().contains("hunter"), "{line}");
    }
}

#[test]
fn vmware_tools_answer_as_the_agent_and_refuse_guest_operations() {
    let lab = Lab::start(1);
    assert!(eventually(
        || lab.json("host show dev-1")["vmware_tools"] == true
    ));
    lab.ok("vm create web --memory 64M --disk-size 8M --vmware-tools yes");
    lab.ok("vm start web");
    assert_eq!(lab.json("vm agent web")["provider"], "vmware_tools");
    lab.prints(0, "vm show web", "VMware Tools");
    lab.ok("user grant admin guest_exec");
    lab.prints(1, "vm exec web -- true", "VMware Tools cannot perform");
    for (word, expected) in [("no", json!(null)), ("yes", json!(true))] {
        let status = lab.json(&format!("host vmware-tools dev-1 --enable {word}"));
        assert_eq!(status["vmware_tools"], expected);
    }
}
