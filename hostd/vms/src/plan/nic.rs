//! A NIC's plan and its configuration for the VMM.

use std::os::fd::RawFd;

use api::ids::NetworkId;
use api::limits::NicLimits;
use api::vms::{Nic, NicModel};
use hostd_network::MTU;
use hostd_state::State;
use vmm::config::{self, MachineType, NicConfig, VmmConfig};

use super::{PlanError, limits};

/// A NIC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedNic {
    /// Its network.
    pub network: NetworkId,
    /// Its MAC address.
    pub mac: [u8; 6],
    /// The name of its tap on this host.
    pub tap: String,
    /// The MTU advertised to the guest.
    pub mtu: u16,
    /// Its rate limits.
    pub limits: NicLimits,
    /// Its model.
    pub model: NicModel,
    /// The number of queue pairs.
    pub queues: u8,
    /// Whether its link is down.
    pub disconnected: bool,
    /// Its ACPI index and label.
    pub acpi_name: (u32, String),
}

/// Plans a NIC with the default MTU.
pub fn planned_nic(nic: &Nic) -> Result<PlannedNic, PlanError> {
    let mac = parse_mac(&nic.mac).ok_or_else(|| PlanError::Mac(nic.mac.clone()))?;
    Ok(PlannedNic {
        network: nic.network,
        mac,
        tap: tap_name(mac),
        limits: nic.limits,
        model: nic.model,
        queues: nic.queues.unwrap_or(1),
        mtu: MTU,
        disconnected: nic.disconnected,
        acpi_name: (nic.acpi_index, nic.acpi_label.clone()),
    })
}

/// Like [`planned_nic`], with the MTU of the NIC's network.
pub fn planned_nic_on_network(nic: &Nic, state: &State) -> Result<PlannedNic, PlanError> {
    let mtu = state
        .network(nic.network)
        .map_or(MTU, |network| network.mtu());
    Ok(PlannedNic {
        mtu,
        ..planned_nic(nic)?
    })
}

/// Parses `aa:bb:cc:dd:ee:ff`.
pub fn parse_mac(text: &str) -> Option<[u8; 6]> {
    let mut mac = [0; 6];
    let mut parts = text.split(':');
    for byte in &mut mac {
        let part = parts.next().filter(|part| part.len() == 2)?;
        if !part.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return None;
        }
        *byte = u8::from_str_radix(part, 16).ok()?;
    }
    parts.next().is_none().then_some(mac)
}

/// A name of at most 15 characters (IFNAMSIZ). MAC addresses are unique on a host.
pub(crate) fn tap_name(mac: [u8; 6]) -> String {
    let hex: String = mac.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("t{hex}")
}

impl PlannedNic {
    /// The VMM's configuration, with the descriptors of the tap's queues and of vhost-net.
    pub fn config(&self, queues: &[RawFd], vhosts: &[RawFd]) -> NicConfig {
        NicConfig {
            id: nic_id(self.mac),
            tap_fds: queues.to_vec(),
            vhost_fds: vhosts.to_vec(),
            mac: self.mac,
            mtu: self.mtu,
            disconnected: self.disconnected,
            acpi_index: self.acpi_name.0,
            acpi_label: self.acpi_name.1.clone(),
            receive_limits: limits(&self.limits.receive),
            transmit_limits: limits(&self.limits.transmit),
            model: match self.model {
                NicModel::Virtio => config::NicModel::Virtio,
                NicModel::E1000e => config::NicModel::E1000e,
                NicModel::E1000 => config::NicModel::E1000,
                NicModel::Vmxnet3 => config::NicModel::Vmxnet3,
            },
        }
    }
}

/// Withholds the default MTU from the virtio NICs of a booting guest. Drivers take an offered MTU
/// as their maximum (virtio 1.3 §5.1.4.2), and start with 1500 without one.
///
/// A resumed or migrated guest always gets the offer. Its driver may have accepted one before the
/// network's MTU changed, and the VMM cannot restore a driver that uses a missing feature.
pub(crate) fn withhold_default_mtu(vmm: &mut VmmConfig) {
    if vmm.machine < MachineType::Q35Lqx4 || vmm.goes_on() {
        return;
    }
    for nic in &mut vmm.nics {
        if nic.model == config::NicModel::Virtio && nic.mtu == MTU {
            nic.mtu = u16::MAX;
        }
    }
}

/// A NIC's ID in the VM's process.
pub fn nic_id(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join("-")
}
