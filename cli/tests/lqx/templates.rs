//! Templates and cloud-init, with real images, volumes and UEFI variables.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Instant;

use hostd_testing::eventually;
use serde_json::{Value, json};

use crate::lab::Lab;

const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcH";
const PASSWORD: &str = "hunter2";

/// A cluster with a network, and files as Windows editors save them.
fn lab(hosts: usize) -> Lab {
    let lab = Lab::start(hosts);
    fs::write(lab.file("debian.raw"), vec![7; 1 << 20]).unwrap();
    fs::write(lab.file("id.pub"), format!("\u{feff}{KEY} me\r\n")).unwrap();
    let user_data = format!("\u{feff}#cloud-config\r\npassword: {PASSWORD}\r\n");
    let utf16: Vec<u8> = user_data
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    fs::write(lab.file("user.yaml"), utf16).unwrap();
    lab.ok("network create lan --uplink eth0");
    lab
}

/// A file in the data directory of a VM's host.
fn data_file(lab: &Lab, vm: &Value, name: &str) -> PathBuf {
    let host = lab.json(&format!("host show {}", text(&vm["host"])));
    lab.file(&format!("cluster/{}/data/{name}", text(&host["name"])))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

#[test]
fn ten_linked_clones_have_their_own_identities() {
    let lab = lab(3);
    lab.ok("template create debian --image debian.raw --disk-size 8M --memory 64M --network lan");
    let vms = lab.json(
        "vm create web --template debian --ssh-key id.pub --user-data user.yaml --count 10 \
         --ip 192.0.2.10/24 --gateway 192.0.2.1 --dns 192.0.2.53 --vcpus 2 --start",
    );
    let vms = vms.as_array().unwrap();
    for (index, vm) in vms.iter().enumerate() {
        let (name, cloud_init) = (format!("web-{}", index + 1), &vm["cloud_init"]);
        assert_eq!([&vm["name"], &cloud_init["hostname"]], [&json!(name); 2]);
        assert_eq!(
            [&vm["phase"], &vm["memory"], &vm["vcpus"]],
            [&json!("running"), &json!(64), &json!(2)]
        );
        let address = format!("192.0.2.{}/24", index + 10);
        assert_eq!(
            cloud_init["interfaces"],
            json!([{"address": address, "gateway": "192.0.2.1"}])
        );
        assert_eq!(cloud_init["ssh_keys"], json!([format!("{KEY} me")]));
        assert_eq!(cloud_init["has_user_data"], true);
    }
    let distinct = |pointer| {
        let values = vms.iter().map(|vm| text(vm.pointer(pointer).unwrap()));
        values.collect::<BTreeSet<_>>().len()
    };
    let pointers = ["/uuid", "/nics/0/mac", "/cloud_init/instance_id", "/host"];
    assert_eq!(pointers.map(distinct), [10, 10, 10, 3]);
    let disk = lab.json("volume show web-10-disk0");
    assert_eq!(
        [&disk["clone"], &disk["size"]],
        [&json!("linked"), &json!(8)]
    );
    for command in [
        "vm list",
        "audit",
        "task list",
        "template list",
        "vm cloud-init show web-1",
    ] {
        assert!(
            !lab.json(command).to_string().contains(PASSWORD),
            "{command}"
        );
    }

    lab.ok("template rename debian 'Debian 13'");
    lab.prints(0, "template show 'debian 13'", "Deployed VMs  10");
    lab.prints(1, "image delete debian.raw", "used by template `Debian 13`");
    lab.ok("template delete 'Debian 13'");
    lab.ok("vm reboot web-1");
}

#[test]
fn a_template_keeps_the_disks_and_uefi_variables_of_its_vm() {
    let lab = lab(1);
    let source =
        lab.json("vm create source --image debian.raw --disk-size 4M --memory 64M --start");
    lab.ok("vm power-off source");
    let volume = format!("volumes/{}.raw", text(&source["disks"][0]["volume"]));
    let variables = |vm: &Value| data_file(&lab, vm, &format!("firmware/{}.vars", text(&vm["id"])));
    let files = [data_file(&lab, &source, &volume), variables(&source)];
    let write = |bytes: &[u8]| {
        for path in &files {
            let file = File::options().write(true).open(path).unwrap();
            file.write_all_at(bytes, 5000).unwrap();
        }
    };
    write(b"installed");
    let expected = files.each_ref().map(|path| fs::read(path).unwrap());
    lab.ok("vm start source");
    let template = lab.json("template create golden --from-vm source");
    assert_eq!(lab.names("vm list"), ["source"]);
    lab.ok("vm power-off source");
    write(b"changed");
    lab.ok("vm delete source");

    let clone = lab.json("vm create web --template golden");
    let base = format!("bases/{}.raw", text(&template["disks"][0]["image"]));
    let base = data_file(&lab, &clone, &base);
    assert!([&base, &variables(&clone)].map(|path| fs::read(path).unwrap()) == expected);
    let full = lab.json("vm create copy --template golden --full --cloud-init=no");
    assert_eq!(lab.json("volume show copy-disk0")["clone"], "full");
    assert_eq!(full["cloud_init"], Value::Null);

    // The image outlives the template for as long as a linked clone needs it.
    lab.ok("template delete golden --purge");
    lab.ok("vm start web");
    lab.ok("vm power-off web");
    assert_eq!(lab.names("image list"), ["debian.raw", "golden-disk0"]);
    lab.ok("vm delete web --purge");
    lab.ok("volume delete web-disk0 --purge");
    assert!(eventually(|| lab.names("image list") == ["debian.raw"]));
    assert!(!base.exists());
}

#[test]
fn cloud_init_is_set_changed_cloned_and_removed() {
    let lab = lab(1);
    fs::write(
        lab.file("id"),
        "-----BEGIN OPENSSH PRIVATE KEY-----\nAAAA\n",
    )
    .unwrap();
    lab.prints(
        2,
        "vm create web --image debian.raw --ssh-key id",
        "is a private key",
    );
    lab.prints(
        2,
        "vm create web --user-data id.pub",
        "start with `#cloud-config`",
    );
    lab.ok("vm create Web_01 --image debian.raw --network lan --user-data user.yaml --start");
    let show = |vm: &str| lab.json(&format!("vm cloud-init show {vm}"));
    let first = show("web_01");
    assert_eq!(first["hostname"], "web-01");

    lab.ok("vm cloud-init set web_01 --hostname web-01");
    assert_eq!(show("web_01"), first);
    let change = "vm cloud-init set web_01 --ssh-key id.pub --ip 192.0.2.5/24";
    lab.prints(1, change, "unchanged user data");
    lab.ok(&format!("{change} --accept-risk"));
    let changed = show("web_01");
    assert_ne!(changed["instance_id"], first["instance_id"]);
    assert_eq!(changed["has_user_data"], true);
    lab.prints(1, "vm cloud-init delete web_01", "stop the VM first");

    lab.ok("vm power-off web_01");
    lab.prints(0, "vm clone web_01 db", "configures the clone for DHCP");
    let clone = show("db");
    assert_ne!(clone["instance_id"], changed["instance_id"]);
    assert_eq!(
        [&clone["hostname"], &clone["interfaces"]],
        [&json!("db"), &json!([])]
    );
    lab.ok("vm cloud-init set db --no-user-data");
    assert_eq!(show("db")["has_user_data"], false);
    lab.ok("vm cloud-init delete db");
    assert_eq!(show("db"), Value::Null);
}

#[test]
#[ignore = "a measurement"]
fn figures_of_template_deployment() {
    let lab = lab(1);
    File::create(lab.file("big.raw"))
        .unwrap()
        .set_len(256 << 20)
        .unwrap();
    lab.ok("template create debian --image big.raw --disk-size 20G --network lan");
    for (name, count) in [("a", 1), ("b", 1), ("c", 1), ("d", 1), ("e", 1), ("f", 10)] {
        let started = Instant::now();
        lab.ok(&format!(
            "vm create {name} --template debian --ssh-key id.pub --count {count}"
        ));
        println!(
            "{count} linked clones: {} ms",
            started.elapsed().as_millis()
        );
    }
}

#[test]
fn a_windows_template_is_deployed_with_an_answer_file() {
    let lab = lab(1);
    fs::write(lab.file("pw.txt"), format!("\u{feff}{PASSWORD}\r\n")).unwrap();
    lab.ok("template create win --image debian.raw --disk-size 8M --memory 64M --os windows10 --network lan");
    let deploy = "vm create sql --template win --admin-password-file pw.txt";
    lab.prints(
        1,
        &format!("{deploy} --time-zone +05:45"),
        "no Windows time zone",
    );
    lab.prints(
        2,
        &format!("{deploy} --ssh-key id.pub"),
        "cannot be used with",
    );
    let vms = lab.json(&format!(
        "{deploy} --count 2 --ip 192.0.2.10/24 --dns 192.0.2.53 --time-zone Asia/Tokyo \
         --domain example.org --domain-user join --domain-password-file pw.txt --start"
    ));
    assert_eq!(vms[1]["rtc_offset_seconds"], 9 * 3600);
    assert_eq!(
        vms[1]["windows"],
        json!({
            "computer_name": "sql-2", "interfaces": [{"address": "192.0.2.11/24"}],
            "dns_servers": ["192.0.2.53"], "dns_search": [], "time_zone_id": "Tokyo Standard Time",
            "domain": "example.org", "has_answer_file": true,
        })
    );
    for command in ["vm list", "audit", "task list", "vm answer-file show sql-1"] {
        assert!(
            !lab.json(command).to_string().contains(PASSWORD),
            "{command}"
        );
    }
    let running = lab.json("vm answer-file delete sql-1");
    assert_eq!(running["windows"]["has_answer_file"], false);
    lab.ok("vm snapshot create sql-1 unfrozen --no-quiesce");
    lab.ok("vm power-off sql-2");
    lab.ok("vm clone sql-2 copy");
    assert_eq!(lab.json("vm show copy")["windows"], Value::Null);
    lab.ok("vm set sql-2 --on-crash none --on-host-loss none");
    assert_eq!(lab.json("vm show sql-2")["on_host_loss"], "stay");
}
