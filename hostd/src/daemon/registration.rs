//! Registers this host with the cluster, and reports its address and hardware.

use std::sync::Arc;
use std::time::Duration;

use api::ErrorCode;
use api::boot::HostRecoveryKey;
use api::hosts::{CpuWeakness, Inventory, NumaNode};
use api::ids::HostId;
use api::names::Ref;
use api::units::Millis;
use hostd_state::records::Feature;
use hostd_state::records::cpu::HostCpu;
use hostd_state::records::hosts::Peer;
use hostd_state::transitions::encryption::EncryptionChange;
use hostd_state::{Command, Meta, State};
use hostd_sys::background;
use hostd_sys::tasks::spawn_blocking;
use hostd_sys::timers;
use tokio::sync::watch;
use tracing::warn;

use super::DaemonConfig;
use crate::boot::BootApi;
use crate::cluster::Cluster;
use crate::cluster::tls::TlsIdentity;
use crate::config::HostConfig;
use crate::host::{Roots, inventory, pci};
use crate::network::address::ManagementState;
use crate::peers::Peers;

/// The pause after the cluster could not be told of this host, doubled each time.
const TELL_AGAIN_FIRST: Duration = Duration::from_millis(250);
/// And at most this.
const TELL_AGAIN_MAX: Duration = Duration::from_secs(10);

/// Limits how often a flapping link writes to the log.
const LINK_INTERVAL: Duration = Duration::from_secs(10);

/// What the cluster must know about this host.
pub(super) struct Registration {
    cluster: Cluster,
    host: HostId,
    peers: Peers,
    address: watch::Receiver<ManagementState>,
    port: u16,
    register: Command,
    /// Tells the cluster that the VMs of an earlier boot have stopped.
    booted: Command,
    numa: Vec<NumaNode>,
    weaknesses: Vec<CpuWeakness>,
    roots: Roots,
    boot: Option<Arc<dyn BootApi>>,
    probe_cpu: fn(&Roots) -> std::io::Result<HostCpu>,
}

impl Registration {
    pub(super) fn new(
        daemon: &DaemonConfig,
        config: &HostConfig,
        tls: &TlsIdentity,
        peers: &Peers,
        cluster: &Cluster,
        boot: Option<Arc<dyn BootApi>>,
    ) -> Self {
        Self {
            cluster: cluster.clone(),
            host: config.host,
            peers: peers.clone(),
            address: daemon.address.clone(),
            port: daemon.peer_port,
            register: Command::HostRegister {
                host: config.host,
                name: config.name.clone(),
                version: daemon.version.clone(),
                inventory: daemon.inventory.clone(),
                fingerprint: tls.fingerprint().to_string(),
            },
            booted: Command::HostBooted {
                host: config.host,
                boot_id: daemon.boot_id.clone(),
            },
            numa: inventory::numa(&daemon.roots),
            weaknesses: inventory::weaknesses(&daemon.roots),
            roots: daemon.roots.clone(),
            boot,
            probe_cpu: daemon.probe_cpu,
        }
    }

    /// Waits until the registration has committed. Returns false if the cluster is below the floor,
    /// so that [`Self::await_floor`] must follow.
    pub(super) async fn register(&self) -> bool {
        self.tell(&self.register).await;
        // VMs that start with the host must record the CPU that it has now.
        let is_complete = !self.cluster.read(State::is_below_floor);
        if is_complete {
            self.report_cpu().await;
        }
        self.tell(&self.booted).await;
        is_complete
    }

    /// Reports the address and the hardware, now and whenever they change.
    pub(super) async fn keep_reporting(&self) {
        tokio::join!(
            self.tell_address(),
            self.report_links(),
            self.tell_numa(),
            self.tell_weaknesses(),
            self.tell_pci(),
            self.report_recovery_key()
        );
    }

    /// Has a command agreed on, however long it takes.
    async fn tell(&self, command: &Command) {
        let mut pause = TELL_AGAIN_FIRST;
        loop {
            let told = self
                .cluster
                .propose(Meta::host(Millis::now()), command.clone());
            let Err(error) = told.await else {
                return background::end_pass(None);
            };
            background::failed(&error);
            warn!(%error, "could not register this host with the cluster; retrying");
            background::end_pass(pause);
            timers::pause(pause).await;
            pause = (pause * 2).min(TELL_AGAIN_MAX);
        }
    }

    /// Waits until the cluster has reached the floor, and completes the registration.
    pub(super) async fn await_floor(&self) {
        let mut changes = self.cluster.watch();
        warn!(
            level = self.cluster.read(State::level),
            "the cluster's state is from an older version; no VM starts until all hosts are updated"
        );
        let reached = changes.wait_for(|_| !self.cluster.read(State::is_below_floor));
        if reached.await.is_err() {
            std::future::pending().await
        }
        self.report_cpu().await;
    }

