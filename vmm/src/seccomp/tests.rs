//! Tests of the system call filters.

use super::*;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, Output};

const CHILD: &str = "LQX_SECCOMP_CHILD";

/// What a filtered thread does in the child process, by name.
fn act(what: &str) {
    match what {
        "allowed" => {
            // Heap large and small, locks, time, the end of a thread.
            let big = std::hint::black_box(vec![1u8; 8 << 20]);
            drop(big);
            let _ = std::time::Instant::now();
            let _ = crate::lease::now_ms();
            let key = crate::crypt::Key::from_bytes(&Vec::from_iter(0..64_u8)).unwrap();
            key.encrypt(0, &mut [0; 512]).unwrap();
            std::sync::Mutex::new(0)
                .lock()
                .map(|mut n| *n += 1)
                .unwrap();
        }
        "crowd" => {
            // More threads than glibc makes heaps for without a question, each filtered from its beginning.
            apply(ThreadKind::Plug).unwrap();
            // And one that gives back as much as a heap keeps.
            let many: Vec<_> = (0..64).map(|_| vec![1u8; 100 << 10]).collect();
            drop(std::hint::black_box(many));
            let all_there = std::sync::Barrier::new(24);
            std::thread::scope(|scope| {
                for _ in 0..24 {
                    scope.spawn(|| {
                        drop(std::hint::black_box(vec![1u8; 2000]));
                        all_there.wait();
                    });
                }
            });
        }
        "open" => drop(std::fs::File::open("/")),
        "socket" => drop(std::net::UdpSocket::bind("127.0.0.1:0")),
        "exec" => drop(Command::new("/bin/true").exec()),
        "make" => {
            use crate::config::DiskConfig;
            use crate::devices::virtio;
            // From a volume to a disk whose worker has run, and away with it.
            let volume = tempfile::tempfile().unwrap();
            volume.set_len(1 << 20).unwrap();
            let config = DiskConfig::raw("d", 0);
            let volume = volume.into();
            let standstill = crate::pause::PauseConditions::new(Some(u64::MAX)).unwrap();
            apply(ThreadKind::Plug).unwrap();
            drop(virtio::block(&config, volume, vec![], &standstill, 1).unwrap());
        }
        "below" => {
            use crate::disk::{Access, open};
            // A disk gets an overlay.
            let volume = tempfile::tempfile().unwrap();
            volume.set_len(1 << 20).unwrap();
            let mut disk = open(volume.into(), Access::ReadWrite).unwrap();
            apply(ThreadKind::Worker).unwrap();
            disk.place(0, 512).unwrap();
        }
        "qcow2" => {
            use crate::disk::{Access, extents, flush, qcow2};
            // The first request switches to direct I/O.
            let volume = tempfile::tempfile().unwrap();
            qcow2::create(&volume, 8 << 20, None).unwrap();
            let mut disk = qcow2::open(volume.into(), Access::ReadWrite, Vec::new()).unwrap();
            apply(ThreadKind::Worker).unwrap();
            extents::write(&mut *disk, 512, &vec![1; 3 << 20]).unwrap();
            extents::discard(&mut *disk, 0, 1 << 20).unwrap();
            flush(&mut *disk).unwrap();
            disk.resize(1 << 30).unwrap();
        }
        "copy" => crate::disk::on_demand::tests::copy_in_sandbox(),
        "nic" => {
            use crate::config::NicConfig;
            const TAP: i32 = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR;
            use crate::devices::virtio;
            let Ok(tap) = crate::net::tap::tests::tap(TAP) else {
                return;
            };
            let config = NicConfig::over("n", vec![0], [2, 0, 0, 0, 0, 1]);
            apply(ThreadKind::Plug).unwrap();
            let taps = virtio::open_taps(&config, vec![tap]).unwrap();
            drop(virtio::net(&config, taps, Default::default()).unwrap());
        }
        // FIONREAD: an ioctl, but none of ours.
        "ioctl" => drop(rustix::io::ioctl_fionread(std::io::stderr())),
        other => panic!("{other}?"),
    }
}

#[test]
fn child() {
    let Ok(what) = std::env::var(CHILD) else {
        return;
    };
    let (kind, what) = what.split_once(' ').unwrap();
    let kind = match kind {
        "main" => ThreadKind::Main,
        "vcpu" => ThreadKind::Vcpu,
        "flash" => ThreadKind::FlashVcpu,
        "display" => ThreadKind::DisplayVcpu,
        "passthrough" => ThreadKind::Passthrough,
        "vnc" => ThreadKind::Vnc,
        "reader" => ThreadKind::ImageReader,
        "tpm" => ThreadKind::Tpm,
        "plug" => ThreadKind::Plug,
        "memory" => ThreadKind::MemoryWorker,
        "copier" => ThreadKind::Copier,
        "vsock" => ThreadKind::Vsock,
        _ => ThreadKind::Worker,
    };
    let what = what.to_owned();
    let thread = std::thread::Builder::new().name("filtered".into());
    let thread = thread.spawn(move || {
        // Some prepare first.
        if !matches!(
            what.as_str(),
            "make" | "nic" | "crowd" | "below" | "qcow2" | "copy"
        ) {
            apply(kind).unwrap();
        }
        act(&what);
    });
    thread.unwrap().join().unwrap();
}

fn output_of(task: &str) -> Output {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "seccomp::tests::child", "--test-threads=1"]);
    command.env(CHILD, task).output().unwrap()
}

fn signal_of(task: &str) -> Option<i32> {
    output_of(task).status.signal()
}

#[test]
fn a_forbidden_call_is_logged_with_its_thread_and_ioctl_number() {
    for (task, call) in [("vcpu ioctl", "16 (ioctl 0x541b)"), ("main socket", "41")] {
        let output = output_of(task);
        let expected =
            format!("vmm: seccomp: thread `filtered` made forbidden system call {call}\n");
        assert_eq!(String::from_utf8_lossy(&output.stderr), expected);
        assert_eq!(output.status.signal(), Some(libc::SIGSYS));
    }
}

#[test]
fn a_forbidden_call_kills_the_process_and_an_allowed_one_does_not() {
    assert_eq!(signal_of("plug make"), None);
    assert_eq!(signal_of("plug nic"), None);
    assert_eq!(signal_of("plug copy"), None);
    assert_eq!(signal_of("worker below"), None);
    assert_eq!(signal_of("worker qcow2"), None);
    assert_eq!(signal_of("plug crowd"), None);
    for kind in [
        "main",
        "vcpu",
        "flash",
        "display",
        "passthrough",
        "vnc",
        "worker",
        "reader",
        "plug",
        "tpm",
        "memory",
        "vsock",
        "copier",
    ] {
        assert_eq!(signal_of(&format!("{kind} allowed")), None, "{kind}");
        for what in ["open", "socket", "exec", "ioctl"] {
            assert_eq!(
                signal_of(&format!("{kind} {what}")),
                Some(libc::SIGSYS),
                "{kind} {what}"
            );
        }
    }
}
