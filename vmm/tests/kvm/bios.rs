//! SeaBIOS boots a 512-byte guest. Needs Debian's `seabios` package, and `xorriso` for the CD.

use std::fs::{self, File};
use std::os::fd::IntoRawFd;
use std::os::unix::fs::FileExt;
use std::process::Command;

use vmm::config::{BootDevice, CdromConfig, DiskBus, DiskConfig};

use crate::guest::rfb::Viewer;
use crate::guest::{Guest, Spec, again, file, kvm, opened};

pub(crate) const DEBIAN_BIOS: &str = "/usr/share/seabios/bios-256k.bin";
const VGA_BIOS: &str = "/usr/share/seabios/vgabios-stdvga.bin";
/// The colour in which the guest fills the first character cell.
const LIGHT_RED: u32 = 0xff_5555;
const ESCAPE: u32 = 0xff1b;

/// A boot sector that waits by the BIOS timer service, draws into the text memory and prints
/// `booted NAME, bus N` on COM1, where N is the last bus behind the hot-plug port in slot 30. It
/// then stores each key in sector 1 of its disk and prints `=KEY`, or `>KEY` if the write failed.
fn boot_sector(name: &str) -> Vec<u8> {
    let setup: [&[u8]; 8] = [
        // xor ax, ax; mov ds, ax; mov es, ax; mov ss, ax; mov sp, 0x7c00; sti; cld; push dx
        &[
            0x31, 0xc0, 0x8e, 0xd8, 0x8e, 0xc0, 0x8e, 0xd0, 0xbc, 0x00, 0x7c, 0xfb, 0xfc, 0x52,
        ],
        // mov ah, 0x86; xor cx, cx; mov dx, 10000; int 0x15
        &[0xb4, 0x86, 0x31, 0xc9, 0xba, 0x10, 0x27, 0xcd, 0x15],
        // push 0xb800; pop fs; mov word [fs:0], 0x0cdb
        &[
            0x68, 0x00, 0xb8, 0x0f, 0xa1, 0x64, 0xc7, 0x06, 0x00, 0x00, 0xdb, 0x0c,
        ],
        // SeaBIOS sends the end of its own text to COM1 from its timer interrupt.
        // cli; mov si, 0x7d00; mov dx, 0x3f8
        &[0xfa, 0xbe, 0x00, 0x7d, 0xba, 0xf8, 0x03],
        // next: lodsb; test al, al; jz done
        &[0xac, 0x84, 0xc0, 0x74, 0x03],
        // out dx, al; jmp next
        &[0xee, 0xeb, 0xf8],
        // done: mov eax, 0x8000f018; mov dx, 0xcf8; out dx, eax; mov dl, 0xfe; in al, dx
        &[
            0x66, 0xb8, 0x18, 0xf0, 0, 0x80, 0xba, 0xf8, 0x0c, 0x66, 0xef, 0xb2, 0xfe, 0xec,
        ],
        // add al, '0'; mov dx, 0x3f8; out dx, al; sti
        &[0x04, b'0', 0xba, 0xf8, 0x03, 0xee, 0xfb],
    ];
    let keys: [&[u8]; 3] = [
        // mov ah, 0; int 0x16; mov [0x7e00], al
        &[0xb4, 0x00, 0xcd, 0x16, 0xa2, 0x00, 0x7e],
        // mov ax, 0x0301; mov bx, 0x7e00; mov cx, 2; pop dx; push dx; mov dh, 0; int 0x13
        &[
            0xb8, 1, 3, 0xbb, 0x00, 0x7e, 0xb9, 2, 0, 0x5a, 0x52, 0xb6, 0, 0xcd, 0x13,
        ],
        // mov al, '='; adc al, 0; mov dx, 0x3f8; out dx, al; mov al, [0x7e00]; out dx, al
        &[
            0xb0, b'=', 0x14, 0, 0xba, 0xf8, 0x03, 0xee, 0xa0, 0x00, 0x7e, 0xee,
        ],
    ];
    let keys = keys.concat();
    let jump_back = [0xeb, (keys.len() as u8 + 2).wrapping_neg()];
    let mut sector = [&setup.concat()[..], &keys, &jump_back].concat();
    sector.resize(0x100, 0);
    sector.extend(format!("booted {name}, bus ").bytes());
    sector.resize(510, 0);
    sector.extend([0x55, 0xaa]);
    sector
}

pub(crate) fn boot_disk(name: &str) -> File {
    let volume = file(&boot_sector(name));
    volume.set_len(4 << 20).unwrap();
    volume
}

/// An El Torito CD without disk emulation.
fn boot_cd() -> CdromConfig {
    let folder = tempfile::tempdir().unwrap();
    let (root, iso) = (folder.path().join("root"), folder.path().join("cd.iso"));
    fs::create_dir(&root).unwrap();
    fs::write(root.join("boot"), boot_sector("cd")).unwrap();
    let arguments = "-as mkisofs -quiet -b boot -no-emul-boot -boot-load-size 1 -o";
    let mut xorriso = Command::new("xorriso");
    let output = xorriso
        .args(arguments.split(' '))
        .args([&iso, &root])
        .output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    CdromConfig {
        fd: Some(File::open(iso).unwrap().into_raw_fd()),
    }
}

pub(crate) fn disk(id: &str, bus: DiskBus, volume: &File) -> DiskConfig {
    DiskConfig {
        bus,
        ..DiskConfig::raw(id, opened(volume).into_raw_fd())
    }
}

/// A machine with these disks and the image's BIOS. Outside `kvm-runner` it has Debian's.
pub(crate) fn machine(disks: Vec<DiskConfig>) -> Spec {
    let shipped = std::env::var("LQX_TEST_BIOS");
    machine_with(shipped.as_deref().unwrap_or(DEBIAN_BIOS), disks)
}

