//! VMs: wanted ones and living processes.

mod scheduler;

use api::FaultCode;
use hostd_vms::steps;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use api::ids::{HostId, NetworkId, TaskId, VmId};
use api::networks::NetworkPhase;
use api::pci::PciAddress;
use api::vms::VmPhase;
use api::volumes::VolumePhase;
use hostd_state::records::encryption::KeyOwner;
use hostd_state::records::vms::changes::{Plug, PlugDevice, PlugHow};
use hostd_state::records::vms::machine::ObservedDevice;
use hostd_state::{Command, Fault, State, VmRecord, VmReport, Want};
use hostd_sys::sightings::Sightings;
use tracing::{info, warn};
use vmm::control::{Device, DeviceKind};

use self::steps::Step;
use super::disks::{self, unlocked};
use super::{Agreed, HostBackends, RoundError, checkpoints};
use crate::network::Links;
use crate::report::chain;
use crate::storage::{FirmwareFiles, Images, passes};
use crate::vms::BackendTypes;
use crate::vms::plan::{PlannedBoot, PlannedDisk, PlannedNic};
use crate::vms::{
    Launcher, OpenedBoot, OpenedVm, PlugOrder, VmNotice, VmPlan, VmRequest, fault, plan as vm_plan,
};

/// Wanted VMs and living children.
#[derive(Debug)]
pub struct VmLoop<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
    pub(super) stops: Sightings<(VmId, Want)>,
}

/// A VM to be started, with what its start depends on.
enum Start {
    Now(Box<VmPlan>),
    NotYet,
    /// The same, and its record says why.
    Waits(Fault),
    Never(Fault),
}

/// A device as its record has it.
enum PlannedDevice {
    Disk(PlannedDisk),
    Nic(PlannedNic),
    /// With the VM's memory, in MiB.
    Pci(PciAddress, u64),
}

fn gone() -> Fault {
    fault(
        FaultCode::NotPlugged,
        "the device is no longer attached to the VM",
        "no action is needed",
    )
}

/// Whether a VM can be started now.
fn start(record: &VmRecord, state: &State, networks: &[NetworkId]) -> Start {
    // Its disks are about to consist of other files.
    if record.snapshots.work.is_some() {
        return Start::NotYet;
    }
    if state.awaits_lock_revocation(record, record.host) {
        let cause = "another host is revoking this host's NFS locks";
        let next = "the VM starts within a minute";
        return Start::Waits(fault(FaultCode::VolumeLocked, cause, next));
    }
    if let Err(refused) = state.unread(record) {
        let next = "the VM starts when cloning finishes";
        return Start::Waits(fault(FaultCode::BeingCloned, refused.message, next));
    }
    if state.awaits_source_snapshot(record.id) {
        let cause = "the import is taking a snapshot of the source VM";
        return Start::Waits(fault(
            FaultCode::TakingSnapshot,
            cause,
            "the VM starts afterwards",
        ));
    }
    for nic in &record.nics {
        let failed = state
            .network(nic.network)
            .filter(|network| network.phase_on(record.host) == NetworkPhase::Failed);
        if let Some(network) = failed {
            let cause = format!("network `{}` is not up", network.name);
            return Start::Never(fault(
                FaultCode::NetworkFailed,
                cause,
                "fix the network, then start the VM again",
            ));
        }
        if !networks.contains(&nic.network) {
            return Start::NotYet;
        }
    }
    if state.awaits_image(record) || state.awaits_volume(record) {
        return state.image_wait(record).map_or(Start::NotYet, Start::Waits);
    }
    if let Some((_, copy)) = state.incomplete_volumes(record).find(|it| !it.1.has_map) {
        return match &copy.problem {
            Some(problem) => Start::Waits(fault(
                problem.code.clone(),
                problem.cause.clone(),
                &problem.next,
            )),
            None => Start::NotYet,
        };
    }
    // It was found so after the start was agreed on: its files may be there, and must not be written to.
    let mut volumes = record
        .disks
        .iter()
        .filter_map(|disk| state.volume(disk.volume));
    if let Some(fault) = volumes.clone().find_map(|it| it.named_incomplete()) {
        return Start::Never(fault);
    }
    if let Some(volume) = volumes.find(|volume| volume.phase == VolumePhase::Failed) {
        return Start::Never(fault(
            FaultCode::VolumeFailed,
            format!("volume `{}` has failed", volume.name),
            "check the volume's condition, then detach or replace the disk",
        ));
    }
    match vm_plan::plan(record, state) {
        Ok(plan) => Start::Now(Box::new(plan)),
        Err(error) => Start::Never(fault(FaultCode::Invalid, chain(&error), "update the VM")),
    }
}

