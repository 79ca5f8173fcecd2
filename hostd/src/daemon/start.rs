//! Starts the daemon in stages, each of which uses only the earlier ones.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use hostd_sys::tasks::spawn;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::member::Member;
use super::power::{Drain, Draining, Switch};
use super::power_failure::PowerFailure;
use super::shutdown::ShutdownAgent;
use super::{Backends, Daemon, DaemonConfig, Node};
use crate::auth::{Auth, AuthConfig};
use crate::cluster::Cluster;
use crate::cluster_update::UpdateAgent;
use crate::host::SystemApi;
use crate::host::performance::Performance;
use crate::http::{Context, DaemonMode, Services};
use crate::loops::Driver;
use crate::loops::table::{self, Place};
use crate::network::Links;
use crate::on_demand::Copies;
use crate::protection::vm_backups::BackupSources;
use crate::vms::{GuestHold, HostBackends, Launcher, Migrator};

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
        // The default CPU policy depends on whether the Raft log exists, which the node creates.
        let performance = Performance::open(&config.state, config.roots.clone())?;
        let (node, identity) = Node::start(&config).await?;
        let services = Arc::new(Services::open(&config, &backends, &node, performance)?);
        let member = Member::new(&config, &backends, &identity, services.clone());
        let links = network_driver(backends.links, node.cluster.clone())?;
        let auth = AuthConfig {
            setup_token: Some(config.state.join("setup-token")),
            loopback_providers: config.loopback_downloads,
            ..AuthConfig::default()
        };
        let auth = Auth::open(auth).context("reading the setup token")?;

        let (stop_loops, hold) = (CancellationToken::new(), GuestHold::default());
        let (launcher, stop) = (backends.launcher, stop_loops.clone());
        let member = start_member(member, &services, &launcher, links, hold.clone(), stop);
        let switch = watch::Sender::new(Switch::default());
        let system: Arc<dyn SystemApi> = Arc::new(Draining {
            machine: backends.system.clone(),
            switch: switch.clone(),
        });
        let failure = Arc::new(PowerFailure {
            cluster: node.cluster.clone(),
            host: node.host,
            boot_id: config.boot_id.clone(),
            monitor: services.monitor.clone(),
            system: system.clone(),
            is_alone: false.into(),
        });
        let drain = Drain {
            switch,
            hold,
            launcher,
            cluster: node.cluster.clone(),
            volumes: services.volumes.clone(),
            machine: backends.system,
            failure: failure.clone(),
        };
        let driver = start_agents(&config, &services, &system, failure);
        let context = Context {
            mode: DaemonMode::Installed(services.clone()),
            version: config.version.clone(),
            auth,
            system,
            metrics: node.metrics,
        };
        Ok(Self {
            cluster: node.cluster,
            tls: node.tls,
            context: Arc::new(context),
            services,
            config,
            identity,
            draining: spawn(drain.run(stop_loops.clone(), member)),
            stop_loops,
            driver,
        })
    }
}

/// Starts the host's registration, and the reconcilers after it.
fn start_member(
    member: Member,
    services: &Services,
    launcher: &(impl Launcher + Migrator + Clone),
    links: impl Links,
    hold: GuestHold,
    stop: CancellationToken,
) -> JoinHandle<()> {
    let (volumes, images) = (&services.volumes, services.images.clone());
    let mut backends = HostBackends::new(launcher.clone(), volumes.clone(), images, links);
    backends.hold = hold;
    let copies = Copies {
        agreed: services.cluster.clone(),
        host: services.host,
        launcher: launcher.clone(),
        volumes: volumes.clone(),
        sources: Arc::new(BackupSources {
            backups: services.backups.clone(),
            others: services.imports.clone(),
        }),
    };
    spawn(services.loops.scope(member.run(backends, copies, stop)))
}

/// Starts the loops that update this host and power it off.
fn start_agents(
    config: &DaemonConfig,
    services: &Services,
    system: &Arc<dyn SystemApi>,
    failure: Arc<PowerFailure>,
) -> Driver {
    let (cluster, host) = (&services.cluster, services.host);
    let update = UpdateAgent {
        store: services.updates.clone(),
        keys: services.keys.clone(),
        system: system.clone(),
        replicator: services.replicator.clone(),
        boot_id: config.boot_id.clone(),
        version: config.version.clone(),
    };
    let shutdown = ShutdownAgent {
        cluster: cluster.clone(),
        host,
        boot_id: config.boot_id.clone(),
        volumes: services.volumes.clone(),
        system: system.clone(),
        failure: failure.clone(),
    };
    let mut driver = Driver::new(Place::EveryHost, cluster, host, services.loops.clone());
    driver.start(&table::CLUSTER_UPDATE, update, UpdateAgent::run);
    driver.start(&table::CLUSTER_SHUTDOWN, shutdown, ShutdownAgent::run);
    let monitor = services.monitor.clone();
    driver.start(&table::UPS_READINGS, monitor, |it, pacer| {
        it.watch_ups(config.state.join("ups"), config.boot_id.clone(), pacer)
    });
    driver.start(&table::POWER_FAILURE, failure, PowerFailure::run);
    driver
}
