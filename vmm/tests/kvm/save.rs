//! Machines that are saved or handed over, end, and go on as others: small programs, and a real Linux with all that every VM of the product has.
//!
//! Environment as in `devices.rs`; the programs need only `/dev/kvm`.

mod killed;

use std::ffi::CString;
use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::fd::{AsFd, IntoRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use vm_memory::{Bytes, GuestAddress};
use vmm::config::{CdromConfig, DiskBus, DiskConfig, HugePages, NicConfig, OnPanic};
use vmm::control::{Answer, Event, ExitReason, Operation, RefusalCode, State};
use vmm::crypt::Key;
use vmm::dirty::Pages;
use vmm::disk::moving::MoveStep;
use vmm::machine::RamRange;
use vmm::metrics::Counter;
use vmm::save::memory::Image;

use crate::guest::code::Code;
use crate::guest::shell::{Shell, modules};
use crate::guest::tap::{tap, vhost};
use crate::guest::{Guest, PATIENCE, Spec, again, has_huge_pages, kernels, kvm, opened, userfault};

const MIB: u64 = 1 << 20;

/// Says that it is up, then whatever is typed.
fn parrot() -> Spec {
    Spec::program(&Code::new().print(">").echo().bzimage())
}

#[test]
fn a_program_goes_on_where_it_was_and_only_once() {
    let Some(kvm_file) = kvm() else { return };
    let mut guest = Guest::start(kvm_file, parrot());
    guest.wait_output(">");
    guest.type_in("one");
    guest.wait_output("one");
    let state = guest.save();

    let start = || {
        let saved = again(&state);
        Guest::start(kvm().unwrap(), Spec { saved, ..parrot() })
    };
    let mut guest = start();
    guest.type_in("two");
    assert_eq!(guest.wait_output("two"), "two", "it did not begin anew");
    guest.ask(Operation::Stop).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::Stopped);

    let (reason, output) = start().wait_end();
    let ExitReason::Error { message } = reason else {
        panic!("{reason:?}")
    };
    assert!(message.contains("already been resumed"), "{message}");
    assert_eq!(output, "");
}

#[test]
fn an_encrypted_state_resumes_only_with_its_key() {
    let Some(kvm_file) = kvm() else { return };
    let mut guest = Guest::start(kvm_file, parrot());
    guest.wait_output(">");
    let (state, key) = (tempfile::tempfile().unwrap(), Key::generate().unwrap());
    let save = Operation::SaveEncrypted { key: key.clone() };
    guest.ask_with(save, &[state.as_fd()]).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::Saved);

    let start = |key: Key| {
        let (saved, saved_key) = (again(&state), Some(key));
        Guest::start(
            kvm().unwrap(),
            Spec {
                saved,
                saved_key,
                ..parrot()
            },
        )
    };
    let (reason, _) = start(Key::generate().unwrap()).wait_end();
    assert!(format!("{reason:?}").contains("key is wrong"), "{reason:?}");
    let mut guest = start(key);
    guest.type_in("two");
    assert_eq!(guest.wait_output("two"), "two");
    guest.ask(Operation::Stop).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::Stopped);
}

#[test]
fn a_live_upgrade_inherits_the_key_of_a_rekeyed_disk() {
    let Some(kvm_file) = kvm() else { return };
    let disks = vec![DiskConfig::raw("d", volume(MIB).into_raw_fd())];
    let mut guest = Guest::start(kvm_file, Spec { disks, ..parrot() });
    guest.wait_output(">");
    let (target, key) = (volume(MIB), Some(Key::generate().unwrap()));
    let op = |step, key| Operation::MoveDisk {
        disk: "d".to_owned(),
        step,
        key,
    };
    let misplaced = op(MoveStep::Start { files: 1 }, key.clone());
    guest.ask_with(misplaced, &[target.as_fd()]).unwrap_err();
    let start = op(MoveStep::StartRekeyed { files: 1 }, key.clone());
    guest.ask_with(start, &[target.as_fd()]).unwrap();
    let deadline = Instant::now() + PATIENCE;
    while let Err(refusal) = guest.ask(op(MoveStep::Commit, None)) {
        assert!(Instant::now() < deadline, "{refusal:?}");
    }
    let mut guest = guest.hand_over();
    assert_eq!(guest.inventory().0.disks[0].key, key);
    guest.ask(Operation::Stop).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::Stopped);
}