impl<A: Agreed, B: BackendTypes> VmLoop<A, B> {
    async fn perform(&self, step: Step) -> Result<(), RoundError> {
        let launcher = &self.backends.launcher;
        match step {
            Step::Launch(vm) => self.launch(vm).await?,
            Step::Report(vm, generation, report) => {
                if matches!(report, VmReport::Ended(_)) {
                    // The next process needs the stored offset, and knows nothing of a crash.
                    self.store_observations(vm, generation).await?;
                    self.store_ejections(vm, generation, &report).await?;
                    let volumes = &self.backends.volumes;
                    checkpoints::keep(&self.agreed, launcher, volumes, (vm, generation)).await;
                }
                self.agreed
                    .report(Command::VmObserved {
                        vm,
                        generation,
                        report,
                    })
                    .await?;
            }
            Step::Press(vm) => launcher.notify(vm, VmNotice::PowerButton),
            Step::Kill(vm) => launcher.kill(vm),
            Step::LetGo(vm) => {
                let host = self.host;
                self.agreed.report(Command::VmLetGo { vm, host }).await?;
            }
            Step::Forget(vm) => launcher.forget(vm).await?,
            Step::Plug(vm, generation, plug) => self.plug(vm, generation, plug).await?,
            Step::Plugged(vm, generation, task, fault) => {
                self.tell_plugged(vm, generation, task, fault).await?;
                launcher.notify(vm, VmNotice::AcknowledgePlug(task));
            }
            Step::ReportDevices(vm, generation) => self.report_devices(vm, generation).await?,
            Step::Suspend(vm, generation) => self.suspend(vm, generation).await?,
            Step::NotSuspended(vm, generation, fault) => {
                self.not_suspended(vm, generation, fault).await?;
            }
            Step::Removed(vm) => {
                self.remove_states(vm).await?;
                let snapshots = self.agreed.read(|state| {
                    let taken = state.vm(vm).into_iter().flat_map(|it| &it.snapshots.taken);
                    taken.map(|it| it.number).collect::<Vec<_>>()
                });
                for number in snapshots {
                    self.backends.volumes.drop_kept(vm, number).await?;
                }
                self.backends.volumes.remove_firmware(vm).await?;
                self.backends.volumes.remove_tpm(vm).await?;
                self.backends.volumes.remove_claims(vm).await?;
                checkpoints::remove(&self.backends.volumes, vm).await?;
                self.agreed.report(Command::VmRemoved { vm }).await?;
            }
        }
        Ok(())
    }

    async fn report_devices(&self, vm: VmId, generation: u64) -> Result<(), RoundError> {
        let response = self.backends.launcher.request(vm, VmRequest::Devices);
        let devices = response.await?.devices()?;
        let devices = devices.into_iter().map(|device| ObservedDevice {
            key: device.kind.key(&device.id),
            removable: device.removable,
            port: device.port,
        });
        let observed = Command::VmObserved {
            vm,
            generation,
            report: VmReport::Devices(devices.collect()),
        };
        Ok(self.agreed.report(observed).await?)
    }

    async fn tell_plugged(
        &self,
        vm: VmId,
        generation: u64,
        task: TaskId,
        fault: Option<Fault>,
    ) -> Result<(), RoundError> {
        if let Some(fault) = &fault {
            warn!(%vm, %task, code = fault.code.as_str(), cause = fault.cause, "device hot-plug failed");
        }
        // The port is stored before the task ends, so that the device is in it at the next start.
        let has_port_to_store = |state: &State| {
            let mut plugs = state.vm(vm).into_iter().flat_map(|record| &record.plugs);
            plugs.any(|plug| plug.task == task && plug.how == PlugHow::Add)
        };
        if fault.is_none() && self.agreed.read(has_port_to_store) {
            self.report_devices(vm, generation).await?;
        }
        let told = Command::VmPlugged {
            vm,
            generation,
            task,
            fault,
        };
        Ok(self.agreed.report(told).await?)
    }

