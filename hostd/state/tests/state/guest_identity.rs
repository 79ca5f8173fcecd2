//! Serial numbers, SMBIOS strings, sockets, disk identities and NIC names.

use api::hosts::NumaNode;
use api::ids::VolumeId;
use api::units::Mib;
use api::vms::VmPhase;
use hostd_state::records::vms::changes::VmChange;
use hostd_state::{Command, VmReport};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::*;

const WWN: &str = "6000c291a2b3c4d5e6f708192a3b4c5d";
const MAC: &str = "02:00:00:00:00:01";

/// `web` with the volume `root` on PVSCSI and one NIC, as an import leaves it.
fn world() -> World {
    let mut world = World::furnished();
    world.ok(raise());
    world.volume(ROOT, "root");
    world.volume(VolumeId(Uuid::from_u128(80)), "data");
    world.ok(vm_create(WEB, "web", 256));
    let settings = json!({
        "vcpus": 4, "cores_per_socket": 2, "serial": "VMware-42 17",
        "disks": [{
            "volume": "root", "bus": "pvscsi", "vendor": "VMware", "product": "Virtual disk",
            "serial": WWN, "wwn": WWN,
        }],
        "nics": [{"network": "lan", "mac": MAC, "acpi_index": 7, "acpi_label": "Ethernet0"}],
    });
    world.ok(patch(WEB, settings));
    world
}

fn run(world: &mut World) {
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    assert_eq!(world.vm(WEB).phase, VmPhase::Running);
}

fn plug(world: &mut World, change: VmChange) -> Result<(), String> {
    let (vm, task) = (WEB, world.task());
    let result = world.apply(Command::VmPlug { vm, task, change });
    result.map(drop).map_err(|it| it.message)
}

#[test]
fn malformed_and_ambiguous_identities_are_refused() {
    let disk = |name: &str, value: &str| json!({"disks": [{"volume": "root", name: value}]});
    let second = |disk: Value| json!({"disks": [{"volume": "root"}, disk]});
    let twins =
        json!([{"volume": "root", "serial": "S", "wwn": ""}, {"volume": "data", "serial": "S"}]);
    let nics = json!([{"network": "lan", "mac": MAC}, {"network": "lan", "mac": "02:00:00:00:00:02", "acpi_index": 7}]);
    for (settings, expected) in [
        (json!({"serial": "a\0b"}), "`serial` contains a control"),
        (json!({"serial": "x".repeat(129)}), "at most 128 bytes"),
        (json!({"smbios": {"vendor": "V"}}), "not an SMBIOS string"),
        (json!({"smbios": {"sys_vendor": "a\n"}}), "a control"),
        (json!({"cores_per_socket": 0}), "must be 1 to 128"),
        (json!({"numa_nodes": 4}), "cannot be divided evenly"),
        (json!({"numa_nodes": 2, "vcpus_max": 6}), "divided evenly"),
        (disk("vendor", "too long!"), "at most 8 bytes"),
        (disk("product", "Plätte"), "printable ASCII"),
        (disk("serial", " padded"), "printable ASCII"),
        (disk("wwn", "0x5000c29000000001"), "not a World Wide Name"),
        (disk("wwn", "0000000000000000"), "not a World Wide Name"),
        (second(json!({"volume": "data", "wwn": WWN})), "the WWN"),
        (json!({"disks": twins}), "both have the serial number `S`"),
        (json!({"nics": nics}), "both have ACPI index 7"),
        (
            json!({"nics": [{"network": "lan", "mac": MAC, "acpi_index": 0}]}),
            "requires an index",
        ),
    ] {
        let refusal = world().refused(patch(WEB, settings));
        assert!(refusal.contains(expected), "{expected}: {refusal}");
    }
    world().ok(patch(WEB, json!({"numa_nodes": 2, "vcpus_max": 8})));
}

#[test]
fn a_bus_that_cannot_show_an_identity_causes_a_warning() {
    let mut world = world();
    let mut warnings = |bus: &str| {
        world.ok(patch(
            WEB,
            json!({"disks": [{"volume": "root", "bus": bus}]}),
        ));
        assert_eq!(world.vm(WEB).disks[0].wwn, WWN, "an update keeps it");
        world.state.vm_view_brief(world.vm(WEB)).warnings
    };
    assert!(warnings("scsi").is_empty());
    assert_eq!(
        warnings("sata"),
        ["disk 0 is on SATA, which cannot show its vendor or its whole serial number or its WWN"]
    );
}

#[test]
fn a_clone_has_a_new_serial_number_and_new_disk_identities_only_on_request() {
    for is_new in [false, true] {
        let mut world = world();
        let volumes = vec![(VolumeId(Uuid::from_u128(0xabc)), world.task())];
        world.ok(Command::VmClone {
            vm: DB,
            of: WEB,
            spec: from_value(json!({"name": "db", "new_disk_identities": is_new})).unwrap(),
            volumes,
            macs: vec!["52:4c:51:00:00:09".into()],
        });
        let (vm, disk) = (world.vm(DB), &world.vm(DB).disks[0]);
        let wwn = [WWN, "6000c290000000000000000000000abc"][usize::from(is_new)];
        assert_eq!([&disk.wwn, &disk.serial], [wwn, wwn]);
        assert_eq!((vm.serial.as_str(), disk.vendor.as_str()), ("", "VMware"));
        assert_eq!((vm.cores_per_socket, vm.nics[0].acpi_index), (Some(2), 7));
    }
}

#[test]
fn a_nic_s_name_changes_only_while_its_vm_is_stopped() {
    let update = |to: Value| VmChange::UpdateNic {
        mac: MAC.to_owned(),
        to: from_value(to).unwrap(),
    };
    let add = |index: u32| VmChange::AddNic {
        spec: from_value(json!({"network": "lan", "acpi_index": index})).unwrap(),
        mac: format!("02:00:00:00:01:{index:02x}"),
    };
    let mut world = world();
    assert_eq!(plug(&mut world, add(1)), Ok(()));
    let refusal = plug(&mut world, update(json!({"acpi_index": 1}))).unwrap_err();
    assert_eq!(refusal, "two NICs cannot both have ACPI index 1");
    assert_eq!(plug(&mut world, update(json!({"acpi_index": 2}))), Ok(()));
    run(&mut world);
    for change in [add(3), update(json!({"acpi_label": "Other"}))] {
        let refusal = plug(&mut world, change).unwrap_err();
        assert!(refusal.contains("running"), "{refusal}");
    }
    let unchanged = update(json!({"acpi_index": 2, "disconnected": true}));
    assert_eq!(plug(&mut world, unchanged), Ok(()));
    assert_eq!(plug(&mut world, add(0)), Ok(()));
}

#[test]
fn automatic_numa_nodes_consist_of_whole_sockets() {
    for (vcpus, cores, nodes) in [(6, 3, Some(2)), (6, 2, Some(3)), (6, 6, None), (5, 2, None)] {
        let (mut world, host) = (world(), HOST);
        let node = || NumaNode {
            cpus: 4,
            memory: Mib(500),
        };
        let numa = vec![node(), node(), node()];
        world.ok(Command::HostNuma { host, nodes: numa });
        world.ok(patch(
            WEB,
            json!({"vcpus": vcpus, "cores_per_socket": cores}),
        ));
        run(&mut world);
        assert_eq!(world.vm(WEB).mirrored, nodes, "{vcpus} by {cores}");
    }
}
