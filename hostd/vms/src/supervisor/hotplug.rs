//! Changes the devices, memory and vCPUs of a running VM, and its cgroup limits with them.

use std::io;
use std::iter;
use std::os::fd::AsFd;
use std::time::Duration;

use api::FaultCode;
use api::ids::{TaskId, VolumeId};
use api::limits::RateLimits;
use api::pci::PciAddress;
use hostd_state::Fault;
use hostd_sys::Roots;
use hostd_sys::report::chain;
use hostd_sys::tasks::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::warn;
use vmm::config::DiskConfig;
use vmm::control::{Answer, DeviceKind, Operation, Refusal, RefusalCode};

use super::dispatch::VmHandle;
use super::{Activity, Entry, PLUG_WITHIN, POLL_INTERVAL, RECONNECT, links};
use crate::agent::{self, AgentError};
use crate::cgroup::Allowance;
use crate::control::ControlError;
use crate::copies::add_disk;
use crate::refusals::plug_fault;
use crate::{PlugOrder, fault, jail, launch, pci, plan};

/// How long a guest may take to release a device. Linux first waits five seconds for a cancellation.
const GUEST_WITHIN: Duration = Duration::from_secs(30);
/// How long a guest may take to resize its memory. Linux migrates the pages that are in use.
const MEMORY_WITHIN: Duration = Duration::from_secs(60);
/// How long a guest may take to see a new vCPU, and its agent to bring that online.
const ONLINE_WITHIN: Duration = Duration::from_secs(5);

impl VmHandle {
    pub(super) fn begin_plug(&self, task: TaskId, order: PlugOrder) {
        let mut vms = self.shared.vms();
        let entry = vms
            .get_mut(&self.vm)
            .filter(|it| it.activity != Activity::Upgrading);
        let Some(entry) = entry.filter(|it| !it.plugs.contains_key(&task)) else {
            return;
        };
        entry.plugs.insert(task, None);
        let (handle, pid) = (self.clone(), entry.process.pid);
        entry.spawn(async move {
            let result = handle.plug(task, pid, order).await;
            handle.update(|entry| match result {
                Some(result) => drop(entry.plugs.insert(task, Some(result))),
                // The reconciler reads the devices, and begins again if it has to.
                None => drop(entry.plugs.remove(&task)),
            });
        });
    }

    pub(super) fn limit_disk(self, entry: &mut Entry, volume: VolumeId, limits: RateLimits) {
        let known = entry.limits.get(&volume);
        let is_sent = known.is_some_and(|known| known.is_none_or(|known| known == limits));
        if is_sent || !entry.is_at_work() || !entry.plugs.is_empty() {
            return;
        }
        entry.limits.insert(volume, None);
        let operation = Operation::LimitDisk {
            disk: plan::disk_id(volume),
            limits: plan::limits(&limits),
        };
        entry.spawn(async move {
            if let Err(error) = self.call(operation, &[], PLUG_WITHIN).await {
                let (vm, error) = (self.vm, chain(&error));
                warn!(%vm, %volume, %error, "could not apply a disk's share of the pool I/O limit");
                sleep(RECONNECT).await;
                return self.update(|entry| entry.limits.retain(|it, _| *it != volume));
            }
            self.update(|entry| {
                entry
                    .limits
                    .entry(volume)
                    .and_modify(|it| *it = Some(limits));
            });
        });
    }

    /// Raises the memory limit of the VM's cgroup.
    pub(super) fn allow(&self, wanted: Vec<Allowance>) -> Result<(), Fault> {
        let cgroups = self.shared.cgroups.as_ref();
        cgroups.map_or(Ok(()), |it| it.allow(self.vm, wanted).map_err(not_raised))
    }

    fn allow_order(&self, order: &PlugOrder) -> Result<(), Fault> {
        match (order, &self.shared.cgroups) {
            (PlugOrder::Memory { from, to }, Some(cgroups)) => cgroups
                .set_memory(self.vm, *from.max(to))
                .map_err(not_raised),
            (PlugOrder::AddDisk(disk, files) | PlugOrder::AddIncompleteDisk(disk, files, _), _) => {
                self.allow(Allowance::of_disk(disk, files).map_err(not_raised)?)
            }
            _ => Ok(()),
        }
    }

