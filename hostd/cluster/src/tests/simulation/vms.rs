//! VM processes that are a generation and a deadline, kept by the code that ships: what is wanted of a host, what follows from that, and which
//! leases are extended. No VM ever runs twice, and each runs again when the trouble is over.

pub(super) mod migration;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, ImageId, PoolId, TaskId, VmId, VolumeId};
use api::images::{ImageCreate, ImageFormat, ImageKind};
use api::names::Ref;
use api::pools::{PoolCreate, PoolKind, PoolPhase};
use api::units::Mib;
use api::vms::{BootSpec, DiskSpec, VmCreate, VmExit, VmPhase};
use api::volumes::VolumeCreate;
use hostd_state::records::images::ImageCopy;
use hostd_state::{Command, Fault, Meta, Report, State, VmRecord};
use hostd_vms::leases::extended;
use hostd_vms::steps::{Step, is_incoming, plan, wanted};
use hostd_vms::{LocalVm, Phase, Saving};
use uuid::Uuid;

use super::past::{Past, short};
use crate::{Cluster, outside};

/// Each host lets go of nothing for so long by itself.
pub(super) const LEASE: Duration = Duration::from_secs(5);
pub(super) const KERNEL: ImageId = ImageId(Uuid::from_u128(1000));
const POOL: PoolId = PoolId(Uuid::from_u128(1001));
/// What the journal says when a host alone lacks a pool that its VMs need.
pub(super) const GIVES_AWAY: &str = "gives VMs away that need the pool";
/// How long a process takes to end. Its lease may be extended meanwhile.
const ENDING: Duration = Duration::from_millis(300);
/// How many there are.
const VMS: u128 = 4;

fn vm(number: u128) -> VmId {
    VmId(Uuid::from_u128(2000 + number))
}

pub(super) fn has_disk(vm: VmId) -> bool {
    vm.0.as_u128().is_multiple_of(2)
}

/// Has a host have the kernel that they boot.
pub(super) fn kernel(host: HostId) -> [Command; 2] {
    let image = Command::ImageCreate {
        image: KERNEL,
        task: TaskId(Uuid::from_u128(3000)),
        host,
        spec: ImageCreate {
            name: "kernel".parse().unwrap(),
            kind: ImageKind::Kernel,
            format: ImageFormat::Raw,
            size_bytes: 1,
            sha256: "0".repeat(64),
            host: None,
        },
    };
    let ready = Command::ImageObserved {
        image: KERNEL,
        report: Report::Ready,
        virtual_bytes: None,
    };
    [image, ready]
}

/// What makes them: direct boot and no disks of a host's own, so that each could run anywhere. Every other one has a disk in a pool, and
/// with it a place for its state. The last ones start after the first ones, if hosts know what that is.
pub(super) fn commands(host: HostId, level: u32) -> Vec<Command> {
    let task = |number| TaskId(Uuid::from_u128(3000 + number));
    let kind = PoolKind::Nfs {
        server: "nas".into(),
        export: "/vms".into(),
    };
    let pool = Command::PoolCreate {
        pool: POOL,
        task: task(100),
        spec: PoolCreate {
            name: "nas".parse().unwrap(),
            kind,
        },
    };
    let mut commands = kernel(host).to_vec();
    commands.extend([pool, has_pool(host)]);
    for number in 1..=VMS {
        let boot = BootSpec::Kernel {
            kernel: Ref::Id(KERNEL.0),
            initrd: None,
            cmdline: String::new(),
        };
        let (id, name) = (vm(number), format!("vm-{number}").parse().unwrap());
        let mut spec = VmCreate::new(name, Mib(1024), boot);
        if number > 2 && level >= 2 {
            spec.start_after = vec![Ref::Id(vm(number - 2).0)];
        }
        if has_disk(id) {
            let volume = VolumeId(id.0);
            commands.push(Command::VolumeCreate {
                volume,
                task: task(100 + number),
                host,
                spec: VolumeCreate {
                    pool: Some(Ref::Id(POOL.0)),
                    ..VolumeCreate::empty(spec.name.clone(), Mib(1))
                },
            });
            commands.push(Command::VolumeObserved {
                volume,
                report: Report::Ready,
            });
            spec.disks = vec![DiskSpec::new(Ref::Id(volume.0))];
        }
        commands.push(Command::VmCreate {
            vm: id,
            host,
            spec,
            macs: vec![],
        });
        commands.push(Command::VmStart {
            vm: id,
            task: task(number),
            from_reserve: false,
        });
    }
    commands
}

fn has_pool(host: HostId) -> Command {
    Command::PoolObserved {
        pool: POOL,
        host,
        report: Report::Ready,
    }
}

