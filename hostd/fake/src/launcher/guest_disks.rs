//! The disks of a simulated VM, on the VMM's real disk layer. They are opened on first use, and
//! closed whenever the VM's files change, which fails an open point in time.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::{fmt, io};

use api::FaultCode;
use api::ids::{VmId, VolumeId};
use api::vms::VmExit;
use hostd_state::Fault;
use hostd_vms::copies::copy_id;
use hostd_vms::plan::disk_id;
use hostd_vms::{OpenedDisk, Phase, PlannedDisk, PointInTimeOrder, fault};
use vmm::config::OnDiskError;
use vmm::crypt::Key;
use vmm::disk::chain::Chain;
use vmm::disk::checkpoints::{ClosedLogs, SavedLogs};
use vmm::disk::moving::DiskMove;
use vmm::disk::on_demand::{self, PresenceMap, Progress};
use vmm::disk::point_in_time::Server;
use vmm::disk::qcow2::Format;
use vmm::disk::{Access, DiskBackend, extents, flush};
use vmm::pause::PauseConditions;

use super::{FakeLauncher, Process, Table};
use crate::lock;

mod moves;

/// The device's side of a disk.
type Device = Arc<Mutex<Box<dyn DiskBackend>>>;

/// The registries of disks and copies, and the devices.
type OpenDisks = (PauseConditions, BTreeMap<VolumeId, Device>);

#[derive(Default)]
pub(super) struct GuestDisks {
    plans: BTreeMap<VolumeId, PlannedDisk>,
    /// The logs while the disks are closed.
    logs: SavedLogs,
    open: Option<OpenDisks>,
    /// The mirror of a move that changes the key, and the new key.
    rekey: Option<(DiskMove, Option<Key>)>,
}

impl fmt::Debug for GuestDisks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.plans.fmt(f)
    }
}

impl GuestDisks {
    pub(super) fn new(plans: &[PlannedDisk], logs: SavedLogs) -> Self {
        Self {
            plans: plans.iter().map(|it| (it.volume, it.clone())).collect(),
            logs,
            open: None,
            rekey: None,
        }
    }

    pub(super) fn close(&mut self) {
        if let Some((PauseConditions { disks, .. }, _devices)) = self.open.take() {
            disks.end_point_in_time("the simulated VM's files have changed");
            self.logs = disks.save_logs();
        }
    }

    pub(super) fn grow(&mut self, volume: VolumeId, size_bytes: u64) -> io::Result<()> {
        if let Some(linked) = self
            .plans
            .get_mut(&volume)
            .and_then(|it| it.linked.as_mut())
        {
            linked.size_bytes = size_bytes;
        }
        match self.open.as_mut().and_then(|it| it.1.get_mut(&volume)) {
            Some(device) => lock(device).resize(size_bytes).map(drop),
            None => Ok(()),
        }
    }
}

/// The last file is raw, and all others are qcow2.
fn chain(plan: &PlannedDisk, files: &OpenedDisk, is_copied: bool) -> io::Result<Chain> {
    let format = |depth| match depth == files.below.len() {
        true => Format::Raw,
        false => Format::Qcow2,
    };
    let mut backing = Vec::new();
    for (index, file) in files.below.iter().enumerate() {
        backing.push((file.try_clone()?.into(), format(index + 1)));
    }
    Ok(Chain {
        top: (files.volume.try_clone()?.into(), format(0)),
        backing,
        access: match plan.read_only && !is_copied {
            true => Access::ReadOnly,
            false => Access::ReadWrite,
        },
        key: files.key.clone(),
    })
}

impl Process {
    pub(super) fn add_disk(&mut self, plan: PlannedDisk, files: OpenedDisk) {
        self.guest_disks.close();
        if let Some(opened) = &mut self.opened {
            opened.disks.push(files);
            self.volumes.push(plan.volume);
            self.guest_disks.plans.insert(plan.volume, plan);
        }
    }

    pub(super) fn add_presence_map(&mut self, volume: VolumeId, map: &File) {
        if let Some(opened) = &mut self.opened {
            let map = map.try_clone().expect("a descriptor is free");
            opened.presence_maps.insert(volume, map);
        }
    }

    pub(super) fn remove_disk(&mut self, id: &str) {
        let index = self.volumes.iter().position(|it| disk_id(*it) == id);
        if let (Some(index), Some(opened)) = (index, &mut self.opened) {
            self.guest_disks.close();
            self.guest_disks.logs.remove(id);
            opened.presence_maps.remove(&self.volumes[index]);
            self.guest_disks.plans.remove(&self.volumes.remove(index));
            opened.disks.remove(index);
        }
    }

    fn open_disks(&mut self) -> io::Result<&mut OpenDisks> {
        let state = &mut self.guest_disks;
        if let Some(open) = state.open.take() {
            return Ok(state.open.insert(open));
        }
        let (machine, mut devices) = (PauseConditions::new(None)?, BTreeMap::new());
        let files = self.opened.iter().flat_map(|it| &it.disks);
        for (volume, files) in self.volumes.iter().zip(files) {
            let plan = state.plans.get(volume).ok_or(io::ErrorKind::NotFound)?;
            // An overlay is as large as the volume's first file, which grows without the VM.
            let size = match (plan.linked, files.below.last()) {
                (Some(linked), _) => linked.size_bytes,
                (None, Some(first)) => first.metadata()?.len(),
                (None, None) => 0,
            };
            let id = disk_id(*volume);
            let map = (self.opened.as_ref()).and_then(|it| it.presence_maps.get(volume));
            let chain = chain(plan, files, map.is_some())?;
            let device = (machine.disks).open(&id, chain, size, None, &machine.lease);
            let mut device = device.map_err(io::Error::other)?;
            if let Some(map) = map {
                let map = PresenceMap::open(map.try_clone()?, copy_id(*volume));
                let map = map.map_err(io::Error::other)?;
                let bound = on_demand::bind(&id, device, map, &machine, OnDiskError::Report);
                device = bound.map_err(io::Error::other)?;
            }
            devices.insert(*volume, Arc::new(Mutex::new(device)));
        }
        machine.disks.restore_logs(&state.logs);
        Ok(state.open.insert((machine, devices)))
    }

