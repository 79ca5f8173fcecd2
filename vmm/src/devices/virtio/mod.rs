//! virtio devices and their PCI transport (virtio 1.3; split rings only).
//!
//! Start with [`device`], which describes the life cycle, and [`rng`], the smallest device.
//! [`transport`] and [`common_config`] implement the registers, reset and save. Each [`worker`]
//! thread runs the shared `event_loop`, which calls the device to handle its `queues`. [`chain`]
//! validates the descriptors that a guest supplies.

use std::io;
use std::iter;
use std::os::fd::OwnedFd;
use std::sync::Arc;

pub mod device;

pub mod balloon;
pub mod console;
pub mod fs;
pub mod gpu;
pub mod input;
pub mod mem;
pub mod rng;
pub mod vsock;

pub mod block;
pub mod net;

pub mod chain;
mod event_loop;
mod queues;
pub mod worker;

pub mod common_config;
pub mod transport;

#[cfg(test)]
pub(crate) mod harness;
#[cfg(test)]
mod limit_tests;

pub use device::VirtioDevice;
pub use transport::{BAR_SIZE, VirtioPci};

use crate::config::{DiskBus, DiskConfig, DiskFormat, MachineType, NicConfig};
use crate::devices::common::{Controls, NetConfig};
use crate::disk::on_demand::{self, MapError, PresenceMap};
use crate::disk::qcow2::Format;
use crate::disk::{self, Access, DiskBackend, OpenDiskError};
use crate::memory::holds::Holds;
use crate::net::NetBackend;
use crate::net::tap::{OpenTapError, Tap};
use crate::net::vhost::Vhost;
use crate::pause::PauseConditions;

/// A device could not be made of its configuration and descriptors.
#[derive(Debug, thiserror::Error)]
pub enum CreateDeviceError {
    /// The volume cannot be a disk.
    #[error("could not open the volume of disk `{id}`")]
    Disk {
        /// Which disk.
        id: String,
        /// Why.
        source: OpenDiskError,
    },
    /// The descriptor cannot be a NIC's.
    #[error("could not use the tap device of NIC `{id}`")]
    Nic {
        /// Which NIC.
        id: String,
        /// Why.
        source: OpenTapError,
    },
    /// The descriptor cannot carry a NIC's frames.
    #[error("could not use vhost-net for NIC `{id}`")]
    Vhost {
        /// Which NIC.
        id: String,
        /// What the kernel said.
        source: io::Error,
    },
    /// virtiofsd is not at the other end, or there is no thread for it.
    #[error("could not serve folder `{tag}`")]
    Folder {
        /// Which folder.
        tag: String,
        /// Why.
        source: io::Error,
    },
    /// No thread or no eventfd for it.
    #[error("could not start the worker of device `{id}`")]
    Worker {
        /// Which device.
        id: String,
        /// Why.
        source: io::Error,
    },
}

/// What the guest may do to a disk.
pub fn access_to(config: &DiskConfig) -> Access {
    if config.read_only {
        Access::ReadOnly
    } else {
        Access::ReadWrite
    }
}

/// What a disk of any kind rests on: `volume` and what lies `below` it, bound to the machine.
/// If the disk is copied on demand, the last of `below` is its presence map.
pub fn open_volume(
    config: &DiskConfig,
    volume: OwnedFd,
    mut below: Vec<OwnedFd>,
    standstill: &PauseConditions,
) -> Result<Box<dyn DiskBackend>, CreateDeviceError> {
    let format = |format| match format {
        DiskFormat::Raw => Format::Raw,
        DiskFormat::Qcow2 => Format::Qcow2,
    };
    let failed = |source: OpenDiskError| {
        let id = config.id.clone();
        CreateDeviceError::Disk { id, source }
    };
    let map = config.on_demand.map(|copy| {
        let file = below
            .pop()
            .ok_or(MapError::Damaged("the file is missing"))?;
        PresenceMap::open(file.into(), copy.copy_id)
    });
    let map = map.transpose().map_err(|error| failed(error.into()))?;
    let formats = config.backing.iter().map(|below| format(below.format));
    let chain = disk::chain::Chain {
        top: (volume, format(config.format)),
        backing: below.into_iter().zip(formats).collect(),
        access: match map {
            Some(_) => Access::ReadWrite,
            None => access_to(config),
        },
        key: config.key.clone(),
    };
    let PauseConditions { disks, lease, .. } = standstill;
    let (min_size, physical) = (config.size_bytes.unwrap_or(0), config.physical_sector_size);
    let opened = disks.open(&config.id, chain, min_size, physical, lease);
    let sized = opened.and_then(|backend| match map {
        Some(map) => on_demand::bind(&config.id, backend, map, standstill, config.on_error),
        None => disk::bind(backend, standstill, config.on_error).map_err(OpenDiskError::Bind),
    });
    sized.map_err(failed)
}

/// An idle disk over `volume` and the files `below` it, and its controls. Starts up to `threads`
/// worker threads, and at most one per queue. Several threads require io_uring, and take overlays
/// only through the disk's handle.
pub fn block(
    config: &DiskConfig,
    volume: OwnedFd,
    below: Vec<OwnedFd>,
    standstill: &PauseConditions,
    threads: u8,
) -> Result<(Box<dyn VirtioDevice>, Controls), CreateDeviceError> {
    let id = config.id.clone();
    let access = access_to(config);
    let backend = open_volume(config, volume, below, standstill)?;
    let threads = threads.min(config.queues.unwrap_or(1));
    let lanes = match standstill.disks.get(&id).filter(|_| threads > 1) {
        Some(handle) => {
            let copy = config
                .on_demand
                .and_then(|it| standstill.copies.get(it.copy_id));
            disk::lanes::split(backend, handle, copy, threads.into())
        }
        None => Ok(vec![backend]),
    };
    let wanted = block::BlockConfig {
        id: id.clone(),
        serial: match config.identity.serial.is_empty() {
            true => config.serial.clone(),
            false => config.identity.serial.clone(),
        },
        access,
        queues: config.queues.unwrap_or(1).into(),
        limits: config.limits,
    };
    let device = lanes
        .and_then(|lanes| match config.bus == DiskBus::Scsi {
            true => block::Block::scsi(&wanted, &config.identity, lanes),
            false => block::Block::with_lanes(&wanted, lanes),
        })
        .map_err(|source| CreateDeviceError::Worker { id, source })?;
    let controls = Controls {
        resizer: Some(device.resizer()),
        limits: vec![device.limit()],
    };
    Ok((Box::new(device), controls))
}

