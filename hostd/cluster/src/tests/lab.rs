//! Several hosts in one process, each with its own directory, key and port, over TLS on the loopback.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use api::hosts::Inventory;
use api::ids::{AuditId, HostId};
use api::names::Name;
use api::units::{Mib, Millis};
use api::users::{AuditRecord, Secret};
use hostd_state::apply::level::LEVEL;
use hostd_state::apply::snapshot;
use hostd_state::records::hosts::Peer;
use hostd_state::{Command, Meta, State};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::listener::Limits;
use crate::log::Log;
use crate::metrics::Metrics;
use crate::peers::{Introduction, PeerServer, Peers};
use crate::types::{Entry, Member, Vote};
use crate::{Cluster, ClusterConfig, Founding, ProposeError, found, last_state};

/// For what takes a few elections on a busy machine.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);

/// A host that is switched on.
pub(super) struct Host {
    pub(super) id: HostId,
    pub(super) peers: Peers,
    pub(super) cluster: Cluster,
    pub(super) metrics: Metrics,
    address: SocketAddr,
    dir: TempDir,
    level: u32,
    shutdown: CancellationToken,
    served: JoinHandle<()>,
    /// A duplicate of the listening socket.
    socket: OwnedFd,
}

/// One that is off, with what is on its disk.
pub(super) struct Off {
    id: HostId,
    address: SocketAddr,
    dir: TempDir,
    /// What its version understands.
    level: u32,
}

impl Off {
    fn new(number: u128, level: u32) -> Self {
        Self {
            id: HostId(Uuid::from_u128(number)),
            address: (
                Ipv4Addr::LOCALHOST,
                hostd_testing::ports::reserve(0).unwrap(),
            )
                .into(),
            dir: TempDir::new().unwrap(),
            level,
        }
    }

    /// It gets another version.
    pub(super) fn with(self, level: u32) -> Self {
        Self { level, ..self }
    }

    /// Its key, as the state has it.
    fn peer(&self) -> Peer {
        let peers = Peers::open(&self.dir.path().join("peer"), self.id, &Metrics::default());
        Peer {
            address: self.address,
            key: peers.unwrap().key().to_owned(),
        }
    }

    /// What is on its disk of the cluster.
    pub(super) fn files(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let files = std::fs::read_dir(self.dir.path().join("raft")).unwrap();
        let files = files.map(|file| file.unwrap().path());
        files
            .map(|path| (path.clone(), std::fs::read(path).unwrap()))
            .collect()
    }

    /// That again, and nothing else.
    pub(super) fn forget(&self, files: Vec<(PathBuf, Vec<u8>)>) {
        let raft = self.dir.path().join("raft");
        std::fs::remove_dir_all(&raft).unwrap();
        std::fs::create_dir(&raft).unwrap();
        for (path, bytes) in files {
            std::fs::write(path, bytes).unwrap();
        }
    }

    /// Has it begin a cluster of its own with what it knows.
    pub(super) fn found(&self) {
        let raft = self.dir.path().join("raft");
        let mut state = last_state(&raft).unwrap();
        state.found(self.id, &Meta::host(Millis(2))).unwrap();
        std::fs::remove_dir_all(&raft).unwrap();
        found(&raft, self.id, &state).unwrap();
    }

    pub(super) async fn on(self) -> Host {
        self.start(Founding::Alone).await
    }

    /// Has it begin, which it cannot; tells why.
    pub(super) async fn fails(&self) -> String {
        let (config, _) = self.config(Founding::Alone);
        match Cluster::start(config).await {
            Err(error) => error.to_string(),
            Ok(cluster) => {
                let why = tokio::time::timeout(PATIENCE, cluster.fatal()).await;
                cluster.shutdown().await;
                why.unwrap()
            }
        }
    }

    fn config(&self, founding: Founding) -> (ClusterConfig, Metrics) {
        let metrics = Metrics::default();
        let dir = self.dir.path();
        let config = ClusterConfig {
            dir: dir.join("raft"),
            host: self.id,
            founding,
            peers: Peers::open(&dir.join("peer"), self.id, &metrics).unwrap(),
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(500),
            election_max: Duration::from_millis(1000),
            level: self.level,
            lease: Duration::from_secs(5),
        };
        (config, metrics)
    }

