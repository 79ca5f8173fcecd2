//! Creates the PCI functions of disks, NICs and virtio devices, for boot and for hot-plug.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use kvm_ioctls::VmFd;

use super::{PvscsiControllers, metrics_prefix};
use crate::alarm::Alarm;
use crate::config::{DiskBus, DiskConfig, MachineType, NicConfig, NicModel};
use crate::control::DeviceKind;
use crate::devices::ahci::{Ahci, CreateAhciError, SataConfig};
use crate::devices::common::Controls;
use crate::devices::e1000e::{self, CreateE1000eError, E1000e};
use crate::devices::nvme::{self, CreateNvmeError, Nvme, NvmeConfig};
use crate::devices::pvscsi::CreatePvscsiError;
use crate::devices::scsi::worker::AttachError;
use crate::devices::vfio::{PassError, Passing};
use crate::devices::virtio::transport::TransportError;
use crate::devices::virtio::{self, CreateDeviceError, VirtioDevice, VirtioPci};
use crate::devices::vmxnet3::{self, CreateVmxnet3Error, Vmxnet3};
use crate::disk::scratch::{self, ScratchDisk};
use crate::interrupt::Interrupts;
use crate::memory::holds::Holds;
use crate::memory::{GuestMemory, RamSlots};
use crate::metrics::{Counter, Registry};
use crate::net::link::Link;
use crate::net::nics::Nics;
use crate::pause::PauseConditions;
use crate::pci::PciFunction;
use crate::pci::express::BusKind;
use crate::save::loading::Arrival;

/// Creates the PCI functions of one VM.
#[derive(Clone)]
pub struct DeviceFactory {
    /// The KVM VM.
    pub vm: Arc<VmFd>,
    /// Guest memory.
    pub memory: Arc<GuestMemory>,
    /// The KVM memory slots of guest memory.
    pub slots: Arc<RamSlots>,
    /// The interrupt routing.
    pub interrupts: Arc<Interrupts>,
    /// Receives the devices' counters.
    pub metrics: Registry,
    /// The lease and the stall tracking that disks use.
    pub standstill: PauseConditions,
    /// Whether guest memory is completely loaded.
    pub arrival: Arrival,
    /// Signals that a shared folder has failed.
    pub folders: Alarm,
    /// The users that need guest memory to stay pinned.
    pub holds: Holds,
    /// The maximum number of vCPUs.
    pub vcpus_max: u8,
    /// The most I/O threads of one disk.
    pub io_threads: u8,
    /// The machine type.
    pub machine: MachineType,
    /// The PVSCSI and LSI controllers.
    pub pvscsi: PvscsiControllers,
    /// The tap queues of the NICs.
    pub nics: Nics,
}

impl DeviceFactory {
    /// Creates the PCI function of a virtio device. `name` is the prefix of its counters.
    pub fn function(
        &self,
        name: &str,
        device: Box<dyn VirtioDevice>,
        bus: BusKind,
        bar_address: u64,
    ) -> Result<VirtioPci, TransportError> {
        let function = VirtioPci::on(
            bus,
            device,
            Arc::clone(&self.memory),
            self.vm.clone(),
            Arc::clone(&self.interrupts),
            bar_address,
        )?;
        self.metrics.health().add(name, function.health());
        for (counter, value) in function.counters() {
            self.metrics.insert(format!("{name}.{counter}"), value);
        }
        Ok(function)
    }

    /// Maps guest memory for DMA by the devices of a VFIO container.
    pub fn pass(&self, container: OwnedFd) -> Result<Passing, PassError> {
        let machine = (Arc::clone(&self.vm), Arc::clone(&self.interrupts));
        let memory = (&*self.memory, &self.holds);
        Passing::new(container, memory, machine, self.vcpus_max)
    }

    /// Registers the counter of a passthrough device's failed KVM and VFIO requests.
    pub fn count_refusals(&self, id: &str, refused: Counter) {
        let name = metrics_prefix(DeviceKind::Pci, id);
        self.metrics
            .insert(format!("{name}.refused_total"), refused);
    }