    /// Looks first: an earlier daemon may have begun it, and the process has done it meanwhile.
    async fn plug(&self, vm: VmId, generation: u64, plug: Plug) -> Result<(), RoundError> {
        let task = plug.task;
        let begin = |order: PlugOrder| VmNotice::Plug(task, Box::new(order));
        if let PlugDevice::Memory { .. } | PlugDevice::Vcpus { .. } = plug.device {
            match self.resized_plug(vm, &plug.device) {
                Ok(order) => self.backends.launcher.notify(vm, begin(order)),
                Err(fault) => {
                    self.tell_plugged(vm, generation, plug.task, Some(fault))
                        .await?;
                }
            }
            return Ok(());
        }
        if let PlugDevice::Disk(volume) = plug.device
            && plug.how == PlugHow::Add
            && disks::has_map(&self.agreed, volume) == Some(false)
        {
            // The report of the map, or of why it cannot be created, starts another round.
            let problem = self.agreed.read(|state| {
                let problem = state.volume(volume)?.on_demand.as_ref()?.problem.as_ref()?;
                Some(fault(
                    problem.code.clone(),
                    problem.cause.clone(),
                    &problem.next,
                ))
            });
            if problem.is_some() {
                self.tell_plugged(vm, generation, plug.task, problem)
                    .await?;
            }
            return Ok(());
        }
        let name = match &plug.device {
            PlugDevice::Memory { .. } | PlugDevice::Vcpus { .. } => None,
            PlugDevice::Disk(volume) => Some((DeviceKind::Disk, vm_plan::disk_id(*volume))),
            PlugDevice::Nic(mac) => {
                vm_plan::parse_mac(mac).map(|mac| (DeviceKind::Nic, vm_plan::nic_id(mac)))
            }
            PlugDevice::Pci(address) => Some((DeviceKind::Pci, address.to_string())),
        };
        let (kind, id) = name.ok_or_else(|| {
            fault(
                FaultCode::Invalid,
                "the VM's NIC has no address",
                "update the VM",
            )
        })?;
        let response = self.backends.launcher.request(vm, VmRequest::Devices);
        let devices = response.await?.devices()?;
        let is_it = |device: &&Device| device.kind == kind && device.id == id;
        let order = match (plug.how, devices.iter().find(is_it)) {
            // What is not there comes with its limits, if it comes.
            (PlugHow::Add, Some(_))
            | (PlugHow::Remove | PlugHow::TearOff | PlugHow::Limit, None) => Err(None),
            (PlugHow::Limit, Some(_)) => self.limited_plug(vm, &plug.device).await.map_err(Some),
            (PlugHow::Add, None) => self.opened_plug(vm, &plug.device).await.map_err(Some),
            (PlugHow::Remove | PlugHow::TearOff, Some(device)) if !device.removable => {
                Err(Some(fault(
                    FaultCode::NotRemovable,
                    "the device is not in a hot-plug slot and cannot be hot-removed",
                    "stop the VM first; machine types from q35-lqx-3 on can hot-remove any disk or NIC \
                     that has a PCI slot to itself",
                )))
            }
            (how @ (PlugHow::Remove | PlugHow::TearOff), Some(_)) => Ok(PlugOrder::Remove {
                kind,
                id,
                force: how == PlugHow::TearOff,
            }),
        };
        match order {
            Ok(order) => self.backends.launcher.notify(vm, begin(order)),
            Err(fault) => self.tell_plugged(vm, generation, plug.task, fault).await?,
        }
        Ok(())
    }

    /// What the record has of memory or vCPUs now. To have it said twice does no harm.
    fn resized_plug(&self, vm: VmId, device: &PlugDevice) -> Result<PlugOrder, Fault> {
        let size = |record: &VmRecord| {
            let memory = (record.memory_promised().0, record.memory.0);
            (memory, record.vcpus)
        };
        let size = self.agreed.read(|state| state.vm(vm).map(size));
        match (size, device) {
            (Some(((from, to), _)), PlugDevice::Memory { .. }) => {
                Ok(PlugOrder::Memory { from, to })
            }
            (Some((_, vcpus)), PlugDevice::Vcpus { .. }) => Ok(PlugOrder::Vcpus(vcpus)),
            (None, _) | (_, PlugDevice::Disk(_) | PlugDevice::Nic(_) | PlugDevice::Pci(_)) => {
                Err(gone())
            }
        }
    }

    /// A device of the record, with what it needs, opened.
    async fn opened_plug(&self, vm: VmId, device: &PlugDevice) -> Result<PlugOrder, Fault> {
        match self.planned_device(vm, device)? {
            PlannedDevice::Disk(disk) => {
                disks::plug_order(&self.agreed, &self.backends.volumes, vm, disk).await
            }
            PlannedDevice::Nic(nic) => {
                let tap = self
                    .backends
                    .links
                    .tap(nic.network, &nic.tap, nic.queues)
                    .await?;
                Ok(PlugOrder::AddNic(nic, tap))
            }
            PlannedDevice::Pci(address, memory_mib) => Ok(PlugOrder::AddPci {
                address,
                memory_mib,
            }),
        }
    }

