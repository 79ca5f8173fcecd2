//! Performance history and alerts. Measurements stay on the host that took them and bypass Raft.
//!
//! `sampler` fills `history`, and `capacity` measures storage. The host that receives a request
//! collects both from its peers. `alerts` is a pure function, whose changes `webhook` and `email`
//! deliver and `alert_history` records. `syslog` forwards the logs. `health` watches the kernel,
//! the disks and the state partition, and `hardware` the BMC. `evaluation` adds `thresholds`,
//! `rules` and silences to the alerts.

mod alert_history;
pub(crate) mod alerts;
mod backups;
mod capacity;
mod clocks;
mod contention;
mod datastores;
mod email;
mod encryption;
mod evaluation;
mod evidence;
mod exporter;
mod hardware;
mod health;
pub(crate) mod history;
pub(crate) mod kinds;
mod memory_tier;
mod network;
mod protections;
mod provisioning;
mod rules;
mod sampler;
mod sites;
pub(crate) mod syslog;
mod thresholds;
mod trash;
pub(crate) mod ups;
pub(crate) mod vm_usage;
mod webhook;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::ids::{HostId, VmId};
use api::monitoring::{Alert, History, StorageCapacity};
use api::names::Name;
use axum::routing::get;
use axum::{Json, Router, extract};
use futures_util::future::join_all;
use hostd_sys::tasks::spawn_blocking;
use hostd_sys::{background, lock};
use tracing::warn;
use uuid::Uuid;

use self::capacity::Spaces;
pub(crate) use self::health::Health;
use self::history::{Point, Store};
use crate::balancing::fetch;
use crate::cluster::Cluster;
use crate::host::Roots;
use crate::host::SystemApi;
use crate::host::options::Options;
use crate::loops::{Driver, Pacer, table};
use crate::peers::OtherHosts;
use crate::vms::VmProcesses;

const CAPACITY_PATH: &str = "/monitoring/capacity";
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// One host's part in monitoring.
pub struct Monitor {
    cluster: Cluster,
    host: HostId,
    others: Arc<dyn OtherHosts>,
    data: PathBuf,
    store: Mutex<Store>,
    contention: Mutex<Store>,
    /// The last contention sample of each running VM.
    loads: Mutex<BTreeMap<VmId, contention::Summary>>,
    /// The last sample of this host and of each of its running VMs.
    latest: Mutex<BTreeMap<Uuid, history::Values>>,
    /// Each host's last report. Keeping it prevents a missed reply from resolving an alert.
    spaces: Mutex<BTreeMap<HostId, Spaces>>,
    vm_reports: Mutex<vm_usage::Reports>,
    saving: Arc<Mutex<()>>,
    memory: Mutex<evaluation::Memory>,
    syslog: Mutex<syslog::Status>,
    ups: Mutex<ups::Devices>,
    pub(crate) health: Health,
    options: Options,
    loops: background::Loops,
    /// The problems in each host's last clock reading.
    problems: Mutex<BTreeMap<HostId, [Option<String>; 2]>>,
}

/// One of a host's two histories.
#[derive(Clone, Copy)]
enum Archives {
    Usage,
    Contention,
}

impl Archives {
    /// Names the file, and the route for other hosts.
    fn name(self) -> &'static str {
        match self {
            Self::Usage => "history",
            Self::Contention => "contention",
        }
    }

    fn load(self, data: &std::path::Path) -> Mutex<Store> {
        let file = self.name();
        let store = std::fs::read(data.join(file)).and_then(|bytes| Store::decode(&bytes));
        if let Err(error) = &store
            && error.kind() != std::io::ErrorKind::NotFound
        {
            warn!(%error, file, "could not load the performance history; starting a new one");
        }
        Mutex::new(store.unwrap_or_default())
    }
}

/// The result of polling all hosts.
pub(crate) struct Survey {
    pub(crate) capacity: Vec<StorageCapacity>,
    reachable: BTreeSet<HostId>,
}

