//! Hosts, their maintenance and failover status, and the hosts that are joining.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use api::condition::Condition;
use api::hosts::{CpuWeakness, Inventory, NumaNode};
use api::ids::{HostId, JoinTokenId, TokenId, UserId, VmId};
use api::names::Name;
use api::pci::PciDevice;
use api::units::Millis;
use api::users::Secret;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use uuid::Uuid;

use crate::records::State;
use crate::records::cpu::HostCpu;
use crate::records::memory::TierRecord;
use crate::records::table::Record;

/// Nothing that looks like something else: read from one screen and compared with another.
const ALPHABET: &[u8; 32] = b"23456789abcdefghjkmnpqrstuvwxyz0";

/// How other hosts reach a host and know that it is the one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Peer {
    /// Address and port that it serves other hosts on.
    #[cfg_attr(test, schema(value_type = String))]
    pub address: SocketAddr,
    /// SHA-256 of its public key (SubjectPublicKeyInfo in DER), hexadecimal. The key pair is the host: names and
    /// addresses change.
    pub key: String,
}

/// A machine of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRecord {
    /// Its id.
    pub id: HostId,
    /// Its name.
    pub name: Name,
    /// The version it runs.
    pub version: String,
    /// What it has.
    pub inventory: Inventory,
    /// Its NUMA nodes; none if there is only one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub numa: Vec<NumaNode>,
    /// Those of its processor.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub weaknesses: Vec<CpuWeakness>,
    /// What the CPU offers guests, once the host has reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<HostCpu>,
    /// Its PCI devices; none without an IOMMU.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pci: Vec<PciDevice>,
    /// SHA-256 of its TLS certificate.
    pub fingerprint: String,
    /// The boot of its kernel it last told of.
    pub boot_id: Option<String>,
    /// How other hosts reach it, once it has said so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<Peer>,
    /// Since when the leader has not heard of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_since: Option<Millis>,
    /// Since when it is heard again, or runs: the later of both, by the leader's clock. None if that is long ago.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub up_since: Option<Millis>,
    /// It has restarted, and the leader has said nothing since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarted: bool,
    /// When it was lost lately, as far as that counts: see [`crate::transitions::unsteady`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_at: Vec<Millis>,
    /// SHA-256 of the random number by which it is known until it has come; `None` from then on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<Secret>,
    /// While an administrator works on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<Maintenance>,
    /// What it shares with others and may fail with them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<Name>,
    /// The disk that holds the cold memory of guests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_tier: Option<TierRecord>,
    /// Whether the host only votes; see [`crate::rules::hosts`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// The revision of its last change.
    pub revision: u64,
}

impl HostRecord {
    /// It takes part: it has come, and the leader hears of it.
    pub fn is_up(&self) -> bool {
        self.claim.is_none() && self.silent_since.is_none()
    }
}

impl Record for HostRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

/// All suspensions by ID. They outlive the removal of their host, whose VMs may still be running.
pub(crate) type Suspensions = BTreeMap<Uuid, Suspension>;

/// A period in which a host's VMs are not reassigned. A host can have several.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspension {
    /// The host.
    pub host: HostId,
    /// For how long the host may renew its own leases, counted from before its request.
    pub seconds: u32,
    /// When the suspension began. Only for display: wall clocks do not decide when it ends.
    pub since: Millis,
}

/// That a host is in maintenance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    /// Since when.
    pub since: Millis,
    /// VMs that were to leave and could not, and why.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stay: BTreeMap<VmId, Condition>,
    /// The destination of each failed live migration, by VM.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failed_migrations: BTreeMap<VmId, Vec<HostId>>,
    /// The host has restarted meanwhile: VMs that start with it do so when this is over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarted: bool,
    /// The evacuation has waited for backups up to its limit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup_wait_ended: bool,
}

/// A host that asks to join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applicant {
    /// Its id.
    pub id: HostId,
    /// The name it wants.
    pub name: Name,
    /// The version it runs.
    pub version: String,
    /// What it has.
    pub inventory: Inventory,
    /// SHA-256 of the TLS certificate that it has now.
    pub fingerprint: String,
    /// How other hosts will reach it.
    pub peer: Peer,
    /// SHA-256 of the random number by which it is known while it joins, hexadecimal.
    pub claim: Secret,
    /// When it asked first.
    pub at: Millis,
    /// The revision of its last change.
    pub revision: u64,
}

impl Applicant {
    /// What its console shows.
    pub fn code(&self) -> String {
        code(self.id, &self.peer.key, &self.claim)
    }
}

impl Record for Applicant {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

/// What lets hosts in without being asked about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenRecord {
    /// Its id.
    pub id: JoinTokenId,
    /// SHA-256 of its secret, hexadecimal.
    pub hash: Secret,
    /// How many hosts it still lets in.
    pub uses_left: u32,
    /// When it was made.
    pub created_at: Millis,
    /// When it ends.
    pub expires_at: Millis,
    /// Who created the token. Can be unknown for a token from before level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub creator: Option<Creator>,
    /// The API token with which the token was created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<TokenId>,
    /// Whether the token admits witnesses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

impl JoinTokenRecord {
    /// A token for compute hosts that has no creator yet.
    pub(crate) fn new(
        id: JoinTokenId,
        hash: &Secret,
        uses: u32,
        created_at: Millis,
        expires_at: Millis,
    ) -> Self {
        Self {
            id,
            hash: hash.clone(),
            uses_left: uses,
            created_at,
            expires_at,
            creator: None,
            parent: None,
            witness: false,
        }
    }

    /// The user who created the token.
    pub fn user(&self) -> Option<UserId> {
        match self.creator? {
            Creator::User(id) => Some(id),
            Creator::Console => None,
        }
    }
}

/// Who created a join token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Creator {
    /// A host's local console.
    Console,
    /// A user.
    User(UserId),
}

impl State {
    /// The suspensions in effect, by ID.
    pub fn failover_suspensions(&self) -> &BTreeMap<Uuid, Suspension> {
        &self.failover_suspensions
    }

    /// Whether this host's VMs must not be reassigned.
    pub fn is_failover_suspended(&self, host: HostId) -> bool {
        self.failover_suspensions.values().any(|it| it.host == host)
    }

    /// All hosts that are not witnesses.
    pub fn compute_hosts(&self) -> impl Iterator<Item = &HostRecord> {
        self.hosts().filter(|host| !host.witness)
    }
}

/// What the host's console and the list of hosts both show of one that waits: 80 bits in groups of four.
pub fn code(host: HostId, key: &str, claim: &Secret) -> String {
    let mut digest = Sha256::new();
    digest.update(host.0.as_bytes());
    digest.update(key);
    digest.update([0]);
    digest.update(&claim.0);
    let letters = digest.finalize().into_iter().take(16);
    let mut code = String::new();
    for (at, byte) in letters.enumerate() {
        if at > 0 && at % 4 == 0 {
            code.push('-');
        }
        let letter = ALPHABET.get(usize::from(byte % 32));
        code.extend(letter.map(|letter| char::from(*letter)));
    }
    code
}