#[test]
fn a_program_goes_on_in_one_process_after_the_other() {
    let Some(kvm_file) = kvm() else { return };
    let mut guest = Guest::start(kvm_file, parrot());
    guest.wait_output(">");
    for round in 0..25 {
        let typed = format!("{round};");
        guest.type_in(&typed);
        guest.wait_output(&typed);
        guest = guest.hand_over();
    }
    assert!(guest.metric("hand_over_pause_us") > 0);
    guest.ask(Operation::Stop).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::Stopped);
}

#[test]
fn a_machine_that_nobody_takes_goes_on() {
    let Some(kvm_file) = kvm() else { return };
    let spec = Spec {
        hotplug_ports: 1,
        ..parrot()
    };
    let mut guest = Guest::start(kvm_file, spec);
    guest.wait_output(">");
    let goes_on = |guest: &mut Guest, word: &str| {
        assert_eq!(guest.status().state, State::Running);
        guest.type_in(word);
        guest.wait_output(word);
    };

    // The other process is dead, or dies while it is told of the machine, or once it knows all of it.
    for hears in [0, 1, 50 << 10, u64::MAX] {
        let (config, socket) = guest.inventory();
        let predecessor = config.predecessor.unwrap();
        let revision = predecessor.revision;
        let other = vmm::fds::take("the other end", predecessor.socket_fd);
        let other = UnixStream::from(other.unwrap());
        let listener = std::thread::spawn(move || {
            // All has come when no more comes for so long.
            let quiet = Some(Duration::from_secs(1));
            other.set_read_timeout(quiet).unwrap();
            let _ = std::io::copy(&mut other.take(hears), &mut std::io::sink());
        });
        if hears == 0 {
            listener.join().unwrap();
        }
        let refused = guest.ask_with(Operation::HandOver { revision }, &[socket.as_fd()]);
        assert_eq!(refused.unwrap_err().code, RefusalCode::Failed);
        goes_on(&mut guest, "here;");
    }

    // What it was made by is not what the machine is any more.
    let (config, socket) = guest.inventory();
    let revision = config.predecessor.as_ref().unwrap().revision;
    let other = std::thread::spawn(move || vmm::run(config));
    (&socket).read_exact(&mut [0; 1]).unwrap();
    let disk = volume(MIB);
    let add = Operation::AddDisk(DiskConfig::raw("late", 0));
    guest.ask_with(add, &[disk.as_fd()]).unwrap();
    let refused = guest.ask_with(Operation::HandOver { revision }, &[socket.as_fd()]);
    assert_eq!(refused.unwrap_err().code, RefusalCode::WrongState);
    drop(socket);
    let reason = other.join().unwrap();
    assert!(matches!(reason, ExitReason::Error { .. }), "{reason:?}");
    goes_on(&mut guest, "still;");

    // It can be told anew.
    let mut guest = guest.hand_over();
    goes_on(&mut guest, "there;");
    guest.ask(Operation::Stop).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::Stopped);
}

#[test]
fn a_disc_that_came_while_the_machine_ran_goes_along() {
    let Some(kvm_file) = kvm() else { return };
    let spec = Spec {
        cdroms: vec![CdromConfig::default()],
        ..parrot()
    };
    let mut guest = Guest::start(kvm_file, spec);
    guest.wait_output(">");
    let disc = volume(MIB);
    let insert = Operation::ChangeMedium {
        drive: 0,
        inserted: true,
    };
    assert_eq!(guest.ask_with(insert, &[disc.as_fd()]), Ok(Answer::Done));
    let mut guest = guest.hand_over();
    assert!(guest.inventory().0.cdroms[0].fd.is_some());
    guest.type_in("here");
    guest.wait_output("here");
    guest.ask(Operation::Stop).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::Stopped);
}

