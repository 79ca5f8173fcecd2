//! VM processes that start without a key, and first use the cipher inside their sandbox.

#[path = "../../../../vmm/tests/kvm/guest/loop_device.rs"]
mod loop_device;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::time::Instant;

use hostd::vms::PointInTimeOrder;
use vmm::crypt::{CryptFile, Key};
use vmm::disk::checkpoints::NewCheckpoint;
use vmm::disk::moving::{MoveStatus, MoveStep};
use vmm::disk::point_in_time::{Client, PointInTimeConfig};

use super::*;

const MARKER: &str = "only-the-guest-knows";
const OFFSET: u64 = 70_000;

fn open(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}

fn blank(path: &Path) -> File {
    let file = File::create_new(path).unwrap();
    file.set_len(1 << 20).unwrap();
    file
}

fn marked(path: &Path, key: Option<Key>) -> OpenedDisk {
    let file = CryptFile::new(blank(path), key.clone());
    file.write_all_at(MARKER.as_bytes(), OFFSET).unwrap();
    OpenedDisk {
        key,
        ..OpenedDisk::from(open(path))
    }
}

fn has_marker(path: &Path) -> bool {
    String::from_utf8_lossy(&fs::read(path).unwrap()).contains(MARKER)
}

async fn until_move(
    supervisors: &Supervisors,
    vm: VmId,
    volume: VolumeId,
    holds: fn(&MoveStatus) -> bool,
) {
    let deadline = Instant::now() + Duration::from_secs(240);
    loop {
        let asked = supervisors.request(
            vm,
            VmRequest::MoveDisk(volume, MoveStep::Status, None, Vec::new()),
        );
        let progress = asked.await.unwrap().move_status().unwrap();
        if holds(&progress) {
            return;
        }
        assert!(
            progress.error.is_none() && Instant::now() < deadline,
            "{progress:?}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// A block device counts as all data, which fills two bitmaps of 64 MiB.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moving_a_huge_block_device_stays_within_the_memory_limit() {
    let sparse = || {
        let file = rustix::fs::memfd_create("disk", rustix::fs::MemfdFlags::CLOEXEC);
        let file = File::from(file.unwrap());
        file.set_len(32 << 40).unwrap();
        file
    };
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()) else {
        return;
    };
    let Some(device) = loop_device::loop_device(&sparse(), 512) else {
        return;
    };
    assert!(config.cgroup_root.is_some(), "no memory limit would apply");
    let (volume, path) = (VolumeId::mint(), folder.path().join("kernel"));
    fs::write(&path, kernel()).unwrap();
    let (mut plan, supervisors) = (plan(volume), Supervisors::start(config).unwrap());
    plan.memory_mib = 16;
    let vm = plan.vm;
    let opened = OpenedVm {
        disks: vec![device.into()],
        ..OpenedVm::bare(kernel_in(&path))
    };
    supervisors.launch(plan, opened).await.unwrap();
    reaches(&supervisors, vm, |phase| *phase == Phase::Running).await;
    let (start, key) = (
        MoveStep::StartRekeyed { files: 1 },
        Key::generate().unwrap(),
    );
    let started = supervisors.request(
        vm,
        VmRequest::MoveDisk(volume, start, Some(key), vec![sparse()]),
    );
    started.await.unwrap();
    until_move(&supervisors, vm, volume, |it| it.bytes_total == 32 << 40).await;
    supervisors.kill(vm);
    let end = reaches(&supervisors, vm, |phase| matches!(phase, Phase::Ended(_))).await;
    assert_eq!(end, Phase::Ended(VmExit::Stopped));
    supervisors.forget(vm).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_live_upgrade_keeps_the_keys_of_a_moved_and_a_hot_plugged_disk() {
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()) else {
        return;
    };
    let path = |name: &str| folder.path().join(name);
    fs::write(path("kernel"), kernel()).unwrap();
    let (moved, added) = (VolumeId::mint(), VolumeId::mint());
    let (first, supervisors) = (plan(moved), Supervisors::start(config).unwrap());
    let vm = first.vm;
    let opened = OpenedVm {
        disks: vec![marked(&path("plain"), None)],
        ..OpenedVm::bare(kernel_in(&path("kernel")))
    };
    supervisors.launch(first, opened).await.unwrap();
    reaches(&supervisors, vm, |phase| *phase == Phase::Running).await;

    let new_key = || Some(Key::generate().unwrap());
    let (start, files) = (
        MoveStep::StartRekeyed { files: 1 },
        vec![blank(&path("moved"))],
    );
    let started = supervisors.request(vm, VmRequest::MoveDisk(moved, start, new_key(), files));
    started.await.unwrap();
    until_move(&supervisors, vm, moved, |it| it.synchronized).await;
    let committed = supervisors.request(
        vm,
        VmRequest::MoveDisk(moved, MoveStep::Commit, None, Vec::new()),
    );
    committed.await.unwrap();
    assert!(has_marker(&path("plain")) && !has_marker(&path("moved")));
    open(&path("plain")).set_len(0).unwrap();

    let disk = marked(&path("added"), new_key());
    let order = PlugOrder::AddDisk(plan(added).disks.remove(0), disk);
    assert_eq!(plugged(&supervisors, vm, order).await, Ok(()));
    supervisors.renew(vm).await.unwrap();
    reaches(&supervisors, vm, |phase| *phase == Phase::Running).await;

    let (ours, socket) = UnixStream::pair().unwrap();
    let order = PointInTimeOrder {
        config: PointInTimeConfig {
            disks: vec![disk_id(moved), disk_id(added)],
            checkpoint: NewCheckpoint {
                id: [1; 16],
                consumer: "test".to_owned(),
                keep: None,
            },
            scratch_bytes: 1 << 20,
        },
        socket,
        scratch: tempfile::tempfile().unwrap(),
        quiesce: false,
    };
    supervisors
        .request(vm, VmRequest::PointInTime(order))
        .await
        .unwrap();
    let backup = Client::new(ours, 2).unwrap();
    for disk in 0..2 {
        let mut bytes = vec![0; MARKER.len()];
        backup.read_at(disk, OFFSET, &mut bytes).unwrap();
        assert_eq!(bytes, MARKER.as_bytes(), "disk {disk}");
    }
    supervisors.kill(vm);
    reaches(&supervisors, vm, |phase| matches!(phase, Phase::Ended(_))).await;
    supervisors.forget(vm).await.unwrap();
}

/// The marker is the kernel's command line, which is in the guest's memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_saved_memory_hides_a_marker_that_the_resumed_guest_has() {
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()) else {
        return;
    };
    let path = |name: &str| folder.path().join(name);
    fs::write(path("kernel"), kernel()).unwrap();
    let plan = VmPlan {
        cmdline: MARKER.into(),
        disks: Vec::new(),
        ..plan(VolumeId::mint())
    };
    let (vm, key) = (plan.vm, Key::generate().unwrap());
    let supervisors = Supervisors::start(config).unwrap();
    for (name, resumes) in [("encrypted", false), ("plain", true)] {
        let opened = OpenedVm {
            state: resumes.then(|| open(&path("encrypted"))),
            saved_key: resumes.then(|| key.clone()),
            ..OpenedVm::bare(kernel_in(&path("kernel")))
        };
        supervisors.launch(plan.clone(), opened).await.unwrap();
        reaches(&supervisors, vm, |phase| *phase == Phase::Running).await;
        let to = File::create_new(path(name)).unwrap();
        supervisors.notify(vm, VmNotice::Save(to, (!resumes).then(|| key.clone())));
        reaches(&supervisors, vm, |it| {
            *it == Phase::Ended(VmExit::Suspended)
        })
        .await;
        supervisors.forget(vm).await.unwrap();
        assert_eq!(has_marker(&path(name)), resumes, "{name}");
    }
}
