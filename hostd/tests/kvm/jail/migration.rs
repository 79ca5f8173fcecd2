//! Live migration between the jailed processes of two supervisors that share storage.

use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;

use api::FaultCode;
use hostd::storage::TpmState;
use hostd::vms::cgroup::{Cgroups, Tuning};
use hostd::vms::launch::VmFolder;
use hostd::vms::{MigrationStatus, Migrator, SendOptions};

use super::*;

async fn awaits(supervisors: &Supervisors, vm: VmId, wanted: impl Fn(&MigrationStatus) -> bool) {
    let mut changed = supervisors.changed();
    loop {
        match supervisors.status(vm) {
            Some(status) if wanted(&status) => return,
            Some(MigrationStatus::Failed(fault)) => panic!("{fault:?}"),
            _ => {}
        }
        let signalled = tokio::time::timeout(Duration::from_secs(60), changed.changed());
        signalled
            .await
            .expect("the status changes in time")
            .unwrap();
    }
}

async fn remove(supervisors: &Supervisors, vm: VmId) {
    supervisors.kill(vm);
    reaches(supervisors, vm, |phase| matches!(phase, Phase::Ended(_))).await;
    assert!(
        supervisors
            .status(vm)
            .is_none_or(|status| !status.is_in_progress())
    );
    supervisors.forget(vm).await.unwrap();
}

