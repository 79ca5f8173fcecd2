//! The daemon's start-up and main loop, shared by the appliance and the development cluster.

use std::io::Write as _;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api::hosts::Inventory;
use api::ids::{HostId, PoolId, VmId, VolumeId};
use api::system::Mode;
use hostd_state::level::LEVEL;
use hostd_sys::background::{Loops, track};
use hostd_sys::tasks::{spawn, spawn_blocking};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::identity::{keep_identity, names};
use super::join;
use super::power::{Draining, drain_guests};
use super::registration::Registration;
use super::shutdown::ShutdownAgent;
use crate::auth::{Auth, AuthConfig};
use crate::balancing::Balancer;
use crate::cluster::{Cluster, ClusterConfig, Founding};
use crate::cluster_update::{UpdateAgent, UpdateStore};
use crate::config::HostConfig;
use crate::host::options::Options;
use crate::host::performance::Performance;
use crate::host::{Roots, SystemApi};
use crate::http::tls::TlsIdentity;
use crate::http::{self, Context, ServerConfig, Services, VmProcesses};
use crate::imports::Imports;
use crate::joining::{self, Joiner, Joining, Neighbours, Pace};
use crate::keys::Keys;
use crate::metrics::Metrics;
use crate::monitoring::{Health, Monitor};
use crate::network::Links;
use crate::network::address::ManagementState;
use crate::on_demand::Copies;
use crate::outbound::download::Loopback;
use crate::peers::{self, PeerServer, Peers};
use crate::protection::exports::Exports;
use crate::protection::points_in_time::PointsInTime;
use crate::protection::vm_backups::sites::SiteServer;
use crate::protection::vm_backups::{BackupSources, Backups};
use crate::reconcile::image_transfers::ImageTransfers;
use crate::reconcile::memory_tier::TierReconciler;
use crate::reconcile::{Hands, Reconcilers, resource_pools};
use crate::replicated::Replicator;
use crate::storage::convert::Converter;
use crate::storage::file::FileVolumes;
use crate::storage::images::FileImages;
use crate::storage::mounts::Mounts;
use crate::storage::pools::{HostVolumes, Places, Pools};
use crate::storage::remote;
use crate::storage::shared::Place;
use crate::storage::transfer::Transfers;
use crate::storage::{Images, Volumes};
use crate::verification::Verifier;
use crate::vms::{Launcher, Migrator};

/// How long a host's lease is, in the shortest times of elections: a new leader can be found, and asked, before it is over.
const LEASE_ELECTIONS: u32 = 10;
/// When the log has failed: between two looks whether its disk takes writes again.
const LOOK_FOR_ROOM_EVERY: Duration = Duration::from_secs(3);
/// And the longest time before a fresh start.
const LOOK_FOR_ROOM_WITHIN: Duration = Duration::from_secs(600);
/// More than the log needs for its next entries.
const ROOM_LEN: usize = 1 << 20;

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
    pub probe_cpu: fn(&Roots) -> std::io::Result<hostd_state::cpu::HostCpu>,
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

/// A started daemon that does not accept connections yet.
pub struct Daemon {
    /// This host's Raft node. The caller shuts it down after [`Daemon::serve`].
    pub cluster: Cluster,
    /// The API's certificate.
    pub tls: TlsIdentity,
    /// The state shared by API handlers.
    pub context: Arc<Context>,
    pub(super) neighbours: Neighbours,
    config: DaemonConfig,
    settings: HostConfig,
    peers: Peers,
    joining: Joining,
    /// Stops the reconcilers.
    resting: CancellationToken,
    draining: JoinHandle<()>,
    balancer: Arc<Balancer>,
    monitor: Arc<Monitor>,
    replicator: Arc<Replicator>,
    updates: Arc<UpdateStore>,
    keys: Arc<Keys>,
}

impl Daemon {
    /// Opens the host's keys, Raft log and storage, and starts the reconcilers.
    pub async fn start<L: Launcher + Migrator + Clone, N: Links>(
        config: DaemonConfig,
        backends: Backends<L, N>,
    ) -> Result<Self> {
        Self::start_with(config, backends, |links, _| Ok(links)).await
    }

