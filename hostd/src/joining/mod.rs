//! This host joins a cluster: it asks until it is let in, and then gives up being one of its own.
//!
//! ```text
//!  asked for ─► join.json ─► asks, again and again ─► let in ─► joined.json ─► the daemon restarts
//!                                 │ no answer, not approved yet      │ one rename: before it we are our own cluster,
//!                                 └── the reason is in the status    ▼ after it a member, whatever is cut off
//!                                          log set aside, authority and members in place, joined.json gone
//! ```
//!
//! Only a host with nothing of its own may join: its users are replaced by the cluster's. `files` is what lies on the disk
//! and what the next start makes of it; here is who asks and when. `founding` is the other way to another cluster: by beginning one.

mod files;
mod founding;
mod neighbours;

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use api::client::{Client, ClientError, Fingerprint};
use api::condition::Condition;
use api::hosts::Inventory;
use api::ids::HostId;
use api::joining::{Invitation, JoinAnswer, JoinPhase, JoinRequest, JoinStatus, MemberAddress};
use api::names::Name;
use api::units::Millis;
use api::users::Secret;
use api::{ApiError, ErrorCode, FaultCode};
use hostd_state::State;
use hostd_state::apply::level::LEVEL;
use hostd_sys::background;
use tokio::sync::{Mutex, Notify};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::auth::token;
use crate::cluster::Cluster;
use crate::errors::internal;
use crate::report::chain;

use self::files::{Asked, Joined};
pub use self::files::{FileError, carry_out};
pub use self::neighbours::{Neighbours, Own};

/// Longest wait for one answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// How long the request that starts a join waits for the first attempt.
const OUTCOME_WITHIN: Duration = Duration::from_secs(15);

/// How often it is asked.
#[derive(Debug, Clone, Copy)]
pub struct Pace {
    /// While an answer is awaited.
    pub waiting: Duration,
    /// After a refusal: each one is counted against us.
    pub refused: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            waiting: Duration::from_secs(3),
            refused: Duration::from_secs(75),
        }
    }
}

/// Who joins.
pub struct Joiner {
    /// The folder of this host's state, usually `/state`.
    pub folder: PathBuf,
    /// This host.
    pub host: HostId,
    /// Its name.
    pub name: Name,
    /// Our version.
    pub version: String,
    /// What it has.
    pub inventory: Inventory,
    /// The fingerprint that it has now.
    pub fingerprint: String,
    /// SHA-256 of the public key that other hosts know it by.
    pub key: String,
    /// The port on which it serves other hosts.
    pub port: u16,
    /// Its address now.
    pub address: Box<dyn Fn() -> Option<IpAddr> + Send + Sync>,
    /// The clusters in its network.
    pub neighbours: Neighbours,
    /// The cluster that it is now: of one, if it may join another.
    pub cluster: Cluster,
    /// Cancelled when it has been let in: the daemon ends, and its next start makes it a member.
    pub restart: CancellationToken,
    /// How often it asks.
    pub pace: Pace,
}

/// The wish to join, and what has come of it. Clones share it.
#[derive(Clone)]
pub struct Joining {
    shared: Arc<Shared>,
}

struct Shared {
    joiner: Joiner,
    told: RwLock<Told>,
    /// The files are changed by one at a time.
    files: Mutex<()>,
    asked: Notify,
}

/// How far it is, as far as that is not in a file.
#[derive(Debug, Clone, Default)]
struct Told {
    asked: Option<Asked>,
    phase: Option<JoinPhase>,
    /// Why it does not get on; while it waits for approval, that.
    condition: Option<Condition>,
}

impl fmt::Debug for Joining {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Joining").field(&self.status()).finish()
    }
}

/// What a host has of its own, and would lose.
fn own(state: &State, host: HostId) -> Vec<String> {
    let networks = state.networks();
    let networks = networks.map(|network| format!("network `{}`", network.name));
    let others = state.hosts().filter(|other| other.id != host);
    let others = others.map(|other| format!("peer host `{}`", other.name));
    let things = hostd_state::transitions::joining::belongings(state, host).into_iter();
    things.chain(networks).chain(others).collect()
}