    async fn limited_plug(&self, vm: VmId, device: &PlugDevice) -> Result<PlugOrder, Fault> {
        Ok(match self.planned_device(vm, device)? {
            PlannedDevice::Disk(disk) => PlugOrder::LimitDisk(disk),
            PlannedDevice::Nic(nic) => {
                // The NIC may also have moved to another network.
                let ports = self
                    .agreed
                    .read(|state| super::networks::ports(state, self.host));
                self.backends.links.update_ports(ports).await?;
                PlugOrder::LimitNic(nic)
            }
            PlannedDevice::Pci(..) => return Err(gone()),
        })
    }

    /// A device as the record has it now.
    fn planned_device(&self, vm: VmId, device: &PlugDevice) -> Result<PlannedDevice, Fault> {
        self.agreed.read(|state| {
            let record = state.vm(vm).ok_or_else(gone)?;
            match device {
                PlugDevice::Memory { .. } | PlugDevice::Vcpus { .. } => Err(gone()),
                PlugDevice::Disk(volume) => {
                    let disk = record.disks.iter().find(|disk| disk.volume == *volume);
                    let disk = record.effective_disk(disk.ok_or_else(gone)?);
                    Ok(PlannedDevice::Disk(vm_plan::planned_disk(&disk, state)))
                }
                PlugDevice::Nic(mac) => {
                    let nic = record.nics.iter().find(|nic| nic.mac == *mac);
                    let nic = record.effective_nic(nic.ok_or_else(gone)?);
                    let nic = vm_plan::planned_nic_on_network(&nic, state).map_err(|error| {
                        fault(FaultCode::Invalid, chain(&error), "update the VM")
                    })?;
                    Ok(PlannedDevice::Nic(nic))
                }
                PlugDevice::Pci(address) => {
                    let has = record.passthrough.contains(address);
                    has.then(|| PlannedDevice::Pci(address.clone(), record.memory.0))
                        .ok_or_else(gone)
                }
            }
        })
    }

    async fn launch(&self, vm: VmId) -> Result<(), RoundError> {
        let networks = self.backends.links.list().await?;
        // Before the state: then that has all that was agreed on when the lease was granted.
        let lease_until_ms = *self.agreed.lease().borrow();
        let start = self.agreed.read(|state| {
            let record = state
                .vm(vm)
                .filter(|record| record.phase == VmPhase::Starting)?;
            Some((record.generation, start(record, state, &networks)))
        });
        let (generation, failed) = match start {
            // Not wanted any more, or not yet possible: the next round decides.
            None | Some((_, Start::NotYet)) => return Ok(()),
            Some((generation, Start::Waits(fault))) => {
                return self.waits(vm, generation, fault).await;
            }
            Some((generation, Start::Never(fault))) => (generation, fault),
            Some((generation, Start::Now(mut plan))) => {
                plan.lease_until_ms = plan.lease_until_ms.map(|_| lease_until_ms);
                let opened = tokio::select! {
                    biased;
                    opened = self.open(&plan) => opened,
                    never = self.explain_takeover(vm, generation) => match never {},
                };
                let launched = match opened {
                    Ok(opened) => {
                        info!(%vm, generation, "launching a VM");
                        self.backends.launcher.launch(*plan, opened).await
                    }
                    Err(fault)
                        if passes(&fault)
                            || disks::awaits_copier(&self.agreed, vm, &fault)
                            || self.awaits_pool_reserve(vm, &fault) =>
                    {
                        let locked = fault.code == FaultCode::VolumeLocked;
                        self.waits(vm, generation, fault).await?;
                        if locked {
                            // Its last host may be cut off from all but the pool.
                            self.backends.volumes.claim(vm, generation).await?;
                        }
                        return Ok(());
                    }
                    Err(fault) => Err(fault),
                };
                match launched {
                    Ok(()) => return Ok(()),
                    Err(fault) => (generation, fault),
                }
            }
        };
        warn!(%vm, generation, code = failed.code.as_str(), cause = failed.cause, "could not start a VM");
        let report = VmReport::LaunchFailed(failed);
        Ok(self
            .agreed
            .report(Command::VmObserved {
                vm,
                generation,
                report,
            })
            .await?)
    }