    /// Like [`Self::start`], with a network driver that needs access to the cluster.
    pub(super) async fn start_with<L: Launcher + Migrator + Clone, N, D: Links>(
        config: DaemonConfig,
        backends: Backends<L, N>,
        network_driver: impl FnOnce(N, Cluster) -> Result<D>,
    ) -> Result<Self> {
        let (state, data) = (&config.state, &config.data);
        let performance = Performance::open(state, config.roots.clone())?;
        let new_cluster = joining::carry_out(state).context("joining the cluster")?;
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
        let joining = joining(&config, &mut settings, &tls, &peers, &cluster, &neighbours)
            .context("reading the pending join request")?;
        let own = FileVolumes::open_pool(data).context("opening the volumes")?;
        let own = own.with_converter(backends.converter.clone());
        let place = Place {
            data: data.clone(),
            host,
        };
        let agreed = AgreedPlaces {
            cluster: cluster.clone(),
            host,
        };
        let is_sealed = crate::boot::encryption::is_open();
        let others = Arc::new(peers.clone());
        let keys = Keys::open(cluster.clone(), host, others, state, is_sealed);
        let volumes = HostVolumes::new(own, place, Arc::new(agreed))
            .with_mounts(backends.mounts.clone())
            .with_keyring(keys.keyring());
        let exports = Exports::new(
            cluster.clone(),
            host,
            volumes.clone(),
            backends.converter.clone(),
            config.shutdown.clone(),
        );
        let points_in_time = PointsInTime::new(
            cluster.clone(),
            host,
            volumes.clone(),
            backends.converter.clone(),
            backends.launcher.clone(),
            new_cluster,
        )
        .context("opening the VMs' checkpoints")?;
        let images = FileImages::open_store(data).context("opening the images")?;
        let images = images.with_converter(backends.converter.clone());
        let images = images.with_others(Arc::new(peers.clone()));
        let hands = Hands {
            launcher: backends.launcher.clone(),
            volumes: volumes.clone(),
            images: images.clone(),
            links: network_driver(backends.links, cluster.clone())?,
        };
        let replicator = Arc::new(Replicator {
            cluster: cluster.clone(),
            host,
            engine: backends.mounts.replication_engine(),
            system: backends.system.clone(),
            others: Arc::new(peers.clone()),
            management: config.address.clone(),
            roots: config.roots.clone(),
            state: state.clone(),
        });
        let reader = remote::Reader::new(backends.converter, data.join("volumes"));
        let imports = Imports::new(cluster.clone(), host, config.loopback_downloads, reader);
        let backups = Arc::new(Backups {
            cluster: cluster.clone(),
            host,
            volumes: volumes.clone(),
            points_in_time: points_in_time.clone(),
            mounts: backends.mounts.clone(),
            data: data.clone(),
            data_reserve_percent: backends.system.data_reserve_percent(),
            loopback: config.loopback_downloads,
            limits: Default::default(),
            others: Arc::new(peers.clone()),
            tls: tls.clone(),
            sites: Default::default(),
        });
        let copies = Copies {
            agreed: cluster.clone(),
            host,
            launcher: backends.launcher.clone(),
            volumes: volumes.clone(),
            sources: Arc::new(BackupSources {
                backups: backups.clone(),
                others: imports.clone(),
            }),
        };
        let taking_part = Part {
            keys: keys.clone(),
            tier: TierReconciler::new(&cluster, host, &config.roots, backends.system.memory_tier()),
            imports: imports.clone(),
            replicator: replicator.clone(),
            cluster: cluster.clone(),
            host,
            peers: peers.clone(),
            registration: Registration::new(&config, &settings, &tls, &peers, &cluster),
            transfers: ImageTransfers {
                upload_idle_max: config.upload_idle_max,
                cluster: cluster.clone(),
                host,
                store: images.clone(),
                loopback: config.loopback_downloads,
                mounts: backends.mounts.clone(),
                data: data.clone(),
            },
            backups: backups.clone(),
            roots: config.roots.clone(),
        };
        let resting = CancellationToken::new();
        let part = spawn(loops.scope(taking_part.take(hands, copies, resting.clone())));
        let (drain, drained) = watch::channel(None);

        let auth = AuthConfig {
            setup_token: Some(state.join("setup-token")),
            loopback_providers: config.loopback_downloads,
            ..AuthConfig::default()
        };
        let balancer = Balancer::new(
            cluster.clone(),
            host,
            Arc::new(peers.clone()),
            config.roots.clone(),
        );
        let health = Health::new(config.roots.clone(), state.clone());
        let others = Arc::new(peers.clone());
        let options = Options::open(&config.state)?;
        let monitor = Monitor::open(
            cluster.clone(),
            host,
            others,
            data.clone(),
            health,
            options.clone(),
            loops.clone(),
        );
        let updates = Arc::new(UpdateStore {
            cluster: cluster.clone(),
            host,
            system: backends.system.clone(),
            others: Arc::new(peers.clone()),
            directory: data.join("cluster-update"),
            writing: Default::default(),
        });
        let services = Services {
            options: Some(options),
            performance: Some(Arc::new(performance)),
            balancer: Some(balancer.clone()),
            monitor: Some(monitor.clone()),
            backup_exports: Some(Arc::default()),
            exports: Some(exports),
            points_in_time: Some(points_in_time),
            replicator: Some(replicator.clone()),
            updates: Some(updates.clone()),
            imports: Some(imports),
            sites: Some(Arc::new(SiteServer { backups })),
            volumes: Some(volumes.clone()),
            keys: Some(keys.clone()),
            loops: loops.clone(),
        };
        let context = Arc::new(Context {
            mode: Mode::Run,
            version: config.version.clone(),
            host: Some(host),
            cluster: Some(cluster.clone()),
            auth: Auth::open(auth).context("reading the setup token")?,
            system: Arc::new(Draining {
                machine: backends.system.clone(),
                services: services.clone(),
                drain,
            }),
            services,
            installer: None,
            vms: backends.processes,
            images: Arc::new(images),
            others: Some(Arc::new(peers.clone())),
            joining: Some(joining.clone()),
            tls: Some(tls.clone()),
            metrics,
        });
        let shutdown_agent = ShutdownAgent {
            cluster: cluster.clone(),
            host,
            boot_id: config.boot_id.clone(),
            volumes: volumes.clone(),
            system: context.system.clone(),
        };
        let update_agent = UpdateAgent {
            store: updates.clone(),
            keys: keys.clone(),
            system: context.system.clone(),
            replicator: replicator.clone(),
            boot_id: config.boot_id.clone(),
            version: config.version.clone(),
        };
        let draining = drain_guests(
            drained,
            (backends.launcher, cluster.clone(), volumes),
            backends.system,
            resting.clone(),
            part,
        );
        let draining = spawn(async move {
            tokio::join!(
                draining,
                loops.track("cluster update", update_agent.run()),
                loops.track("cluster shutdown", shutdown_agent.run())
            );
        });
        Ok(Self {
            cluster,
            tls,
            context,
            neighbours,
            config,
            settings,
            peers,
            joining,
            resting,
            draining,
            balancer,
            monitor,
            replicator,
            updates,
            keys,
        })
    }

