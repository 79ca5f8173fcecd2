//! Reconcilers over a bare state, real storage and fake VMs: they converge and are idempotent.

mod clone;
mod firmware;
mod hangs;
mod incidents;
mod leases;
mod leaving;
mod moves;
mod on_demand;
mod order;
mod passes;
mod pci;
mod pools;
mod rtc;
mod rush;
mod snapshots;
mod storage;
mod suspended;

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use self::storage::{Storage, in_use, skip_second};
use crate::common::{Alone, host, name};
use api::FaultCode;
use api::ids::{HostId, ImageId, NetworkId, TaskId, VmId, VolumeId};
use api::images::{ImageCreate, ImageFormat, ImageKind};
use api::names::Ref;
use api::networks::{NetworkCreate, NetworkKind, NetworkPhase};
use api::tasks::TaskPhase;
use api::units::{Mib, Millis};
use api::vms::{
    BootSpec, CdromSpec, DiskSpec, NicSpec, OnCrash, VmCreate, VmExit, VmPhase, VmUpdate,
};
use api::volumes::{Cloning, VolumeCreate, VolumePhase, VolumeUpdate};
use hostd::fake::{self, FakeBackends};
use hostd::reconcile::{Agreed, once};
use hostd::storage::{Images, Stored};
use hostd::vms::{Launcher, LocalVm, Phase, VmRequest};
use hostd_state::records::vms::changes::VmChange;
use hostd_state::{Command, Fault, State};

/// How long a test waits on a running clock.
const PATIENCE: Duration = Duration::from_secs(60);

struct World {
    agreed: Alone,
    hands: Arc<FakeBackends>,
    host: HostId,
    kernel: ImageId,
    network: NetworkId,
    volume: VolumeId,
    vm: VmId,
    storage: Storage,
}

impl World {
    /// A host with a kernel image, and records of a network, a volume and a VM on both; nothing is made yet.
    fn new() -> Self {
        Self::with(OnCrash::Stay)
    }

    fn with(on_crash: OnCrash) -> Self {
        let agreed = Alone::default();
        let host = host(&agreed);
        let (kernel, network, volume, vm) = (
            ImageId::mint(),
            NetworkId::mint(),
            VolumeId::mint(),
            VmId::mint(),
        );
        let spec = ImageCreate {
            name: name("kernel"),
            kind: ImageKind::Kernel,
            format: ImageFormat::Raw,
            size_bytes: 7,
            sha256: "0".repeat(64),
            host: None,
        };
        agreed.apply(Command::ImageCreate {
            image: kernel,
            task: TaskId::mint(),
            host,
            spec,
        });
        let kind = NetworkKind::Isolated {
            subnet: "10.77.0.0/24".into(),
            dhcp: true,
        };
        let spec = NetworkCreate {
            name: name("lan"),
            kind,
            options: api::networks::NetworkOptions::default(),
        };
        agreed.apply(Command::NetworkCreate {
            network,
            task: TaskId::mint(),
            spec,
        });
        let spec = VolumeCreate::empty(name("root"), Mib(64));
        agreed.apply(Command::VolumeCreate {
            volume,
            task: TaskId::mint(),
            host,
            spec,
        });
        let storage = Storage::new();
        let hands = storage.backends(&agreed, host);
        hands.images.store(kernel, 7);
        let world = Self {
            agreed,
            hands,
            host,
            kernel,
            network,
            volume,
            vm,
            storage,
        };
        world.vm_create(on_crash);
        world
    }

    fn vm_create(&self, on_crash: OnCrash) {
        // The kernel has to be ready before a VM may name it.
        self.agreed.apply(Command::ImageObserved {
            image: self.kernel,
            report: hostd_state::Report::Ready,
            virtual_bytes: None,
        });
        let boot = BootSpec::Kernel {
            kernel: Ref::Id(self.kernel.0),
            initrd: None,
            cmdline: "console=ttyS0".into(),
        };
        let spec = VmCreate {
            disks: vec![DiskSpec::new(Ref::Id(self.volume.0))],
            nics: vec![NicSpec::new(Ref::Id(self.network.0))],
            on_crash,
            memory_max: Some(Mib(512)),
            vcpus_max: Some(4),
            ..VmCreate::new(name("web"), Mib(128), boot)
        };
        let macs = vec!["02:00:00:00:00:01".into()];
        self.agreed.apply(Command::VmCreate {
            vm: self.vm,
            host: self.host,
            spec,
            macs,
        });
    }

