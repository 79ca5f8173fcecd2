//! Load balancing: the leader polls every host's counters, plans, and may start a migration.
//!
//! Measurements bypass Raft and live in the leader's memory; a new leader starts from nothing.
//! The decisions are made in [`hostd_state::rules::balancing`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::balancing::{Balancing, BalancingMode, Recommendation};
use api::ids::{AuditId, HostId, RequestId, TaskId};
use api::migration::VmMigrate;
use api::names::Ref;
use api::units::Millis;
use api::users::AuditRecord;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode, Uri};
use axum::routing::get;
use axum::{Json, Router, extract};
use futures_util::future::join_all;
use hostd_state::rules::balancing::{self, Counters, History};
use hostd_state::{Command, Meta, State};
use hostd_sys::background;
use hostd_sys::tasks::spawn_blocking;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tracing::{error, info, warn};

use crate::cluster::Cluster;
use crate::host::Roots;
use crate::host::meter;
use crate::loops::{Pacer, table};
use crate::peers::OtherHosts;

const COUNTERS_PATH: &str = "/balancing/counters";
const PLAN_PATH: &str = "/balancing/plan";
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Enough for the counters of several thousand VMs.
const REPLY_LEN_MAX: usize = 1 << 20;

/// One host's part in load balancing.
pub struct Balancer {
    cluster: Cluster,
    host: HostId,
    others: Arc<dyn OtherHosts>,
    roots: Roots,
    /// The latest plan, while this host is the leader.
    plan: watch::Sender<Option<Balancing>>,
}