    /// Serves clients and other hosts until shutdown. VMs keep running afterwards.
    pub async fn serve(self, listeners: Listeners) -> Result<()> {
        let Self {
            cluster,
            config,
            joining,
            peers,
            ..
        } = self;
        let loops = self.context.services.loops.clone();
        let api = http::router(self.context.clone(), config.shutdown.clone());
        let stopping = config.shutdown.clone();
        let verifier = {
            let (context, shutdown) = (self.context.clone(), config.shutdown.clone());
            Verifier {
                cluster: cluster.clone(),
                host: self.settings.host,
                connect: Arc::new(move |caller, from| {
                    http::server::client_as(&context, caller, from, shutdown.clone())
                }),
            }
        };
        let hosts = PeerServer {
            listener: listeners.peers,
            router: cluster
                .service()
                .merge(self.balancer.service())
                .merge(self.monitor.service())
                .merge(self.replicator.service())
                .merge(self.updates.service())
                .merge(self.keys.service())
                .fallback_service(api),
            limits: http::Limits::default(),
            metrics: self.context.metrics.clone(),
            shutdown: config.shutdown.clone(),
        };
        let (vms, system) = (self.context.vms.clone(), self.context.system.clone());
        let monitoring = self.monitor.run(config.roots.clone(), vms, system);
        let certificates = self.tls.clone().follow_settings(cluster.clone());
        let server = ServerConfig {
            tls_listener: Some(listeners.api),
            tls: Some(self.tls.clone()),
            unix_listener: listeners.local,
            context: self.context,
            limits: http::Limits::default(),
            shutdown: config.shutdown.clone(),
        };
        let renewing = keep_identity(
            config.state.clone(),
            self.tls,
            self.settings,
            config.address,
            cluster.clone(),
            config.shutdown,
        );
        let renewing = spawn(loops.track("identity", renewing));
        let asking = spawn(loops.track("joining", async move { joining.run().await }));

        tokio::select! {
            served = async { tokio::try_join!(http::serve(server), peers.serve(hosts)) } => {
                served.context("serving the API")?;
            }
            () = loops.track("balancing", self.balancer.run()) => {}
            () = loops.track("verification", verifier.run(stopping)) => {}
            () = loops.scope(monitoring) => {}
            () = loops.track("certificates", certificates) => {}
            reason = failed_for_good(&cluster, &config.state) => {
                anyhow::bail!("the Raft log failed: {reason}");
            }
        }

        asking.abort();
        self.resting.cancel();
        self.draining.abort();
        self.monitor.save().await;
        join(vec![renewing]).await;
        Ok(())
    }
}

