//! The descriptions of settings, deletion protection, and disconnected NICs.

use hostd_testing::eventually;
use serde_json::json;

use crate::lab::Lab;

#[test]
fn each_setting_is_described() {
    let lab = Lab::start(1);
    let all = lab.json("vm settings");
    let find = |name: &str| {
        all.as_array()
            .unwrap()
            .iter()
            .find(|it| it["name"] == name)
            .cloned()
    };
    let memory = json!({
        "name": "memory", "label": "Memory", "unit": "MiB", "minimum": 32, "maximum": 4 << 20,
        "change": "hot_plug", "requires": "vm_configure", "available": true,
    });
    assert_eq!(find("memory"), Some(memory));
    assert_eq!(find("nics.disconnected").unwrap()["change"], "live");
    lab.prints(0, "vm settings", "1 to 60000 ms");
}

#[test]
fn a_protected_vm_and_its_volumes_cannot_be_deleted() {
    let lab = Lab::start(1);
    lab.ok("vm create web --memory 64M --disk-size 8M --protect-deletion yes");
    lab.prints(0, "vm show web", "Deletion protection");
    lab.ok("template create golden --from-vm web");
    lab.ok("vm create plain --template golden");
    lab.ok("vm create safe --template golden --protect-deletion yes");
    lab.ok("vm delete plain --volumes");
    for vm in ["web", "safe"] {
        lab.prints(
            1,
            &format!("vm delete {vm} --volumes"),
            "--protect-deletion no",
        );
        lab.prints(1, &format!("volume delete {vm}-disk0"), vm);
        lab.ok(&format!("vm set {vm} --protect-deletion no"));
        lab.ok(&format!("vm delete {vm} --volumes"));
    }
    // A failed creation still cleans up after itself.
    lab.spawn("vm create big --memory 64M --disk-size 900T --protect-deletion yes")
        .exits(1);
    assert!(lab.names("vm list").is_empty());
}

#[test]
fn a_disconnected_nic_stays_so_in_every_process_of_its_vm() {
    let lab = Lab::start(1);
    let (first, second) = ("02:00:00:00:00:01", "02:00:00:00:00:02");
    lab.ok("network create lan --subnet 10.9.0.0/24");
    lab.ok(&format!(
        "vm create web --memory 64M --network lan,{first} --start"
    ));
    let id = serde_json::from_value(lab.json("vm show web")["id"].clone()).unwrap();
    let links = |mac| {
        Vec::from_iter(
            lab.cluster
                .hosts
                .iter()
                .filter_map(|it| it.launcher().unwrap().is_connected(id, mac)),
        )
    };
    lab.prints(0, "vm nic disconnect web", "NIC disconnected");
    assert_eq!(links(first), [false]);
    lab.ok(&format!("vm nic add web lan,{second},disconnected=yes"));
    lab.prints(2, "vm nic connect web", second);
    for line in [
        "vm reboot web",
        &format!("vm nic limit web {first} receive.bytes_per_second=1M"),
    ] {
        lab.ok(line);
        assert!(
            eventually(|| [links(first), links(second)] == [[false], [false]]),
            "{line}"
        );
    }
    lab.prints(0, "vm nic list web", "disconnected");
    lab.ok(&format!("vm nic connect web {second}"));
    assert_eq!([links(first), links(second)], [[false], [true]]);
}

#[test]
fn a_shown_vm_can_be_edited_and_applied() {
    let lab = Lab::start(1);
    lab.ok("network create lan --subnet 10.9.0.0/24");
    lab.ok("vm create web --memory 64M --network lan --start");
    let apply = |vm: &serde_json::Value| {
        std::fs::write(lab.file("web.json"), vm.to_string()).unwrap();
        lab.ok("vm apply web web.json");
    };
    let before = lab.json("vm show web");
    assert!(
        before["nics"][0]["assigned_address"].is_string(),
        "{before}"
    );
    lab.ok("vm set web --next-start --vcpus 2");

    let mut edited = lab.json("vm show web");
    edited["nics"][0]["disconnected"] = json!(true);
    apply(&edited);
    let vm = lab.json("vm show web");
    assert_eq!(
        json!([vm["nics"][0]["disconnected"], vm["pending"]]),
        json!([true, {"vcpus": 2}])
    );
    apply(&before);
    assert_eq!(lab.json("vm show web")["pending"], json!(null));
}

#[test]
fn a_vm_s_identity_is_set_shown_cloned_and_cleared() {
    let lab = Lab::start(1);
    let (mac, wwn) = ("02:00:00:00:00:01", "5000c29000000abc");
    lab.ok("network create lan --subnet 10.9.0.0/24");
    lab.ok(&format!(
        "vm create web --memory 64M --disk-size 8M --vcpus 4 --sockets 2 --serial S-1 \
         --smbios sys_vendor=Example,Inc. --network lan,{mac},acpi_index=1,acpi_label=007"
    ));
    lab.prints(2, "vm set web --sockets 3", "cannot be divided evenly");
    lab.prints(2, "vm set web --smbios vendor=V", "sys_vendor");
    lab.ok("vm set web --smbios product_name=P --vmware-uuid-order yes");
    lab.prints(0, "vm show web", "product_name=P; sys_vendor=Example,Inc.");
    let identity = "vm disk set-identity web web-disk0 --serial 0042 --wwn 0x5000C29000000ABC";
    lab.prints(0, identity, "cannot show its WWN");
    lab.prints(0, "vm disk list web", &format!("serial=0042, wwn={wwn}"));
    lab.ok(&format!("vm nic set-name web {mac} --acpi-index 2"));
    lab.prints(0, "vm nic list web", "acpi_index=2, acpi_label=007");

    lab.ok("vm clone web same");
    lab.ok("vm clone web other --new-disk-identities");
    let [web, same, other] = ["web", "same", "other"].map(|it| lab.json(&format!("vm show {it}")));
    assert_eq!(
        [&web["serial"], &same["serial"]],
        [&json!("S-1"), &json!(null)]
    );
    assert_eq!(
        (&same["cores_per_socket"], &same["smbios"]),
        (&json!(2), &web["smbios"])
    );
    assert_eq!(same["disks"][0]["wwn"], wwn);
    let renewed = other["disks"][0]["wwn"].as_str().unwrap();
    assert!(
        renewed != wwn && renewed.starts_with("5000c29"),
        "{renewed}"
    );

    lab.ok("vm start web");
    lab.prints(1, "vm disk set-identity web web-disk0 --wwn=", "running");
    lab.ok("vm set web --next-start --smbios sys_vendor --sockets 4");
    lab.ok("vm set web --next-start --smbios board_name=B");
    lab.ok("vm power-off web");
    lab.ok("vm start web");
    let web = lab.json("vm show web");
    assert_eq!(
        web["smbios"],
        json!({"board_name": "B", "product_name": "P"})
    );
    assert_eq!(web["cores_per_socket"], 1);
    lab.ok("vm set same --clear sockets,smbios");
    let same = lab.json("vm show same");
    assert!(same["cores_per_socket"].is_null() && same["smbios"].is_null());
}