    async fn start(self, founding: Founding) -> Host {
        let (config, metrics) = self.config(founding);
        let peers = config.peers.clone();
        let Self {
            id,
            address,
            dir,
            level,
        } = self;
        let cluster = Cluster::start(config).await.unwrap();
        cluster.stay();
        let shutdown = CancellationToken::new();
        let listener = TcpListener::bind(address).await.unwrap();
        let socket = listener.as_fd().try_clone_to_owned().unwrap();
        let server = PeerServer {
            listener,
            router: cluster.service(),
            limits: Limits::default(),
            metrics: metrics.clone(),
            shutdown: shutdown.clone(),
        };
        let serving = peers.clone();
        Host {
            id,
            peers,
            cluster,
            metrics,
            address,
            dir,
            level,
            shutdown,
            socket,
            served: tokio::spawn(async move { serving.serve(server).await.unwrap() }),
        }
    }
}

impl Host {
    /// The first of a cluster.
    pub(super) async fn found(number: u128) -> Self {
        Self::found_with(number, LEVEL).await
    }

    async fn found_with(number: u128, level: u32) -> Self {
        let off = Off::new(number, level);
        let peer = off.peer();
        let host = off.on().await;
        host.admit(host.id, peer).await;
        host
    }

    /// Starts hosts with these logs. They get new keys and addresses, which override the state's.
    pub(super) async fn resume_all(logs: Vec<(HostId, Vec<Entry>)>) -> Vec<Self> {
        let mut all = Vec::new();
        for (id, entries) in logs {
            let off = Off::new(id.0.as_u128(), LEVEL);
            let raft = off.dir.path().join("raft");
            std::fs::create_dir(&raft).unwrap();
            let (log, last) = (Log::open(&raft).unwrap(), entries.last().unwrap().log_id);
            let vote = Vote::new(last.leader_id.term, last.leader_id.node_id);
            log.vote_save(&vote).await.unwrap();
            log.entries_append(entries, drop).unwrap();
            log.kept(last.index).await.unwrap();
            let mut closed = log.closed();
            drop(log);
            let _ = closed.changed().await;
            all.push(off);
        }
        let members = Vec::from_iter(all.iter().map(|it| (it.id, it.peer())));
        let mut hosts = Vec::new();
        for off in all {
            let host = off.on().await;
            host.peers.introduce(Introduction {
                members: members.clone(),
                revision: Some(u64::MAX),
            });
            hosts.push(host);
        }
        hosts
    }

    /// Another one in this cluster, of the same version.
    pub(super) async fn join(&self, number: u128) -> Self {
        let off = Off::new(number, self.level);
        self.admit(off.id, off.peer()).await;
        let known = |state: &State| {
            let peer = |host: &hostd_state::records::hosts::HostRecord| {
                Some((host.id, host.peer.clone()?))
            };
            state.hosts().filter_map(peer).collect()
        };
        let members = self.cluster.read(known);
        off.start(Founding::Joining(members)).await
    }

    async fn admit(&self, host: HostId, peer: Peer) {
        for command in admission(host, peer, host == self.id) {
            let told = self.cluster.propose(Meta::host(Millis(1)), command);
            told.await.unwrap();
        }
    }

    /// Has a host taken out of the cluster.
    pub(super) async fn remove(&self, number: u128) {
        let host = HostId(Uuid::from_u128(number));
        let remove = Command::HostRemove { host, force: false };
        let told = self.cluster.propose(Meta::host(Millis(1)), remove);
        told.await.unwrap();
    }

    /// Waits until exactly these are Raft's members.
    pub(super) async fn knows(&self, numbers: impl IntoIterator<Item = u128>) {
        let number = |n| Member(Uuid::from_u128(n));
        let wanted: BTreeSet<Member> = numbers.into_iter().map(number).collect();
        let waiting = self.cluster.node.raft().wait(Some(PATIENCE));
        let so = waiting.metrics(
            |metrics| {
                let nodes = metrics.membership_config.membership().nodes();
                nodes.map(|(id, _)| *id).collect::<BTreeSet<_>>() == wanted
            },
            "they are members",
        );
        so.await.unwrap();
    }

    /// Ends its daemon without a word to the others.
    pub(super) async fn off(self) -> Off {
        self.served.abort();
        self.shutdown.cancel();
        // The task that accepts connections may not drop its listener before the next start.
        rustix::net::shutdown(&self.socket, rustix::net::Shutdown::Both).unwrap();
        self.cluster.shutdown().await;
        Off {
            id: self.id,
            address: self.address,
            dir: self.dir,
            level: self.level,
        }
    }

    /// Has a note written that nobody else writes; tells its revision.
    pub(super) async fn note(&self, number: u128) -> Result<u64, ProposeError> {
        let record = AuditRecord {
            id: AuditId(Uuid::from_u128(number)),
            at: Millis(1),
            who: "test".into(),
            from: String::new(),
            action: "note".into(),
            object: String::new(),
            outcome: "ok".into(),
            request_id: String::new(),
            token: None,
            token_name: None,
            repeats: 0,
            subject: None,
            title: None,
        };
        let meta = Meta {
            audit: Some(record),
            ..Meta::host(Millis(1))
        };
        let (revision, _) = self.cluster.propose(meta, Command::AuditNote).await?;
        Ok(revision)
    }

