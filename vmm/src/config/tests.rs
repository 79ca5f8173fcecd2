//! Tests of the JSON form of the configuration.

use super::*;

fn example() -> VmmConfig {
    let boot = Boot::Kernel {
        kernel_fd: 10,
        initrd_fd: Some(11),
        cmdline: "console=ttyS0".into(),
    };
    VmmConfig {
        name: "web".into(),
        memory_mib: 256,
        vcpus: 2,
        disks: vec![DiskConfig {
            serial: "r1".into(),
            limits: RateLimits {
                bytes_per_second: Some(1 << 20),
                bytes_burst: Some(1 << 22),
                ..RateLimits::default()
            },
            ..DiskConfig::raw("root", 12)
        }],
        nics: vec![NicConfig {
            transmit_limits: RateLimits {
                operations_per_second: Some(1000),
                ..RateLimits::default()
            },
            ..NicConfig::over("lan", vec![13], [2, 0, 0, 0, 0, 1])
        }],
        rng: true,
        ..VmmConfig::least(boot, [3, 4, 5, 6])
    }
}

#[test]
fn a_config_survives_the_trip_through_json() {
    let json = serde_json::to_vec(&example()).unwrap();
    assert_eq!(VmmConfig::from_json(&json).unwrap(), example());
}

#[test]
fn the_machine_type_and_its_options_are_omitted_by_default() {
    let json = serde_json::to_string(&example()).unwrap();
    for field in [
        "machine",
        "rtc_offset",
        "usb_tablet",
        "slot_numbers",
        "scsi_address",
    ] {
        assert!(!json.contains(field), "{field}");
    }
    for machine in [
        MachineType::Q35Lqx1,
        MachineType::Q35Lqx2,
        MachineType::Q35Lqx3,
        MachineType::Q35Lqx4,
        MachineType::Q35Lqx5,
    ] {
        assert_eq!(serde_json::to_value(machine).unwrap(), machine.name());
    }
}

#[test]
fn firmware_is_another_way_to_boot() {
    let mut value = serde_json::to_value(example()).unwrap();
    value["boot"] = serde_json::json!({"firmware": {"code_fd": 20, "vars_fd": 21}});
    let config = VmmConfig::from_json(value.to_string().as_bytes()).unwrap();
    assert_eq!(
        config.boot,
        Boot::Firmware {
            code_fd: 20,
            vars_fd: 21
        }
    );
}

#[test]
fn a_device_without_limits_needs_no_word_about_them() {
    let mut value = serde_json::to_value(example()).unwrap();
    value["disks"][0].as_object_mut().unwrap().remove("limits");
    value["nics"][0]
        .as_object_mut()
        .unwrap()
        .remove("transmit_limits");
    let config = VmmConfig::from_json(value.to_string().as_bytes()).unwrap();
    assert_eq!(config.disks[0].limits, RateLimits::default());
    assert_eq!(config.nics[0].transmit_limits, RateLimits::default());
}

#[test]
fn unknown_fields_are_refused_at_every_level() {
    let mut value = serde_json::to_value(example()).unwrap();
    value["disks"][0]["cache"] = "unsafe".into();
    assert!(VmmConfig::from_json(value.to_string().as_bytes()).is_err());
    let mut value = serde_json::to_value(example()).unwrap();
    value["disks"][0]["limits"]["iops"] = 1.into();
    assert!(VmmConfig::from_json(value.to_string().as_bytes()).is_err());
    let mut value = serde_json::to_value(example()).unwrap();
    value["boot"]["kernel"]["path"] = "/boot".into();
    assert!(VmmConfig::from_json(value.to_string().as_bytes()).is_err());
    let mut value = serde_json::to_value(example()).unwrap();
    value["serial"] = 1.into();
    assert!(VmmConfig::from_json(value.to_string().as_bytes()).is_err());
}

#[test]
fn an_identity_and_a_label_must_fit_their_devices() {
    let disk = |identity| {
        let identity = serde_json::from_value(identity).unwrap();
        let disk = DiskConfig {
            identity,
            ..DiskConfig::raw("root", 3)
        };
        disk.fault().unwrap_or("none")
    };
    let text = "a text of the identity is too long or is not printable ASCII";
    assert_eq!(disk(serde_json::json!({"serial": "S 1"})), "none");
    assert_eq!(disk(serde_json::json!({"serial": "x".repeat(129)})), text);
    assert_eq!(disk(serde_json::json!({"vendor": "\n"})), text);
    assert_eq!(
        disk(serde_json::json!({"wwn": [5]})),
        "a WWN has 8 or 16 bytes"
    );
    let mut nic = example().nics.remove(0);
    nic.acpi_label = "Ethernet0".into();
    assert_eq!(nic.fault(), None);
    nic.acpi_label = "\n".into();
    assert!(nic.fault().unwrap().contains("ACPI label"));
}
