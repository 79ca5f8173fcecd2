//! Starts the daemon in stages, each of which uses only the earlier ones.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use api::system::Mode;
use hostd_sys::tasks::spawn;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::member::Member;
use super::node::Node;
use super::power::{Drain, Draining, Switch};
use super::power_failure::PowerFailure;
use super::serve::Daemon;
use super::shutdown::ShutdownAgent;
use super::subsystems::{Jobs, Storage};
use super::{Backends, DaemonConfig};
use crate::auth::{Auth, AuthConfig};
use crate::balancing::Balancer;
use crate::cluster::Cluster;
use crate::cluster_update::{UpdateAgent, UpdateStore};
use crate::host::SystemApi;
use crate::host::options::Options;
use crate::host::performance::Performance;
use crate::http::{Context, Services};
use crate::loops::Driver;
use crate::loops::table::{self, Place};
use crate::monitoring::{Health, Monitor};
use crate::network::Links;
use crate::on_demand::Copies;
use crate::protection::sites::SiteServer;
use crate::protection::vm_backups::BackupSources;
use crate::vms::{HostBackends, Launcher, Migrator};

/// The results of the stages that only open things.
struct Opened<L> {
    config: DaemonConfig,
    backends: Backends<L, ()>,
    node: Node,
    storage: Storage,
    jobs: Jobs,
}

/// The services that answer other hosts.
struct Shared {
    balancer: Arc<Balancer>,
    monitor: Arc<Monitor>,
    updates: Arc<UpdateStore>,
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
        let (links, backends) = backends.take_links();
        let performance = Performance::open(&config.state, config.roots.clone())?;
        let node = Node::start(&config).await?;
        let storage = Storage::open(&config, &backends, &node)?;
        let links = network_driver(links, node.cluster.clone())?;
        let jobs = Jobs::new(&config, &backends, &node, &storage);
        let opened = Opened {
            config,
            backends,
            node,
            storage,
            jobs,
        };

        let stop_loops = CancellationToken::new();
        let hold = crate::vms::GuestHold::default();
        let member = opened.start_loops(links, hold.clone(), stop_loops.clone());
        let (shared, services) = opened.start_services(performance)?;
        let switch = watch::Sender::new(Switch::default());
        let machine = opened.backends.system.clone();
        let system = Arc::new(Draining {
            machine,
            switch: switch.clone(),
        });
        let context = opened.api_context(services, system)?;

        let Opened {
            config,
            backends,
            node,
            storage,
            jobs,
        } = opened;
        let failure = Arc::new(PowerFailure {
            cluster: node.cluster.clone(),
            host: node.host,
            boot_id: config.boot_id.clone(),
            monitor: shared.monitor.clone(),
            system: context.system.clone(),
            is_alone: false.into(),
        });
        let (updating, shutting_down) = (
            UpdateAgent {
                store: shared.updates.clone(),
                keys: storage.keys.clone(),
                system: context.system.clone(),
                replicator: jobs.replicator.clone(),
                boot_id: config.boot_id.clone(),
                version: config.version.clone(),
            },
            ShutdownAgent {
                cluster: node.cluster.clone(),
                host: node.host,
                boot_id: config.boot_id.clone(),
                volumes: storage.volumes.clone(),
                system: context.system.clone(),
                failure: failure.clone(),
            },
        );
        let drain = Drain {
            switch,
            hold,
            launcher: backends.launcher,
            cluster: node.cluster.clone(),
            volumes: storage.volumes,
            machine: backends.system,
            failure: failure.clone(),
        };
        let draining = drain.run(stop_loops.clone(), member);
        let mut driver = Driver::new(Place::EveryHost, &node.cluster, node.host, node.loops);
        driver.start(&table::CLUSTER_UPDATE, updating, UpdateAgent::run);
        driver.start(&table::CLUSTER_SHUTDOWN, shutting_down, ShutdownAgent::run);
        driver.start(&table::UPS_READINGS, shared.monitor.clone(), |it, pacer| {
            it.watch_ups(config.state.join("ups"), config.boot_id.clone(), pacer)
        });
        driver.start(&table::POWER_FAILURE, failure, PowerFailure::run);
        Ok(Self {
            cluster: node.cluster,
            tls: node.tls,
            context,
            neighbours: node.neighbours,
            config,
            settings: node.settings,
            peers: node.peers,
            joining: node.joining,
            stop_loops,
            draining: spawn(draining),
            driver,
            balancer: shared.balancer,
            monitor: shared.monitor,
            replicator: jobs.replicator,
            updates: shared.updates,
            keys: storage.keys,
        })
    }
}