/// Waits until the log has failed and the disk takes writes again. Only a fresh start finds out what the disk has, and init gives us one; but one
/// without room would fail like this one. This one still knows the pools, and has VMs that were given to other hosts let go of their volumes.
async fn failed_for_good(cluster: &Cluster, state: &Path) -> String {
    let reason = cluster.fatal().await;
    let probe = || {
        let state = state.to_owned();
        spawn_blocking(move || takes_writes(&state))
    };
    let writes = async {
        while let Err(error) = probe().await? {
            warn!(%error, "the state partition is not writable");
            tokio::time::sleep(LOOK_FOR_ROOM_EVERY).await;
        }
        Ok::<_, tokio::task::JoinError>(())
    };
    // After a long time it is worth a try all the same.
    let _ = tokio::time::timeout(LOOK_FOR_ROOM_WITHIN, writes).await;
    reason
}

/// Whether some room is there, and can be written to.
fn takes_writes(folder: &Path) -> std::io::Result<()> {
    let path = folder.join("trial");
    let written = std::fs::File::create(&path).and_then(|mut file| {
        file.write_all(&vec![0; ROOM_LEN])?;
        file.sync_all()
    });
    let removed = std::fs::remove_file(&path);
    written.and(removed)
}

/// The wish to join another cluster, if there is one: since an earlier start, or from the install.
fn joining(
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
        // Init starts us anew.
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

/// This host's part in the cluster: told who it is and where it is reached, it makes true what is wanted of it.
struct Part {
    tier: TierReconciler,
    cluster: Cluster,
    host: HostId,
    peers: Peers,
    registration: Registration,
    transfers: ImageTransfers,
    backups: Arc<Backups>,
    imports: Arc<Imports>,
    keys: Arc<Keys>,
    replicator: Arc<Replicator>,
    roots: Roots,
}

impl Part {
    /// Takes part until `resting`. It may be long until a majority is there: nothing here is ended before, because an
    /// old state does not know what is wanted now.
    async fn take<L, V, I, N>(
        self,
        hands: Hands<L, V, I, N>,
        copies: Copies<Cluster, L>,
        resting: CancellationToken,
    ) where
        L: Launcher + Migrator,
        V: Volumes + Pools + Transfers,
        I: Images,
        N: Links,
    {
        let cpu_reported = tokio::select! {
            () = resting.cancelled() => return,
            cpu_reported = track("registration", self.registration.register()) => cpu_reported,
        };
        info!("host registered with the cluster");
        if self.cluster.read(|state| state.is_witness(self.host)) {
            info!("this host is a witness and runs no VMs, storage or networks");
            tokio::select! {
                () = resting.cancelled() => {}
                () = track("host reports", self.registration.keep_reporting(cpu_reported)) => {}
            }
            return;
        }
        tokio::select! {
            () = resting.cancelled() => return,
            () = self.tier.restore() => {}
        }
        let processes = hands.launcher.changed();
        let enforcing = resource_pools::enforce(&self.cluster, self.host, &self.roots, processes);
        let volumes = self.backups.volumes.clone();
        let storing = crate::reconcile::definitions::keep(self.cluster.clone(), self.host, volumes);
        let reconcilers = Reconcilers::spawn_with_peers(&self.cluster, &self.peers, hands);
        tokio::select! {
            () = resting.cancelled() => {}
            () = track("image transfers", self.transfers.run()) => {}
            () = track("resource pools", enforcing) => {}
            () = track("VM definitions", storing) => {}
            () = track("memory tier", self.tier.run()) => {}
            () = self.keys.run() => {}
            () = self.backups.run() => {}
            () = track("imports", self.imports.run()) => {}
            () = track("on-demand copies", copies.run()) => {}
            () = self.replicator.clone().run() => {}
            () = track("host reports", self.registration.keep_reporting(cpu_reported)) => {}
        }
        reconcilers.shutdown().await;
    }
}

/// Where things are by the state that this host has.
struct AgreedPlaces {
    cluster: Cluster,
    host: HostId,
}

impl Places for AgreedPlaces {
    fn of_volume(&self, volume: VolumeId) -> Option<PoolId> {
        self.cluster.read(|state| state.volume(volume)?.pool)
    }

    fn of_vm(&self, vm: VmId) -> Option<PoolId> {
        self.cluster.read(|state| state.home_pool(state.vm(vm)?))
    }

    fn read(&self, reader: &mut dyn FnMut(&hostd_state::State)) {
        self.cluster.read(reader);
    }

    fn has_lease(&self) -> bool {
        vmm::lease::now_ms() < *self.cluster.lease().borrow()
    }

    fn is_here(&self, vm: VmId) -> bool {
        self.cluster
            .read(|state| state.vm(vm).is_some_and(|vm| vm.host == self.host))
    }
}
