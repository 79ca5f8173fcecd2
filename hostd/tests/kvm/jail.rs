//! A VM process on real KVM, seen from outside: its walls, its limits, its life across a restart of the daemon.
//! Needs root and `/dev/kvm`.

mod backing;
mod checkpoints;
mod convert;
mod crash;
mod encryption;
mod folder;
mod lease;
mod link;
mod migration;
mod reader;
mod renewal;
mod tpm;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::common::launch_config;
use api::FaultCode;
use api::ids::{ImageId, TaskId, VmId, VolumeId};
use api::images::ImageFormat;
use api::units::Percent;
use api::vms::VmExit;
use hostd::network::Leases;
use hostd::storage::convert::{Found, Job};
use hostd::storage::convert_process::ConvertProcess;
use hostd::storage::file::FileVolumes;
use hostd::storage::images::FileImages;
use hostd::storage::{Images, Overlay, Source, VolumePlan};
use hostd::vms::VmProcesses;
use hostd::vms::launch::UID_FIRST;
use hostd::vms::plan::{Headroom, Linked, PlannedBoot, PlannedDisk, disk_id};
use hostd::vms::{
    Launcher, NewOverlay, OpenedBoot, OpenedDisk, OpenedVm, Phase, PlugOrder, Supervisors,
    VmNotice, VmPlan, VmRequest,
};
use hostd_state::Fault;
use hostd_state::records::volumes::ImagePart;
use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use vmm::control::{Device, DeviceKind};
use vmm::disk::content::ImageFormat as Packed;

/// Prints `OK` on COM1 and halts for ever.
fn kernel() -> Vec<u8> {
    kernel_with([0xf4, 0xeb, 0xfd]) // hlt; jmp to the hlt
}

/// An ELF kernel with a PVH entry (Xen's PHYS32_ENTRY note): prints `OK` on COM1 and goes on like this.
fn kernel_with(end: [u8; 3]) -> Vec<u8> {
    const ENTRY: u64 = 0x10_0000;
    let code = [
        0xba, 0xf8, 0x03, 0, 0, // mov edx, 0x3f8
        0xb0, b'O', 0xee, // mov al, 'O'; out dx, al
        0xb0, b'K', 0xee, //
        0xb0, b'\n', 0xee, //
        end[0], end[1], end[2],
    ];
    let mut note = Vec::new();
    for word in [4_u32, 8, 18] {
        note.extend(word.to_le_bytes());
    }
    note.extend(b"Xen\0");
    note.extend(ENTRY.to_le_bytes());
    let (note_at, code_at) = (64 + 2 * 56, 0x1000);

    let mut elf = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec();
    elf.extend(2_u16.to_le_bytes());
    elf.extend(62_u16.to_le_bytes());
    elf.extend(1_u32.to_le_bytes());
    for word in [ENTRY, 64, 0] {
        elf.extend(word.to_le_bytes());
    }
    elf.extend(0_u32.to_le_bytes());
    for half in [64_u16, 56, 2, 0, 0, 0] {
        elf.extend(half.to_le_bytes());
    }
    let mut header = |kind: u32, at: u64, address: u64, length: u64, align: u64| {
        elf.extend(kind.to_le_bytes());
        elf.extend(7_u32.to_le_bytes());
        for word in [at, address, address, length, length, align] {
            elf.extend(word.to_le_bytes());
        }
    };
    header(1, code_at, ENTRY, code.len() as u64, 0x1000);
    header(4, note_at, 0, note.len() as u64, 4);
    elf.extend(note);
    elf.resize(usize::try_from(code_at).unwrap(), 0);
    elf.extend(code);
    elf
}

