//! The link between paired sites, and the repositories in which they keep recovery points.
//!
//! Ordinary backup jobs move the data, and [`hostd_state::jobs::sites`] makes every decision. A site only
//! reads the other's status and appends to its repository. Start reading at `exchange`.

mod client;
mod exchange;
mod pairing_code;

mod points;
mod server;
mod storage;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io};

use api::FaultCode;
use api::ids::{SiteId, VmId};
use api::units::Millis;
use hostd_state::jobs::sites::SiteChange;
use hostd_state::records::sites::SiteStorage;
use hostd_state::{Command, Meta};
use hostd_sys::timers;
use hostd_sys::{background, fault, lock as locked};
use tracing::{info, warn};

pub(crate) use self::pairing_code::PairingCode;
pub(crate) use self::server::SiteServer;
pub(super) use self::storage::create_parent;
use super::vm_backups::Backups;
use super::vm_backups::session::{KeyCache, on_thread};
use crate::cluster::ProposeError;
use crate::loops::Pacer;
use crate::workers::Workers;

pub(crate) const PAIR_PATH: &str = "/site/v1/pair";
pub(crate) const STATUS_PATH: &str = "/site/v1/status";
pub(crate) const REPOSITORY_PATH: &str = "/site/v1/repository";
/// Tells other hosts of the same cluster where a host's API is.
pub(crate) const ADDRESS_PATH: &str = "/site/v1/address";
/// The limit for a pairing code, request or response.
pub(crate) const PAIRING_BYTES_MAX: usize = 16 << 10;

const INTERVAL: Duration = Duration::from_secs(1);
const IDLE_TICK_INTERVAL: Duration = Duration::from_secs(10);
const CHECK_RETRY: Duration = Duration::from_secs(5);

/// The sites that this daemon has seen.
#[derive(Default)]
pub(crate) struct KnownSites(Mutex<BTreeMap<SiteId, Arc<KnownSite>>>);

#[derive(Default)]
struct KnownSite {
    inbound_key: KeyCache,
    outbound_key: KeyCache,
    serving: server::Serving,
    /// The VMs whose last check of a point failed, each with the number of failures in a row.
    failed_checks: Mutex<BTreeMap<VmId, u64>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Duty {
    Tick,
    ReadStatus(SiteId),
    CheckPoints(SiteId),
    Remove(SiteId),
}

impl KnownSites {
    fn get(&self, site: SiteId) -> Arc<KnownSite> {
        locked(&self.0).entry(site).or_default().clone()
    }
}

impl Backups {
    pub(super) async fn run_sites(self: Arc<Self>, mut pacer: Pacer) {
        let mut workers = Workers::<Duty>::new();
        loop {
            pacer.next().await;
            let duties = self.site_duties();
            workers.reap();
            workers.abort_unless(|it| duties.contains(it) || matches!(it, Duty::Remove(_)));
            for duty in duties {
                let this = self.clone();
                match duty {
                    Duty::Tick => workers.spawn(duty, this.tick()),
                    Duty::ReadStatus(site) => workers.spawn(duty, this.follow_site(site)),
                    Duty::CheckPoints(site) => {
                        workers.spawn_with_back_off(duty, CHECK_RETRY, this.check_points(site));
                    }
                    Duty::Remove(site) => workers.spawn(duty, this.remove_repository(site)),
                }
            }
        }
    }

    fn site_duties(&self) -> Vec<Duty> {
        let leads = self.cluster.coordinator() == Some(self.host);
        self.cluster.read(|state| {
            let mut duties = Vec::new();
            for site in state.sites() {
                self.sites.get(site.id).serving.close_if_idle();
                if site.peer.is_none() || state.is_shutting_down() {
                    continue;
                }
                duties.extend(leads.then_some(Duty::Tick));
                if site.is_paused {
                    continue;
                }
                duties.extend(leads.then_some(Duty::ReadStatus(site.id)));
                let checks = match site.storage {
                    SiteStorage::Host(host) => host == self.host,
                    SiteStorage::Target(_) => leads,
                };
                duties.extend(checks.then_some(Duty::CheckPoints(site.id)));
            }
            // Other directories stay: a restored configuration may be older than their sites.
            locked(&self.sites.0).retain(|site, _| {
                let is_removed = state.site(*site).is_none();
                duties.extend(is_removed.then_some(Duty::Remove(*site)));
                !is_removed
            });
            duties
        })
    }

    /// Supplies the state machine with the time.
    async fn tick(self: Arc<Self>) {
        let (mut revision, mut ticked_at) = (0, Instant::now());
        loop {
            let is_busy = (self.cluster)
                .read(|state| state.revision() != revision || state.has_recovery_runs());
            if is_busy || ticked_at.elapsed() >= timers::period(IDLE_TICK_INTERVAL) {
                match self.change_site(SiteChange::Tick).await {
                    Ok(applied) => (revision, ticked_at) = (applied, Instant::now()),
                    Err(error) => {
                        background::failed(&error);
                        warn!(%error, "could not advance site replication");
                    }
                }
            }
            background::next_pass(INTERVAL).await;
        }
    }

    async fn remove_repository(self: Arc<Self>, site: SiteId) {
        let path = self.data.join(storage::subdirectory(site));
        let removing = on_thread(move || match fs::remove_dir_all(path) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(fault(FaultCode::Internal, error.to_string(), "")),
        });
        match removing.await {
            Ok(true) => info!(%site, "deleted the repository of an unpaired site"),
            Ok(false) => {}
            Err(fault) => warn!(%site, cause = fault.cause, "could not delete a site's repository"),
        }
    }

    /// Returns the revision of the change.
    pub(crate) async fn change_site(&self, change: SiteChange) -> Result<u64, ProposeError> {
        let (meta, change) = (Meta::host(Millis::now()), Box::new(change));
        let (revision, _) = self.cluster.propose(meta, Command::Site { change }).await?;
        Ok(revision)
    }
}