    /// Rounds until nothing changes any more.
    async fn settle(&self) {
        let mut before = self.everything();
        for _ in 0..20 {
            once(&self.agreed, self.host, &self.hands).await.unwrap();
            let now = self.everything();
            if now == before {
                return;
            }
            before = now;
        }
        panic!("does not settle: {before:?}");
    }

    /// All that agreement and the world hold, but for how long ago a button was pressed.
    fn everything(&self) -> (u64, Vec<LocalVm>, usize, u64, Vec<String>, u64) {
        let mut vms = self.hands.launcher.list();
        vms.iter_mut()
            .for_each(|vm| vm.button = vm.button.map(|_| std::time::Duration::ZERO));
        let networks = self.hands.links.networks().len();
        (
            self.agreed.read(State::revision),
            vms,
            networks,
            self.hands.links.made(),
            self.files("volumes"),
            self.hands.launcher.launches(),
        )
    }

    fn start(&self) -> TaskId {
        self.agreed
            .apply(Command::VmStart {
                vm: self.vm,
                task: TaskId::mint(),
                from_reserve: false,
            })
            .task
            .unwrap()
    }

    fn phase(&self) -> VmPhase {
        self.agreed.read(|state| state.vm(self.vm).unwrap().phase)
    }

    fn task(&self, task: TaskId) -> TaskPhase {
        self.agreed
            .read(|state| state.task(task).unwrap().phase.clone())
    }

    fn process(&self) -> Option<(u64, Phase)> {
        let have = self.hands.launcher.list();
        have.into_iter()
            .find(|have| have.vm == self.vm)
            .map(|have| (have.generation, have.phase))
    }
}

#[tokio::test]
async fn a_start_goes_all_the_way_and_a_second_round_does_nothing() {
    let world = World::new();
    world.settle().await;
    assert_eq!(
        world.agreed.read(|s| s.volume(world.volume).unwrap().phase),
        VolumePhase::Ready
    );
    assert_eq!(
        world
            .agreed
            .read(|s| s.network(world.network).unwrap().phase),
        NetworkPhase::Ready
    );
    assert_eq!(world.process(), None);

    let task = world.start();
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Running);
    assert_eq!(world.process(), Some((1, Phase::Running)));
    assert_eq!(world.task(task), TaskPhase::Succeeded);
    let guests = world.hands.links.networks()[0].guests.clone();
    assert_eq!(guests.len(), 1);
    assert_eq!(
        (guests[0].mac, guests[0].name.as_str()),
        ([2, 0, 0, 0, 0, 1], "web")
    );

    let before = world.everything();
    once(&world.agreed, world.host, &world.hands).await.unwrap();
    assert_eq!(world.everything(), before);
    assert_eq!(world.hands.launcher.launches(), 1);
}

