//! Checks the ACPI tables of each machine shape with ACPICA's compiler and interpreter (Debian's
//! `acpica-tools`), and pins those of released machine types.

use std::fs;
use std::path::Path;
use std::process::Command;

use twox_hash::XxHash64;

use super::acpi::{PciPlaces, Tables};
use super::layout;
use crate::config::{Boot, DiskBus, DiskConfig, MachineType, NicConfig, TpmConfig, VmmConfig};
use crate::machine::MachinePlan;

type Options = fn(&mut VmmConfig);

const OPTIONS: [(&str, Options); 3] = [
    ("plain", |_| {}),
    // What the daemon gives most VMs.
    ("usual", |config| {
        (config.vcpus, config.memory_mib) = (2, 4096);
        config.display_fd = Some(20);
        config.hotplug_ports = 4;
        config.generation_id = Some([7; 16]);
    }),
    ("full", |config| {
        (config.vcpus, config.vcpus_max, config.numa_nodes) = (4, 34, 2);
        (config.memory_mib, config.memory_max_mib) = (8192, 65_536);
        config.display_fd = Some(20);
        config.hotplug_ports = 8;
        config.generation_id = Some([7; 16]);
        config.tpm = Some(TpmConfig {
            control_fd: 21,
            data_fd: 22,
        });
        config.disks = vec![DiskConfig {
            bus: DiskBus::Sata,
            ..DiskConfig::raw("root", 23)
        }];
        if config.machine > MachineType::Q35Lqx1 {
            config.slot_numbers.insert("disk.root".into(), 160);
        }
    }),
];

/// The name and the tables of each shape.
fn shapes(machine: MachineType) -> Vec<(String, Tables)> {
    let boots = [
        (
            "kernel",
            Boot::Kernel {
                kernel_fd: 10,
                initrd_fd: None,
                cmdline: String::new(),
            },
        ),
        (
            "uefi",
            Boot::Firmware {
                code_fd: 10,
                vars_fd: 11,
            },
        ),
        (
            "bios",
            Boot::Bios {
                bios_fd: 10,
                vga_fd: 11,
            },
        ),
    ];
    let mut shapes = Vec::new();
    for (boot_name, boot) in boots {
        for (name, options) in OPTIONS {
            let mut config = VmmConfig {
                machine,
                ..VmmConfig::least(boot.clone(), [3, 4, 5, 6])
            };
            options(&mut config);
            let plan = MachinePlan::new(config).unwrap();
            let ecam = if plan.has_bios() {
                layout::FIRMWARE_ECAM_MIN
            } else {
                layout::ECAM
            };
            let places = match plan.has_firmware() {
                true => PciPlaces::around(&plan, ecam, None, plan.config.hotplug_ports),
                false => PciPlaces::direct(&plan),
            };
            let tables = Tables::new(&plan, places, layout::ACPI, layout::GENERATION);
            shapes.push((format!("{boot_name}-{name}"), tables));
        }
    }
    shapes
}

/// Guests and saved VMs depend on these tables. A change belongs in a new machine type.
#[test]
fn the_tables_of_the_first_machine_type_never_change() {
    let hashes = shapes(MachineType::Q35Lqx1)
        .into_iter()
        .map(|(name, tables)| {
            let hash = XxHash64::oneshot(0, &[tables.rsdp, tables.bytes].concat());
            format!("{name} {hash:016x}")
        });
    let released = [
        "kernel-plain 64cae72c26e694a0",
        "kernel-usual e001e8e5ee4daaf3",
        "kernel-full 5132376e32b67363",
        "uefi-plain 85cf8aa2612070b1",
        "uefi-usual 2f1b60f88a064ebb",
        "uefi-full 8256e4b4003dc20f",
        "bios-plain f19bf3c20a1f4467",
        "bios-usual 9222dff65a59e822",
        "bios-full c22d3fc172a1e92f",
    ];
    assert_eq!(hashes.collect::<Vec<_>>(), released);
}

