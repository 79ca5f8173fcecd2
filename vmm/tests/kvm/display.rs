//! What a guest draws is what a client sees.
//!
//! Needs `/dev/kvm`; most guests are small programs of our own. One is a Linux, as in `devices.rs`.

use std::os::fd::AsFd;

use vmm::control::{ExitReason, Operation};

use crate::guest::code::Code;
use crate::guest::rfb::Viewer;
use crate::guest::shell::{Shell, modules, modules_of};
use crate::guest::{Guest, PATIENCE, Spec, again, kernels, kvm};

/// The first slot, and where it has its registers.
const SLOT: u32 = 1 << 11;
const REGISTERS: u64 = 0xc010_0000;
const VRAM: u64 = 0xdf00_0000;
const MOVED: u64 = 0xd000_0000;
const WIDTH: u16 = 320;
const HEIGHT: u16 = 200;

fn config(code: Code, register: u32, value: u32) -> Code {
    code.out32(0xcf8, 1 << 31 | SLOT | register)
        .out32(0xcfc, value)
}

/// Decodes memory and shows a picture.
fn shows() -> Code {
    let mode = [(1, WIDTH), (2, HEIGHT), (3, 32), (6, WIDTH), (4, 0x41)];
    mode.into_iter()
        .fold(config(Code::new(), 4, 2), |code, (index, value)| {
            code.store16(REGISTERS + 0x500 + 2 * index, value)
        })
}

/// What [`Code::fill`] draws.
fn pattern(count: u32, factor: u32) -> Vec<u32> {
    let values = (1..=count).rev();
    values
        .map(|value| value.wrapping_mul(factor) & 0xff_ffff)
        .collect()
}

fn start(code: &Code) -> Option<Guest> {
    let spec = Spec {
        display: true,
        ..Spec::program(&code.bzimage())
    };
    Some(Guest::start(kvm()?, spec))
}

#[test]
fn a_client_sees_exactly_what_the_guest_draws_wherever_it_has_its_memory() {
    let count = u32::from(WIDTH) * u32::from(HEIGHT);
    let code = shows()
        .fill(VRAM, count, 0x01_2345)
        .print("drawn\n")
        .wait_bit(0x3fd, 1)
        .show_port(0x3f8);
    // The memory moves, and keeps what is in it; then a line of it is drawn anew, and one pixel far off the picture.
    let code = config(config(config(code, 4, 0), 0x10, MOVED as u32), 4, 2)
        .fill(MOVED + u64::from(WIDTH) * 4 * 100, WIDTH.into(), 0x77_1133)
        .fill(MOVED + (15 << 20), 1, 1)
        .print("again\n")
        .wait_bit(0x3fd, 1)
        .power_off();
    let Some(mut guest) = start(&code) else {
        return;
    };
    let mut early = Viewer::new(guest.another_display());
    guest.wait_output("drawn");
    let mut viewer = Viewer::new(guest.another_display());
    assert_eq!((viewer.width, viewer.height), (WIDTH.into(), HEIGHT.into()));
    viewer.look(true);
    let mut drawn = pattern(count, 0x01_2345);
    assert!(viewer.pixels == drawn);
    // Who was there before the mode was is told of it.
    while (early.width, early.height) != (viewer.width, viewer.height) {
        early.look(false);
    }
    early.look(false);
    assert!(early.pixels == drawn);

    guest.type_in("x");
    guest.wait_output("again");
    let line = 100 * usize::from(WIDTH);
    let anew = pattern(WIDTH.into(), 0x77_1133);
    drawn.splice(line..line + anew.len(), anew);
    for viewer in [&mut viewer, &mut early] {
        viewer.look(false);
        assert!(viewer.pixels == drawn);
    }
    assert_eq!(guest.metric("display_refused_places_total"), 0);
    assert_eq!(guest.metric("vnc_protocol_errors_total"), 0);
    assert_eq!(guest.metric("vnc_host_errors_total"), 0);
    guest.type_in("x");
    assert_eq!(guest.wait_end().0, ExitReason::GuestPowerOff);
}

#[test]
fn memory_over_ram_is_nowhere_and_the_machine_lives_on() {
    // The first MiB of RAM is below; what is written there is RAM's.
    let code = config(shows(), 0x10, 0);
    let code = config(config(code, 4, 0), 0x10, 0x0100_0000);
    let code = config(code, 4, 2)
        .store(0x0100_0000, b'!')
        .show_memory(0x0100_0000)
        .wait_bit(0x3fd, 1)
        .power_off();
    let Some(kvm) = kvm() else { return };
    let spec = Spec {
        display: true,
        memory_mib: 64,
        ..Spec::program(&code.bzimage())
    };
    let mut guest = Guest::start(kvm, spec);
    guest.wait_output("!");
    assert_eq!(guest.metric("display_refused_places_total"), 1);
    Viewer::new(guest.another_display()).look(true);
    guest.type_in("x");
    assert_eq!(guest.wait_end().0, ExitReason::GuestPowerOff);
}