impl Monitor {
    /// Loads the history saved in `data`. An unreadable history is logged and replaced.
    pub(crate) fn open(
        cluster: Cluster,
        host: HostId,
        others: Arc<dyn OtherHosts>,
        data: PathBuf,
        health: Health,
        options: Options,
        loops: background::Loops,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            host,
            others,
            store: Archives::Usage.load(&data),
            contention: Archives::Contention.load(&data),
            data,
            loads: Mutex::default(),
            latest: Mutex::default(),
            spaces: Mutex::default(),
            vm_reports: Mutex::default(),
            saving: Arc::default(),
            memory: Mutex::default(),
            syslog: Mutex::default(),
            ups: Mutex::default(),
            health,
            options,
            loops,
            problems: Mutex::default(),
        })
    }

    /// The routes for other hosts. Serve them only to authenticated members.
    pub(crate) fn service(self: &Arc<Self>) -> Router {
        type This = extract::State<Arc<Monitor>>;
        let capacity = |this: This| async move {
            Json(
                lock(&this.spaces)
                    .get(&this.host)
                    .cloned()
                    .unwrap_or_default(),
            )
        };
        let history = |this: This, extract::Path((object, seconds))| async move {
            Json(lock(&this.store).points(object, seconds))
        };
        let syslog_status = |this: This| async move { Json(lock(&this.syslog).clone()) };
        let vm_reports = |this: This| async move { Json(lock(&this.vm_reports).clone()) };
        let report = |this: This| async move { Json(this.health.report()) };
        let clock = |this: This| async move { Json(this.read_clock()) };
        let readings = |this: This| async move { Json(this.ups_readings()) };
        Router::new()
            .route(ups::PATH, get(readings))
            .route(clocks::PATH, get(clock))
            .route(health::PATH, get(report))
            .route(vm_usage::PATH, get(vm_reports))
            .route(CAPACITY_PATH, get(capacity))
            .route(syslog::STATUS_PATH, get(syslog_status))
            .route("/monitoring/history/{object}/{seconds}", get(history))
            .merge(contention::routes())
            .with_state(self.clone())
    }

    /// Starts the loops that measure, save and notify.
    pub(crate) fn start_loops(
        self: &Arc<Self>,
        driver: &mut Driver,
        roots: Roots,
        vms: Arc<dyn VmProcesses>,
        system: Arc<dyn SystemApi>,
    ) {
        let this = || self.clone();
        driver.start(&table::SAMPLES, (this(), roots, vms), sampler::run);
        driver.start(&table::HISTORY, this(), Self::keep_saving);
        driver.start(&table::CAPACITY, this(), capacity::run);
        driver.start(&table::CLOCK_READINGS, this(), Self::watch_clocks);
        driver.start(&table::HOST_CONDITIONS, this(), |it, pacer| {
            it.watch_conditions(system.clone(), pacer)
        });
        driver.start(&table::STATE_PARTITION, this(), async |it, pacer| {
            tokio::join!(
                it.health.load_crash(),
                it.health.watch_space(&it.data, pacer)
            );
        });
        let machine = system.clone();
        driver.start(&table::SENSORS, this(), async move |it, pacer| {
            hardware::watch(&it.health, machine, pacer).await
        });
        driver.start(&table::DISK_HEALTH, this(), async |it, pacer| {
            it.health.watch_disks(pacer).await
        });
        driver.start(&table::WEBHOOK, this(), webhook::run);
        driver.start(&table::EMAIL, this(), email::run);
        driver.start(&table::ALERT_HISTORY, this(), alert_history::run);
        driver.start(&table::SYSLOG, this(), |it, pacer| {
            it.forward_to_syslog(system, pacer)
        });
    }

    async fn keep_saving(self: Arc<Self>, mut pacer: Pacer) {
        loop {
            pacer.next().await;
            self.save().await;
        }
    }

    fn archives(&self, which: Archives) -> &Mutex<Store> {
        match which {
            Archives::Usage => &self.store,
            Archives::Contention => &self.contention,
        }
    }

    /// Replaces each history file atomically.
    pub(crate) async fn save(&self) {
        let current = self.cluster.read(contention::current_keys);
        // A host that has not loaded the cluster's state yet does not even know itself.
        if current.contains(&self.host.0) {
            lock(&self.contention).retain(&current);
        }
        for which in [Archives::Usage, Archives::Contention] {
            let store = lock(self.archives(which)).clone();
            let (path, saving) = (self.data.join(which.name()), self.saving.clone());
            let saved = spawn_blocking(move || {
                let _guard = lock(&saving);
                hostd_sys::durable::write_private(&path, &store.encode()?)
            });
            if let Err(error) = saved.await.unwrap_or_else(|panic| Err(panic.into())) {
                background::failed(&error);
                warn!(%error, "could not save the performance history");
            }
        }
    }

    /// Collects an object's history from all hosts, or from `only` one.
    pub(crate) async fn history(
        &self,
        object: Uuid,
        seconds: u64,
        only: Option<HostId>,
    ) -> History {
        let only = only.as_ref().map(std::slice::from_ref);
        let (parts, unreachable_hosts) = self.collect(Archives::Usage, object, seconds, only).await;
        let points: Vec<_> = parts.into_iter().flat_map(|(_, points)| points).collect();
        History {
            unreachable_hosts,
            ..history::merge(&points, self.cluster.now().0 / 1000, seconds)
        }
    }

    /// An object's points from all hosts or `only` some, and the hosts that did not supply theirs.
    async fn collect(
        &self,
        which: Archives,
        object: Uuid,
        seconds: u64,
        only: Option<&[HostId]>,
    ) -> (Vec<(HostId, Vec<Point>)>, Vec<Name>) {
        let hosts: Vec<_> = self.cluster.read(|state| {
            let hosts = state
                .hosts()
                .filter(|host| only.is_none_or(|only| only.contains(&host.id)));
            hosts
                .map(|host| (host.id, host.name.clone(), host.is_up()))
                .collect()
        });
        let path = &format!("/monitoring/{}/{object}/{seconds}", which.name());
        let replies = hosts.into_iter().map(|(host, name, is_up)| async move {
            if host == self.host {
                Ok((host, lock(self.archives(which)).points(object, seconds)))
            } else if is_up {
                let reply = fetch(&*self.others, host, path, PEER_TIMEOUT).await;
                Ok((host, reply.map_err(|_| name)?))
            } else {
                Err(name)
            }
        });
        let (mut parts, mut unreachable_hosts) = (Vec::new(), Vec::new());
        for reply in join_all(replies).await {
            match reply {
                Ok(part) => parts.push(part),
                Err(host) => unreachable_hosts.push(host),
            }
        }
        (parts, unreachable_hosts)
    }

    pub(crate) async fn survey(&self) -> Survey {
        let peers: Vec<_> = self.cluster.read(|state| {
            state
                .hosts()
                .filter(|host| host.is_up() && host.id != self.host)
                .map(|host| host.id)
                .collect()
        });
        let replies = peers
            .iter()
            .map(|host| fetch(&*self.others, *host, CAPACITY_PATH, PEER_TIMEOUT));
        let replies = join_all(replies).await;
        let mut spaces = lock(&self.spaces);
        spaces.retain(|host, _| *host == self.host || peers.contains(host));
        let mut reachable = BTreeSet::from([self.host]);
        for (host, reply) in peers.into_iter().zip(replies) {
            if let Ok(report) = reply {
                spaces.insert(host, report);
                reachable.insert(host);
            }
        }
        Survey {
            capacity: self.cluster.read(|state| capacity::list(state, &spaces)),
            reachable,
        }
    }

    pub(crate) async fn alerts(&self) -> Vec<Alert> {
        let limits = &self.thresholds();
        let (survey, of_hosts, measured) = tokio::join!(
            self.survey(),
            self.health_alerts(limits),
            self.measurements()
        );
        let voting = self.cluster.voting();
        let mut all = self
            .cluster
            .read(|state| alerts::evaluate(state, &voting, &survey, limits, self.cluster.now()));
        all.extend(of_hosts);
        all.extend(ups::alerts(&self.ups_overview()));
        all.extend(self.cluster.read(|state| self.clock_alerts(state, limits)));
        self.conclude(&mut all, limits, &measured);
        all.sort_by_key(|alert| alert.severity);
        all
    }
}
