//! Turns a plan and its descriptors into the VMM's configuration.

use std::iter;
use std::os::fd::RawFd;

use api::backing::HugePages;
use api::ids::VmId;
use api::limits::RateLimits;
use sha2::{Digest, Sha256};
use vmm::config::{
    self, CdromConfig, FolderConfig, PassedConfig, PassthroughConfig, PortConfig, TpmConfig,
    VmmConfig,
};

use super::{BootNumbers, PlannedBoot, VmPlan};
use crate::agent::PORT_NAME;

/// The number of hot-plug ports. A hot-added device stays in its port until it is removed.
const HOTPLUG_PORTS: u8 = 4;
/// The same for a direct kernel boot, in which probing each port costs about 500 exits.
const HOTPLUG_PORTS_DIRECT: u8 = 2;

/// The numbers that the descriptors have in a VM's process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Descriptors {
    /// `/dev/kvm`.
    pub kvm: RawFd,
    /// The listening control socket.
    pub control: RawFd,
    /// The listening serial socket.
    pub serial: RawFd,
    /// The file for the latest console output.
    pub output: RawFd,
    /// The file for a crash dump.
    pub dump: Option<RawFd>,
    /// The status file.
    pub status: RawFd,
    /// The kernel or firmware.
    pub boot: BootNumbers,
    /// The active layer of each disk, with its backing files.
    pub disks: Vec<(RawFd, Vec<RawFd>)>,
    /// The queues of each tap, with their vhost-net devices.
    pub taps: Vec<(Vec<RawFd>, Vec<RawFd>)>,
    /// The disc in each CD-ROM drive.
    pub discs: Vec<Option<RawFd>>,
    /// The listening socket of the display, if there is one.
    pub display: Option<RawFd>,
    /// The listening socket of the guest agent's port.
    pub agent: RawFd,
    /// The saved state to resume, and `/dev/userfaultfd` for loading its memory on demand.
    pub state: Option<(RawFd, Option<RawFd>)>,
    /// The listening socket for connections to programs in the guest, if it has one.
    pub vsock: Option<RawFd>,
    /// The control and the data channel of its TPM's process, if it has one.
    pub tpm: Option<(RawFd, RawFd)>,
    /// The socket to each shared folder's process.
    pub folders: Vec<RawFd>,
    /// The VFIO container and its devices.
    pub passthrough: Option<(RawFd, Vec<RawFd>)>,
}

impl VmPlan {
    /// The VMM's configuration, once the numbers of the descriptors are known.
    pub fn config(&self, fds: &Descriptors) -> VmmConfig {
        let disks = self.disks.iter().zip(&fds.disks);
        let nics = self.nics.iter().zip(&fds.taps);
        VmmConfig {
            name: self.name.clone(),
            memory_mib: self.memory_mib,
            vcpus: self.vcpus,
            boot: fds.boot.config(&self.cmdline),
            disks: disks
                .map(|(disk, (fd, below))| disk.config(*fd, below))
                .collect(),
            nics: nics
                .map(|(nic, (queues, vhosts))| nic.config(queues, vhosts))
                .collect(),
            rng: true,
            kvm_fd: fds.kvm,
            control_fd: fds.control,
            serial_fd: fds.serial,
            output_fd: Some(fds.output),
            dump_fd: fds.dump,
            checkpoints: Default::default(),
            checkpoints_fd: None,
            incoming: None,
            status_fd: fds.status,
            uuid: self.uuid,
            generation_id: Some(generation_id(self.vm, self.reverts)),
            display_fd: fds.display,
            gpu: self.gpu,
            cdroms: fds.discs.iter().map(|fd| CdromConfig { fd: *fd }).collect(),
            boot_order: match &self.boot {
                PlannedBoot::Kernel { .. } => vec![],
                PlannedBoot::Firmware { order, .. } | PlannedBoot::Bios { order } => order.clone(),
            },
            cpu: self.cpu.clone(),
            hyperv: self.hyperv,
            hotplug_ports: match &self.boot {
                PlannedBoot::Kernel { .. } => HOTPLUG_PORTS_DIRECT,
                PlannedBoot::Firmware { .. } | PlannedBoot::Bios { .. } => HOTPLUG_PORTS,
            },
            ports: vec![PortConfig {
                name: PORT_NAME.to_owned(),
                fd: fds.agent,
            }],
            // Memory that is pinned for devices, or consists of huge pages, cannot be returned.
            balloon: fds.passthrough.is_none() && self.backing.huge_pages.is_none(),
            on_panic: Some(self.on_panic),
            tpm: fds.tpm.map(|(control_fd, data_fd)| TpmConfig {
                control_fd,
                data_fd,
            }),
            memory_max_mib: self.room.memory_max_mib,
            vcpus_max: self.room.vcpus_max,
            numa_nodes: self.room.numa_nodes,
            watchdog: self.room.watchdog,
            saved_fd: fds.state.map(|(state, _)| state),
            userfault_fd: fds.state.and_then(|(_, userfault)| userfault),
            predecessor: None,
            vsock_fd: fds.vsock,
            lease_until_ms: self.lease_until_ms,
            folders: iter::zip(&self.folders, &fds.folders)
                .map(|(folder, fd)| FolderConfig {
                    tag: folder.tag.clone(),
                    fd: *fd,
                })
                .collect(),
            passthrough: fds.passthrough.as_ref().map(|(container_fd, devices)| {
                let devices = iter::zip(&self.passthrough, devices);
                let devices = devices.map(|(address, fd)| PassedConfig {
                    id: address.to_string(),
                    fd: *fd,
                });
                PassthroughConfig {
                    container_fd: *container_fd,
                    devices: devices.collect(),
                }
            }),
            pci_slots: self.pci_slots.clone(),
            machine: self.platform.machine,
            rtc_offset_seconds: self.platform.rtc_offset_seconds,
            usb_tablet: self.platform.usb_tablet,
            extra_hotplug_ports: self.platform.extra_hotplug_ports,
            io_threads: self.platform.io_threads,
            slot_numbers: self.platform.slot_numbers.clone(),
            ignore_unknown_msrs: self.platform.ignore_unknown_msrs,
            cores_per_socket: self.platform.cores_per_socket,
            vmware_uuid_order: self.platform.vmware_uuid_order,
            smbios: self.platform.smbios.clone(),
            vmware_tools: None,
            vmware_backdoor: false,
            scratch_mib: 0,
            saved_key: None,
            variables_key: None,
            places: Vec::new(),
            huge_pages: self.backing.huge_pages.map(|pages| match pages {
                HugePages::Mib2 => config::HugePages::Mib2,
                HugePages::Gib1 => config::HugePages::Gib1,
            }),
        }
    }
}

/// Converts rate limits for the VMM.
pub fn limits(limits: &RateLimits) -> config::RateLimits {
    config::RateLimits {
        bytes_per_second: limits.bytes_per_second,
        bytes_burst: limits.bytes_burst,
        operations_per_second: limits.operations_per_second,
        operations_burst: limits.operations_burst,
    }
}

/// The VM generation ID, which changes with each revert, but not with a restart.
pub(super) fn generation_id(vm: VmId, reverts: u32) -> [u8; 16] {
    let mut digest = Sha256::new()
        .chain_update(b"limiquantix guest state generation")
        .chain_update(vm.0.as_bytes());
    if reverts > 0 {
        digest.update(reverts.to_be_bytes());
    }
    let digest = digest.finalize();
    let mut id = [0; 16];
    id.copy_from_slice(&digest[..16]);
    id
}