#[tokio::test]
async fn what_linked_clones_read_is_there_as_long_as_one_of_them() {
    let world = World::new();
    world.settle().await;
    let image = ImageId::mint();
    let spec = ImageCreate {
        name: name("debian"),
        kind: ImageKind::Disk,
        format: ImageFormat::Raw,
        size_bytes: 9,
        sha256: "0".repeat(64),
        host: None,
    };
    world.agreed.apply(Command::ImageCreate {
        image,
        task: TaskId::mint(),
        host: world.host,
        spec,
    });
    world.hands.images.store(image, 9);
    fs::write(world.path(None, &format!("images/{image}")), [1; 9]).unwrap();
    world.settle().await;
    let volumes = [("one", VolumeId::mint()), ("other", VolumeId::mint())];
    for (text, volume) in volumes {
        let spec = VolumeCreate {
            from_image: Some(Ref::Id(image.0)),
            cloning: Cloning::Linked,
            ..VolumeCreate::empty(name(text), Mib(16))
        };
        world.agreed.apply(Command::VolumeCreate {
            volume,
            task: TaskId::mint(),
            host: world.host,
            spec,
        });
        world.settle().await;
        let record = world.agreed.read(|s| s.volume(volume).cloned()).unwrap();
        assert_eq!(record.phase, VolumePhase::Ready);
    }
    let base = world.path(None, &format!("bases/{image}.raw"));
    assert!(base.exists());
    for (left, (_, volume)) in [(true, volumes[0]), (false, volumes[1])] {
        let task = TaskId::mint();
        world.agreed.apply(Command::VolumeDelete { volume, task });
        world.settle().await;
        assert!(world.agreed.read(|s| s.volume(volume).is_none()));
        assert_eq!(base.exists(), left);
    }
}

/// What an earlier daemon may have left.
#[derive(Debug, Clone, Copy)]
enum Left {
    Nothing,
    Process(Over),
    Older(Over),
    Unknown(Over),
}

#[derive(Debug, Clone, Copy)]
enum Over {
    No,
    Yes,
}

/// What is wanted by now.
#[derive(Debug, Clone, Copy)]
enum Asked {
    Nothing,
    Stop,
    Kill,
    Reboot,
    Delete,
}

#[tokio::test]
async fn they_converge_from_any_start() {
    let over = [Over::No, Over::Yes];
    let left: Vec<Left> = [Left::Nothing]
        .into_iter()
        .chain(over.map(Left::Process))
        .chain(over.map(Left::Older))
        .chain(over.map(Left::Unknown))
        .collect();
    for started in [false, true] {
        for left in &left {
            for asked in [
                Asked::Nothing,
                Asked::Stop,
                Asked::Kill,
                Asked::Reboot,
                Asked::Delete,
            ] {
                converges(started, *left, asked).await;
            }
        }
    }
}

async fn converges(started: bool, left: Left, asked: Asked) {
    let case = format!("started {started}, left {left:?}, asked {asked:?}");
    let mut world = World::new();
    world.settle().await;
    if started {
        world.start();
        world.settle().await;
    }
    // Another daemon's hands: what ours did is forgotten, what is left is put there.
    let hands = world.storage.backends(&world.agreed, world.host);
    hands.images.store(world.kernel, 7);
    let generation = world
        .agreed
        .read(|state| state.vm(world.vm).unwrap().generation);
    let leftover = match left {
        Left::Nothing => None,
        Left::Process(over) => Some((world.vm, generation, over)),
        Left::Older(over) => Some((world.vm, generation.saturating_sub(1), over)),
        Left::Unknown(over) => Some((VmId::mint(), 3, over)),
    };
    if let Some((vm, generation, over)) = leftover {
        let phase = match over {
            Over::No => Phase::Running,
            Over::Yes => Phase::Ended(VmExit::TripleFault),
        };
        hands.launcher.place(vm, generation, phase);
    }
    // This also closes the files of the former process.
    world.hands = hands;

    let (vm, task) = (world.vm, TaskId::mint());
    let deadline = Millis(Millis::now().0 + 3_600_000);
    let up = world.agreed.read(|state| state.vm(vm).unwrap().is_up());
    match (asked, up) {
        (Asked::Stop, true) => drop(world.agreed.apply(Command::VmStop { vm, task, deadline })),
        (Asked::Kill, true) => drop(world.agreed.apply(Command::VmKill { vm, task })),
        (Asked::Reboot, true) => drop(world.agreed.apply(Command::VmReboot { vm, task, deadline })),
        (Asked::Delete, false) => drop(world.agreed.apply(Command::VmDelete { vm, task })),
        _ => {}
    }
    world.settle().await;

    let record = world.agreed.read(|state| state.vm(vm).cloned());
    let have = world.hands.launcher.list();
    let expected: Vec<(VmId, u64)> = match &record {
        Some(record) if record.is_up() => vec![(record.id, record.generation)],
        _ => Vec::new(),
    };
    let got: Vec<(VmId, u64)> = have.iter().map(|have| (have.vm, have.generation)).collect();
    assert_eq!(got, expected, "{case}");
    assert!(
        have.iter().all(|have| have.phase == Phase::Running),
        "{case}: {have:?}"
    );
    match (asked, up) {
        (Asked::Delete, false) => assert_eq!(record, None, "{case}"),
        (Asked::Stop | Asked::Kill, true) => {
            assert_eq!(record.unwrap().phase, VmPhase::Stopped, "{case}");
        }
        (Asked::Reboot, true) => {
            let record = record.unwrap();
            assert_eq!(
                (record.phase, record.generation),
                (VmPhase::Running, 2),
                "{case}"
            );
        }
        _ => {
            let phase = record.unwrap().phase;
            let survived = matches!(left, Left::Process(Over::No));
            let expected = match (up, survived) {
                (false, _) => VmPhase::Stopped,
                (true, true) => VmPhase::Running,
                // A process that is not there crashed, and it shall stay down then.
                (true, false) => VmPhase::Failed,
            };
            assert_eq!(phase, expected, "{case}");
        }
    }
    let before = world.everything();
    once(&world.agreed, world.host, &world.hands).await.unwrap();
    assert_eq!(world.everything(), before, "{case}: twice is not once");
}