fn lacks_pool(host: HostId) -> Command {
    let away = Fault::new(FaultCode::PoolAway, "it does not answer", "wait");
    Command::PoolObserved {
        pool: POOL,
        host,
        report: Report::Failed(away),
    }
}

/// Whether all hosts serve and reach the pool, and no VM is on its way from one that did not.
pub(super) fn settled(state: &State) -> bool {
    let pool = state.pool(POOL);
    let reaches = |host| pool.is_none_or(|pool| pool.phase_on(host) == PoolPhase::Ready);
    let serve = state
        .hosts()
        .all(|host| host.maintenance.is_none() && reaches(host.id));
    let stays = |vm: &VmRecord| vm.leaving.is_none() && vm.phase == VmPhase::Running;
    serve && state.migrating_vms().next().is_none() && state.vms().all(stays)
}

#[derive(Debug, Clone, Copy)]
struct Process {
    generation: u64,
    until_ms: u64,
    /// The migration that the process is paused for, as source or destination.
    paused_for: Option<TaskId>,
    /// Its state is in the pool, and it has ended.
    saved: bool,
    /// It was told to end.
    ends: bool,
    /// It was killed, but its files wait for the pool.
    hangs: bool,
    /// An earlier daemon started it.
    is_adopted: bool,
}

/// Those of one host, as long as it has power. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Processes {
    all: Arc<Mutex<BTreeMap<VmId, Process>>>,
    /// Their host does not reach the pool: who has something there does not start, and stands if it runs.
    cut_off: Arc<AtomicBool>,
}

impl Processes {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<VmId, Process>> {
        self.all.lock().unwrap()
    }

    /// The pool goes, or comes.
    pub(super) fn cut_off(&self, cut_off: bool) {
        self.cut_off.store(cut_off, Ordering::Relaxed);
    }

    /// A new daemon finds the processes.
    pub(super) fn adopt(&self) {
        for process in self.lock().values_mut() {
            (process.is_adopted, process.ends) = (true, false);
        }
    }

    pub(super) fn has_adopted(&self) -> bool {
        self.lock().values().any(|it| it.is_adopted)
    }

    /// Live-upgrades all processes but the first `skipped`. The new ones get this deadline.
    pub(super) fn upgrade(&self, skipped: usize, until_ms: u64) {
        for process in self.lock().values_mut().skip(skipped) {
            (process.is_adopted, process.until_ms) = (false, until_ms);
        }
    }

    fn have(&self) -> Vec<LocalVm> {
        let have = |(vm, process): (&VmId, &Process)| LocalVm {
            vm: *vm,
            generation: process.generation,
            phase: match process.saved {
                true => Phase::Ended(VmExit::Suspended),
                false => Phase::Running,
            },
            age: Duration::ZERO,
            button: None,
            panicked: false,
            failure: None,
            disk_wait: None,
            hangs: None,
            plugs: BTreeMap::new(),
            saving: Saving::No,
            killed: process.hangs,
        };
        self.lock().iter().map(have).collect()
    }

    /// Has a process end, in its own time; whether that is news to it.
    fn end(&self, vm: VmId) -> bool {
        let mut processes = self.lock();
        let Some(process) = processes.get_mut(&vm).filter(|it| !it.ends) else {
            return false;
        };
        process.ends = true;
        let its = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(ENDING).await;
            while has_disk(vm) && its.cut_off.load(Ordering::Relaxed) {
                if let Some(process) = its.lock().get_mut(&vm) {
                    process.hangs = true;
                }
                tokio::time::sleep(ENDING).await;
            }
            its.lock().remove(&vm);
        });
        true
    }

    /// Whose guests run at that time of this host. Whether its daemon stands still makes no difference to them.
    fn running(&self, up_ms: u64) -> Vec<(VmId, u64)> {
        let processes = self.lock();
        let running = processes.iter().filter(|(_, it)| {
            up_ms < it.until_ms && it.paused_for.is_none() && !it.saved && !it.hangs
        });
        running.map(|(vm, it)| (*vm, it.generation)).collect()
    }

    /// Whether all that run may go on for a good while.
    pub(super) fn are_renewed(&self, up_ms: u64) -> bool {
        let soon = up_ms + LEASE.as_millis() as u64 / 2;
        let running = self.running(up_ms).len();
        self.running(soon).len() == running
    }
}