/// Why counters or a plan are unavailable.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// This host's counters could not be read.
    #[error(transparent)]
    Meter(#[from] std::io::Error),
    /// Another host did not reply, or reported an error.
    #[error("{0}")]
    Peer(String),
    /// Another host's reply is malformed.
    #[error("invalid reply: {0}")]
    Reply(#[from] serde_json::Error),
    /// No host is the leader.
    #[error("the cluster has no leader")]
    NoLeader,
}

impl Balancer {
    /// Creates a balancer that does nothing until it is [run](Self::run).
    pub fn new(
        cluster: Cluster,
        host: HostId,
        others: Arc<dyn OtherHosts>,
        roots: Roots,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            host,
            others,
            roots,
            plan: watch::Sender::new(None),
        })
    }

    /// The routes for other hosts. Serve them only to authenticated members.
    pub fn service(self: &Arc<Self>) -> Router {
        type This = extract::State<Arc<Balancer>>;
        let counters = |this: This| async move {
            let counters = this.counters(this.host).await.map(Json);
            counters.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
        };
        let plan = |this: This| async move { Json(this.own_plan()) };
        Router::new()
            .route(COUNTERS_PATH, get(counters))
            .route(PLAN_PATH, get(plan))
            .with_state(self.clone())
    }

    /// The leader's latest plan; `None` before its first round.
    ///
    /// # Errors
    /// The leader is unknown or unreachable.
    pub async fn latest_plan(&self) -> Result<Option<Balancing>, FetchError> {
        match self.cluster.leader().ok_or(FetchError::NoLeader)? {
            leader if leader == self.host => Ok(self.own_plan()),
            leader => fetch(&*self.others, leader, PLAN_PATH, REPLY_TIMEOUT).await,
        }
    }

    /// Runs rounds until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        let pacer = Pacer::new(&table::BALANCING, &self.cluster, self.host);
        self.repeat(pacer).await;
    }

    pub(crate) async fn repeat(self: Arc<Self>, mut pacer: Pacer) {
        let mut history = History::default();
        loop {
            pacer.next().await;
            self.round(&mut history).await;
        }
    }

    /// Measures and plans once, if this host is the leader and balancing is on.
    pub async fn round(&self, history: &mut History) {
        if !self.is_leader() || self.cluster.read(State::balancing) == BalancingMode::Off {
            *history = History::default();
            self.plan.send_replace(None);
            return;
        }
        let hosts: Vec<_> = self.cluster.read(|state| {
            let up = state.compute_hosts().filter(|host| host.is_up());
            up.map(|host| (host.id, host.name.clone())).collect()
        });
        let replies = join_all(hosts.iter().map(|(host, _)| self.counters(*host))).await;
        let (mut readings, mut failures) = (BTreeMap::new(), Vec::new());
        for ((host, name), reply) in hosts.into_iter().zip(replies) {
            match reply {
                Ok(counters) => {
                    readings.insert(host, counters);
                }
                Err(error) => failures.push(format!("could not measure host `{name}`: {error}")),
            }
        }
        // Planning works on a copy, because commands wait while the state is being read.
        let state = self.cluster.read(State::clone);
        history.record(&state, readings);
        let (history, now) = (history.clone(), self.cluster.now());
        let mut plan = match spawn_blocking(move || balancing::plan(&state, &history, now)).await {
            Ok(plan) => plan,
            Err(error) => {
                background::failed(&error);
                return error!(%error, "load balancing failed");
            }
        };
        if let Some(error) = failures.last() {
            background::failed(error);
        }
        plan.notes.append(&mut failures);
        let next = self
            .cluster
            .read(|state| balancing::automatic_move(state, &plan).cloned());
        self.plan.send_replace(Some(plan));
        if let Some(next) = next.filter(|_| self.is_leader()) {
            self.migrate(&next).await;
        }
    }

    async fn migrate(&self, next: &Recommendation) {
        let at = Millis::now();
        let audit = AuditRecord {
            id: AuditId::mint(),
            at,
            who: "host".to_owned(),
            from: "load balancing".to_owned(),
            action: "vm_migrate".to_owned(),
            object: next.name.to_string(),
            outcome: String::new(),
            request_id: RequestId::mint().to_string(),
            token: None,
            token_name: None,
            repeats: 0,
            subject: None,
            title: None,
        };
        let meta = Meta {
            audit: Some(audit),
            ..Meta::host(at)
        };
        let command = Command::VmMigrate {
            vm: next.vm,
            task: TaskId::mint(),
            spec: VmMigrate {
                to: Some(Ref::Id(next.to.0)),
                bytes_per_second: None,
                pool: None,
                drop_snapshots: false,
            },
        };
        match self.cluster.propose(meta, command).await {
            Ok(_) => {
                info!(vm = %next.name, reason = next.reason, "load balancing started a migration")
            }
            Err(error) => {
                background::failed(&error);
                warn!(vm = %next.name, %error, "load balancing could not start a migration")
            }
        }
    }

    fn is_leader(&self) -> bool {
        self.cluster.leader() == Some(self.host)
    }

    fn own_plan(&self) -> Option<Balancing> {
        self.plan.borrow().clone()
    }

    async fn counters(&self, host: HostId) -> Result<Counters, FetchError> {
        if host != self.host {
            return fetch(&*self.others, host, COUNTERS_PATH, REPLY_TIMEOUT).await;
        }
        let roots = self.roots.clone();
        Ok(spawn_blocking(move || meter::read(&roots))
            .await
            .map_err(std::io::Error::from)??)
    }
}

/// Reads a JSON document from another host.
pub(crate) async fn fetch<T: DeserializeOwned>(
    others: &dyn OtherHosts,
    host: HostId,
    path: &str,
    timeout: Duration,
) -> Result<T, FetchError> {
    let mut request = Request::new(Body::empty());
    *request.uri_mut() =
        Uri::try_from(path).map_err(|error| FetchError::Peer(error.to_string()))?;
    let exchange = async {
        let reply = others.send(host, request).await.map_err(FetchError::Peer)?;
        let status = reply.status();
        let body = to_bytes(Body::new(reply.into_body()), REPLY_LEN_MAX).await;
        let body = body.map_err(|error| FetchError::Peer(error.to_string()))?;
        match status {
            StatusCode::OK => Ok(api::json::from_slice(&body)?),
            _ => Err(FetchError::Peer(format!(
                "{status}: {:.200}",
                body.escape_ascii().to_string()
            ))),
        }
    };
    let reply = tokio::time::timeout(timeout, exchange).await;
    reply.map_err(|_| FetchError::Peer(format!("no reply within {timeout:?}")))?
}