    /// Creates the PCI function and the controls of a disk. `below` holds its backing files.
    pub fn disk(
        &self,
        config: &DiskConfig,
        volume: OwnedFd,
        below: Vec<OwnedFd>,
        (bus, bar_address): (BusKind, u64),
    ) -> Result<(Box<dyn PciFunction>, Controls), MakeError> {
        let name = metrics_prefix(DeviceKind::Disk, &config.id);
        match config.bus {
            DiskBus::Virtio | DiskBus::Scsi => {
                let (device, controls) =
                    virtio::block(config, volume, below, &self.standstill, self.io_threads)?;
                let function = self.function(&name, device, bus, bar_address);
                let function = function.map_err(|source| MakeError::Transport {
                    id: config.id.clone(),
                    source,
                })?;
                Ok((Box::new(function), controls))
            }
            DiskBus::Pvscsi | DiskBus::LsiSas | DiskBus::Lsi => Err(MakeError::SharedController),
            DiskBus::Sata => {
                let backend = virtio::open_volume(config, volume, below, &self.standstill)?;
                let wanted = SataConfig {
                    id: config.id.clone(),
                    serial: config.serial.clone(),
                    access: virtio::access_to(config),
                    limits: config.limits,
                    ncq: self.machine >= MachineType::Q35Lqx2,
                    resets: self.standstill.resets.clone(),
                };
                let (memory, interrupts) = (Arc::clone(&self.memory), Arc::clone(&self.interrupts));
                let place = (bus, bar_address);
                let made = Ahci::with_disk(
                    &wanted,
                    &config.identity,
                    backend,
                    memory,
                    interrupts,
                    place,
                );
                let made = made.and_then(|mut made| {
                    if wanted.ncq {
                        made.0.add_window(&config.id, Arc::clone(&self.vm))?;
                    }
                    Ok(made)
                });
                let (function, controls, counters) = made.map_err(|source| MakeError::Sata {
                    id: config.id.clone(),
                    source,
                })?;
                for (counter, value) in counters {
                    self.metrics.insert(format!("{name}.{counter}"), value);
                }
                Ok((Box::new(function), controls))
            }
            DiskBus::Nvme => {
                let backend = virtio::open_volume(config, volume, below, &self.standstill)?;
                let wanted = NvmeConfig {
                    id: config.id.clone(),
                    serial: config.serial.clone(),
                    access: virtio::access_to(config),
                    limits: config.limits,
                };
                let wiring = nvme::device::Wiring {
                    bus,
                    mem: Arc::clone(&self.memory),
                    links: self.vm.clone(),
                    interrupts: Arc::clone(&self.interrupts),
                    bar_address,
                };
                let function = Nvme::new(&wanted, &config.identity, backend, wiring);
                let mut function = function.map_err(|source| MakeError::Nvme {
                    id: config.id.clone(),
                    source,
                })?;
                if self.machine >= MachineType::Q35Lqx2 {
                    function.add_pin();
                }
                self.metrics.health().add(&name, function.health());
                for (counter, value) in function.counters() {
                    self.metrics.insert(format!("{name}.{counter}"), value);
                }
                let controls = function.controls();
                Ok((Box::new(function), controls))
            }
        }
    }

    /// Like [`Self::disk`], for a disk that is read from the socket `source` and written to RAM.
    pub(crate) fn scratch_disk(
        &self,
        config: &DiskConfig,
        source: OwnedFd,
        budget: scratch::Budget,
        (bus, bar_address): (BusKind, u64),
    ) -> Result<(Box<dyn PciFunction>, Controls), MakeError> {
        let id = || config.id.clone();
        let wanted = virtio::block::BlockConfig {
            id: id(),
            serial: config.serial.clone(),
            access: virtio::access_to(config),
            queues: 1,
            limits: config.limits,
        };
        let device = ScratchDisk::new(source, config.size_bytes.unwrap_or(0), budget)
            .and_then(|disk| virtio::block::Block::with_lanes(&wanted, vec![Box::new(disk)]))
            .map_err(|source| CreateDeviceError::Worker { id: id(), source })?;
        let controls = Controls {
            resizer: None,
            limits: vec![device.limit()],
        };
        let name = metrics_prefix(DeviceKind::Disk, &config.id);
        let function = self.function(&name, Box::new(device), bus, bar_address);
        let function = function.map_err(|source| MakeError::Transport { id: id(), source })?;
        Ok((Box::new(function), controls))
    }

