//! `lqx trash`, and what the `delete` commands say about it.

use std::fs;

use crate::lab::Lab;

#[test]
fn an_operator_undoes_deletions_and_only_an_administrator_destroys() {
    let lab = Lab::start(1);
    let token = lab.json("token create robot --role operator");
    let environment = [
        ("LQX_TOKEN", token["secret"].as_str().unwrap().to_owned()),
        ("LQX_ADDRESS", lab.cluster.hosts[0].address.to_string()),
        ("LQX_FINGERPRINT", lab.cluster.fingerprint.to_string()),
    ]
    .map(|(name, value)| (name.to_owned(), value));
    let operator = |status: i32, line: &str, expected: &str| {
        let mut lqx = lab.spawn_with(line, std::process::Stdio::null(), &environment);
        assert!(lqx.exits(status).contains(expected), "{expected}");
        lqx.standard_output()
    };
    let contents = vec![7; 1 << 20];
    fs::write(lab.file("disk.raw"), &contents).unwrap();
    lab.ok("network create lan --subnet 10.77.0.0/24");
    let vm = lab.json("vm create web --memory 64M --image disk.raw --network lan");
    let id = vm["id"].as_str().unwrap();

    operator(1, "vm delete web --volumes --purge", "destroy");
    let undo = format!("undo with `lqx trash restore {id}`");
    let output = operator(0, "vm delete web --volumes", &undo);
    assert_eq!(output, "VM web deleted\nvolume web-disk0 deleted\n");
    assert!(lab.names("vm list").is_empty() && lab.names("volume list").is_empty());
    assert_eq!(lab.names("trash list"), ["web"]);
    lab.prints(0, "trash list -o csv", "web-disk0");
    operator(1, "trash empty web", "destroy");

    lab.ok("network delete lan");
    operator(1, "trash restore web", "lan");
    let network = lab.json("network create lan --subnet 10.77.0.0/24");
    lab.ok("volume create web --size 1M");
    lab.ok("volume delete web");
    operator(2, "trash restore web", id);
    operator(
        0,
        "trash restore vm/WEB",
        "VM web restored\n  with volume `web-disk0`",
    );
    let restored = lab.json("vm show web");
    assert_eq!(restored["id"], id);
    assert_eq!(restored["nics"][0]["mac"], vm["nics"][0]["mac"]);
    assert_eq!(restored["nics"][0]["network"], network["id"]);
    lab.ok("volume export web-disk0 out.raw");
    assert!(fs::read(lab.file("out.raw")).unwrap() == contents);

    lab.ok("template create gold --image disk.raw");
    lab.prints(0, "template delete gold", "lqx trash restore");
    lab.prints(2, "trash empty", "--all");
    assert!(lab.answers(2, "trash empty", "n").contains("gold"));
    assert_eq!(lab.names("trash list"), ["gold", "web"]);
    lab.prints(0, "trash empty --all", "volume web permanently deleted");
    assert!(lab.names("trash list").is_empty());

    lab.prints(0, "trash settings", "7 d");
    lab.prints(0, "trash settings --keep 0 --undo 36h", "36 h");
    operator(0, "vm delete web", "this deletion is final");
}

#[test]
fn another_vm_takes_a_volume_from_the_snapshots_of_a_deleted_one() {
    let lab = Lab::start(1);
    let contents = vec![7; 1 << 20];
    fs::write(lab.file("disk.raw"), &contents).unwrap();
    lab.ok("network create lan --subnet 10.77.0.0/24");
    for name in ["web", "db"] {
        lab.ok(&format!(
            "vm create {name} --memory 64M --image disk.raw --network lan"
        ));
    }
    lab.ok("vm snapshot create web before");
    lab.ok("vm delete web");
    let question = lab.answers(2, "vm disk add db web-disk0", "n");
    assert!(question.contains("snapshot `before`"), "{question}");
    lab.ok("vm disk add db web-disk0");
    lab.ok("volume export web-disk0 out.raw");
    assert!(fs::read(lab.file("out.raw")).unwrap() == contents);
    lab.prints(0, "trash restore web", "attached to another VM");
    assert!(lab.names("vm snapshot list web").is_empty());
}