    async fn report_cpu(&self) {
        if self.cluster.read(|state| state.is_witness(self.host)) {
            return;
        }
        let (roots, probe) = (self.roots.clone(), self.probe_cpu);
        let probed = spawn_blocking(move || probe(&roots)).await;
        let cpu = match probed.unwrap_or_else(|panic| Err(panic.into())) {
            Ok(cpu) => cpu,
            Err(error) => return warn!(%error, "could not read the CPU's properties from KVM"),
        };
        let host = self.host;
        let known = self.cluster.read(|state| state.host(host)?.cpu.clone());
        if known.as_ref() != Some(&cpu) {
            self.tell(&Command::HostCpu { host, cpu }).await;
        }
    }

    /// Keeps the cluster's copy of this host's recovery key current.
    async fn report_recovery_key(&self) {
        while let Some(boot) = self.boot.clone() {
            match spawn_blocking(move || boot.recovery_key()).await {
                Ok(Ok(HostRecoveryKey { recovery_key: key })) => {
                    let (host, is_read) = (self.host, false);
                    let is_due = self.cluster.read(|state| {
                        let stored = state.recovery_key(&Ref::Id(host.0));
                        state.has(Feature::KeyEscrow)
                            && stored.is_none_or(|it| it.recovery_key != key)
                    });
                    if is_due {
                        let change = EncryptionChange::RecoveryKeyStored { host, key, is_read };
                        self.tell(&Command::Encryption { change }).await;
                    }
                }
                // The host is not encrypted, which only a reinstall changes.
                Ok(Err(error)) if error.code == ErrorCode::WrongPhase => return,
                Ok(Err(error)) => warn!(error = error.message, "could not read the recovery key"),
                Err(error) => warn!(%error, "could not read the recovery key"),
            }
            timers::pause(LINK_INTERVAL).await;
        }
    }

    /// Keeps the link states in the cluster's inventory current. A development host's are simulated.
    async fn report_links(&self) {
        while crate::host::is_appliance() {
            if let Some(host) = self.cluster.read(|state| state.host(self.host).cloned())
                && let Command::HostRegister {
                    version, inventory, ..
                } = &self.register
                && let inventory = with_live_links(inventory.clone(), &self.roots)
                && inventory.nics != host.inventory.nics
            {
                let command = Command::HostRegister {
                    host: host.id,
                    name: host.name,
                    version: version.clone(),
                    inventory,
                    fingerprint: host.fingerprint,
                };
                let meta = Meta::host(Millis::now());
                if let Err(error) = self.cluster.propose(meta, command).await {
                    tracing::debug!(%error, "could not report the link states; retrying");
                }
            }
            timers::pause(LINK_INTERVAL).await;
        }
    }

    /// Tells which NUMA nodes this host has, if the cluster has it otherwise; as soon as all hosts know what that is.
    async fn tell_numa(&self) {
        let (host, nodes) = (self.host, self.numa.clone());
        let known = self.cluster.read(|state| {
            let host = state.host(host);
            host.is_some_and(|host| host.numa == nodes)
        });
        if !known {
            self.tell(&Command::HostNuma { host, nodes }).await;
        }
    }

    /// Tells which weaknesses its processor has; as above.
    async fn tell_weaknesses(&self) {
        let (host, weaknesses) = (self.host, self.weaknesses.clone());
        let known = self.cluster.read(|state| {
            let host = state.host(host);
            host.is_some_and(|host| host.weaknesses == weaknesses)
        });
        if !known {
            self.tell(&Command::HostWeaknesses { host, weaknesses })
                .await;
        }
    }

    /// Tells which PCI devices this host has and does not need itself, now and whenever that may have changed.
    async fn tell_pci(&self) {
        let mut address = self.address.clone();
        loop {
            address.borrow_and_update();
            let roots = self.roots.clone();
            let looked = spawn_blocking(move || pci::devices(&roots)).await;
            // Whoever could not look does not say that there are none.
            let Ok(devices) = looked else { return };
            let host = self.host;
            let known = self.cluster.read(|state| {
                let host = state.host(host);
                host.is_some_and(|host| host.pci == devices)
            });
            if !known {
                self.tell(&Command::HostPci { host, devices }).await;
            }
            if address.changed().await.is_err() {
                return;
            }
        }
    }

    /// Tells where other hosts reach this one, now and whenever that changes.
    async fn tell_address(&self) {
        let mut address = self.address.clone();
        loop {
            let net = address.borrow_and_update().address;
            let telling = async {
                if let Some(net) = net {
                    let peer = Peer {
                        address: (net.address, self.port).into(),
                        key: self.peers.key().to_owned(),
                    };
                    let host = self.host;
                    self.tell(&Command::HostReachable { host, peer }).await;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                // An address that is no more need not be told.
                changed = address.changed() => if changed.is_err() {
                    std::future::pending::<()>().await;
                },
                () = telling => {}
            }
        }
    }
}

fn with_live_links(mut inventory: Inventory, roots: &Roots) -> Inventory {
    for nic in &mut inventory.nics {
        let file = roots.sys.join("class/net").join(&nic.name).join("carrier");
        nic.carrier = hostd_sys::text(file) == "1";
    }
    inventory
}