fn plan(volume: VolumeId) -> VmPlan {
    VmPlan {
        vm: VmId::mint(),
        generation: 3,
        name: "jailed".into(),
        memory_mib: 32,
        vcpus: 1,
        boot: PlannedBoot::Kernel {
            kernel: ImageId::mint(),
            initrd: None,
        },
        cmdline: "x".into(),
        disks: vec![PlannedDisk {
            volume,
            read_only: false,
            limits: api::limits::RateLimits {
                bytes_per_second: Some(1 << 30),
                ..Default::default()
            },
            bus: Default::default(),
            linked: None,
            files: vec![0],
            overlay_bytes: None,
            scsi_address: None,
            queues: None,
            on_error: Default::default(),
            physical_sector_size: None,
            identity: Default::default(),
        }],
        nics: Vec::new(),
        uuid: [0; 16],
        cdroms: vec![],
        seeds: Vec::new(),
        display: false,
        gpu: true,
        cpu: vmm::config::CpuModel::Host,
        on_panic: vmm::config::OnPanic::Tell,
        hyperv: false,
        room: Headroom {
            vcpus_max: 2,
            ..Headroom::default()
        },
        on_disk: None,
        reverts: 0,
        lease_until_ms: None,
        passthrough: Vec::new(),
        folders: Vec::new(),
        backing: Default::default(),
        pci_slots: Default::default(),
        platform: Default::default(),
    }
}

fn kernel_in(file: &Path) -> OpenedBoot {
    OpenedBoot::Kernel {
        kernel: fs::File::open(file).unwrap(),
        initrd: None,
    }
}

async fn reaches(supervisors: &Supervisors, vm: VmId, wanted: impl Fn(&Phase) -> bool) -> Phase {
    let mut changed = supervisors.changed();
    let waiting = async {
        loop {
            let have = supervisors.list().into_iter().find(|have| have.vm == vm);
            let phase = have.expect("the VM is listed").phase;
            if wanted(&phase) {
                return phase;
            }
            assert!(!matches!(phase, Phase::Ended(_)), "it ended: {phase:?}");
            changed.changed().await.unwrap();
        }
    };
    tokio::time::timeout(Duration::from_secs(60), waiting)
        .await
        .expect("the phase comes in time")
}

/// Has a device plugged, and waits for what comes of it.
async fn plugged(supervisors: &Supervisors, vm: VmId, order: PlugOrder) -> Result<(), Fault> {
    let task = TaskId::mint();
    let mut changed = supervisors.changed();
    supervisors.notify(vm, VmNotice::Plug(task, Box::new(order)));
    loop {
        let list = supervisors.list();
        let have = list.iter().find(|have| have.vm == vm).unwrap();
        if let Some(Some(outcome)) = have.plugs.get(&task) {
            let outcome = outcome.clone();
            supervisors.notify(vm, VmNotice::AcknowledgePlug(task));
            return outcome;
        }
        tokio::time::timeout(Duration::from_secs(60), changed.changed())
            .await
            .expect("told in time")
            .unwrap();
    }
}

/// A field of `/proc/PID/status`.
fn status(pid: u32, field: &str) -> String {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(&format!("{field}:")));
    line.unwrap_or_else(|| panic!("no {field}"))
        .trim()
        .to_owned()
}

