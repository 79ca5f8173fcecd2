//! The first stage of the daemon's start: this host's identity and its Raft node.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use api::ids::HostId;
use hostd_state::apply::level::LEVEL;
use hostd_sys::background::Loops;

use super::DaemonConfig;
use super::identity::names;
use crate::cluster::{Cluster, ClusterConfig, Founding};
use crate::config::HostConfig;
use crate::http::tls::TlsIdentity;
use crate::joining::{self, Joiner, Joining, Neighbours, Pace};
use crate::metrics::Metrics;
use crate::peers::{self, OtherHosts, Peers};

/// The length of a host's lease in election timeouts. A new leader is elected well within it.
const LEASE_ELECTIONS: u32 = 10;

/// A running Raft node, with everything else that the host's services need from this stage.
pub struct Node {
    /// This host's ID.
    pub host: HostId,
    /// The API's certificate.
    pub tls: TlsIdentity,
    /// The Raft node.
    pub cluster: Cluster,
    /// The client for the other hosts.
    pub others: Arc<dyn OtherHosts>,
    /// Whether this start has completed a join, so that local data may be from another cluster.
    pub is_new_cluster: bool,
    /// This host's request to join another cluster.
    pub joining: Joining,
    /// The Prometheus metrics.
    pub metrics: Metrics,
    /// The status of the background loops.
    pub loops: Loops,
}

/// The name, key and announcements by which other hosts know this host.
pub struct HostIdentity {
    pub(super) settings: HostConfig,
    pub(super) peers: Peers,
    pub(super) neighbours: Neighbours,
}

impl Node {
    /// Completes a pending join, opens the host's keys and starts Raft.
    pub async fn start(config: &DaemonConfig) -> Result<(Self, HostIdentity)> {
        let state = &config.state;
        let is_new_cluster = joining::carry_out(state).context("joining the cluster")?;
        let mut settings = HostConfig::read(state)?;
        let host = settings.host;
        let names = names(&settings, &config.address.borrow(), None);
        let tls = TlsIdentity::open(&state.join("tls"), &names)
            .context("opening the host's certificate")?;

        let metrics = Metrics::default();
        let folder = state.join("peer");
        let peers = Peers::open(&folder, host, &metrics).context("opening the host's key")?;
        let members = peers::members_read(&folder).context("reading the cluster's members")?;
        let loops = Loops::default();
        let starting = Cluster::start(ClusterConfig {
            dir: state.join("raft"),
            host,
            founding: members.map_or(Founding::Alone, Founding::Joining),
            peers: peers.clone(),
            heartbeat: config.heartbeat,
            election_min: config.election,
            election_max: config.election * 2,
            level: LEVEL,
            lease: config.election * LEASE_ELECTIONS,
        });
        let cluster = loops
            .scope(starting)
            .await
            .context("starting the cluster")?;

        let neighbours = Neighbours::default();
        let joining = open_joining(config, &mut settings, &tls, &peers, &cluster, &neighbours)
            .context("reading the pending join request")?;
        let node = Self {
            host,
            tls,
            cluster,
            others: Arc::new(peers.clone()),
            is_new_cluster,
            joining,
            metrics,
            loops,
        };
        let identity = HostIdentity {
            settings,
            peers,
            neighbours,
        };
        Ok((node, identity))
    }
}

/// Resumes a request to join another cluster, from an earlier start or from the installation.
fn open_joining(
    daemon: &DaemonConfig,
    config: &mut HostConfig,
    tls: &TlsIdentity,
    peers: &Peers,
    cluster: &Cluster,
    neighbours: &Neighbours,
) -> Result<Joining> {
    let address = daemon.address.clone();
    // The serial number identifies a pending host. Its registration replaces this inventory.
    let mut inventory = daemon.inventory.clone();
    let serial = crate::host::inventory::serial(&daemon.roots);
    if !serial.is_empty() {
        inventory.product += &format!(", serial number {serial}");
    }
    let joiner = Joiner {
        folder: daemon.state.clone(),
        host: config.host,
        name: config.name.clone(),
        version: daemon.version.clone(),
        inventory,
        fingerprint: tls.fingerprint().to_string(),
        key: peers.key().to_owned(),
        port: daemon.peer_port,
        address: Box::new(move || {
            let net = address.borrow().address;
            net.map(|net| IpAddr::V4(net.address))
        }),
        neighbours: neighbours.clone(),
        cluster: cluster.clone(),
        // Init restarts a daemon that has shut down.
        restart: daemon.shutdown.clone(),
        pace: Pace::default(),
    };
    let seed = config.join.take();
    let from_install = seed.is_some();
    let joining = Joining::open(joiner, seed)?;
    if from_install {
        config.write(&daemon.state)?;
    }
    Ok(joining)
}
