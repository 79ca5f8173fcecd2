//! A folder that VMs share: the real virtiofsd behind walls of its own, over a volume that its host has mounted.

use api::FaultCode;
use api::folders::{Folder, VolumeKind};

use super::*;

/// The processes of a program, by their ids.
fn processes(name: &str) -> Vec<u32> {
    let all = fs::read_dir("/proc").unwrap();
    let ids = all.filter_map(|entry| entry.unwrap().file_name().to_str()?.parse().ok());
    let of = |id: &u32| {
        let comm = fs::read_to_string(format!("/proc/{id}/comm"));
        comm.is_ok_and(|comm| comm.trim() == name)
    };
    ids.filter(of).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_folder_is_served_behind_walls_to_several_vms_and_kept() {
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()) else {
        return;
    };
    if !config.virtiofsd.exists() || !Path::new("/dev/loop-control").exists() {
        return eprintln!("SKIP: no virtiofsd (`make rootfs` fetches it), or no loop devices");
    }
    let pool = FileVolumes::open_pool(&folder.path().join("data"))
        .unwrap()
        .standalone();
    let volume = VolumeId::mint();
    let wanted = VolumePlan {
        kind: VolumeKind::Folder,
        ..VolumePlan::empty(volume, 16 << 20)
    };
    let made = pool.create(wanted, watch::Sender::new(Percent(0))).await;
    made.unwrap();
    let files = pool.folder(volume).await.unwrap();
    assert_eq!(
        pool.folder(volume).await.unwrap(),
        files,
        "it is there already"
    );
    fs::write(files.join("kept"), "as it was").unwrap();
    // It has its size, whatever is written to it.
    let much = fs::write(files.join("much"), vec![1; 20 << 20]).unwrap_err();
    assert_eq!(much.kind(), std::io::ErrorKind::StorageFull);
    fs::remove_file(files.join("much")).unwrap();

    fs::write(folder.path().join("kernel"), kernel()).unwrap();
    let supervisors = Supervisors::start(config.clone()).unwrap();
    let launch = async |read_only| {
        let plan = VmPlan {
            disks: Vec::new(),
            folders: vec![Folder {
                volume,
                tag: "docs".into(),
                read_only,
            }],
            ..plan(VolumeId::mint())
        };
        let vm = plan.vm;
        let opened = OpenedVm {
            folders: vec![files.clone()],
            ..OpenedVm::bare(kernel_in(&folder.path().join("kernel")))
        };
        let before = processes("virtiofsd");
        supervisors.launch(plan, opened).await.unwrap();
        reaches(&supervisors, vm, |phase| *phase == Phase::Running).await;
        let mut new = processes("virtiofsd");
        new.retain(|id| !before.contains(id));
        assert_eq!(new.len(), 1, "{new:?}");
        (vm, new[0])
    };
    let (reader, its) = launch(true).await;
    let (writer, pid) = launch(false).await;
    for (pid, can) in [(its, "ro"), (pid, "rw")] {
        // CHOWN, DAC_OVERRIDE, DAC_READ_SEARCH, FOWNER, FSETID, SETGID, SETUID.
        for (set, has) in [
            ("CapPrm", "df"),
            ("CapEff", "df"),
            ("CapInh", "00"),
            ("CapBnd", "00"),
        ] {
            assert_eq!(status(pid, set), format!("00000000000000{has}"), "{set}");
        }
        assert_eq!(status(pid, "NoNewPrivs"), "1");
        assert_eq!(status(pid, "Seccomp"), "2");
        for kind in ["pid", "mnt", "net", "ipc", "uts"] {
            let link = |of: &str| fs::read_link(format!("/proc/{of}/ns/{kind}")).unwrap();
            assert_ne!(link(&pid.to_string()), link("self"), "{kind}");
        }
        let root = fs::read_dir(format!("/proc/{pid}/root")).unwrap();
        let mut seen: Vec<_> = root.map(|entry| entry.unwrap().file_name()).collect();
        seen.sort();
        assert_eq!(seen, ["files", "lib", "lib64", "proc"]);
        let mounts = fs::read_to_string(format!("/proc/{pid}/mounts")).unwrap();
        assert_eq!(mounts.lines().count(), 5, "{mounts}");
        let is_library = |line: &&str| line.contains(" /lib") && line.contains(" ro,nosuid,nodev");
        assert_eq!(mounts.lines().filter(is_library).count(), 2, "{mounts}");
        let its = mounts
            .lines()
            .find(|line| line.contains(" /files "))
            .unwrap();
        assert!(
            its.contains(&format!(" ext4 {can},nosuid,nodev,noexec")),
            "{its}"
        );
        // It is root, but changes nothing of the kernel's.
        let proc = mounts
            .lines()
            .find(|line| line.contains(" /proc "))
            .unwrap();
        assert!(proc.contains(" proc ro,nosuid,nodev,noexec"), "{proc}");
        // When memory runs out it goes, and not the VM.
        let goes = fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).unwrap();
        assert_eq!(goes.trim(), "1000");
        if let Some(root) = &config.cgroup_root {
            let vm = if can == "ro" { reader } else { writer };
            let group = root.join(format!("lqx/vms/{vm}"));
            let members = fs::read_to_string(group.join("cgroup.procs")).unwrap();
            assert!(members.lines().any(|member| member == pid.to_string()));
            let together = fs::read_to_string(group.join("memory.oom.group")).unwrap();
            assert_eq!(together.trim(), "0");
        }
    }
    // It grows under them.
    pool.grow(volume, 64 << 20).await.unwrap();
    fs::write(files.join("much"), vec![1; 20 << 20]).unwrap();
    // Nobody takes it away under them.
    let busy = pool.remove(volume).await.unwrap_err();
    assert_eq!(busy.code, FaultCode::VolumeInUse);

    // Its death does not hurt the VM.
    let it = rustix::process::Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
    rustix::process::kill_process(it, rustix::process::Signal::KILL).unwrap();
    while Path::new(&format!("/proc/{pid}")).exists() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let all = supervisors.list();
    assert!(all.iter().all(|vm| vm.phase == Phase::Running), "{all:?}");
    for vm in [reader, writer] {
        supervisors.kill(vm);
        reaches(&supervisors, vm, |phase| matches!(phase, Phase::Ended(_))).await;
        supervisors.forget(vm).await.unwrap();
    }
    // It is there again as soon as they have let go of it.
    let again = async {
        while pool.folder(volume).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let again = tokio::time::timeout(Duration::from_secs(60), again).await;
    again.expect("its processes end with their VMs");
    assert_eq!(fs::read_to_string(files.join("kept")).unwrap(), "as it was");
    assert_eq!(fs::metadata(files.join("much")).unwrap().len(), 20 << 20);
    pool.remove(volume).await.unwrap();
    assert!(!files.exists());
}