impl<L: Launcher + Migrator + Clone> Opened<L> {
    fn start_loops(
        &self,
        links: impl Links,
        hold: crate::vms::GuestHold,
        stop: CancellationToken,
    ) -> JoinHandle<()> {
        let Self {
            config,
            node,
            storage,
            jobs,
            ..
        } = self;
        let (launcher, volumes) = (&self.backends.launcher, &storage.volumes);
        let mut backends = HostBackends::new(
            launcher.clone(),
            volumes.clone(),
            storage.images.clone(),
            links,
        );
        backends.hold = hold;
        let copies = Copies {
            agreed: node.cluster.clone(),
            host: node.host,
            launcher: launcher.clone(),
            volumes: volumes.clone(),
            sources: Arc::new(BackupSources {
                backups: jobs.backups.clone(),
                others: jobs.imports.clone(),
            }),
        };
        let member = Member::new(config, &self.backends, node, storage, jobs);
        spawn(node.loops.scope(member.run(backends, copies, stop)))
    }

    fn start_services(&self, performance: Performance) -> Result<(Shared, Services)> {
        let Self {
            config,
            node,
            storage,
            jobs,
            ..
        } = self;
        let (cluster, host, roots) = (&node.cluster, node.host, &config.roots);
        let balancer = Balancer::new(cluster.clone(), host, node.others(), roots.clone());
        let health = Health::new(roots.clone(), config.state.clone());
        let options = Options::open(&config.state)?;
        let monitor = Monitor::open(
            cluster.clone(),
            host,
            node.others(),
            config.data.clone(),
            health,
            options.clone(),
            node.loops.clone(),
        );
        let updates = Arc::new(UpdateStore {
            cluster: cluster.clone(),
            host,
            system: self.backends.system.clone(),
            others: node.others(),
            directory: config.data.join("cluster-update"),
            writing: Default::default(),
        });
        let services = Services {
            options: Some(options),
            performance: Some(Arc::new(performance)),
            balancer: Some(balancer.clone()),
            monitor: Some(monitor.clone()),
            backup_exports: Some(Arc::default()),
            file_readers: Some(jobs.readers.clone()),
            exports: Some(storage.exports.clone()),
            points_in_time: Some(storage.points_in_time.clone()),
            replicator: Some(jobs.replicator.clone()),
            updates: Some(updates.clone()),
            imports: Some(jobs.imports.clone()),
            sites: Some(Arc::new(SiteServer {
                backups: jobs.backups.clone(),
            })),
            volumes: Some(storage.volumes.clone()),
            keys: Some(storage.keys.clone()),
            loops: node.loops.clone(),
        };
        Ok((
            Shared {
                balancer,
                monitor,
                updates,
            },
            services,
        ))
    }

    fn api_context(&self, services: Services, system: Arc<dyn SystemApi>) -> Result<Arc<Context>> {
        let Self { config, node, .. } = self;
        let auth = AuthConfig {
            setup_token: Some(config.state.join("setup-token")),
            loopback_providers: config.loopback_downloads,
            ..AuthConfig::default()
        };
        Ok(Arc::new(Context {
            mode: Mode::Run,
            version: config.version.clone(),
            host: Some(node.host),
            cluster: Some(node.cluster.clone()),
            auth: Auth::open(auth).context("reading the setup token")?,
            system,
            services,
            installer: None,
            vms: self.backends.processes.clone(),
            images: Arc::new(self.storage.images.clone()),
            others: Some(node.others()),
            joining: Some(node.joining.clone()),
            tls: Some(node.tls.clone()),
            metrics: node.metrics.clone(),
        }))
    }
}