#[test]
fn a_machine_that_cannot_be_saved_runs_on() {
    let Some(kvm) = kvm() else { return };
    let mut guest = Guest::start(kvm, parrot());
    guest.wait_output(">");
    for paused in [false, true] {
        if paused {
            guest.ask(Operation::Pause).unwrap();
        }
        // Less than there is in its memory.
        let full = file_on_a_disk_of(16 << 10);
        let refused = guest.ask_with(Operation::Save, &[full.as_fd()]);
        let refused = refused.unwrap_err();
        assert_eq!(refused.code, RefusalCode::Failed);
        assert!(refused.message.contains("No space left"), "{refused:?}");
        let state = if paused {
            State::Paused
        } else {
            State::Running
        };
        assert_eq!(guest.status().state, state);
    }
    guest.ask(Operation::Resume).unwrap();
    guest.type_in("still here");
    guest.wait_output("still here");
    guest.ask(Operation::Stop).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::Stopped);
}

/// A file on a disk of so many bytes.
fn file_on_a_disk_of(size: u64) -> File {
    let folder = tempfile::tempdir().unwrap();
    let options = CString::new(format!("size={size}")).unwrap();
    let flags = MountFlags::empty();
    mount("tmpfs", folder.path(), "tmpfs", flags, options.as_c_str()).unwrap();
    let file = tempfile::tempfile_in(folder.path()).unwrap();
    unmount(folder.path(), UnmountFlags::DETACH).unwrap();
    file
}

#[test]
fn a_machine_whose_last_page_does_not_fit_runs_on_and_can_be_saved_again() {
    let Some(kvm_file) = kvm() else { return };
    let mut guest = Guest::start(kvm_file, parrot());
    guest.wait_output(">");
    let length = guest.save().metadata().unwrap().blocks() * 512;

    let mut guest = Guest::start(kvm().unwrap(), parrot());
    guest.wait_output(">");
    let full = file_on_a_disk_of(length - 4096);
    let refused = guest.ask_with(Operation::Save, &[full.as_fd()]);
    assert_eq!(refused.unwrap_err().code, RefusalCode::Failed);
    // It stood by then.
    guest.wait_event(&Event::Resumed);
    guest.type_in("here");
    guest.wait_output("here");

    let saved = again(&guest.save());
    let mut guest = Guest::start(kvm().unwrap(), Spec { saved, ..parrot() });
    guest.type_in("there");
    guest.wait_output("there");
    guest.ask(Operation::Stop).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::Stopped);
}

/// Writes to memory all the time, and reads it again: an X if something else was in it.
fn churner() -> Spec {
    Spec {
        memory_mib: 64,
        ..Spec::program(&Code::new().churn(16 * MIB, 8 << 20).bzimage())
    }
}

#[test]
fn memory_that_is_written_to_all_the_time_is_whole() {
    let Some(kvm_file) = kvm() else { return };
    let mut guest = Guest::start(kvm_file, churner());
    guest.wait_output("...");
    let mut waits = 0;
    for round in 0..5 {
        let saved = again(&guest.save());
        let spec = Spec {
            saved,
            waits_for_memory: round == 0,
            ..churner()
        };
        guest = Guest::start(kvm().unwrap(), spec);
        // At times it is to leave before all of its memory has come.
        match round {
            0 | 1 => drop(guest.wait_output("...")),
            2 => guest = guest.hand_over(),
            _ => {}
        }
        waits += guest.metric("memory_waits_total");
    }
    println!("waited for {waits} pages");
    assert!(waits > 0 || userfault().is_none());
    let output = guest.wait_output("...").to_owned();
    assert!(!output.contains('X'), "{output}");
    guest.ask(Operation::Stop).unwrap();
    let (reason, output) = guest.wait_end();
    assert_eq!(reason, ExitReason::Stopped);
    assert!(!output.contains('X'), "{output}");
}