    /// Returns `None` if the result is unknown.
    async fn plug(&self, task: TaskId, pid: u32, order: PlugOrder) -> Option<Result<(), Fault>> {
        if let Err(fault) = self.allow_order(&order) {
            return Some(Err(fault));
        }
        let answer = self.send_order(pid, &order).await;
        if answer.is_ok() {
            self.adjust_cgroup(&order);
            if let PlugOrder::Vcpus(count) = order {
                // A guest without an agent brings its vCPUs online by itself.
                let _ = timeout(ONLINE_WITHIN, self.online_vcpus(count)).await;
            }
        }
        // The daemon's descriptors must not hold the device's locks any longer.
        drop(order);
        match answer {
            Ok(_) => Some(Ok(())),
            Err(ControlError::Refused(refusal)) => Some(Err(plug_fault(&refusal))),
            Err(error) => {
                let (vm, error) = (self.vm, chain(&error));
                warn!(%vm, %task, %error, "the VMM did not report the result of a device change");
                sleep(RECONNECT).await;
                None
            }
        }
    }

    async fn send_order(&self, pid: u32, order: &PlugOrder) -> Result<Answer, ControlError> {
        let millis = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let mut guest_time = Duration::ZERO;
        let vhost;
        let (operation, fds) = match order {
            PlugOrder::AddDisk(disk, files) => add_disk(disk, files, None),
            PlugOrder::AddIncompleteDisk(disk, files, map) => add_disk(disk, files, Some(map)),
            PlugOrder::AddNic(nic, tap) => {
                vhost = launch::vhost(nic)?;
                let add = Operation::AddNic(nic.config(&vec![0; tap.len()], &vec![0; vhost.len()]));
                (add, tap.iter().chain(&vhost).map(AsFd::as_fd).collect())
            }
            PlugOrder::AddPci {
                address,
                memory_mib,
            } => {
                return self.add_pci(pid, address.clone(), *memory_mib).await;
            }
            PlugOrder::Remove { kind, id, force } => {
                guest_time = GUEST_WITHIN;
                let remove = Operation::Remove {
                    kind: *kind,
                    id: id.clone(),
                    force: *force,
                    within_ms: millis(guest_time),
                };
                (remove, Vec::new())
            }
            PlugOrder::LimitDisk(disk) => {
                let DiskConfig { id, limits, .. } = disk.config(0, &[]);
                (Operation::LimitDisk { disk: id, limits }, Vec::new())
            }
            PlugOrder::LimitNic(nic) => {
                return links::update_nic(&self.folder.control(), nic).await;
            }
            PlugOrder::Memory { to, .. } => {
                guest_time = MEMORY_WITHIN;
                let (mib, within_ms) = (*to, millis(guest_time));
                (Operation::SetMemory { mib, within_ms }, Vec::new())
            }
            PlugOrder::Vcpus(count) => {
                guest_time = GUEST_WITHIN;
                (Operation::SetVcpus { count: *count }, Vec::new())
            }
        };
        self.call(operation, &fds, guest_time + PLUG_WITHIN).await
    }

    async fn add_pci(
        &self,
        pid: u32,
        address: PciAddress,
        mib: u64,
    ) -> Result<Answer, ControlError> {
        let id = address.to_string();
        let claimed = spawn_blocking(move || pci::claim(&Roots::default(), &[address])).await;
        let claimed = claimed.map_err(io::Error::other)?.map_err(|error| {
            let (code, message) = (RefusalCode::Failed, chain(&error));
            ControlError::Refused(Refusal { code, message })
        })?;
        jail::let_pin(pid, mib)?;
        let devices = claimed.devices.iter().map(AsFd::as_fd);
        let fds = Vec::from_iter(iter::once(claimed.container.as_fd()).chain(devices));
        self.call(Operation::AddPci { id }, &fds, PLUG_WITHIN).await
    }

    /// Sets the cgroup's limits after the process has carried out an order.
    fn adjust_cgroup(&self, order: &PlugOrder) {
        let (vm, Some(cgroups)) = (self.vm, &self.shared.cgroups) else {
            return;
        };
        let written = match order {
            PlugOrder::Memory { to, .. } => cgroups.set_memory(vm, *to),
            PlugOrder::Vcpus(count) => cgroups.set_vcpus(vm, *count),
            PlugOrder::Remove { kind, id, .. } if *kind == DeviceKind::Disk => {
                cgroups.release_disk(vm, id)
            }
            _ => Ok(()),
        };
        if let Err(error) = written {
            warn!(%vm, error = %chain(&error), "could not change a VM's resource limits");
        }
    }

    /// Has the guest agent bring new vCPUs online. The guest detects them after some delay.
    async fn online_vcpus(&self, count: u8) -> Result<(), AgentError> {
        loop {
            let (mut agent, _) = agent::greet(&self.folder, None).await?;
            if agent.use_vcpus().await? >= usize::from(count) {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn not_raised(error: impl std::error::Error + 'static) -> Fault {
    let next = "check the host's log, or stop the VM first";
    fault(FaultCode::MemoryLimitNotRaised, chain(&error), next)
}
