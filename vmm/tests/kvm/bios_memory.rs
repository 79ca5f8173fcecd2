//! The image's corrected SeaBIOS leaves a guest's memory intact, and can replace Debian's.
#![allow(unsafe_code)] // UNSAFETY: only `global_asm!` assembles code without a further tool.

use std::fs::File;
use std::os::unix::fs::FileExt;

use vmm::config::DiskBus::{self, Lsi, LsiSas, Nvme, Pvscsi, Sata, Scsi, Virtio};
use vmm::config::{DiskConfig, ScsiAddress};
use vmm::control::{ExitReason, Operation};

use crate::bios::{self, DEBIAN_BIOS};
use crate::guest::{Guest, Spec, again, file, kvm};

const SECTORS: u64 = 8192;

std::arch::global_asm!(include_str!("bios_memory.s"), last_sector = const SECTORS - 1);

// SAFETY: `bios_memory.s` defines the symbol as 512 read-only bytes.
unsafe extern "C" {
    /// Prints in braces: `1` if KVM's clock is stable, and for each disk the first byte of sector 1.
    /// Letters beside that byte are failures: `R` if the read failed, `E` if a read beyond the end
    /// succeeded, and `L` or `H` if memory below or above 1 MiB changed. A key then reboots.
    safe static LQX_READ_DISKS: [u8; 512];
}

fn shipped_bios() -> Option<String> {
    let path = std::env::var("LQX_TEST_BIOS");
    path.inspect_err(|_| eprintln!("SKIP: LQX_TEST_BIOS is not set"))
        .ok()
}

/// A bootable disk whose sector 1 starts with the digit `index`.
fn disk(index: usize, bus: DiskBus) -> DiskConfig {
    let (volume, id) = (file(&LQX_READ_DISKS), index.to_string());
    volume.set_len(SECTORS * 512).unwrap();
    volume.write_all_at(id.as_bytes(), 512).unwrap();
    let (controller, target) = (index as u8, 0);
    let is_target = matches!(bus, Pvscsi | Lsi | LsiSas);
    DiskConfig {
        scsi_address: is_target.then_some(ScsiAddress { controller, target }),
        ..bios::disk(&format!("disk{id}"), bus, &volume)
    }
}

#[test]
fn reads_and_errors_on_every_bus_leave_memory_intact() {
    let (Some(kvm), Some(path)) = (kvm(), shipped_bios()) else {
        return;
    };
    let buses = [Pvscsi, Lsi, LsiSas, Virtio, Scsi, Nvme, Sata];
    let disks = buses.into_iter().enumerate().map(|(at, bus)| disk(at, bus));
    let mut guest = Guest::start(kvm, bios::machine_with(&path, disks.collect()));
    let output = guest.wait_output("}");
    let mut report = output.rsplit(['{', '}']).nth(1).unwrap().split(' ');
    // With the PM timer, Debian's BIOS happens to load the right segment.
    assert_eq!(report.next(), Some("1"), "KVM's clock must be stable");
    let mut disks = Vec::from_iter(report);
    disks.sort_unstable();
    assert_eq!(disks, ["0", "1", "2", "3", "4", "5", "6"], "{buses:?}");
    guest.ask(Operation::Stop).unwrap();
}

/// Hosts of version 0.6.0 have Debian's BIOS.
#[test]
#[ignore = "boots SeaBIOS twice"]
fn a_guest_reboots_through_the_rom_of_another_release() {
    let Some(shipped) = shipped_bios() else {
        return;
    };
    for (before, after) in [(DEBIAN_BIOS, &*shipped), (&*shipped, DEBIAN_BIOS)] {
        let Some(first) = kvm() else { return };
        let spec = |path, saved: Option<File>| Spec {
            saved,
            ..bios::machine_with(path, vec![disk(0, Sata)])
        };
        let mut guest = Guest::start(first, spec(before, None));
        guest.wait_output("}");
        let state = guest.save();
        let mut guest = Guest::start(kvm().unwrap(), spec(after, again(&state)));
        // The control socket answers once the machine is restored and running.
        guest.metric("vcpu0_io_exits_total");
        guest.type_in("k");
        assert_eq!(guest.wait_end().0, ExitReason::GuestReset, "{before}");
    }
}