/// Refuses an address or a fingerprint that is none.
pub fn check(to: &Invitation) -> Result<(), ApiError> {
    let checked = match &to.address {
        Some(address) => client(address, &to.fingerprint).map(drop),
        None => pinned(&to.fingerprint).map(drop),
    };
    checked.map_err(|why| {
        ApiError::new(
            ErrorCode::Invalid,
            why,
            "enter the address and fingerprint shown on the console of a cluster host",
        )
    })
}

impl Joining {
    /// Reads what was asked for. With a `seed` it is asked for now, if it was not before.
    pub fn open(joiner: Joiner, seed: Option<Invitation>) -> Result<Self, FileError> {
        let mut asked = files::asked(&joiner.folder)?;
        if let (None, Some(seed)) = (&asked, seed) {
            let fresh = Asked::new(seed)?;
            files::ask(&joiner.folder, &fresh)?;
            asked = Some(fresh);
        }
        let told = Told {
            asked,
            ..Told::default()
        };
        Ok(Self {
            shared: Arc::new(Shared {
                joiner,
                told: RwLock::new(told),
                files: Mutex::new(()),
                asked: Notify::new(),
            }),
        })
    }

    /// How far it is.
    pub fn status(&self) -> JoinStatus {
        let told = self.told();
        let joiner = &self.shared.joiner;
        let Some(asked) = &told.asked else {
            let hosts = joiner.cluster.read(|state| state.hosts().count());
            let phase = match hosts {
                // A new member that has not heard of its cluster yet.
                0 => JoinPhase::Joining,
                1 => JoinPhase::Idle,
                _ => JoinPhase::Member,
            };
            return JoinStatus {
                phase,
                address: None,
                code: None,
                condition: None,
                found: match phase {
                    JoinPhase::Idle => joiner.neighbours.all(),
                    _ => Vec::new(),
                },
            };
        };
        let phase = told.phase.unwrap_or(JoinPhase::Asking);
        JoinStatus {
            phase,
            address: asked.address.clone(),
            code: (phase == JoinPhase::Pending).then(|| self.code(asked)),
            condition: told.condition,
            found: Vec::new(),
        }
    }

    /// What the cluster's list of hosts must show beside this one.
    fn code(&self, asked: &Asked) -> String {
        let joiner = &self.shared.joiner;
        hostd_state::records::hosts::code(joiner.host, &joiner.key, &token::hash(&asked.claim))
    }

    /// Asks from now on, until it is let in or [`Joining::cancel`]led. Refuses if this host has anything of its own.
    pub async fn start(&self, to: Invitation) -> Result<JoinStatus, ApiError> {
        check(&to)?;
        let _files = self.shared.files.lock().await;
        self.not_joining()?;
        self.nothing_own()?;
        let mut asked =
            Asked::new(to).map_err(|e| internal("could not generate a join claim", &e))?;
        // Who asks again is the same one: it may be waiting for approval already.
        if let Some(before) = self.told().asked {
            asked.claim = before.claim;
        }
        self.write(|folder| files::ask(folder, &asked))?;
        self.tell(|told| {
            *told = Told {
                asked: Some(asked),
                ..Told::default()
            }
        });
        self.shared.asked.notify_one();
        Ok(self.status())
    }

    /// The status after the first attempt to reach the cluster, or after a time limit.
    pub async fn first_outcome(&self) -> JoinStatus {
        let deadline = tokio::time::Instant::now() + OUTCOME_WITHIN;
        let is_waiting = |told: Told| told.asked.is_some() && told.phase.is_none();
        while is_waiting(self.told()) && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.status()
    }

    /// Asks no longer.
    pub async fn cancel(&self) -> Result<JoinStatus, ApiError> {
        let _files = self.shared.files.lock().await;
        self.not_joining()?;
        self.write(files::forget)?;
        self.tell(|told| *told = Told::default());
        Ok(self.status())
    }