/// The queues of a NIC's tap. `fds` are those, at least one, then what the host's kernel can carry their frames by, as in [`NicConfig::fds_mut`].
pub fn open_taps(
    config: &NicConfig,
    mut fds: Vec<OwnedFd>,
) -> Result<Vec<Arc<dyn NetBackend>>, CreateDeviceError> {
    let id = config.id.clone();
    let vhosts = fds.split_off(config.tap_fds.len().min(fds.len()));
    let vhosts = vhosts.into_iter().map(|fd| Vhost::new(fd).map(Some));
    let vhosts = vhosts.collect::<Result<Vec<_>, _>>();
    let vhosts = vhosts.map_err(|source| CreateDeviceError::Vhost {
        id: id.clone(),
        source,
    })?;
    let vhosts = vhosts.into_iter().chain(iter::repeat_with(|| None));
    fds.into_iter()
        .zip(vhosts)
        .map(|(fd, vhost)| Tap::new(fd, vhost).map(|tap| -> Arc<dyn NetBackend> { Arc::new(tap) }))
        .collect::<Result<_, _>>()
        .map_err(|source| CreateDeviceError::Nic { id, source })
}

/// What of its configuration is a NIC's own, of any model.
pub fn nic_config(config: &NicConfig) -> NetConfig {
    NetConfig {
        id: config.id.clone(),
        mac: config.mac,
        mtu: config.mtu,
        receive_limits: config.receive_limits,
        transmit_limits: config.transmit_limits,
    }
}

/// An idle NIC with a queue pair for each result of [`open_taps`], and its controls. Starts a worker
/// thread for each pair.
pub fn net(
    config: &NicConfig,
    backends: Vec<Arc<dyn NetBackend>>,
    machine: MachineType,
) -> Result<(Box<dyn VirtioDevice>, Controls), CreateDeviceError> {
    let device = net::Net::new(&nic_config(config), backends).map(|it| it.for_machine(machine));
    let device = device.map_err(|source| CreateDeviceError::Worker {
        id: config.id.clone(),
        source,
    })?;
    let controls = Controls {
        resizer: None,
        limits: device.limits().into(),
    };
    Ok((Box::new(device), controls))
}

/// An idle entropy source. Starts its worker thread.
pub fn rng() -> Result<Box<dyn VirtioDevice>, CreateDeviceError> {
    let device = rng::Rng::new().map_err(|source| CreateDeviceError::Worker {
        id: "rng".into(),
        source,
    })?;
    Ok(Box::new(device))
}

/// An idle device with these named ports, each with its listening socket, and their doors. Starts its worker thread.
pub fn console(
    ports: Vec<(String, OwnedFd)>,
    machine: MachineType,
) -> Result<(Box<dyn VirtioDevice>, Vec<console::Door>), CreateDeviceError> {
    let made = console::Console::new(ports);
    let (device, doors) = made.map_err(|source| CreateDeviceError::Worker {
        id: "console".into(),
        source,
    })?;
    Ok((Box::new(device.for_machine(machine)), doors))
}

/// An idle device whose clients come to this listening socket. Starts its worker thread.
pub fn vsock(
    listener: OwnedFd,
    machine: MachineType,
) -> Result<Box<dyn VirtioDevice>, CreateDeviceError> {
    let device = vsock::Vsock::new(listener).map_err(|source| CreateDeviceError::Worker {
        id: "vsock".into(),
        source,
    })?;
    Ok(Box::new(device.for_machine(machine)))
}

/// An idle file system that guests know by that name, with virtiofsd at the other end of the socket. Starts its worker thread.
pub fn folder(
    tag: &str,
    socket: OwnedFd,
    introduction: fs::backend::Introduction,
    host: fs::FsHost,
) -> Result<Box<dyn VirtioDevice>, CreateDeviceError> {
    let device = fs::Fs::new(tag, socket, introduction, host);
    let device = device.map_err(|source| CreateDeviceError::Folder {
        tag: tag.to_owned(),
        source,
    })?;
    Ok(Box::new(device))
}

/// An idle, empty balloon, and the way to ask for memory. Starts its worker thread.
pub fn balloon(
    holds: &Holds,
) -> Result<(Box<dyn VirtioDevice>, balloon::BalloonHandle), CreateDeviceError> {
    let made = balloon::Balloon::new(holds);
    let (device, handle) = made.map_err(|source| CreateDeviceError::Worker {
        id: "balloon".into(),
        source,
    })?;
    Ok((Box::new(device), handle))
}

/// A device with nothing plugged of the range that `handle` is about. Starts its worker thread.
pub fn memory(
    handle: mem::MemHandle,
    blocks: mem::blocks::Blocks,
    node: bool,
) -> Result<Box<dyn VirtioDevice>, CreateDeviceError> {
    let device = mem::Mem::new(handle, blocks, node);
    let device = device.map_err(|source| CreateDeviceError::Worker {
        id: "memory".into(),
        source,
    })?;
    Ok(Box::new(device))
}