/// What the files a process holds are named by the kernel. One that is closed while they are listed is left out.
fn held_by(pid: impl std::fmt::Display) -> Vec<String> {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    files
        .filter_map(|file| match fs::read_link(file.unwrap().path()) {
            Ok(target) => Some(target.to_string_lossy().into_owned()),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => None,
            Err(e) => panic!("{e}"),
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_process_is_walled_in_outlives_its_daemon_and_ends_when_told() {
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()) else {
        return;
    };
    let pool = FileVolumes::open_pool(&folder.path().join("data"))
        .unwrap()
        .standalone();
    let volume = VolumeId::mint();
    let wanted = VolumePlan::empty(volume, 1 << 20);
    pool.create(wanted, watch::Sender::new(Percent(0)))
        .await
        .unwrap();
    fs::write(folder.path().join("kernel"), kernel()).unwrap();

    let plan = plan(volume);
    let vm = plan.vm;
    let supervisors = Supervisors::start(config.clone()).unwrap();
    let opened = OpenedVm {
        disks: vec![pool.open(volume, false).await.unwrap().into()],
        ..OpenedVm::bare(kernel_in(&folder.path().join("kernel")))
    };
    supervisors.launch(plan, opened).await.unwrap();
    reaches(&supervisors, vm, |phase| *phase == Phase::Running).await;
    let pid = supervisors.pid(vm).unwrap();

    // Its disk grows under it, once its volume has.
    let early = supervisors
        .request(vm, VmRequest::GrowDisk(volume, 2 << 20))
        .await
        .unwrap_err();
    assert_eq!(early.code, FaultCode::DiskNotGrown);
    pool.grow(volume, 2 << 20).await.unwrap();
    supervisors
        .request(vm, VmRequest::GrowDisk(volume, 2 << 20))
        .await
        .unwrap();
    assert!(
        supervisors
            .request(vm, VmRequest::GrowDisk(VolumeId::mint(), 2 << 20))
            .await
            .is_err()
    );
    // A VM without a process has nobody to tell.
    supervisors
        .request(VmId::mint(), VmRequest::GrowDisk(volume, 2 << 20))
        .await
        .unwrap();

    // Who it is and what it may.
    let uid = UID_FIRST.to_string();
    assert!(
        status(pid, "Uid").split_whitespace().all(|id| id == uid),
        "{}",
        status(pid, "Uid")
    );
    assert!(status(pid, "Gid").split_whitespace().all(|id| id == uid));
    assert_eq!(status(pid, "Groups"), "");
    for set in ["CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"] {
        assert_eq!(status(pid, set), "0000000000000000", "{set}");
    }
    assert_eq!(status(pid, "NoNewPrivs"), "1");
    let mut threads = Vec::new();
    for task in fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
        let task = task.unwrap().path();
        let status = fs::read_to_string(task.join("status")).unwrap();
        assert!(
            status.contains("Seccomp:\t2"),
            "a thread without a filter: {status}"
        );
        threads.push(fs::read_to_string(task.join("comm")).unwrap());
    }
    for kind in ["vcpu0", "disk-"] {
        assert!(
            threads.iter().any(|name| name.starts_with(kind)),
            "no {kind} in {threads:?}"
        );
    }
    // What it sees.
    for kind in ["pid", "mnt", "net", "ipc", "uts"] {
        let link = |of: &str| fs::read_link(format!("/proc/{of}/ns/{kind}")).unwrap();
        assert_ne!(link(&pid.to_string()), link("self"), "{kind}");
    }
    assert_eq!(
        fs::read_dir(format!("/proc/{pid}/root")).unwrap().count(),
        0,
        "its root is empty"
    );
    assert_eq!(status(pid, "NSpid").split_whitespace().last(), Some("1"));
    let mounts = fs::read_to_string(format!("/proc/{pid}/mounts")).unwrap();
    let mounts: Vec<&str> = mounts.lines().collect();
    assert_eq!(mounts.len(), 1, "{mounts:?}");
    assert!(
        mounts[0].contains(" / tmpfs ro,nosuid,nodev,noexec"),
        "{mounts:?}"
    );
    // What it holds: what it was given, and nothing of the daemon's. The kernel names files without symbolic links.
    let top = folder.path().canonicalize().unwrap();
    for target in held_by(pid) {
        let own = [
            "anon_inode:",
            "socket:",
            "/memfd:",
            "/dev/null",
            "/dev/kvm",
            "pipe:",
        ];
        let given = [top.join("kernel"), top.join("vms"), top.join("data")];
        let fine = own.iter().any(|kind| target.starts_with(kind))
            || given
                .iter()
                .any(|path| Path::new(&target).starts_with(path));
        assert!(fine, "it holds {target}");
    }
    // What it may take.
    if let Some(root) = &config.cgroup_root {
        let group = root.join(format!("lqx/vms/{vm}"));
        // A thread of the kernel, which KVM makes for each machine, may be in it too.
        let members = fs::read_to_string(group.join("cgroup.procs")).unwrap();
        assert!(
            members.lines().any(|member| member == pid.to_string()),
            "{members}"
        );
        let memory = ((32 + 96) << 20).to_string();
        for (file, value) in [
            ("memory.max", memory.as_str()),
            ("pids.max", "1026"),
            // They would not count against its memory.
            ("hugetlb.2MB.max", "0"),
            ("hugetlb.2MB.rsvd.max", "0"),
        ] {
            assert_eq!(fs::read_to_string(group.join(file)).unwrap().trim(), value);
        }
    }

    // Its console has what was said since power-on.
    let processes = supervisors.processes(Leases::default());
    let mut serial = processes.connect(vm).await.unwrap();
    let mut said = [0; 3];
    tokio::time::timeout(Duration::from_secs(60), serial.read_exact(&mut said))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(&said, b"OK\n");
    assert!(
        processes.counters(vm).await["vcpu0_io_exits_total"] >= 3,
        "one exit for each byte it printed"
    );

    // The host can report its CPU, and load balancing can measure the VM.
    let roots = hostd::host::Roots::default();
    let cpu = hostd::host::cpu::report(&roots).unwrap().profile;
    assert!(cpu.tsc_khz > 0 && cpu.physical_bits >= 36, "{cpu:?}");
    if config.cgroup_root == Some(roots.sys.join("fs/cgroup")) {
        let host = hostd::host::meter::read(&roots).unwrap();
        let used = host.vms[&vm];
        println!("measured: {host:?}");
        assert!((1..=host.cpu_us).contains(&used.cpu_us), "{host:?}");
        assert!(used.memory < host.memory, "{host:?}");
    }

    // A disk comes while it runs, and one that was there from the beginning stays.
    let late = VolumeId::mint();
    let wanted = VolumePlan::empty(late, 1 << 20);
    pool.create(wanted, watch::Sender::new(Percent(0)))
        .await
        .unwrap();
    let disk = PlannedDisk {
        volume: late,
        limits: Default::default(),
        bus: api::vms::DiskBus::Nvme,
        ..self::plan(late).disks.remove(0)
    };
    let file = pool.open(late, false).await.unwrap();
    let order = PlugOrder::AddDisk(disk, file.into());
    assert_eq!(plugged(&supervisors, vm, order).await, Ok(()));
    supervisors
        .request(vm, VmRequest::GrowDisk(late, 1 << 20))
        .await
        .unwrap();
    // So does a processor, and with it a larger share of the host's; a third does not.
    for (count, done) in [(2, true), (3, false)] {
        let order = PlugOrder::Vcpus(count);
        assert_eq!(plugged(&supervisors, vm, order).await.is_ok(), done);
    }
    if let Some(root) = &config.cgroup_root {
        let weight = root.join(format!("lqx/vms/{vm}/cpu.weight"));
        assert_eq!(fs::read_to_string(weight).unwrap().trim(), "200");
    }
    let remove = |volume, force| PlugOrder::Remove {
        kind: DeviceKind::Disk,
        id: disk_id(volume),
        force,
    };
    let stays = plugged(&supervisors, vm, remove(volume, true)).await;
    assert_eq!(stays.unwrap_err().code, FaultCode::NotRemovable);

    // Both kinds of disk go on in other files, while the guest hardly stands.
    let overlays = [(volume, 4), (late, 5)].map(|(volume, number)| Overlay { volume, number });
    let mut new = Vec::new();
    for (overlay, size) in overlays.into_iter().zip([2 << 20, 1 << 20]) {
        pool.create_overlay(overlay, 0, size, true).await.unwrap();
        let file = pool.open_overlay(overlay, false).await.unwrap();
        new.push(NewOverlay { overlay, file });
    }
    let how = hostd_vms::Capture {
        pause: false,
        freeze: true,
    };
    let snapshot = VmRequest::Snapshot(new, how, Box::pin(async { Ok(()) }));
    let taken = supervisors.request(vm, snapshot).await.unwrap();
    assert_eq!(taken.quiesced(), Ok(false));
    let devices = supervisors
        .request(vm, VmRequest::Devices)
        .await
        .unwrap()
        .devices()
        .unwrap();
    for overlay in overlays {
        let id = disk_id(overlay.volume);
        let device = devices.iter().find(|device| device.id == id).unwrap();
        assert_eq!(device.overlay, overlay.number);
        let busy = pool.remove_overlay(overlay).await.unwrap_err();
        assert_eq!(busy.code, FaultCode::VolumeInUse);
    }
    reaches(&supervisors, vm, |phase| *phase == Phase::Running).await;

    // So does one that holds only what differs from its image, and gets its size from the process.
    let image = ImageId::mint();
    let store = folder.path().join("data/images");
    fs::write(store.join(image.to_string()), vec![0xb5; 1 << 20]).unwrap();
    let clone = VolumeId::mint();
    let wanted = VolumePlan {
        kind: Default::default(),
        volume: clone,
        size_bytes: 1 << 20,
        from: Some(Source {
            image,
            format: ImageFormat::Raw,
            part: None,
            linked: Some(1 << 20),
        }),
    };
    pool.create(wanted, watch::Sender::new(Percent(0)))
        .await
        .unwrap();
    let linked = Linked {
        image,
        size_bytes: 3 << 20,
    };
    let disk = PlannedDisk {
        volume: clone,
        limits: Default::default(),
        linked: Some(linked),
        ..self::plan(clone).disks.remove(0)
    };
    let opened = OpenedDisk {
        volume: pool.open(clone, false).await.unwrap(),
        below: vec![pool.open_base_of(clone, image).await.unwrap()],
        key: None,
    };
    let order = PlugOrder::AddDisk(disk, opened);
    assert_eq!(plugged(&supervisors, vm, order).await, Ok(()));
    let header = fs::read(folder.path().join(format!("data/volumes/{clone}.qcow2"))).unwrap();
    assert_eq!(header[24..32], (3_u64 << 20).to_be_bytes());
    supervisors
        .request(vm, VmRequest::GrowDisk(clone, 8 << 40))
        .await
        .unwrap();
    let busy = pool.remove_base(image).await.unwrap_err();
    assert_eq!(busy.code, FaultCode::VolumeInUse);
    let gone = plugged(&supervisors, vm, remove(clone, true)).await;
    assert_eq!(gone, Ok(()));
    pool.remove_base(image).await.unwrap();
    assert!(pool.open_base_of(clone, image).await.is_err());

    // Nobody else writes to its volume, also when the daemon is gone.
    supervisors.shutdown().await;
    drop(supervisors);
    assert_eq!(
        pool.open(volume, false).await.unwrap_err().code,
        FaultCode::VolumeInUse
    );

    // The next daemon adopts it.
    let heir = Supervisors::start(config.clone()).unwrap();
    assert_eq!(heir.list()[0].generation, 3);
    reaches(&heir, vm, |phase| *phase == Phase::Running).await;
    assert_eq!(heir.pid(vm), Some(pid));
    assert_eq!(
        heir.forget(vm).await.unwrap_err().code,
        FaultCode::StillRunning
    );
    // With the disk that came meanwhile, which can go again.
    let devices = heir
        .request(vm, VmRequest::Devices)
        .await
        .unwrap()
        .devices()
        .unwrap();
    let removable = |device: &&Device| device.removable;
    let came: Vec<_> = devices
        .iter()
        .filter(removable)
        .map(|device| &device.id)
        .collect();
    assert_eq!(came, [&disk_id(late)]);
    assert_eq!(
        pool.open(late, false).await.unwrap_err().code,
        FaultCode::VolumeInUse
    );
    assert_eq!(plugged(&heir, vm, remove(late, true)).await, Ok(()));
    drop(pool.open(late, false).await.unwrap());
    heir.kill(vm);
    let ended = reaches(&heir, vm, |phase| matches!(phase, Phase::Ended(_))).await;
    assert_eq!(ended, Phase::Ended(VmExit::Stopped));
    heir.forget(vm).await.unwrap();
    assert!(heir.list().is_empty());
    assert!(!config.run.join(vm.to_string()).exists());
    // An ended process has let go of its volume, its io_uring included.
    pool.open(volume, false).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_ended_badly_is_told_honestly() {
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()) else {
        return;
    };
    fs::write(folder.path().join("kernel"), kernel()).unwrap();
    fs::write(folder.path().join("garbage"), b"no kernel at all").unwrap();
    let supervisors = Supervisors::start(config.clone()).unwrap();
    let launch = async |kernel: &str| {
        let plan = VmPlan {
            disks: Vec::new(),
            ..plan(VolumeId::mint())
        };
        let vm = plan.vm;
        let opened = OpenedVm::bare(kernel_in(&folder.path().join(kernel)));
        supervisors.launch(plan, opened).await.unwrap();
        vm
    };

    // Two at once have different ids.
    let (first, second) = (launch("kernel").await, launch("kernel").await);
    for vm in [first, second] {
        reaches(&supervisors, vm, |phase| *phase == Phase::Running).await;
    }
    let uids = [first, second].map(|vm| status(supervisors.pid(vm).unwrap(), "Uid"));
    assert_ne!(uids[0], uids[1]);

    // Killed from outside: said so, and the other one does not notice.
    let pid = i32::try_from(supervisors.pid(first).unwrap()).unwrap();
    let pid = rustix::process::Pid::from_raw(pid).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    let ended = reaches(&supervisors, first, |phase| {
        matches!(phase, Phase::Ended(_))
    })
    .await;
    let Phase::Ended(VmExit::ProcessDied { status }) = ended else {
        panic!("{ended:?}")
    };
    assert!(status.starts_with("killed by signal 9"), "{status}");
    assert!(
        supervisors
            .list()
            .iter()
            .any(|have| have.vm == second && have.phase == Phase::Running)
    );

    // A kernel that is none.
    let third = launch("garbage").await;
    let ended = reaches(&supervisors, third, |phase| {
        matches!(phase, Phase::Ended(_))
    })
    .await;
    assert!(
        matches!(ended, Phase::Ended(VmExit::VmmError { .. })),
        "{ended:?}"
    );

    // One that ends while no daemon watches.
    let pid = supervisors.pid(second).unwrap();
    supervisors.shutdown().await;
    drop(supervisors);
    let pid = rustix::process::Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
    let pidfd = rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    let id = rustix::process::WaitId::PidFd(std::os::fd::AsFd::as_fd(&pidfd));
    rustix::process::waitid(id, rustix::process::WaitIdOptions::EXITED).unwrap();
    let heir = Supervisors::start(config).unwrap();
    for have in heir.list() {
        assert!(matches!(have.phase, Phase::Ended(_)), "{have:?}");
        heir.forget(have.vm).await.unwrap();
    }
    assert!(heir.list().is_empty());
}

/// Stock OVMF, as the image has it and as Debian's package puts it in the same place.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn firmware_runs_inside_the_walls_and_its_variables_stay() {
    if let Ok(reason) = std::env::var("LQX_TEST_NO_FIRMWARE") {
        eprintln!("SKIP: {reason}");
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()) else {
        return;
    };
    let pool = FileVolumes::open_pool(&folder.path().join("data"))
        .unwrap()
        .standalone();
    let plan = VmPlan {
        boot: PlannedBoot::Firmware {
            enroll_certificates: false,
            code: hostd::vms::plan::UefiCode::Stock,
            order: vec![],
            secure_boot: false,
        },
        memory_mib: 128,
        disks: Vec::new(),
        ..plan(VolumeId::mint())
    };
    let vm = plan.vm;
    let files = match pool.firmware(vm, false).await {
        Err(fault) if fault.code == FaultCode::NoFirmware => {
            eprintln!("SKIP: {}", fault.cause);
            return;
        }
        files => files.unwrap(),
    };
    let variables = folder.path().join(format!("data/firmware/{vm}.vars"));
    let fresh = fs::read(&variables).unwrap();
    let supervisors = Supervisors::start(config).unwrap();
    let opened = OpenedVm::bare(OpenedBoot::Firmware(files));
    supervisors.launch(plan, opened).await.unwrap();
    reaches(&supervisors, vm, |phase| *phase == Phase::Running).await;

    let processes = supervisors.processes(Leases::default());
    let mut serial = processes.connect(vm).await.unwrap();
    let until_its_shell = async {
        let mut said = Vec::new();
        while !String::from_utf8_lossy(&said).contains("UEFI Interactive Shell") {
            let more = serial.read_buf(&mut said).await.unwrap();
            assert!(more > 0, "it ended: {}", String::from_utf8_lossy(&said));
        }
    };
    tokio::time::timeout(Duration::from_secs(120), until_its_shell)
        .await
        .expect("the firmware comes to its shell");
    let counters = processes.counters(vm).await;
    assert!(counters["flash_syncs_total"] > 0);
    assert_eq!(counters["flash_volume_errors_total"], 0);
    assert_eq!(
        pool.firmware(vm, false).await.unwrap_err().code,
        FaultCode::VolumeInUse,
        "nobody else writes them"
    );

    supervisors.kill(vm);
    reaches(&supervisors, vm, |phase| matches!(phase, Phase::Ended(_))).await;
    pool.firmware(vm, false).await.unwrap();
    assert_ne!(fs::read(&variables).unwrap(), fresh);
    pool.remove_firmware(vm).await.unwrap();
    assert!(!variables.exists());
}