#[test]
fn a_machine_in_huge_pages_is_saved_and_handed_over_as_any_other() {
    let Some(kvm_file) = kvm() else { return };
    if !has_huge_pages() {
        return;
    }
    let spec = || Spec {
        huge_pages: Some(HugePages::Mib2),
        ..parrot()
    };
    let mut guest = Guest::start(kvm_file, spec());
    guest.wait_output(">");
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    assert!(status.contains("HugetlbPages:\t   16384 kB"), "{status}");
    let saved = again(&guest.save());
    let mut guest = Guest::start(kvm().unwrap(), Spec { saved, ..spec() });
    guest.type_in("one");
    guest.wait_output("one");
    let mut guest = guest.hand_over();
    guest.type_in("two");
    guest.wait_output("two");
    guest.ask(Operation::Stop).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::Stopped);

    // More than there can be.
    let memory_mib = 1024;
    let (reason, _) = Guest::start(
        kvm().unwrap(),
        Spec {
            memory_mib,
            ..spec()
        },
    )
    .wait_end();
    assert!(
        format!("{reason:?}").contains("does not have 1024 MiB of free huge pages"),
        "{reason:?}"
    );
}

/// Linux puts small pages together to huge ones by itself, and while it does, 6.1 says of what is in them that it is a hole.
#[test]
fn memory_is_written_whole_while_the_kernel_puts_its_pages_together() {
    let folder = Path::new("/sys/kernel/mm/transparent_hugepage");
    let set = |file: &str, value: &str| std::fs::write(folder.join(file), value);
    let settings = [
        "khugepaged/scan_sleep_millisecs",
        "khugepaged/pages_to_scan",
    ];
    let usual = settings.map(|file| std::fs::read_to_string(folder.join(file)).unwrap());
    if let Err(error) = set("shmem_enabled", "advise") {
        return eprintln!("SKIP: huge pages can not be set: {error}");
    }
    for (file, value) in settings.iter().zip(["0", "100000"]) {
        set(file, value).unwrap();
    }
    let collapsed = || -> u64 {
        let count = std::fs::read_to_string(folder.join("khugepaged/pages_collapsed")).unwrap();
        count.trim().parse().unwrap()
    };
    let size = 64 * MIB;
    // khugepaged skips an unaligned mapping, and the kernel aligns only while huge pages are on.
    let memory = vmm::memory::create(&[RamRange { start: 0, size }]).unwrap();
    set("shmem_enabled", "never").unwrap();
    memory
        .write_slice(&vec![7; size as usize], GuestAddress(0))
        .unwrap();
    let (before, began) = (collapsed(), Instant::now());
    set("shmem_enabled", "advise").unwrap();
    let (pages, file) = (Pages::all(&memory), tempfile::tempfile().unwrap());
    let mut rounds = 0;
    while collapsed() - before < size / (2 * MIB) {
        assert!(
            began.elapsed() < PATIENCE,
            "{} put together",
            collapsed() - before
        );
        let (written, keep) = (Counter::default(), AtomicBool::new(false));
        let mut image = Image::at(0);
        image
            .write(&memory, &pages, &file, &keep, &written)
            .unwrap();
        assert_eq!(written.get(), size, "in round {rounds}");
        rounds += 1;
    }
    println!("{rounds} rounds in {:.0?}", began.elapsed());
    for (file, value) in settings.iter().zip(usual) {
        set(file, &value).unwrap();
    }
}

#[test]
fn a_machine_whose_memory_is_damaged_ends_before_it_is_used() {
    let Some(kvm_file) = kvm() else { return };
    let mut guest = Guest::start(kvm_file, churner());
    guest.wait_output("...");
    let state = guest.save();
    // In the middle of what it writes to and reads.
    let place = 4096 + 20 * MIB + 5;
    let mut byte = [0];
    state.read_exact_at(&mut byte, place).unwrap();
    state.write_all_at(&[byte[0] ^ 1], place).unwrap();
    for waits_for_memory in [true, false] {
        let saved = again(&state);
        let spec = Spec {
            saved,
            waits_for_memory,
            ..churner()
        };
        let (reason, output) = Guest::start(kvm().unwrap(), spec).wait_end();
        let reason = format!("{reason:?}");
        assert!(reason.contains("the saved state is damaged"), "{reason}");
        assert!(!output.contains('X'), "{output}");
    }
}

