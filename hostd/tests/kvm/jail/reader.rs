//! The process of a VM that reads a backup.

use std::io::Read as _;
use std::os::unix::net::UnixStream;
use std::process::Command;

use hostd::vms::reader::{self, ReaderDisk, ReaderGuest, ReaderVm};
use hostd_testing::eventually;

use super::*;

/// Names the folder of a copy of this test that acts as the daemon.
const DAEMON: &str = "LQX_TEST_READER_DAEMON";
const NAME: &str = "jail::reader::a_reader_is_no_vm_and_ends_with_its_handle_or_its_daemon";
const FIRST_SLOT: &str = "readers/00000000-0000-0000-0000-000000000000";

/// Boots a guest with as many disks as a VM can have. Also returns their sockets.
fn boot(folder: &Path) -> Option<(Box<dyn ReaderVm>, Vec<UnixStream>)> {
    let config = launch_config(folder)?;
    let blank = folder.join("blank");
    fs::write(&blank, [0; 4096]).unwrap();
    let guest = ReaderGuest {
        kernel: kernel(),
        initrd: fs::File::open(&blank).unwrap(),
        cmdline: "x",
        memory_mib: 32,
        programs: (fs::File::open(&blank).unwrap(), "engines"),
        serial_prefix: "disk",
        port: 1,
    };
    let pairs = (0..api::vms::DISKS_MAX).map(|_| UnixStream::pair().unwrap());
    let pairs = pairs.map(|(ours, theirs)| (ours, ReaderDisk::new(theirs.into(), 1 << 40)));
    let (sockets, disks) = pairs.unzip();
    let vm = reader::start(config, guest, disks).unwrap();
    assert!(eventually(|| {
        assert_eq!(vm.exit(), None);
        let output = fs::read(folder.join(FIRST_SLOT).join("output")).unwrap();
        output.windows(3).any(|it| it == b"OK\n")
    }));
    Some((vm, sockets))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_is_no_vm_and_ends_with_its_handle_or_its_daemon() {
    if let Some(folder) = std::env::var_os(DAEMON) {
        let _running = boot(folder.as_ref()).unwrap();
        std::process::exit(42);
    }
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()) else {
        return;
    };
    let mut daemon = Command::new(std::env::current_exe().unwrap());
    daemon.args(["--exact", NAME]).env(DAEMON, folder.path());
    assert_eq!(daemon.status().unwrap().code(), Some(42));
    let slot = folder.path().join(FIRST_SLOT);
    assert!(eventually(|| UnixStream::connect(
        slot.join("control.sock")
    )
    .is_err()));

    // The next daemon uses the same slot.
    let (vm, mut sockets) = boot(folder.path()).unwrap();
    let cgroup = (config.cgroup_root.as_ref()).map(|it| it.join("lqx").join(FIRST_SLOT));
    if let Some(cgroup) = &cgroup {
        let swap = fs::read_to_string(cgroup.join("memory.swap.max")).unwrap();
        assert_eq!(swap.trim(), "0");
    }
    assert!(Supervisors::start(config).unwrap().list().is_empty());
    UnixStream::connect(slot.join("control.sock")).unwrap();
    drop(vm);
    (sockets[0].set_read_timeout(Some(Duration::from_secs(60)))).unwrap();
    assert_eq!(sockets[0].read(&mut [0]).unwrap(), 0);
    assert!(eventually(|| cgroup.as_ref().is_none_or(|it| !it.exists())));
}