pub(crate) fn machine_with(bios: &str, disks: Vec<DiskConfig>) -> Spec {
    let open = |path: &str| File::open(path).expect(path);
    Spec {
        bios: Some((open(bios), open(VGA_BIOS))),
        memory_mib: 32,
        disks,
        ..Spec::program(&[])
    }
}

/// Types a key on the display's keyboard, and checks that the guest has written it to `volume`.
pub(crate) fn store_key(guest: &mut Guest, key: char, volume: &File) {
    // The control socket answers once the machine is restored and running.
    guest.metric("vcpu0_io_exits_total");
    let mut viewer = Viewer::new(guest.another_display());
    // The first update may only announce the size.
    viewer.look(true);
    viewer.look(true);
    let screen = (viewer.width, viewer.height, viewer.pixels[0]);
    assert_eq!(screen, (720, 400, LIGHT_RED));
    viewer.key(key.into());
    guest.wait_output(&format!("={key}"));
    assert_eq!(stored_key(volume), key);
}

fn stored_key(volume: &File) -> char {
    let mut byte = [0];
    volume.read_exact_at(&mut byte, 512).unwrap();
    byte[0].into()
}

#[test]
fn a_sata_disk_boots_with_a_text_console_and_survives_suspend_and_upgrade() {
    let Some(first) = kvm() else { return };
    let volume = boot_disk("sata");
    let spec = |saved| Spec {
        display: true,
        vcpus_max: 2,
        hotplug_ports: 2,
        saved,
        ..machine(vec![disk("root", DiskBus::Sata, &volume)])
    };
    let mut guest = Guest::start(first, spec(None));
    guest.wait_output("booted sata, bus 2");
    store_key(&mut guest, 'a', &volume);
    let state = guest.save();
    let mut guest = Guest::start(kvm().unwrap(), spec(again(&state)));
    store_key(&mut guest, 'b', &volume);
    let mut guest = guest.hand_over();
    store_key(&mut guest, 'c', &volume);
    assert_eq!(guest.metric("disk.root.writes_total"), 1);
}

#[test]
fn a_blank_disk_falls_through_to_the_cd_on_the_serial_console() {
    let Some(kvm) = kvm() else { return };
    let mut spec = machine(vec![disk("blank", DiskBus::Sata, &file(&[0; 1 << 20]))]);
    spec.cdroms = vec![CdromConfig::default(), boot_cd()];
    spec.boot_order = vec![BootDevice::Disk(0), BootDevice::Cdrom(1)];
    let mut guest = Guest::start(kvm, spec);
    let output = guest.wait_output("booted cd");
    assert!(output.contains("Press ESC for boot menu"), "{output}");
}

#[test]
fn slow_the_boot_menu_on_the_display_selects_the_cd() {
    let Some(kvm) = kvm() else { return };
    let mut spec = machine(vec![disk("root", DiskBus::Sata, &boot_disk("sata"))]);
    (spec.display, spec.cdroms) = (true, vec![boot_cd()]);
    let mut guest = Guest::start(kvm, spec);
    let mut viewer = Viewer::new(guest.another_display());
    viewer.look(true);
    // The cursor lights only the first cell of a row.
    let wait_for_rows = |viewer: &mut Viewer, count: usize| loop {
        let has_text = |row: &&[u32]| {
            row.chunks(720)
                .any(|line| line[9..].iter().any(|it| *it != 0))
        };
        if viewer.width == 720 && viewer.pixels.chunks(720 * 16).filter(has_text).count() >= count {
            break;
        }
        viewer.look(false);
    };
    // The banner and the prompt; then the menu's title and its two entries.
    wait_for_rows(&mut viewer, 2);
    viewer.key(ESCAPE);
    wait_for_rows(&mut viewer, 5);
    viewer.key('2'.into());
    guest.wait_output("booted cd");
}

#[test]
fn slow_every_disk_bus_boots_from_a_hot_plug_port() {
    for bus in [DiskBus::Sata, DiskBus::Virtio, DiskBus::Scsi, DiskBus::Nvme] {
        let Some(kvm) = kvm() else { return };
        let disks = [("root", DiskBus::Virtio), ("late", bus)];
        let disks = disks.map(|(id, bus)| disk(id, bus, &boot_disk(id)));
        let spec = Spec {
            hotplug_ports: 4,
            pci_slots: vec![("disk.late", 30)],
            boot_order: vec![BootDevice::Disk(1)],
            ..machine(disks.into())
        };
        let mut guest = Guest::start(kvm, spec);
        let output = guest.wait_output(", bus 4");
        assert!(output.contains("booted late"), "{bus:?}: {output}");
        guest.ask(vmm::control::Operation::Stop).unwrap();
    }
}

#[test]
fn slow_every_disk_bus_boots_in_the_configured_order() {
    let buses = [DiskBus::Sata, DiskBus::Virtio, DiskBus::Scsi, DiskBus::Nvme];
    let names = buses.map(|bus| format!("{bus:?}"));
    for (index, name) in names.iter().enumerate().skip(1) {
        let Some(kvm) = kvm() else { return };
        let volumes = names.each_ref().map(|name| boot_disk(name));
        let disks = (0..4).map(|at| disk(&names[at], buses[at], &volumes[at]));
        let mut spec = machine(disks.collect());
        (spec.vcpus, spec.memory_mib) = (2, 3072);
        spec.boot_order = vec![BootDevice::Disk(index)];
        let mut guest = Guest::start(kvm, spec);
        guest.wait_output(&format!("booted {name}"));
        guest.type_in("k");
        guest.wait_output("=k");
        assert_eq!(stored_key(&volumes[index]), 'k');
    }
}