/// The part of a host's daemon that looks after its VMs. The boot is one that no other has.
pub(super) async fn keep(
    cluster: Cluster,
    host: HostId,
    boot: String,
    processes: Processes,
    past: Past,
) {
    let tell = async |command| cluster.propose(Meta::host(outside::now()), command).await;
    let booted = Command::HostBooted {
        host,
        boot_id: boot,
    };
    while tell(booted.clone()).await.is_err() {
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    let (mut news, mut lease) = (cluster.watch(), cluster.vm_lease());
    loop {
        let until_ms = *lease.borrow_and_update();
        news.mark_unchanged();
        let mut have = processes.have();
        let look = |state: &State| {
            let image = state.image(KERNEL);
            let copy = image.and_then(|image| image.copies.get(&host).cloned());
            let longer = extended(state, host, until_ms, &have);
            let pool = state.pool(POOL).map(|pool| pool.phase_on(host));
            let stuck = !state.stuck_on(host, POOL).is_empty();
            (wanted(state, host), longer, copy, pool, stuck)
        };
        let (wanted, longer, copy, pool, stuck) = cluster.read(look);
        for (vm, until_ms) in longer {
            if let Some(process) = processes.lock().get_mut(&vm) {
                process.until_ms = process.until_ms.max(until_ms);
            }
        }
        let mut told = cluster.read(|state| {
            have.retain(|process| !is_incoming(state, host, &wanted, process));
            migration::advance(state, host, until_ms, &processes, &past)
        });
        let cut_off = processes.cut_off.load(Ordering::Relaxed);
        match pool {
            None => {}
            Some(PoolPhase::Ready) if cut_off => told.push(lacks_pool(host)),
            Some(PoolPhase::Failed) if cut_off => {}
            Some(PoolPhase::Ready) => {}
            Some(_) => told.push(has_pool(host)),
        }
        // Real hosts have more patience.
        if cut_off && stuck {
            past.note(format!("{} {GIVES_AWAY}", short(host)));
            told.push(Command::PoolLost { pool: POOL, host });
        }
        if copy == Some(ImageCopy::Wanted) {
            told.push(Command::ImageCopied {
                image: KERNEL,
                host,
                report: Report::Ready,
            });
        }
        for step in plan(&wanted, &have, outside::now()) {
            match step {
                Step::Launch(vm) => {
                    let record = cluster.read(|state| state.vm(vm).cloned());
                    let record = record.filter(|vm| vm.host == host);
                    let Some(record) = record else { continue };
                    let waits = cut_off && !record.disks.is_empty();
                    if waits || cluster.read(|state| state.awaits_image(&record)) {
                        continue;
                    }
                    let process = Process {
                        generation: record.generation,
                        until_ms: if record.leased { until_ms } else { u64::MAX },
                        paused_for: None,
                        saved: false,
                        ends: false,
                        hangs: false,
                        is_adopted: false,
                    };
                    past.note(format!("{} starts {vm} as {process:?}", short(host)));
                    processes.lock().insert(vm, process);
                }
                Step::Kill(vm) | Step::Forget(vm) => {
                    if processes.end(vm) {
                        past.note(format!("{} ends {vm}", short(host)));
                    }
                }
                Step::LetGo(vm) => told.push(Command::VmLetGo { vm, host }),
                Step::Suspend(vm, generation) => {
                    past.note(format!("{} saves {vm} as {generation}", short(host)));
                    if let Some(process) = processes.lock().get_mut(&vm) {
                        process.saved = true;
                    }
                }
                Step::Report(vm, generation, report) => told.push(Command::VmObserved {
                    vm,
                    generation,
                    report,
                }),
                // Simulated processes have no devices.
                Step::ReportDevices(..) => {}
                other => past.wrong(format!("{} is to do {other:?}", short(host))),
            }
        }
        let migrates = cluster.read(|state| state.vms().any(|vm| vm.migrations.active.is_some()));
        let idle = told.is_empty() && !migrates && !processes.lock().values().any(|it| it.ends);
        for command in told {
            // What is still so is told again.
            let _ = tell(command).await;
        }
        tokio::select! {
            _ = news.changed() => {}
            _ = lease.changed() => {}
            () = tokio::time::sleep(Duration::from_millis(if idle { 1000 } else { 50 })) => {}
        }
    }
}

/// Where each VM runs now.
pub(super) type Places = BTreeMap<VmId, Vec<(HostId, u64)>>;

pub(super) fn places<'a>(hosts: impl Iterator<Item = (HostId, u64, &'a Processes)>) -> Places {
    let mut places: Places = (1..=VMS).map(|number| (vm(number), vec![])).collect();
    for (host, up_ms, processes) in hosts {
        for (vm, generation) in processes.running(up_ms) {
            places.entry(vm).or_default().push((host, generation));
        }
    }
    places
}

/// Never twice.
pub(super) fn check(places: &Places) -> Result<(), String> {
    match places.iter().find(|(_, places)| places.len() > 1) {
        Some((vm, places)) => Err(format!("{vm} runs twice: {places:?}")),
        None => Ok(()),
    }
}