#[test]
fn another_machine_does_not_go_on_from_it() {
    let Some(kvm_file) = kvm() else { return };
    let mut guest = Guest::start(kvm_file, parrot());
    guest.wait_output(">");
    let state = guest.save();
    let spec = Spec {
        memory_mib: 17,
        saved: again(&state),
        ..parrot()
    };
    let (reason, _) = Guest::start(kvm().unwrap(), spec).wait_end();
    assert!(
        format!("{reason:?}").contains("different memory"),
        "{reason:?}"
    );
    // The state is as good as before.
    let saved = again(&state);
    let mut guest = Guest::start(kvm().unwrap(), Spec { saved, ..parrot() });
    guest.type_in("here");
    guest.wait_output("here");
    guest.ask(Operation::Stop).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::Stopped);
}

pub const DRIVERS: [&str; 19] = [
    "virtio_ring",
    "virtio",
    "virtio_pci_legacy_dev",
    "virtio_pci_modern_dev",
    "virtio_pci",
    "virtio_blk",
    "failover",
    "net_failover",
    "virtio_net",
    "virtio-rng",
    "virtio_balloon",
    "virtio_console",
    "crct10dif_common",
    "crc-t10dif",
    "crc64",
    "crc64-rocksoft",
    "t10-pi",
    "nvme-core",
    "nvme",
];

const DISKS: [&str; 2] = ["/dev/vda", "/dev/nvme0n1"];

/// What Linux is given beside its devices.
struct Around {
    data: File,
    fast: File,
    late: File,
    tap: OwnedFd,
}

impl Around {
    fn disk(id: &str, file: &File) -> DiskConfig {
        let fd = opened(file).into_raw_fd();
        DiskConfig {
            serial: id.to_owned(),
            ..DiskConfig::raw(id, fd)
        }
    }

    /// What every VM has that boots a kernel. What was plugged in is in the list of those who go on.
    fn spec(&self, kernel: &str, initrd: File, saved: Option<File>) -> Spec {
        let tap = self.tap.try_clone().unwrap().into_raw_fd();
        let fast = DiskConfig {
            bus: DiskBus::Nvme,
            ..Self::disk("fast", &self.fast)
        };
        let mut disks = vec![Self::disk("data", &self.data), fast];
        if saved.is_some() {
            disks.push(Self::disk("late", &self.late));
        }
        Spec {
            vcpus: 2,
            disks,
            nics: vec![NicConfig {
                vhost_fds: vhost().into_iter().collect(),
                ..NicConfig::over("lan", vec![tap], [2, 0, 0, 0, 0, 9])
            }],
            rng: true,
            balloon: true,
            hotplug_ports: 2,
            display: true,
            watchdog: true,
            vsock: true,
            ports: vec!["agent".to_owned()],
            on_panic: Some(OnPanic::Tell),
            saved,
            ..Spec::linux(kernel, initrd)
        }
    }
}

fn volume(size: u64) -> File {
    let file = tempfile::tempfile().unwrap();
    file.set_len(size).unwrap();
    file
}

/// By how many seconds the guest's clock is behind ours: at least and at most, as it takes a while to answer.
fn behind(shell: &mut Shell) -> (i64, i64) {
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let asked = now().as_secs() as i64;
    let guest: i64 = shell.run("date +%s").parse().unwrap();
    (asked - guest, now().as_secs() as i64 - guest)
}