    pub(super) fn close_logs(&mut self) -> Option<ClosedLogs> {
        let is_clean = match &self.phase {
            Phase::Ended(exit) => {
                !matches!(exit, VmExit::ProcessDied { .. } | VmExit::VmmError { .. })
            }
            Phase::Starting | Phase::Running | Phase::Paused => return None,
        };
        self.guest_disks.close();
        if !is_clean || self.guest_disks.logs.is_empty() {
            return None;
        }
        let logs = self.open_disks().ok()?.0.disks.close_logs();
        self.guest_disks.close();
        Some(logs)
    }
}

impl Table {
    fn running(&mut self, vm: VmId) -> io::Result<&mut Process> {
        let process = self.vms.get_mut(&vm);
        let process = process.filter(|it| matches!(it.phase, Phase::Running | Phase::Paused));
        process.ok_or_else(|| io::Error::other("the VM is not running"))
    }
}

impl FakeLauncher {
    /// The IDs of a process's disks and of its NICs.
    pub fn device_ids(&self, vm: VmId) -> Option<(Vec<VolumeId>, Vec<String>)> {
        let table = lock(&self.shared.table);
        let process = table.vms.get(&vm)?;
        let disks = process.guest_disks.plans.keys().copied().collect();
        Some((disks, process.links.keys().cloned().collect()))
    }

    /// Writes whole sectors as the VM's guest.
    pub fn write(&self, vm: VmId, volume: VolumeId, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.as_guest(vm, volume, |disk| extents::write(disk, offset, bytes))
    }

    /// Zeroes whole sectors as the VM's guest.
    pub fn write_zeroes(
        &self,
        vm: VmId,
        volume: VolumeId,
        offset: u64,
        len: u64,
    ) -> io::Result<()> {
        self.as_guest(vm, volume, |disk| extents::zero(disk, offset, len))
    }

    /// Discards whole sectors as the VM's guest.
    pub fn discard(&self, vm: VmId, volume: VolumeId, offset: u64, len: u64) -> io::Result<()> {
        self.as_guest(vm, volume, |disk| extents::discard(disk, offset, len))
    }

    /// Reads whole sectors as the VM's guest.
    pub fn read(&self, vm: VmId, volume: VolumeId, offset: u64, to: &mut [u8]) -> io::Result<()> {
        self.as_guest(vm, volume, |disk| extents::read(disk, offset, to))
    }

    /// Frees the descriptors of a VM's disk layer, which a real VM has in its own process.
    pub fn close_disks(&self, vm: VmId) {
        if let Some(process) = lock(&self.shared.table).vms.get_mut(&vm) {
            process.guest_disks.close();
        }
    }

    fn as_guest(
        &self,
        vm: VmId,
        volume: VolumeId,
        request: impl FnOnce(&mut dyn DiskBackend) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut table = lock(&self.shared.table);
        let (machine, devices) = table.running(vm)?.open_disks()?;
        let device = Arc::clone(devices.get(&volume).ok_or(io::ErrorKind::NotFound)?);
        let copy = machine.copies.get(copy_id(volume));
        // A request may wait for the source, which the daemon attaches through the table.
        let _table = (copy.is_none_or(|it| it.progress().is_complete)).then_some(table);
        let mut disk = lock(&device);
        request(disk.as_mut()).and_then(|()| flush(disk.as_mut()))
    }

    /// The disks are opened here at the latest, which starts their copies.
    pub(super) fn read_copies(&self, vm: VmId) -> Result<Vec<Progress>, Fault> {
        let progress = self.with_running(vm, |it| Ok(it.open_disks()?.0.copies.progress()));
        progress.map_err(|error| fault(FaultCode::VmSilent, error.to_string(), "wait"))
    }

    pub(super) fn attach_source(
        &self,
        vm: VmId,
        volume: VolumeId,
        socket: OwnedFd,
    ) -> Result<(), Fault> {
        let attached = self.with_running(vm, |process| {
            let copy = process.open_disks()?.0.copies.get(copy_id(volume));
            copy.ok_or(io::ErrorKind::NotFound)?.attach(socket);
            Ok(())
        });
        attached.map_err(|error| fault(FaultCode::VmSilent, error.to_string(), "wait"))
    }

    fn with_running<T>(
        &self,
        vm: VmId,
        work: impl FnOnce(&mut Process) -> io::Result<T>,
    ) -> io::Result<T> {
        work(lock(&self.shared.table).running(vm)?)
    }

    /// A simulated guest has no file systems, so it is never quiesced.
    pub(super) fn take_point_in_time(
        &self,
        vm: VmId,
        order: PointInTimeOrder,
    ) -> Result<bool, Fault> {
        let server = self.with_running(vm, |process| {
            Server::begin(&process.open_disks()?.0.disks, &order.config, order.scratch)
        });
        let server =
            server.map_err(|error| fault(FaultCode::NotTaken, error.to_string(), "try again"))?;
        std::thread::spawn(move || server.serve(&order.socket));
        Ok(false)
    }
}