/// Limits the VM to 0.9 CPUs, as a daemon would that has just started, and checks its threads.
fn assert_only_the_copy_is_unlimited(root: Option<&Path>, vm: VmId, is_sending: bool) {
    let Some(cgroups) = root.map(Cgroups::below) else {
        return;
    };
    let tuning = Tuning {
        cpu_limit: Some(900),
        is_sending,
        ..Tuning::initial(1)
    };
    cgroups.tune(&[(vm, tuning)].into()).unwrap();
    let read = |file: &str| fs::read_to_string(cgroups.path(vm).join(file)).unwrap();
    assert_eq!(cgroups.path(vm).join("guest").exists(), is_sending);
    if !is_sending {
        assert_eq!(read("cpu.max"), "45000 50000\n");
        return;
    }
    assert_eq!(read("cpu.max"), "max 100000\n");
    assert_eq!(read("guest/cpu.max"), "45000 50000\n");
    for (file, copies) in [("cgroup.threads", true), ("guest/cgroup.threads", false)] {
        let name = |thread: &str| fs::read_to_string(format!("/proc/{thread}/comm")).ok();
        let names: Vec<String> = read(file).lines().filter_map(name).collect();
        let is_sorted = names.iter().all(|it| it.starts_with("migration") == copies);
        assert!(is_sorted && !names.is_empty(), "{file}: {names:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_with_a_shared_disk_and_tpm_migrates_across_an_abort_and_daemon_restarts() {
    let folder = tempfile::tempdir().unwrap();
    let Some(here) = launch_config(folder.path()).filter(super::tpm::swtpm) else {
        return;
    };
    // Both processes would otherwise be in one cgroup.
    let mut there = launch_config(&folder.path().join("there")).unwrap();
    there.cgroup_root = None;
    let pool = FileVolumes::open_pool(&folder.path().join("data"))
        .unwrap()
        .standalone();
    let volume = VolumeId::mint();
    pool.create(
        VolumePlan::empty(volume, 1 << 20),
        watch::Sender::new(Percent(0)),
    )
    .await
    .unwrap();
    let kernel_path = folder.path().join("kernel");
    fs::write(&kernel_path, kernel()).unwrap();
    let lease = Some(vmm::lease::now_ms() + 600_000);
    let plan = VmPlan {
        lease_until_ms: lease,
        ..plan(volume)
    };
    let vm = plan.vm;
    let (disk, tpm) = (
        pool.open(volume, false).await.unwrap(),
        pool.tpm(vm).await.unwrap(),
    );
    let paths = [&disk, &tpm.lock]
        .map(|file| fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap());
    let key = Some(vmm::crypt::Key::generate().unwrap());
    let opened = |[disk, lock]: [fs::File; 2]| OpenedVm {
        disks: vec![OpenedDisk {
            key: key.clone(),
            ..OpenedDisk::from(disk)
        }],
        tpm: Some(TpmState {
            folder: tpm.folder.clone(),
            lock,
            key: key.clone(),
        }),
        ..OpenedVm::bare(kernel_in(&kernel_path))
    };
    let unlocked = || {
        opened(paths.each_ref().map(|path| {
            fs::File::options()
                .read(true)
                .write(true)
                .open(path)
                .unwrap()
        }))
    };
    let transfer = async |from: &Supervisors, to: &Supervisors| {
        let pairs = (0..3).map(|_| UnixStream::pair().unwrap());
        let (near, far) = pairs
            .map(|(a, b)| (OwnedFd::from(a), OwnedFd::from(b)))
            .unzip();
        let incoming = VmPlan {
            lease_until_ms: Some(0),
            ..plan.clone()
        };
        to.receive(incoming, unlocked(), far).await.unwrap();
        assert_eq!(to.status(vm), Some(MigrationStatus::Receiving));
        let options = SendOptions {
            downtime: Duration::from_millis(100),
            bytes_per_second: None,
            mirror: Vec::new(),
        };
        from.send(vm, near, options).await.unwrap();
        awaits(from, vm, |status| *status == MigrationStatus::Sent).await;
        awaits(to, vm, |status| *status == MigrationStatus::Received).await;
        assert_eq!(to.list()[0].phase, Phase::Starting);
    };
    let start = || [&here, &there].map(|config| Supervisors::start(config.clone()).unwrap());
    let resumed = |status: &MigrationStatus| matches!(status, MigrationStatus::Resumed { .. });

    let [a, b] = start();
    a.launch(plan.clone(), opened([disk, tpm.lock]))
        .await
        .unwrap();
    reaches(&a, vm, |phase| *phase == Phase::Running).await;
    let root = here.cgroup_root.as_deref();
    transfer(&a, &b).await;
    assert_only_the_copy_is_unlimited(root, vm, true);
    remove(&b, vm).await;
    a.abort(vm).await.unwrap();
    awaits(&a, vm, |status| *status == MigrationStatus::aborted()).await;

    // This migration's thread starts inside the limit. The VM is later removed while it is split.
    transfer(&a, &b).await;
    for is_sending in [true, false, true] {
        assert_only_the_copy_is_unlimited(root, vm, is_sending);
    }
    a.shutdown().await;
    b.shutdown().await;
    let [a, b] = start();
    awaits(&a, vm, |status| *status == MigrationStatus::Sent).await;
    awaits(&b, vm, |status| *status == MigrationStatus::Received).await;
    b.run(vm, lease).await.unwrap();
    awaits(&b, vm, resumed).await;
    assert_eq!(b.list()[0].phase, Phase::Running);
    let tpm_pid = VmFolder::of(&there.run, vm)
        .process()
        .unwrap()
        .tpm
        .unwrap()
        .pid;
    assert_ne!(
        status(tpm_pid, "Name"),
        "swtpm",
        "the source still has the state"
    );
    remove(&a, vm).await;

    // Sending reads the TPM's state, so the way back shows that the TPM was taken over.
    transfer(&b, &a).await;
    assert_eq!(status(tpm_pid, "Name"), "swtpm");
    a.run(vm, lease).await.unwrap();
    awaits(&a, vm, resumed).await;
    remove(&b, vm).await;
    assert_eq!(
        pool.open(volume, false).await.unwrap_err().code,
        FaultCode::VolumeInUse
    );
    a.renew(vm).await.unwrap();
    assert_eq!(a.list()[0].failure, None);
    remove(&a, vm).await;
}