#[test]
fn linux_goes_on_in_another_process_while_it_writes() {
    let Some(kernel) = kernels().into_iter().next() else {
        return;
    };
    let Some(initrd) = modules(&DRIVERS) else {
        return;
    };
    let Some(tap) = tap("lqx-hand", [10, 9, 1, 1]) else {
        return;
    };
    let Some(kvm_file) = kvm() else { return };
    let around = Around {
        data: volume(64 * MIB),
        fast: volume(64 * MIB),
        late: volume(8 * MIB),
        tap,
    };
    around.late.write_all_at(b"came later\n", 0).unwrap();
    let spec = around.spec(&kernel, initrd, None);
    let mut shell = Shell::of(Guest::start(kvm_file, spec));
    let add = Operation::AddDisk(DiskConfig {
        serial: "late".to_owned(),
        ..DiskConfig::raw("late", 0)
    });
    let added = shell.guest.ask_with(add, &[around.late.as_fd()]);
    assert_eq!(added.unwrap(), Answer::Done);
    shell.run("until [ -b /dev/vdb ] && [ -b /dev/nvme0n1 ]; do sleep 0.1; done");
    shell.run("ifconfig eth0 10.9.1.2 up");
    assert_eq!(
        shell.run("ping -c 1 -W 20 10.9.1.1 > /dev/null && echo answered"),
        "answered"
    );
    shell.run("dd if=/dev/urandom of=/tmp/random bs=64k count=16 2>/dev/null");
    // Each disk is written to without a pause, and read again from the disk itself; one that differs ends its loop.
    for (name, disk) in ["a", "b"].into_iter().zip(DISKS) {
        shell.run(&format!(
            "(i=0; while dd if=/tmp/random of={disk} bs=64k seek=16 conv=fsync 2>/dev/null \
             && dd if={disk} bs=64k skip=16 count=16 iflag=direct 2>/dev/null | cmp -s - /tmp/random; \
             do i=$((i+1)); echo $i > /tmp/{name}; done; echo broken > /tmp/{name}) &"
        ));
    }
    let written = |shell: &mut Shell, least: u64| {
        for name in ["a", "b"] {
            let count = shell.run(&format!(
                "until [ -s /tmp/{name} ] && {{ grep -q broken /tmp/{name} || [ $(cat /tmp/{name}) -ge {least} ]; }}; \
                 do sleep 0.1; done; cat /tmp/{name}"
            ));
            assert_ne!(count, "broken");
        }
    };
    written(&mut shell, 1);
    for round in 1..=2 {
        let Shell { guest, .. } = shell;
        shell = Shell::awake(guest.hand_over());
        let pause = shell.guest.metric("hand_over_pause_us");
        println!("handed over: the guest stood for {pause} us");
        written(&mut shell, 2 * round);
        assert_eq!(
            shell.run("ping -c 1 -W 20 10.9.1.1 > /dev/null && echo answered"),
            "answered"
        );
    }
    assert_eq!(shell.run("head -n 1 /dev/vdb"), "came later");
    assert_eq!(
        shell.run("dmesg | grep -c 'stall\\|lockup\\|unstable\\|I/O error'"),
        "0"
    );
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

#[test]
fn linux_goes_on_with_its_programs_disks_network_and_the_right_time() {
    let Some(kernel) = kernels().into_iter().next() else {
        return;
    };
    let Some(initrd) = modules(&DRIVERS) else {
        return;
    };
    let Some(tap) = tap("lqx-save", [10, 9, 0, 1]) else {
        return;
    };
    let Some(kvm_file) = kvm() else { return };
    let (data, fast, late) = (volume(64 * MIB), volume(64 * MIB), volume(8 * MIB));
    late.write_all_at(b"came later\n", 0).unwrap();
    let around = Around {
        data,
        fast,
        late,
        tap,
    };
    let spec = around.spec(&kernel, initrd.try_clone().unwrap(), None);
    let mut shell = Shell::of(Guest::start(kvm_file, spec));
    let add = Operation::AddDisk(DiskConfig {
        serial: "late".to_owned(),
        ..DiskConfig::raw("late", 0)
    });
    let added = shell.guest.ask_with(add, &[around.late.as_fd()]);
    assert_eq!(added.unwrap(), Answer::Done);
    shell.run("until [ -b /dev/vdb ] && [ -b /dev/nvme0n1 ]; do sleep 0.1; done");
    shell.run("ifconfig eth0 10.9.0.2 up");
    assert_eq!(
        shell.run("ping -c 1 -W 20 10.9.0.1 > /dev/null && echo answered"),
        "answered"
    );
    let listener = TcpListener::bind("10.9.0.1:7").unwrap();
    shell.run("nc 10.9.0.1 7 -e cat &");
    let (mut connection, _) = listener.accept().unwrap();
    // One on each processor.
    for cpu in 0..2 {
        shell.run(&format!(
            "taskset {} sh -c 'i=0; while true; do i=$((i+1)); echo $i > /tmp/count{cpu}; sleep 0.1; done' &",
            1 << cpu
        ));
    }
    shell.run("until [ -s /tmp/count0 ] && [ -s /tmp/count1 ]; do sleep 0.1; done");
    let counts = |shell: &mut Shell| -> Vec<u64> {
        let counts = shell.run("cat /tmp/count0 /tmp/count1");
        counts.lines().map(|count| count.parse().unwrap()).collect()
    };
    shell.run("dd if=/dev/urandom of=/tmp/random bs=64k count=128 2>/dev/null");
    // Written, and much of it not yet on the disk.
    for disk in DISKS {
        shell.run(&format!(
            "dd if=/tmp/random of={disk} bs=64k seek=16 2>/dev/null"
        ));
    }
    let (was_behind, before) = (behind(&mut shell), counts(&mut shell));
    let Shell { guest, .. } = shell;
    let state = guest.save();
    println!(
        "save: {} KiB of state",
        state.metadata().unwrap().len() >> 10
    );

    // Time has to pass to be made up for.
    std::thread::sleep(Duration::from_secs(4));
    let spec = around.spec(&kernel, initrd, again(&state));
    let mut shell = Shell::awake(Guest::start(kvm().unwrap(), spec));
    let is_behind = behind(&mut shell);
    assert!(
        is_behind.0 <= was_behind.1 + 1 && was_behind.0 <= is_behind.1 + 1,
        "{was_behind:?} {is_behind:?}"
    );
    let after = counts(&mut shell);
    assert!(
        after
            .iter()
            .zip(&before)
            .all(|(after, before)| after >= before)
    );
    for (cpu, after) in after.iter().enumerate() {
        shell.run(&format!(
            "until [ $(cat /tmp/count{cpu}) -gt {} ]; do sleep 0.1; done",
            after + 3
        ));
    }
    shell.run("sync; echo 3 > /proc/sys/vm/drop_caches");
    let written = shell.run("md5sum < /tmp/random");
    for disk in DISKS {
        let read = format!("dd if={disk} bs=64k skip=16 count=128 2>/dev/null | md5sum");
        assert_eq!(shell.run(&read), written, "{disk}");
    }
    assert_eq!(shell.run("head -n 1 /dev/vdb"), "came later");
    assert_eq!(
        shell.run("ping -c 1 -W 20 10.9.0.1 > /dev/null && echo answered"),
        "answered"
    );
    let mut echo = [0; 10];
    connection.set_read_timeout(Some(PATIENCE)).unwrap();
    connection.write_all(b"still open").unwrap();
    connection.read_exact(&mut echo).unwrap();
    assert_eq!(&echo, b"still open");
    // Its network has been told where it is.
    assert_eq!(shell.guest.metric("nic.lan.announcements_total"), 1);
    assert_eq!(shell.run("head -c 16 /dev/hwrng | wc -c"), "16");
    let remove = Operation::Remove {
        kind: vmm::control::DeviceKind::Disk,
        id: "late".to_owned(),
        force: false,
        within_ms: 60_000,
    };
    assert_eq!(shell.guest.ask(remove).unwrap(), Answer::Done);
    assert_eq!(
        shell.run("dmesg | grep -c 'stall\\|lockup\\|unstable\\|I/O error'"),
        "0"
    );
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}