    /// Creates the PCI function and the controls of a NIC. `fds` follow [`NicConfig::fds_mut`].
    pub fn nic(
        &self,
        config: &NicConfig,
        fds: Vec<OwnedFd>,
        (bus, bar_address): (BusKind, u64),
    ) -> Result<(Box<dyn PciFunction>, Controls), MakeError> {
        let name = metrics_prefix(DeviceKind::Nic, &config.id);
        let link = Link::new(config.disconnected);
        let taps = virtio::open_taps(config, fds)?.into_iter();
        let mut backends: Vec<_> = taps.map(|tap| link.gate(tap)).collect();
        self.nics.register(&config.id, &backends);
        match config.model {
            NicModel::Virtio => {
                let (device, controls) = virtio::net(config, backends, self.machine)?;
                let function = self.function(&name, device, bus, bar_address);
                let function = function.map_err(|source| MakeError::Transport {
                    id: config.id.clone(),
                    source,
                })?;
                Ok((Box::new(function), controls))
            }
            NicModel::Vmxnet3 => {
                let wiring = vmxnet3::device::Wiring {
                    bus,
                    mem: Arc::clone(&self.memory),
                    links: self.vm.clone(),
                    interrupts: Arc::clone(&self.interrupts),
                    bar_address,
                };
                let function = Vmxnet3::new(&virtio::nic_config(config), backends, wiring);
                let function = function.map_err(|source| MakeError::Vmxnet3 {
                    id: config.id.clone(),
                    source,
                })?;
                self.metrics.health().add(&name, function.health());
                for (counter, value) in function.counters() {
                    self.metrics.insert(format!("{name}.{counter}"), value);
                }
                let controls = function.controls();
                Ok((Box::new(function), controls))
            }
            NicModel::E1000e | NicModel::E1000 => {
                let backend = backends.swap_remove(0);
                let wiring = e1000e::device::Wiring {
                    bus,
                    mem: Arc::clone(&self.memory),
                    interrupts: Arc::clone(&self.interrupts),
                    bar_address,
                };
                let wanted = virtio::nic_config(config);
                let function = E1000e::new(&wanted, backend, wiring, self.machine, config.model);
                let function = function.map_err(|source| MakeError::E1000e {
                    id: config.id.clone(),
                    source,
                })?;
                self.metrics.health().add(&name, function.health());
                for (counter, value) in function.counters() {
                    self.metrics.insert(format!("{name}.{counter}"), value);
                }
                let controls = function.controls();
                Ok((Box::new(function), controls))
            }
        }
    }
}

/// A disk or NIC could not be created.
#[derive(Debug, thiserror::Error)]
pub enum MakeError {
    /// The virtio device or its backend could not be created.
    #[error(transparent)]
    Device(#[from] CreateDeviceError),
    /// The virtio transport could not be created.
    #[error("could not add device `{id}` to the PCI bus")]
    Transport {
        /// The device's ID.
        id: String,
        /// The cause.
        source: TransportError,
    },
    /// The NVMe controller could not be created.
    #[error("could not create the NVMe controller for disk `{id}`")]
    Nvme {
        /// The device's ID.
        id: String,
        /// The cause.
        source: CreateNvmeError,
    },
    /// [`DeviceFactory::disk`] was called instead of [`DeviceFactory::pvscsi_disk`].
    #[error("a PVSCSI or LSI disk is not a PCI function of its own")]
    SharedController,
    /// A PVSCSI controller could not be created.
    #[error("could not create PVSCSI controller {number}")]
    Pvscsi {
        /// The controller's number.
        number: u8,
        /// The cause.
        source: CreatePvscsiError,
    },
    /// An LSI controller could not be created.
    #[error("could not create the LSI controller `{key}`")]
    Lsi {
        /// The controller's key.
        key: String,
        /// The cause.
        source: CreatePvscsiError,
    },
    /// A disk could not be attached to its SCSI controller.
    #[error("could not attach disk `{id}` to its SCSI controller")]
    Attach {
        /// The disk's ID.
        id: String,
        /// The cause.
        source: AttachError,
    },
    /// The AHCI controller could not be created.
    #[error("could not create the SATA controller for disk `{id}`")]
    Sata {
        /// The disk's ID.
        id: String,
        /// The cause.
        source: CreateAhciError,
    },
    /// The VMXNET3 device could not be created.
    #[error("could not create the VMXNET3 device for NIC `{id}`")]
    Vmxnet3 {
        /// The NIC's ID.
        id: String,
        /// The cause.
        source: CreateVmxnet3Error,
    },
    /// The e1000e device could not be created.
    #[error("could not create the e1000e device for NIC `{id}`")]
    E1000e {
        /// The device's ID.
        id: String,
        /// The cause.
        source: CreateE1000eError,
    },
}