#[tokio::test]
async fn what_the_guest_does_is_reported_and_cleared_away() {
    let world = World::with(OnCrash::Restart);
    world.settle().await;
    world.start();
    world.settle().await;

    world
        .hands
        .launcher
        .becomes(world.vm, Phase::Ended(VmExit::GuestReset));
    world.settle().await;
    assert_eq!(
        world.process(),
        Some((2, Phase::Running)),
        "a reset starts it anew"
    );

    world
        .hands
        .launcher
        .becomes(world.vm, Phase::Ended(VmExit::TripleFault));
    world.settle().await;
    assert_eq!(
        world.process(),
        Some((3, Phase::Running)),
        "a crash too, as it was asked for"
    );

    world
        .hands
        .launcher
        .becomes(world.vm, Phase::Ended(VmExit::GuestPowerOff));
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Stopped);
    assert_eq!(world.process(), None);
}

#[tokio::test]
async fn a_launch_that_fails_is_told_with_its_reason_and_not_repeated() {
    let world = World::new();
    world.settle().await;
    let no_kvm = Fault::new(FaultCode::NoKvm, "there is no /dev/kvm", "n");
    world.hands.launcher.fail(Some(no_kvm));
    let task = world.start();
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Failed);
    let condition = world
        .agreed
        .read(|state| state.vm(world.vm).unwrap().condition.clone())
        .unwrap();
    assert_eq!(
        (condition.code.as_str(), condition.cause.as_str()),
        ("no_kvm", "there is no /dev/kvm")
    );
    assert!(matches!(world.task(task), TaskPhase::Failed { .. }));
    world.hands.launcher.fail(None);
    world.start();
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Running);
}

#[tokio::test]
async fn a_deaf_guest_is_ended_when_its_time_is_over() {
    let world = World::new();
    world.settle().await;
    world.start();
    world.settle().await;
    world.hands.launcher.deaf(true);
    let (vm, task) = (world.vm, TaskId::mint());
    let deadline = Millis(Millis::now().0 + 500);
    world.agreed.apply(Command::VmStop { vm, task, deadline });
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Stopping);
    assert_eq!(world.process(), Some((1, Phase::Running)));
    // A running reconciler counts the time from when it sees the request.
    let reconcilers = world.spawn();
    let mut changes = world.agreed.watch();
    let stopped = changes.wait_for(|_| world.phase() == VmPhase::Stopped);
    tokio::time::timeout(Duration::from_secs(30), stopped)
        .await
        .unwrap()
        .unwrap();
    reconcilers.shutdown().await;
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Stopped);
    assert_eq!(world.process(), None);
    let exit = world
        .agreed
        .read(|state| state.vm(vm).unwrap().last_exit.clone());
    assert_eq!(exit, Some(VmExit::Stopped));
}