    /// How often a note was written.
    pub(super) fn notes(&self, number: u128) -> usize {
        let id = AuditId(Uuid::from_u128(number));
        let written = |state: &State| state.audit().filter(|note| note.id == id).count();
        self.cluster.read(written)
    }

    pub(super) async fn reaches(&self, revision: u64) {
        let reached = self.cluster.at_least(revision, PATIENCE).await;
        assert!(reached, "{} has reached {revision}", self.id);
    }

    /// Waits until exactly these vote.
    pub(super) async fn voters(&self, numbers: impl IntoIterator<Item = u128>) {
        let number = |n| Member(Uuid::from_u128(n));
        let wanted: BTreeSet<Member> = numbers.into_iter().map(number).collect();
        self.voting(|voters| *voters == wanted).await;
    }

    /// Waits until this host votes.
    pub(super) async fn votes(&self, number: u128) {
        let wanted = Member(Uuid::from_u128(number));
        self.voting(|voters| voters.contains(&wanted)).await;
    }

    async fn voting(&self, so: impl Fn(&BTreeSet<Member>) -> bool + Send + Sync) {
        let waiting = self.cluster.node.raft().wait(Some(PATIENCE));
        let so = waiting.metrics(
            |metrics| {
                let sets = metrics.membership_config.membership().get_joint_config();
                sets.len() == 1 && sets.iter().all(&so)
            },
            "they vote",
        );
        so.await.unwrap();
    }

    /// Is told that the other one is a member of its cluster.
    pub(super) fn trusts(&self, other: &Self) {
        let peer = Peer {
            address: other.address,
            key: other.peers.key().to_owned(),
        };
        self.peers.introduce(Introduction {
            members: vec![(other.id, peer)],
            revision: Some(u64::MAX),
        });
    }

    pub(super) fn leads(&self) -> bool {
        self.cluster.node.leader() == Some(self.id)
    }

    /// Compares the states at one revision. The leader writes by itself when a host falls silent or
    /// returns, and the hosts apply that at different times.
    pub(super) async fn assert_agrees_with(&self, other: &Self) {
        let encode = |state: &State| (state.revision(), snapshot::encode(state).unwrap());
        loop {
            let (ours, theirs) = (self.cluster.read(encode), other.cluster.read(encode));
            if ours.0 == theirs.0 {
                return assert_eq!(ours.1, theirs.1);
            }
            self.reaches(theirs.0).await;
            other.reaches(ours.0).await;
        }
    }
}

/// What makes a host a member: the founder tells of itself, others are let in first.
pub(crate) fn admission(host: HostId, peer: Peer, founder: bool) -> Vec<Command> {
    let name: Name = format!("host-{}", host.0.as_u128()).parse().unwrap();
    let joins = Command::HostJoin {
        host,
        name: name.clone(),
        version: "0".into(),
        inventory: inventory(),
        fingerprint: String::new(),
        peer: peer.clone(),
        claim: Secret("claim".into()),
        token: None,
    };
    let register = Command::HostRegister {
        host,
        name,
        version: "0".into(),
        inventory: inventory(),
        fingerprint: String::new(),
    };
    let mut commands = vec![register, Command::HostReachable { host, peer }];
    if !founder {
        commands.splice(..0, [joins, Command::HostApprove { host }]);
    }
    commands
}

/// Room for some VMs.
pub(super) fn inventory() -> Inventory {
    Inventory {
        memory: Mib(8192),
        kvm: true,
        ..Inventory::default()
    }
}

/// Waits until one of them leads.
pub(super) async fn leader(hosts: &[Host]) -> usize {
    let mut leader = None;
    hostd_testing::until(async || {
        leader = hosts.iter().position(Host::leads);
        leader.is_some()
    })
    .await;
    leader.unwrap()
}

/// A cluster of that many hosts, numbered from 1; all that may vote do.
pub(super) async fn cluster(size: u128) -> Vec<Host> {
    cluster_with(size, LEVEL).await
}

/// The same, of a version that understands this much.
pub(super) async fn cluster_with(size: u128, level: u32) -> Vec<Host> {
    let mut hosts = vec![Host::found_with(1, level).await];
    for number in 2..=size {
        let joined = hosts[0].join(number).await;
        hosts.push(joined);
    }
    let voters = match size {
        ..=2 => size,
        3..=4 => 3,
        _ => 5,
    };
    hosts[0].voters(1..=voters).await;
    hosts
}
