//! Host to host: requests over TLS 1.3 in which both ends prove who they are.
//!
//! A host is its key pair. What counts in a handshake is one thing: that the cluster's agreed state has this key for
//! that host. There is no authority between hosts, so a removed host's key is worthless at once.
//!
//! `identity` is this host's own key, `directory` whose keys count, `trust` the two ends of TLS; `client` sends,
//! `server` receives. What the requests mean is not known here: `cluster` and `http` bring their own routers.

mod client;
mod directory;
mod identity;
mod server;
#[cfg(test)]
mod simulated;
pub mod streams;
mod trust;
pub mod tunnel;

#[cfg(test)]
mod tests;

use std::fmt;
use std::path::Path;
use std::sync::{Arc, RwLock};

use api::ids::HostId;
use hostd_state::State;
use hostd_state::records::hosts::Peer;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;

use self::client::Lines;
use self::directory::Directory;
use self::identity::Identity;
use crate::log_loss::LogLosses;
use crate::metrics::Metrics;
use crate::tls::TlsError;

pub(crate) use self::client::SHORT_CALL_LEN_MAX;
pub use self::client::{OtherHosts, PeerError};
pub use self::directory::{Introduction, members_read};
pub use self::server::PeerServer;
#[cfg(test)]
pub(crate) use self::simulated::Wire;

/// The port on which hosts serve each other.
pub const PORT: u16 = 7443;

/// How this host speaks with the others. Cheap to clone.
#[derive(Clone)]
pub struct Peers {
    shared: Arc<Shared>,
}

struct Shared {
    identity: Identity,
    directory: Arc<Directory>,
    lines: Lines,
    tunnels: tunnel::Listeners,
    refused: Counter,
    metrics: Metrics,
    log_losses: LogLosses,
    /// Told when somebody comes or is wanted who is not known.
    stranger: Notify,
    /// What carries calls in a simulation.
    #[cfg(test)]
    wire: Option<simulated::Wire>,
    /// A test has pulled the cable.
    #[cfg(test)]
    cut: std::sync::atomic::AtomicBool,
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Peers").field(&self.key()).finish()
    }
}

impl Peers {
    /// Reads this host's key pair from `dir`, or makes it if there is none yet.
    pub fn open(dir: &Path, host: HostId, metrics: &Metrics) -> Result<Self, TlsError> {
        Ok(Self::with(Identity::open(dir)?, host, metrics))
    }

    /// With a key pair that is forgotten at the end: for tests and tools.
    pub fn ephemeral(host: HostId) -> Result<Self, TlsError> {
        Ok(Self::with(Identity::make()?, host, &Metrics::default()))
    }

    fn with(identity: Identity, host: HostId, metrics: &Metrics) -> Self {
        Self {
            shared: Arc::new(Shared {
                identity,
                directory: Arc::new(Directory::new(host)),
                lines: Lines::default(),
                tunnels: tunnel::Listeners::default(),
                refused: metrics.peers_refused(),
                metrics: metrics.clone(),
                log_losses: LogLosses::default(),
                stranger: Notify::new(),
                #[cfg(test)]
                wire: None,
                #[cfg(test)]
                cut: false.into(),
            }),
        }
    }

    pub(crate) fn log_losses(&self) -> &LogLosses {
        &self.shared.log_losses
    }

    /// This host.
    pub fn host(&self) -> HostId {
        self.shared.directory.me()
    }

    /// SHA-256 of this host's public key, as [`Peer::key`] has it.
    pub fn key(&self) -> &str {
        self.shared.identity.key()
    }

    /// From now on the agreed state says who is who.
    pub(crate) fn follow(&self, state: Arc<RwLock<State>>) {
        self.shared.directory.follow(state);
    }

    /// Members as somebody trustworthy told of them: they count instead of the state while that is older.
    pub(crate) fn introduce(&self, introduction: Introduction) {
        self.shared.directory.introduce(introduction);
    }

    /// These count as members, too, even if the state has none of them any more.
    pub(crate) fn keep(&self, members: Vec<(HostId, Peer)>) {
        self.shared.directory.keep(members);
    }

    /// Waits until somebody has come or was wanted who is not known.
    pub(crate) async fn stranger(&self) {
        self.shared.stranger.notified().await;
    }

    /// The other members, as this host knows them.
    pub(crate) fn others(&self) -> Vec<(HostId, Peer)> {
        let mut members = self.shared.directory.members();
        members.remove(&self.host());
        members.into_iter().collect()
    }

    /// Pulls the cable, or plugs it in again.
    #[cfg(test)]
    pub(crate) fn cut(&self, cut: bool) {
        self.shared
            .cut
            .store(cut, std::sync::atomic::Ordering::SeqCst);
    }

    #[cfg(test)]
    fn is_cut(&self) -> bool {
        self.shared.cut.load(std::sync::atomic::Ordering::SeqCst)
    }

    #[cfg(not(test))]
    fn is_cut(&self) -> bool {
        false
    }
}