#[tokio::test]
async fn a_full_pool_and_a_missing_cable_are_told_and_a_cable_is_found_again() {
    let world = World::new();
    let fault = |code: FaultCode| Fault::new(code, "cause", "next");
    world.set_full(true);
    world.hands.links.fail(Some(fault(FaultCode::NetworkError)));
    world.settle().await;
    let volume = world
        .agreed
        .read(|state| state.volume(world.volume).cloned())
        .unwrap();
    assert_eq!(
        (volume.phase, volume.condition.unwrap().code),
        (VolumePhase::Failed, FaultCode::NoSpace)
    );
    let network = || {
        world
            .agreed
            .read(|state| state.network(world.network).unwrap().phase)
    };
    assert_eq!(network(), NetworkPhase::Failed);
    world.hands.links.fail(None);
    world.settle().await;
    assert_eq!(network(), NetworkPhase::Ready);
}

#[tokio::test]
async fn what_is_deleted_is_gone_from_the_world_and_then_from_the_state() {
    let world = World::new();
    world.settle().await;
    let task = TaskId::mint;
    world.agreed.apply(Command::VmDelete {
        vm: world.vm,
        task: task(),
    });
    world.settle().await;
    world.agreed.apply(Command::VolumeDelete {
        volume: world.volume,
        task: task(),
    });
    world.agreed.apply(Command::NetworkDelete {
        network: world.network,
        task: task(),
    });
    world.agreed.apply(Command::ImageDelete {
        image: world.kernel,
        task: task(),
    });
    world.settle().await;
    assert_eq!(world.hands.volumes.list().await.unwrap(), []);
    assert_eq!(
        world.hands.images.list().await.unwrap(),
        [] as [Stored<ImageId>; 0]
    );
    assert!(world.hands.links.networks().is_empty());
    world.agreed.read(|state| {
        assert!(state.vm(world.vm).is_none());
        assert!(state.volume(world.volume).is_none());
        assert!(state.network(world.network).is_none());
        assert!(state.image(world.kernel).is_none());
    });
}

#[tokio::test]
async fn a_disc_is_put_into_a_vm_that_runs_and_taken_out() {
    let world = World::new();
    world.settle().await;
    let update = VmUpdate {
        cdroms: Some(vec![CdromSpec::default(); 2]),
        ..VmUpdate::default()
    };
    world.agreed.apply(Command::VmUpdate {
        vm: world.vm,
        update,
        macs: vec![],
    });
    let iso = ImageId::mint();
    world.agreed.apply(Command::ImageCreate {
        image: iso,
        task: TaskId::mint(),
        host: world.host,
        spec: ImageCreate {
            name: name("installer"),
            kind: ImageKind::Iso,
            format: ImageFormat::Raw,
            size_bytes: 7,
            sha256: "0f".repeat(32),
            host: None,
        },
    });
    world.hands.images.store(iso, 7);
    world.agreed.apply(Command::ImageObserved {
        image: iso,
        report: hostd_state::Report::Ready,
        virtual_bytes: None,
    });
    world.start();
    world.settle().await;
    let media = || world.hands.launcher.inspect(world.vm).media;
    assert_eq!(media(), Some(vec![None, None]));
    for image in [Some(iso), None] {
        let spec = CdromSpec {
            image: image.map(|image| Ref::Id(image.0)),
        };
        world.agreed.apply(Command::VmMediumSet {
            vm: world.vm,
            drive: 1,
            spec,
        });
        world.settle().await;
        assert_eq!(media(), Some(vec![None, image]));
    }

    // A disc that the guest ejects stays out when the guest reboots.
    let (vm, image) = (world.vm, Some(Ref::Id(iso.0)));
    let (drive, spec) = (1, CdromSpec { image });
    world.agreed.apply(Command::VmMediumSet { vm, drive, spec });
    world.settle().await;
    let launcher = &world.hands.launcher;
    launcher.eject(vm, drive);
    launcher.becomes(vm, hostd_vms::Phase::Ended(api::vms::VmExit::GuestReset));
    world.settle().await;
    assert_eq!(media(), Some(vec![None, None]));
}

