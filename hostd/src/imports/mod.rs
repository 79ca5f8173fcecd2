//! Imports VMs from vCenter and ESXi: everything that talks to a source.
//!
//! The state machine decides what happens to each VM of a plan; see [`hostd_state::jobs::imports`]. On
//! the leader, `runner` does the work that the state asks for. On the host of an imported VM,
//! `disk` supplies its blocks to [`crate::on_demand`]. Nothing here is stored, so any daemon can
//! continue the work of another.

mod describe;
mod faults;

mod files;
mod identity;
mod lineage;
mod search;
mod space;

mod check;
mod dry_run;
mod inventory;
mod probe;

mod runner;
mod task;

mod cleanup;
mod power;
mod preflight;
mod snapshots;
mod watch;

mod bandwidth;
mod disk;
mod pass_reader;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use api::ids::{HostId, ImportPlanId, ImportSourceId};
use api::import_sources::ImportSourceVm;
use api::{ApiError, FaultCode};
use hostd_state::records::imports::SourceRecord;
use hostd_sys::lock;
use hostd_sys::tasks::spawn;
use hostd_vsphere::{AddressCheck, Client, Config, Endpoint, Fingerprint, Timeouts};
use tokio::sync::Semaphore;

use self::bandwidth::Limiter;
use self::faults::Problem;
use crate::cluster::Cluster;
use crate::outbound::download::{Loopback, Policy};
use crate::storage::remote::Reader;

/// Background reads per source. The client allows six file reads, so two stay free for guests.
const BACKGROUND_READS: usize = 4;

/// This host's access to the import sources.
pub struct Imports {
    cluster: Cluster,
    host: HostId,
    check_address: AddressCheck,
    reader: Reader,
    sessions: Mutex<BTreeMap<ImportSourceId, Session>>,
    /// Sessions with outdated settings. A logout would end their export leases, so each stays open
    /// while it has a clone.
    retired: Mutex<Vec<Session>>,
    limiters: Mutex<BTreeMap<ImportPlanId, Arc<Limiter>>>,
}

/// The login and the connections that all users of a source share.
#[derive(Clone)]
struct Session {
    /// The revision of the source's settings.
    revision: u64,
    client: Client,
    background_reads: Arc<Semaphore>,
    reader: Reader,
    /// Paces background reads. A copy sets its plan's limiter on its own clone of the session.
    limiter: Option<Arc<Limiter>>,
}

impl Imports {
    pub(crate) fn new(
        cluster: Cluster,
        host: HostId,
        loopback: Loopback,
        reader: Reader,
    ) -> Arc<Self> {
        let agreed = cluster.clone();
        let check_address: AddressCheck = Arc::new(move |address| {
            let policy = agreed.read(|state| Policy::of(state, loopback));
            let verdict = policy.check_here(address);
            verdict.map_err(|refusal| format!("it is {refusal}"))
        });
        Arc::new(Self {
            cluster,
            host,
            check_address,
            reader,
            sessions: Mutex::default(),
            retired: Mutex::default(),
            limiters: Mutex::default(),
        })
    }

    /// The fingerprint of a server's certificate. No credentials are sent.
    pub(crate) async fn probe(&self, url: &str) -> Result<Fingerprint, ApiError> {
        let endpoint = Endpoint::parse(url).map_err(Problem::from)?;
        let probed = hostd_vsphere::probe(&endpoint, &self.check_address).await;
        Ok(probed.map_err(Problem::from)?)
    }

    /// Logs in with settings that are not stored yet, and returns the server's product name.
    pub(crate) async fn try_login(&self, source: &SourceRecord) -> Result<String, ApiError> {
        let client = self.client(source)?;
        let about = client.login().await.map_err(Problem::from)?;
        log_out(client);
        Ok(about.full_name)
    }

    /// The VMs that a source has now, in an order that is the same for every page of a list.
    pub(crate) async fn list_vms(
        &self,
        source: ImportSourceId,
    ) -> Result<Vec<ImportSourceVm>, ApiError> {
        let client = self.session(source)?.client;
        let listed = client.list_vms().await.map_err(Problem::from)?;
        let addresses = client.server_addresses().await.map_err(Problem::from)?;
        Ok(describe::all(&listed, &addresses))
    }

    fn client(&self, source: &SourceRecord) -> Result<Client, Problem> {
        let fingerprint = source.fingerprint.parse::<Fingerprint>().map_err(|error| {
            Problem::permanent(
                FaultCode::Invalid,
                error.to_string(),
                "update the import source",
            )
        })?;
        Ok(Client::new(Config {
            endpoint: Endpoint::parse(&source.url)?,
            fingerprint,
            user: source.user.clone(),
            password: source.password.clone(),
            check_address: self.check_address.clone(),
            timeouts: Timeouts::default(),
        }))
    }

    /// The session for the current settings of a source.
    fn session(&self, id: ImportSourceId) -> Result<Session, Problem> {
        let source = self.cluster.read(|state| state.import_source(id).cloned());
        let source = source.ok_or_else(faults::plan_removed)?;
        let mut sessions = lock(&self.sessions);
        if let Some(known) = sessions.get(&id)
            && known.revision >= source.revision
        {
            return Ok(known.clone());
        }
        let session = Session {
            revision: source.revision,
            client: self.client(&source)?,
            background_reads: Arc::new(Semaphore::new(BACKGROUND_READS)),
            reader: self.reader.clone(),
            limiter: None,
        };
        if let Some(old) = sessions.insert(id, session.clone()) {
            lock(&self.retired).push(old);
        }
        Ok(session)
    }

    fn limiter(&self, plan: ImportPlanId) -> Arc<Limiter> {
        let new = || Arc::new(Limiter::new(self.cluster.clone(), plan));
        lock(&self.limiters).entry(plan).or_insert_with(new).clone()
    }

    /// Drops the sessions and limiters of deleted sources and plans, and unused retired sessions.
    fn prune(&self) {
        lock(&self.sessions).retain(|id, session| {
            let exists = self.cluster.read(|it| it.import_source(*id).is_some());
            if !exists {
                log_out(session.client.clone());
            }
            exists
        });
        lock(&self.retired).retain(|session| {
            let has_clone = Arc::strong_count(&session.background_reads) > 1;
            if !has_clone {
                log_out(session.client.clone());
            }
            has_clone
        });
        let exists = |id| self.cluster.read(|state| state.import_plan(id).is_some());
        lock(&self.limiters).retain(|id, _| exists(*id));
    }
}

/// Ends a session in the background. If that fails, the server expires the session.
fn log_out(client: Client) {
    spawn(async move {
        let _ = client.logout().await;
    });
}