/// Runs a tool in `folder` and returns all its output.
fn run(folder: &Path, program: &str, options: &[&str], files: &[String]) -> String {
    let mut command = Command::new(program);
    let output = command
        .args(options)
        .args(files)
        .current_dir(folder)
        .output()
        .unwrap();
    assert!(output.status.code().is_some(), "{command:?}: {output:?}");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// The lines of a tool's output that report a problem of the tables.
fn problems(output: &str) -> impl Iterator<Item = String> {
    let is_problem = |line: &&str| {
        let lower = line.to_lowercase();
        let words = ["error", "warning", "failed", "incorrect", "invalid", "****"];
        // Besides the totals: the interpreter's test of itself, and the arguments that it invents.
        let others = [
            "Compilation ",
            "No AML files",
            "(aetests-",
            "_OSC: Argument #",
            "_DSM: Argument #",
        ];
        words.iter().any(|word| lower.contains(word))
            && !others.iter().any(|other| line.contains(other))
    };
    output.lines().filter(is_problem).map(str::to_owned)
}

/// Disassembles and recompiles the tables, then loads them and evaluates their objects.
fn check(tables: &Tables) -> Vec<String> {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let (mut binaries, mut sources) = (Vec::new(), Vec::new());
    for (at, length) in &tables.summed {
        let table = &tables.bytes[*at..at + length];
        let name = String::from_utf8_lossy(&table[..4]);
        fs::write(folder.join(format!("{name}.dat")), table).unwrap();
        binaries.push(format!("{name}.dat"));
        // iasl requires the TPM's log area, which the TCG ACPI specification makes optional.
        sources.extend((name != "TPM2").then(|| format!("{name}.dsl")));
    }
    let mut found: Vec<_> = problems(&run(folder, "iasl", &["-vs", "-d"], &binaries)).collect();
    for source in sources {
        let text = fs::read_to_string(folder.join(&source)).unwrap();
        let marks = text
            .lines()
            .filter(|line| line.contains("****") || line.contains("Incorrect"));
        found.extend(marks.map(str::to_owned));
        let output = run(folder, "iasl", &["-vs", "-vi"], &[source]);
        assert!(output.contains(" Errors, "), "{output}");
        found.extend(problems(&output));
    }

    let has = |name: &[u8]| tables.bytes.windows(4).any(|bytes| bytes == name);
    let mut commands = "evaluate predefined;all _E01;all _E02".to_owned();
    let mut expected = vec!["1 ACPI AML tables successfully acquired", "_S5_ "];
    if has(b"_E03") {
        commands += ";all _E03";
        expected.push("Notify on [VGEN]");
    }
    if has(b"_PRT") {
        commands += ";evaluate _PIC 1;evaluate _SB.PCI0._PRT";
        // Slot 1 has I/O APIC pin 21.
        expected.push("[Integer] = 0000000000000015");
    }
    if has(b"_OSC") {
        commands += ";evaluate _SB.PCI0._OSC (5b 4d db 33 f7 1f 1c 40 96 57 74 41 c0 3d d7 66) 1 3 \
            (00 00 00 00 1f 00 00 00 1f 00 00 00)";
        // Native hot-plug is masked.
        expected.push("10 00 00 00 1F 00 00 00 1C 00 00 00");
    }
    if has(b"_DSM") && !has(b"TPM2") {
        for device in ["SL01", "SL02", "RP1E.SLOT"] {
            commands += &format!(
                ";evaluate _SB.PCI0.{device}._DSM \
                (d0 37 c9 e5 53 35 7a 4d 91 17 ea 4d 19 c3 43 4d) 2 7 [0]"
            );
        }
        expected.extend(["01000B00", "01000B01", "01000B02", "45 00 32 00 00 00"]);
    }
    // All registers read as ones, so the event methods notify every device.
    let options = ["-dt", "-dr", "-fv", "255", "-b", &commands];
    let output = run(folder, "acpiexec", &options, &binaries);
    for text in expected {
        assert!(output.contains(text), "no {text:?} in {output}");
    }
    found.extend(problems(&output));
    found
}

fn has_acpica() -> bool {
    for program in ["iasl", "acpiexec"] {
        if let Err(error) = Command::new(program).arg("-v").output() {
            eprintln!("SKIP: {program} (package acpica-tools): {error}");
            return false;
        }
    }
    true
}

/// The problems of all shapes, or `None` if the tools are missing.
fn check_all(machine: MachineType) -> Option<Vec<String>> {
    if !has_acpica() {
        return None;
    }
    let shapes = shapes(machine);
    // The interpreter mostly sleeps.
    let found = std::thread::scope(|scope| {
        let checks = shapes
            .iter()
            .map(|(name, tables)| (name, scope.spawn(move || check(tables))));
        let checks: Vec<_> = checks.collect();
        let mut found = Vec::new();
        for (name, check) in checks {
            let lines = check.join().unwrap().into_iter();
            found.extend(lines.map(|line| format!("{name}: {line}")));
        }
        found
    });
    Some(found)
}

#[test]
fn acpica_accepts_the_tables_of_the_second_machine_type() {
    if let Some(found) = check_all(MachineType::Q35Lqx2) {
        assert!(found.is_empty(), "{found:#?}");
    }
}

#[test]
fn acpica_accepts_the_tables_of_the_third_machine_type() {
    if let Some(found) = check_all(MachineType::Q35Lqx3) {
        assert!(found.is_empty(), "{found:#?}");
    }
}

#[test]
fn acpica_accepts_the_tables_of_the_fourth_machine_type() {
    if let Some(found) = check_all(MachineType::Q35Lqx4) {
        assert!(found.is_empty(), "{found:#?}");
    }
}

/// The NICs have a slot number, none, and a root port.
#[test]
fn acpica_reads_the_names_of_nics() {
    if !has_acpica() {
        return;
    }
    for machine in [MachineType::Q35Lqx2, MachineType::Q35Lqx4] {
        let boot = Boot::Kernel {
            kernel_fd: 10,
            initrd_fd: None,
            cmdline: String::new(),
        };
        let nic = |it: u8| NicConfig {
            acpi_index: 0x0100_0b00 + u32::from(it),
            acpi_label: format!("E{it}"),
            ..NicConfig::over(&it.to_string(), vec![20 + i32::from(it)], [2; 6])
        };
        let config = VmmConfig {
            machine,
            nics: (0..3).map(nic).collect(),
            hotplug_ports: 2,
            slot_numbers: [("nic.0".to_owned(), 192)].into(),
            pci_slots: [("nic.2".to_owned(), 30)].into(),
            ..VmmConfig::least(boot, [3, 4, 5, 6])
        };
        let plan = MachinePlan::new(config).unwrap();
        let places = PciPlaces::direct(&plan);
        let tables = Tables::new(&plan, places, layout::ACPI, layout::GENERATION);
        assert!(tables.bytes.windows(4).any(|it| it == b"_DSM"));
        let found = check(&tables);
        assert!(found.is_empty(), "{found:#?}");
    }
}

#[test]
fn acpica_finds_only_the_known_flaws_of_the_first_machine_type() {
    let Some(mut found) = check_all(MachineType::Q35Lqx1) else {
        return;
    };
    for known in [
        "_HID suffix must be all hex digits (VGEN)",
        "Method Local is set but never used",
        // `_OSC` with an unknown UUID and a short buffer.
        "AE_AML_BUFFER_LIMIT",
        "CreateDWordField (Arg3, 0x08, CTRL)",
    ] {
        let before = found.len();
        found.retain(|line| !line.contains(known));
        assert!(found.len() < before, "{known} was not found");
    }
    assert!(found.is_empty(), "{found:#?}");
}
