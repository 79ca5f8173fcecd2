//! What the VMM reports about a guest that crashes or faults.

use std::os::fd::IntoRawFd;

use tempfile::NamedTempFile;
use vmm::config::{MachineType, OnPanic};
use vmm::control::{Event, ExitReason, GuestCrash, Operation};

use crate::guest::code::Code;
use crate::guest::{Guest, Spec, kvm};

/// `INACCESSIBLE_BOOT_DEVICE` and its parameters.
const BUG_CHECK: [u64; 5] = [0x7b, 0xffff_f880_009a_97e8, 0xffff_ffff_c000_0034, 0, 1];

/// Starts a guest that reports a bug check as Hyper-V's specification describes, prints `>`, and
/// runs `then` after a key. Returns once the crash is reported, with the file for its dump.
fn blue_screen(on_panic: OnPanic, then: fn(Code) -> Code) -> (Guest, GuestCrash, NamedTempFile) {
    let registers = (0x4000_0100..).zip(BUG_CHECK);
    let code = registers.fold(Code::new(), |code, (index, value)| {
        code.write_msr(index, value)
    });
    let code = code.write_msr(0x4000_0105, 1 << 63).print(">");
    let spec = Spec {
        machine: MachineType::Q35Lqx4,
        hyperv: true,
        on_panic: Some(on_panic),
        ..Spec::program(&then(code.wait_bit(0x3fd, 1)).spin().bzimage())
    };
    let dump = NamedTempFile::new().unwrap();
    let mut guest = Guest::start_with(kvm().unwrap(), spec, |mut config| {
        config.dump_fd = Some(dump.reopen().unwrap().into_raw_fd());
        Some(std::thread::spawn(move || vmm::run(config)))
    });
    let mut crash = GuestCrash::default();
    let [stop_code, parameters @ ..] = BUG_CHECK;
    (crash.stop_code, crash.parameters) = (Some(stop_code), parameters);
    guest.wait_event(&Event::GuestCrashed { crash });
    guest.wait_output(">");
    assert_eq!(guest.status().crash, Some(Box::new(crash)));
    assert_eq!(dump.path().metadata().unwrap().len(), 0);
    (guest, crash, dump)
}

fn reset(code: Code) -> Code {
    code.out8(0xcf9, 6)
}

#[test]
fn a_blue_screen_keeps_running_and_the_policy_applies_to_its_shutdown() {
    let Some(_) = kvm() else { return };
    for (on_panic, then, expected) in [
        (OnPanic::End, reset as fn(_) -> _, ExitReason::GuestPanic),
        (OnPanic::End, Code::power_off, ExitReason::GuestPanic),
        (OnPanic::Tell, reset, ExitReason::GuestReset),
        (OnPanic::Tell, Code::power_off, ExitReason::GuestPowerOff),
    ] {
        let (mut guest, _, dump) = blue_screen(on_panic, then);
        guest.type_in("x");
        assert_eq!(guest.wait_end().0, expected);
        assert!(dump.path().metadata().unwrap().len() > 0, "{expected:?}");
    }
}

#[test]
fn a_blue_screen_survives_an_upgrade_and_a_requested_reset_is_no_panic() {
    let Some(_) = kvm() else { return };
    let (guest, crash, _) = blue_screen(OnPanic::End, reset);
    let mut guest = guest.hand_over();
    guest.events.clear();
    guest.wait_event(&Event::GuestCrashed { crash });
    guest.type_in("x");
    assert_eq!(guest.wait_end().0, ExitReason::GuestPanic);

    let (mut guest, ..) = blue_screen(OnPanic::End, reset);
    guest.try_ask(Operation::Reset).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::GuestReset);
}

#[test]
fn an_unknown_msr_faults_unless_the_vm_ignores_it() {
    const UNKNOWN: u32 = 0x1234_5678;
    let Some(_) = kvm() else { return };
    for (access, shown) in [
        (Code::new().show_msr(UNKNOWN, 0), "\0>"),
        (Code::new().write_msr(UNKNOWN, 7), ">"),
    ] {
        let program = access.print(">").halt().bzimage();
        // Without an interrupt table, the fault becomes a triple fault.
        let guest = Guest::start(kvm().unwrap(), Spec::program(&program));
        assert_eq!(guest.wait_end(), (ExitReason::TripleFault, String::new()));

        let mut spec = Spec::program(&program);
        spec.ignore_unknown_msrs = true;
        let mut guest = Guest::start(kvm().unwrap(), spec);
        assert_eq!(guest.wait_output(">"), shown);
        assert_eq!(guest.metric("unknown_msr_accesses_total"), 1);
        guest.ask(Operation::Stop).unwrap();
    }
}

#[test]
fn an_emulation_error_names_the_instruction() {
    let Some(kvm) = kvm() else { return };
    let code = Code::new().load_float(0xd000_0000).spin();
    let (reason, _) = Guest::start(kvm, Spec::program(&code.bzimage())).wait_end();
    let expected = "(emulation failure) at 0x10020a [d9 00 eb fe 00 ";
    assert!(format!("{reason:?}").contains(expected), "{reason:?}");
}