#[tokio::test]
async fn devices_come_and_go_while_a_vm_runs() {
    let world = World::new();
    world.settle().await;
    world.start();
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Running);
    let launcher = &world.hands.launcher;
    let change = |change| {
        let (vm, task) = (world.vm, TaskId::mint());
        world.agreed.apply(Command::VmPlug { vm, task, change });
        task
    };
    let nic = |mac: &str| VmChange::AddNic {
        spec: NicSpec::new(Ref::Id(world.network.0)),
        mac: mac.to_owned(),
    };
    let macs = || {
        let macs = |state: &State| {
            let vm = state.vm(world.vm).unwrap();
            vm.nics
                .iter()
                .map(|nic| nic.mac.clone())
                .collect::<Vec<_>>()
        };
        world.agreed.read(macs)
    };
    let code = |task| match world.task(task) {
        TaskPhase::Failed { error } => serde_json::to_value(&error).unwrap()["code"].to_string(),
        other => panic!("{other:?}"),
    };
    let (cold, late) = ("02:00:00:00:00:01", "02:00:00:00:00:02");

    let task = change(nic(late));
    assert_eq!(world.task(task), TaskPhase::Running);
    world.settle().await;
    assert_eq!(world.task(task), TaskPhase::Succeeded);
    assert_eq!(macs(), [cold, late]);
    let devices = launcher
        .request(world.vm, VmRequest::Devices)
        .await
        .unwrap()
        .devices()
        .unwrap();
    let removable: Vec<_> = devices.iter().map(|device| device.removable).collect();
    assert_eq!(removable, [false, false, true]);

    // What was there from the beginning stays, and is in the record as before.
    let force = false;
    let volume = Ref::Id(world.volume.0);
    let task = change(VmChange::RemoveDisk { volume, force });
    world.settle().await;
    assert!(
        matches!(world.task(task), TaskPhase::Failed { .. }),
        "{}",
        code(task)
    );
    let disks = |state: &State| state.vm(world.vm).unwrap().disks.len();
    assert_eq!(world.agreed.read(disks), 1);

    // Memory and processors come too.
    for size in [VmChange::Memory(Mib(512)), VmChange::Vcpus(3)] {
        let task = change(size);
        world.settle().await;
        assert_eq!(world.task(task), TaskPhase::Succeeded);
    }
    assert_eq!(launcher.size(world.vm), Some((512, 3)));

    // What does not get in is not in the record; what does not get out still is.
    launcher.fail(Some(Fault::new(FaultCode::GuestSilent, "no", "again")));
    let add = change(nic("02:00:00:00:00:03"));
    let mac = late.to_owned();
    let remove = change(VmChange::RemoveNic { mac, force });
    world.settle().await;
    for task in [add, remove] {
        assert!(matches!(world.task(task), TaskPhase::Failed { .. }));
    }
    assert_eq!(macs(), [cold, late]);

    // Other limits are in the record, whatever its process makes of them, and no device comes or goes.
    let limits = api::limits::RateLimits {
        bytes_per_second: Some(1000),
        ..Default::default()
    };
    let volume = || Ref::Id(world.volume.0);
    let (disk, mac) = (volume(), late.to_owned());
    let silent = change(VmChange::LimitDisk {
        volume: disk,
        limits,
    });
    world.settle().await;
    assert!(matches!(world.task(silent), TaskPhase::Failed { .. }));
    let of_disk = |state: &State| state.vm(world.vm).unwrap().disks[0].limits;
    assert_eq!(world.agreed.read(of_disk), limits);
    launcher.fail(None);
    let transmit = limits;
    let limits_of_nic = api::limits::NicLimits {
        transmit,
        ..Default::default()
    };
    let told = [
        change(VmChange::LimitDisk {
            volume: volume(),
            limits,
        }),
        change(VmChange::LimitNic {
            mac,
            limits: limits_of_nic,
        }),
    ];
    world.settle().await;
    for task in told {
        assert_eq!(world.task(task), TaskPhase::Succeeded);
    }
    assert_eq!(macs(), [cold, late]);
    let rates: Vec<_> = launcher.limited(world.vm);
    let rates: Vec<_> = rates
        .iter()
        .map(|(_, limits)| limits.bytes_per_second)
        .collect();
    assert_eq!(rates, [Some(1000), Some(1000)]);

    // A removal that still waits when the process ends is done with it.
    let mac = late.to_owned();
    let task = change(VmChange::RemoveNic { mac, force });
    launcher.becomes(world.vm, Phase::Ended(VmExit::GuestReset));
    world.settle().await;
    assert_eq!(world.task(task), TaskPhase::Succeeded);
    assert_eq!(world.phase(), VmPhase::Running);
    assert_eq!(macs(), [cold]);
    assert_eq!(
        launcher
            .request(world.vm, VmRequest::Devices)
            .await
            .unwrap()
            .devices()
            .unwrap()
            .len(),
        2
    );
}