#[test]
fn what_is_typed_at_the_display_arrives_as_scan_codes() {
    // A poll for each byte: "a" and Delete, pressed and let go, then a click.
    let keys = [0x1e, 0x9e, 0xe0, 0x53, 0xe0, 0xd3];
    let code = Code::new()
        .out8(0x64, 0xd4)
        .out8(0x60, 0xf4)
        .wait_bit(0x64, 1)
        .show_port(0x60)
        .print("ready");
    let code = (0..keys.len() + 3).fold(code, |code, _| code.wait_bit(0x64, 1).show_port(0x60));
    let Some(mut guest) = start(&code.power_off()) else {
        return;
    };
    let raw = guest.another_serial();
    guest.wait_output("ready");
    let mut viewer = Viewer::new(guest.another_display());
    viewer.key(u32::from(b'a'));
    viewer.key(0xffff);
    viewer.point(10, 10, 1);
    assert_eq!(guest.wait_end().0, ExitReason::GuestPowerOff);
    let mut said = vec![];
    let mut raw = raw;
    std::io::Read::read_to_end(&mut raw, &mut said).unwrap();
    let expected = [&[0xfa][..], b"ready", &keys, &[0x09, 0, 0]].concat();
    assert_eq!(said, expected);
}

/// Drivers, each behind those it needs.
const DRIVERS: [&str; 7] = [
    "virtio_ring",
    "virtio",
    "virtio_pci_legacy_dev",
    "virtio_pci_modern_dev",
    "virtio_pci",
    "virtio_input",
    "evdev",
];

/// What Linux's device `name` said, from its first event on: type, code, value.
fn events(shell: &mut Shell, name: &str, count: usize, act: impl FnOnce()) -> Vec<(u16, u16, i32)> {
    let node = shell.run(&format!(
        "basename $(dirname $(dirname $(grep -l '{name}' /sys/class/input/event*/device/name)))"
    ));
    shell.run(&format!(
        "(dd if=/dev/input/{node} bs=24 count={count} of=/tmp/events 2>/dev/null; mv /tmp/events /tmp/{node}) & \
         while ! ls -l /proc/[0-9]*/fd 2>/dev/null | grep -q /dev/input/{node}; do sleep 0.1; done"
    ));
    act();
    let bytes = shell.run(&format!(
        "while ! [ -e /tmp/{node} ]; do sleep 0.1; done; hexdump -v -e '24/1 \"%d \" \"\\n\"' /tmp/{node}"
    ));
    let event = |line: &str| {
        let bytes: Vec<u8> = line
            .split_whitespace()
            .map(|byte| byte.parse::<i16>().unwrap() as u8)
            .collect();
        let u16_at = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
        let value = i32::from_le_bytes(bytes[20..24].try_into().unwrap());
        (u16_at(16), u16_at(18), value)
    };
    bytes.lines().map(event).collect()
}

#[test]
fn linux_hears_keys_and_sees_where_the_pointer_is() {
    let Some(kernel) = kernels().into_iter().next() else {
        return;
    };
    let (Some(kvm), Some(initrd)) = (kvm(), modules(&DRIVERS)) else {
        return;
    };
    let mut spec = Spec::linux(&kernel, initrd);
    spec.display = true;
    let mut shell = Shell::of(Guest::start(kvm, spec));
    let mut viewer = Viewer::new(shell.guest.another_display());
    let heard = events(&mut shell, "limiquantix keyboard", 4, || {
        viewer.key(u32::from(b'a'))
    });
    assert_eq!(heard, [(1, 30, 1), (0, 0, 0), (1, 30, 0), (0, 0, 0)]);
    let (right, bottom) = (viewer.width as u16 - 1, viewer.height as u16 - 1);
    let seen = events(&mut shell, "limiquantix tablet", 4, || {
        viewer.point(right, bottom, 1)
    });
    let expected = [(3, 0, 32767), (3, 1, 32767), (1, 0x110, 1), (0, 0, 0)];
    assert_eq!(seen, expected);
    for counter in [
        "keyboard.guest_errors_total",
        "tablet.guest_errors_total",
        "i8042_lost_keys_total",
    ] {
        assert_eq!(shell.guest.metric(counter), 0, "{counter}");
    }
    shell.power_off();
}