    /// This host has nothing that would be lost with the cluster that it is now.
    fn nothing_own(&self) -> Result<(), ApiError> {
        let joiner = &self.shared.joiner;
        let own = joiner.cluster.read(|state| own(state, joiner.host));
        if own.is_empty() {
            return Ok(());
        }
        Err(ApiError::new(
            ErrorCode::InUse,
            format!(
                "this host has {}",
                hostd_state::transitions::joining::listed(&own)
            ),
            "only an empty host can join a cluster: delete these resources first, or reinstall the host",
        ))
    }

    fn not_joining(&self) -> Result<(), ApiError> {
        if self.told().phase != Some(JoinPhase::Joining) {
            return Ok(());
        }
        Err(ApiError::new(
            ErrorCode::WrongPhase,
            "this host's join request has already been approved",
            "to undo the join, remove the host from the cluster",
        ))
    }

    fn write(
        &self,
        write: impl FnOnce(&std::path::Path) -> Result<(), FileError>,
    ) -> Result<(), ApiError> {
        write(&self.shared.joiner.folder)
            .map_err(|error| internal("could not save the join request", &error))
    }

    fn told(&self) -> Told {
        let told = self.shared.told.read();
        told.unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn tell(&self, change: impl FnOnce(&mut Told)) {
        let told = self.shared.told.write();
        change(&mut told.unwrap_or_else(PoisonError::into_inner));
    }

    /// Asks whenever that is wished for; returns once this host is a member from its next start on.
    pub async fn run(&self) {
        loop {
            let Some(asked) = self.told().asked else {
                self.shared.asked.notified().await;
                continue;
            };
            let pause = match self.ask(&asked).await {
                Ok(Some(joined)) => match self.commit(&asked, &joined).await {
                    Ok(true) => return,
                    Ok(false) => continue,
                    Err(why) => {
                        self.stuck(why);
                        self.shared.joiner.pace.waiting
                    }
                },
                Ok(None) => self.shared.joiner.pace.waiting,
                Err((why, pause)) => {
                    self.stuck(why);
                    pause
                }
            };
            background::end_pass(pause);
            tokio::select! {
                () = self.shared.asked.notified() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Keeps why it does not get on; the time is that of the first time.
    fn stuck(&self, why: Condition) {
        background::failed(&why.cause);
        warn!(
            code = why.code.as_str(),
            cause = why.cause,
            "this host has not joined yet"
        );
        self.tell(|told| {
            let same = |old: &Condition| (&old.code, &old.cause) == (&why.code, &why.cause);
            if told.asked.is_some() && !told.condition.as_ref().is_some_and(same) {
                told.phase = Some(JoinPhase::Asking);
                told.condition = Some(why);
            }
        });
    }

    /// Asks once. Gives what it is told if it was let in.
    async fn ask(&self, asked: &Asked) -> Result<Option<Joined>, (Condition, Duration)> {
        let joiner = &self.shared.joiner;
        let Pace { waiting, refused } = joiner.pace;
        let own = joiner.cluster.read(|state| own(state, joiner.host));
        if !own.is_empty() {
            let cause = format!(
                "this host has {}",
                hostd_state::transitions::joining::listed(&own)
            );
            let next = "only an empty host can join; delete these resources and the join continues";
            return Err((condition(FaultCode::NotEmpty, cause, next), waiting));
        }
        let Some(address) = (joiner.address)() else {
            let cause = "this host has no address yet".to_owned();
            let next = "check the network settings on the console; the join continues once the host has an address";
            return Err((
                condition(FaultCode::NoManagementAddress, cause, next),
                waiting,
            ));
        };
        let found = || joiner.neighbours.address_of(&asked.fingerprint);
        let Some(at) = asked.address.clone().or_else(found) else {
            let cause = "no host of that cluster was found on the local network".to_owned();
            let next = "discovery uses multicast DNS; for a cluster on another network, specify the address of one of its hosts";
            return Err((condition(FaultCode::NoClusterFound, cause, next), waiting));
        };
        let request = JoinRequest {
            host: joiner.host,
            name: joiner.name.clone(),
            version: joiner.version.clone(),
            level: LEVEL,
            inventory: joiner.inventory.clone(),
            fingerprint: joiner.fingerprint.clone(),
            peer: MemberAddress {
                address: std::net::SocketAddr::from((address, joiner.port)).to_string(),
                key: joiner.key.clone(),
            },
            claim: asked.claim.clone(),
            token: asked.token.clone(),
        };
        let client = client(&at, &asked.fingerprint).map_err(|why| {
            let next = "retry with a different address or fingerprint";
            (condition(FaultCode::Invalid, why, next), refused)
        })?;
        match client.host_join(&request).await {
            Ok(JoinAnswer::Pending { .. }) => {
                let cause = format!("join request sent to {at} with code {}", self.code(asked));
                let next = "have a cluster administrator approve this host if the host list shows the same code";
                let waits = condition(FaultCode::JoinPending, cause, next);
                self.tell(|told| {
                    if told.asked.as_ref() == Some(asked) && told.phase != Some(JoinPhase::Pending)
                    {
                        told.phase = Some(JoinPhase::Pending);
                        told.condition = Some(waits);
                    }
                });
                Ok(None)
            }
            Ok(JoinAnswer::Welcome { members, authority }) => {
                let joined = Joined::new(members, authority);
                joined.map(Some).map_err(|why| {
                    let next = "the host retries automatically; if the error persists, check the cluster's hosts";
                    (condition(FaultCode::NotReady, why, next), waiting)
                })
            }
            Err(ClientError::Refused { error, .. }) => {
                let why = condition(FaultCode::Refused, error.message, &error.hint);
                Err((why, refused))
            }
            Err(error @ ClientError::Fingerprint { .. }) => {
                let next = "if the address is correct, retry with the fingerprint shown on that host's console";
                Err((
                    condition(FaultCode::WrongFingerprint, chain(&error), next),
                    refused,
                ))
            }
            Err(error) => {
                let next = "check the address and the network; the host retries automatically";
                Err((
                    condition(FaultCode::Unreachable, chain(&error), next),
                    waiting,
                ))
            }
        }
    }

    /// Ends the cluster of one and writes that this host is a member of the other one, if it is still wished for and
    /// nothing has been made here meanwhile. Gives whether it was.
    async fn commit(&self, asked: &Asked, joined: &Joined) -> Result<bool, Condition> {
        let _files = self.shared.files.lock().await;
        if self.told().asked.as_ref() != Some(asked) {
            return Ok(false);
        }
        self.tell(|told| {
            told.phase = Some(JoinPhase::Joining);
            told.condition = None;
        });
        let joiner = &self.shared.joiner;
        // From here on nothing is acknowledged any more that would be lost.
        joiner.cluster.clone().shutdown().await;
        let own = joiner.cluster.read(|state| own(state, joiner.host));
        // If something was made in the last moment, the next daemon finds it, and says so.
        let written = match own.is_empty() {
            true => files::commit(&joiner.folder, joined),
            false => Ok(()),
        };
        match written {
            Ok(()) => info!(
                members = joined.members.len(),
                own = own.len(),
                "join approved; restarting the daemon"
            ),
            Err(error) => warn!(
                error = chain(&error),
                "join approved, but the membership could not be saved"
            ),
        }
        joiner.restart.cancel();
        Ok(true)
    }
}

fn condition(code: FaultCode, cause: String, next: &str) -> Condition {
    Condition {
        code,
        cause,
        since: Millis::now(),
        next: next.to_owned(),
        reason: None,
    }
}

fn pinned(fingerprint: &str) -> Result<Fingerprint, String> {
    fingerprint.parse().map_err(|error| chain(&error))
}

fn client(address: &str, fingerprint: &str) -> Result<Client, String> {
    let client = Client::https(address, pinned(fingerprint)?).map_err(|error| chain(&error))?;
    Ok(client.with_reply_within(ANSWER_WITHIN))
}

/// A claim of our own.
fn fresh_claim() -> std::io::Result<Secret> {
    token::mint()
}