#[tokio::test]
async fn a_volume_grows_first_on_disk_then_for_its_vms_then_in_the_record() {
    let world = World::new();
    world.settle().await;
    let grow = |size| {
        let update = VolumeUpdate {
            revision: None,
            size: Mib(size),
            name: None,
            accept_incomplete: false,
        };
        let task = TaskId::mint();
        world.agreed.apply(Command::VolumeGrow {
            volume: world.volume,
            task,
            update,
        });
        task
    };
    let size = || {
        let view = |state: &State| state.volume(world.volume).unwrap().size;
        world.agreed.read(view).0
    };
    let path = world.volume_path(None, world.volume);
    let there = || path.metadata().unwrap().len() >> 20;
    // Nobody has it open.
    let task = grow(65);
    world.settle().await;
    assert_eq!(world.task(task), TaskPhase::Succeeded);
    assert_eq!((size(), there()), (65, 65));
    assert_eq!(world.hands.launcher.grown(), []);

    // Its VM is just being started and may have looked already: it is told once it can be.
    world.start();
    let launcher = &world.hands.launcher;
    launcher.place(world.vm, 1, Phase::Starting);
    let task = grow(66);
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Starting);
    assert_eq!(world.task(task), TaskPhase::Running);
    assert_eq!((size(), there()), (65, 66));
    launcher.becomes(world.vm, Phase::Running);
    world.settle().await;
    assert_eq!(world.task(task), TaskPhase::Succeeded);
    assert_eq!((size(), there()), (66, 66));
    assert_eq!(launcher.grown(), [(world.vm, world.volume, 66 << 20)]);

    // What its process refuses is told, and asked again it is done again.
    let fault = |code: FaultCode| Fault::new(code, "no", "again");
    launcher.fail(Some(fault(FaultCode::DiskNotGrown)));
    let task = grow(67);
    world.settle().await;
    assert!(matches!(world.task(task), TaskPhase::Failed { .. }));
    assert_eq!((size(), there()), (66, 67));
    launcher.fail(None);
    let task = grow(67);
    world.settle().await;
    assert_eq!(world.task(task), TaskPhase::Succeeded);
    assert_eq!((size(), there()), (67, 67));
    world.set_full(true);
    let task = grow(68);
    world.settle().await;
    assert!(matches!(world.task(task), TaskPhase::Failed { .. }));
    assert_eq!((size(), there()), (67, 67));
}

#[tokio::test]
async fn a_lost_volume_is_told_once() {
    let world = World::new();
    world.settle().await;
    fs::remove_file(world.volume_path(None, world.volume)).unwrap();
    world.settle().await;
    let volume = world
        .agreed
        .read(|state| state.volume(world.volume).cloned())
        .unwrap();
    assert_eq!(
        (volume.phase, volume.condition.unwrap().code),
        (VolumePhase::Failed, FaultCode::VolumeLost)
    );
}