/// A graphics card's drivers beside the first of [`DRIVERS`].
const CARD: [&str; 6] = [
    "drm_panel_orientation_quirks",
    "drm",
    "drm_kms_helper",
    "drm_shmem_helper",
    "virtio_dma_buf",
    "virtio-gpu",
];

#[test]
fn linux_draws_on_a_graphics_card_and_takes_the_size_of_a_viewers_window() {
    let named = |name| std::env::var(name).map_err(|_| eprintln!("SKIP: {name} names nothing"));
    let (Ok(kernel), Ok(modules)) = (
        named("LQX_TEST_FULL_KERNEL"),
        named("LQX_TEST_FULL_MODULES"),
    ) else {
        return;
    };
    let Some(first) = kvm() else { return };
    let machine = || {
        let drivers = [&DRIVERS[..5], &CARD].concat();
        let mut spec = Spec::linux(&kernel, modules_of(&modules, &drivers).unwrap());
        (spec.display, spec.gpu) = (true, true);
        spec
    };
    let mut shell = Shell::of(Guest::start(first, machine()));
    // Beside the console's cursor; and not line by line, of which Linux 6.1 tells nobody.
    let draw = |letter| {
        format!(
            "(head -c 512000 /dev/zero; head -c 46080 /dev/zero | tr '\\0' {letter}) > /tmp/drawn; cat /tmp/drawn > /dev/fb0"
        )
    };
    let see = |viewer: &mut Viewer, size: (usize, usize), pixel: u32| {
        let deadline = std::time::Instant::now() + PATIENCE;
        loop {
            viewer.look(true);
            let there = viewer.pixels.get(viewer.width * 105 + 600);
            if (viewer.width, viewer.height) == size && there == Some(&pixel) {
                return;
            }
            let got = (viewer.width, viewer.height);
            assert!(std::time::Instant::now() < deadline, "{got:?} {there:x?}");
        }
    };
    shell.run(&draw('U'));
    let mut viewer = Viewer::new(shell.guest.another_display());
    see(&mut viewer, (1280, 800), 0x55_5555);

    let state = shell.guest.save();
    let mut spec = machine();
    spec.saved = again(&state);
    let mut shell = Shell::awake(Guest::start(kvm().unwrap(), spec));
    let mut viewer = Viewer::new(shell.guest.another_display());
    see(&mut viewer, (1280, 800), 0x55_5555);
    // Its console follows.
    viewer.ask_for(1024, 768);
    see(&mut viewer, (1024, 768), 0x55_5555);
    shell.run(&draw('3'));
    see(&mut viewer, (1024, 768), 0x33_3333);
    assert_eq!(shell.guest.metric("display.guest_errors_total"), 0);
    assert_eq!(shell.guest.metric("display.refused_commands_total"), 0);
    shell.power_off();
}

#[test]
fn a_display_can_be_looked_at_while_the_machine_is_paused() {
    let code = shows().fill(VRAM, 1, 0x55_6677).print("drawn").spin();
    let Some(mut guest) = start(&code) else {
        return;
    };
    guest.wait_output("drawn");
    guest.ask(Operation::Pause).unwrap();
    let mut viewer = Viewer::new(guest.another_display());
    viewer.look(true);
    assert_eq!(viewer.pixels[0], 0x55_6677);
    guest.ask(Operation::Stop).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::Stopped);
}

#[test]
fn the_last_screen_is_kept_after_a_reset_but_not_after_a_power_off() {
    let count = u32::from(WIDTH) * u32::from(HEIGHT);
    let last_screen = |end: fn(Code) -> Code| {
        let code = shows().fill(VRAM, count, 0x01_2345).wait_bit(0x3fd, 1);
        let (mut guest, file) = (start(&end(code))?, tempfile::NamedTempFile::new().unwrap());
        guest
            .ask_with(Operation::KeepLastScreen, &[file.as_fd()])
            .unwrap();
        guest.type_in("x");
        guest.wait_end();
        Some(std::fs::read(file).unwrap())
    };
    let Some(png) = last_screen(|code| code.out8(0xcf9, 6).spin()) else {
        return;
    };
    assert_eq!(last_screen(Code::power_off), Some(vec![]));

    let decoder = png::Decoder::new(std::io::Cursor::new(png));
    let mut lines = vec![0; 3 * count as usize];
    let frame = decoder.read_info().unwrap().next_frame(&mut lines).unwrap();
    assert_eq!((frame.width, frame.height), (WIDTH.into(), HEIGHT.into()));
    let pixels = lines.chunks(3);
    let pixels = pixels.map(|rgb| u32::from_be_bytes([0, rgb[0], rgb[1], rgb[2]]));
    assert!(pixels.eq(pattern(count, 0x01_2345)));
}
