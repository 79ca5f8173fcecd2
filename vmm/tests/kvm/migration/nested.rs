//! A Linux guest runs a KVM guest of its own while it moves between processes.

use vmm::config::CpuModel;

use super::*;
use crate::guest::shell::{Shell, modules_with};
use crate::guest::{Guest, again, kernels, kvm, programs};

/// The memory of a guest that counts in a register and in its first word, and halts if they differ.
fn counting_guest() -> Vec<u8> {
    let code = [
        &[0x66, 0x40][..],                  // inc eax
        &[0x2e, 0x66, 0xff, 0x06, 0, 0xe0], // inc dword cs:[0xe000]
        &[0x2e, 0x66, 0x3b, 0x06, 0, 0xe0], // cmp eax, cs:[0xe000]
        &[0x74, 0xf0, 0xf4],                // je to the start; hlt
    ];
    let mut memory = [vec![0; 0x1000], code.concat()].concat();
    memory.resize(0x1ff0, 0);
    memory.extend([0xe9, 0x0d, 0xf0]); // reset vector: jmp 0xf000
    memory.resize(0x2000, 0);
    memory
}

fn assert_counts(shell: &mut Shell, when: &str) {
    let report = shell.run(
        "was=$(od -N4 /memory); \
         while kill -0 $inner && [ \"$(od -N4 /memory)\" = \"$was\" ]; do :; done; \
         kill -0 $inner && echo counts",
    );
    assert_eq!(report, "counts", "{when}: {}", shell.run("dmesg | tail"));
}

#[test]
#[ignore = "boots Linux"]
fn an_inner_guest_survives_a_live_upgrade_a_suspension_and_a_migration() {
    if !ready() {
        return;
    }
    let files = [
        ("hypervisor".to_owned(), programs::hypervisor()),
        ("memory".to_owned(), counting_guest()),
    ];
    let initrd = modules_with(&["irqbypass", "kvm", "ccp", "kvm-amd", "kvm-intel"], &files);
    let (Some(kernel), Some(initrd)) = (kernels().into_iter().next(), initrd) else {
        return;
    };
    let spec = |saved| {
        let mut spec = Spec::linux(&kernel, initrd.try_clone().unwrap());
        // Zero pages are not copied.
        spec.cmdline.push_str(" init_on_free=1");
        Spec {
            cpu: CpuModel::Nested(Box::new(CpuModel::V2)),
            memory_mib: 128,
            vcpus: 2,
            saved,
            ..spec
        }
    };
    let mut shell = Shell::of(Guest::start(kvm().unwrap(), spec(None)));
    shell.run("taskset 2 /hypervisor 0<>/memory & inner=$!");
    assert_counts(&mut shell, "at first");

    let mut shell = Shell::awake(shell.guest.hand_over());
    assert_counts(&mut shell, "after the live upgrade");

    let state = shell.guest.save();
    let without = Spec {
        cpu: CpuModel::V2,
        ..spec(again(&state))
    };
    Process::boot(without).assert_fails_with("nested virtualization");
    let Process { guest, child } = Process::boot(spec(again(&state)));
    let mut shell = Shell::awake(guest);
    assert_counts(&mut shell, "after the suspension");

    let guest = shell.guest;
    let mut vm = Process { guest, child };
    let destination = vm.send_to(spec(None), direct(), options());
    vm.switch_to(destination);
    let mut shell = Shell::awake(vm.guest);
    assert_counts(&mut shell, "after the migration");

    // The first vCPU had enabled virtualization, but has not run a guest so far.
    shell.run("taskset -p 1 $inner");
    assert_counts(&mut shell, "on the other vCPU");
    assert_eq!(shell.run("dmesg | grep -A20 -E 'WARNING: CPU|BUG'"), "");
}