    /// Reports why a failover takes a while, unless the VM already shows a reason.
    async fn explain_takeover(&self, vm: VmId, generation: u64) -> Infallible {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let is_unexplained = |vm: &VmRecord| {
            vm.condition.is_none() && vm.failover.as_ref().is_some_and(|it| it.up_at.is_none())
        };
        if self
            .agreed
            .read(|state| state.vm(vm).is_some_and(is_unexplained))
        {
            let cause = "this host is taking over the VM's disks from its former host";
            let why = fault(
                FaultCode::PoolConnecting,
                cause,
                "the VM starts automatically",
            );
            // The start does not depend on this report.
            let _ = self.waits(vm, generation, why).await;
        }
        std::future::pending().await
    }

    /// Whether a failover has met a full replicated pool, in which the leader will make room.
    fn awaits_pool_reserve(&self, vm: VmId, fault: &Fault) -> bool {
        let may_use = |state: &State| {
            state
                .vm(vm)
                .is_some_and(|it| state.may_use_pool_reserve(it))
        };
        fault.code == FaultCode::NoSpace && self.agreed.read(may_use)
    }

    /// What it needs is away, or still locked by a host that was lost: it is tried again, and its record says why.
    async fn waits(&self, vm: VmId, generation: u64, why: Fault) -> Result<(), RoundError> {
        let told = self.agreed.read(|state| {
            let told = state.vm(vm).and_then(|record| record.condition.as_ref());
            told.is_some_and(|told| (&told.code, &told.cause) == (&why.code, &why.cause))
        });
        if told {
            return Ok(());
        }
        info!(%vm, generation, code = why.code.as_str(), cause = why.cause, "a VM is waiting for its storage");
        let report = VmReport::Waits(why);
        Ok(self
            .agreed
            .report(Command::VmObserved {
                vm,
                generation,
                report,
            })
            .await?)
    }

    /// Opens all that a VM needs, in the order in which it is likely to fail.
    async fn open(&self, plan: &VmPlan) -> Result<OpenedVm, Fault> {
        let backends = &self.backends;
        let firmware =
            |secure_boot| unlocked(move || backends.volumes.firmware(plan.vm, secure_boot));
        let disks = disks::open_together(&self.agreed, &backends.volumes, &plan.disks).await?;
        let presence_maps = disks::presence_maps(&self.agreed, &backends.volumes, plan).await?;
        let opened = open_images_and_taps(backends, plan, firmware).await?;
        let tpm = match plan.room.tpm {
            true => Some(unlocked(|| backends.volumes.tpm(plan.vm)).await?),
            false => None,
        };
        let mut folders = Vec::new();
        for folder in &plan.folders {
            folders.push(unlocked(|| backends.volumes.folder(folder.volume)).await?);
        }
        let mut state = None;
        if let Some(generation) = plan.on_disk {
            state = unlocked(|| backends.volumes.open_state(plan.vm, generation)).await?;
            if state.is_none() {
                // Its host went down before it was told that the VM ran again.
                warn!(vm = %plan.vm, generation, "the VM's saved state was already used; cold-booting instead");
            }
        }
        let saved_key = match state {
            Some(_) => backends.volumes.key(KeyOwner::Vm(plan.vm))?,
            None => None,
        };
        let opened = OpenedVm {
            disks,
            state,
            saved_key,
            tpm,
            folders,
            presence_maps,
            ..opened
        };
        checkpoints::take(&self.agreed, &backends.volumes, plan, opened).await
    }
}

/// Opens a VM's boot files, CD images and taps, which are the same for a start and a migration.
pub(super) async fn open_images_and_taps<F>(
    backends: &HostBackends<impl BackendTypes>,
    plan: &VmPlan,
    firmware: impl FnOnce(bool) -> F,
) -> Result<OpenedVm, Fault>
where
    F: Future<Output = Result<FirmwareFiles, Fault>>,
{
    let boot = match &plan.boot {
        PlannedBoot::Kernel { kernel, initrd } => OpenedBoot::Kernel {
            kernel: backends.images.open(*kernel).await?,
            initrd: match initrd {
                Some(initrd) => Some(backends.images.open(*initrd).await?),
                None => None,
            },
        },
        PlannedBoot::Firmware { secure_boot, .. } => {
            OpenedBoot::Firmware(firmware(*secure_boot).await?)
        }
        PlannedBoot::Bios { .. } => OpenedBoot::Bios,
    };
    let mut taps = Vec::new();
    for nic in &plan.nics {
        taps.push(
            backends
                .links
                .tap(nic.network, &nic.tap, nic.queues)
                .await?,
        );
    }
    let mut discs = Vec::new();
    for disc in &plan.cdroms {
        discs.push(match disc {
            Some(image) => Some(backends.images.open(*image).await?),
            None => None,
        });
    }
    Ok(OpenedVm {
        taps,
        discs,
        ..OpenedVm::bare(boot)
    })
}
