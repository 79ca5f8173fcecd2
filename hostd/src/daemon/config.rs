//! What the appliance or the development cluster gives a daemon.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::hosts::Inventory;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::host::{Roots, SystemApi};
use crate::network::address::ManagementState;
use crate::outbound::download::Loopback;
use crate::storage::convert::Converter;
use crate::storage::mounts::Mounts;
use hostd_vms::VmProcesses;

/// The paths, hardware description and timings of one host.
#[derive(Debug)]
pub struct DaemonConfig {
    /// Holds `host.toml`, which must exist, the keys and the Raft log.
    pub state: PathBuf,
    /// Holds volumes and images.
    pub data: PathBuf,
    /// The source of NUMA, PCI and CPU vulnerability information.
    pub roots: Roots,
    /// The version reported to clients and peers.
    pub version: String,
    /// The hardware reported to the cluster.
    pub inventory: Inventory,
    /// Reads the CPU's properties. May block.
    pub probe_cpu: fn(&Roots) -> std::io::Result<hostd_state::records::cpu::HostCpu>,
    /// Changes when the host reboots, which ends its VMs.
    pub boot_id: String,
    /// The management address.
    pub address: watch::Receiver<ManagementState>,
    /// The port of [`Listeners::peers`].
    pub peer_port: u16,
    /// Whether images may be downloaded from servers on this host.
    pub loopback_downloads: Loopback,
    /// An upload that receives nothing for this long is deleted.
    pub upload_idle_max: Duration,
    /// The Raft heartbeat interval.
    pub heartbeat: Duration,
    /// The minimum Raft election timeout.
    pub election: Duration,
    /// Stops the daemon. The daemon cancels it to request a restart, such as after joining.
    pub shutdown: CancellationToken,
}

/// The parts of the daemon that need privileges or hardware.
pub struct Backends<L, N> {
    /// Starts and stops VMs.
    pub launcher: L,
    /// Consoles, agents and counters of running VMs.
    pub processes: Arc<dyn VmProcesses>,
    /// Bridges and taps.
    pub links: N,
    /// Reads untrusted disk images.
    pub converter: Arc<dyn Converter>,
    /// Mounts shared pools.
    pub mounts: Arc<dyn Mounts>,
    /// Power, updates, network settings and the log.
    pub system: Arc<dyn SystemApi>,
}

/// The sockets that a daemon serves.
#[derive(Debug)]
pub struct Listeners {
    /// The API, over TLS.
    pub api: TcpListener,
    /// Requests from other hosts, over mutual TLS.
    pub peers: TcpListener,
    /// The API for the local console.
    pub local: Option<UnixListener>,
}
