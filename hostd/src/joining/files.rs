//! What joining and founding leave on the disk, so that a power cut at any moment finds a host that is one thing or the other.
//!
//! `peer/join.json` is the wish. `peer/joined.json` is the one write that counts: from its rename on this host is a member.
//! The next start of the daemon carries out what follows from it, from the beginning each time it is cut off, and removes
//! it last. `peer/members.json` stays: whom a member may trust before it has the cluster's state.
//!
//! In the same way the folder `founding` counts from its rename on: it has the beginning of a cluster in which this host is alone.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use api::ids::HostId;
use api::joining::{Authority, Invitation, Member};
use api::users::Secret;
use hostd_state::State;
use hostd_state::records::hosts::Peer;
use hostd_sys::durable::{self, write_private};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tracing::info;

use super::fresh_claim;
use crate::cluster;
use crate::cluster::tls;

const ASKED: &str = "peer/join.json";
const JOINED: &str = "peer/joined.json";
const MEMBERS: &str = "peer/members.json";
const LOG: &str = "raft";
/// What the cluster of one had agreed on: kept until the host joins once more.
const LOG_BEFORE: &str = "raft-before-joining";
/// The beginning of another cluster.
const FOUNDING: &str = "founding";
/// In there: what certifies the API, if it is not what this host has.
const AUTHORITY: &str = "authority.json";
/// What the cluster before had agreed on, as far as this host knows: kept until the next one is founded.
const LOG_BEFORE_FOUNDING: &str = "raft-before-founding";

/// A file could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("could not read or write {path}")]
pub struct FileError {
    path: PathBuf,
    source: io::Error,
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> FileError + '_ {
    move |source| FileError {
        path: path.to_owned(),
        source,
    }
}

/// The wish to join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Asked {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) address: Option<String>,
    pub(super) fingerprint: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) token: Option<Secret>,
    /// By which the cluster knows us again.
    pub(super) claim: Secret,
}

impl Asked {
    pub(super) fn new(to: Invitation) -> Result<Self, FileError> {
        let claim = fresh_claim().map_err(at(Path::new("the random number generator")))?;
        Ok(Self {
            address: to.address,
            fingerprint: to.fingerprint,
            token: to.token,
            claim,
        })
    }
}

/// A member, as `members.json` has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Known {
    host: HostId,
    peer: Peer,
}

/// What a new member was told.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Joined {
    pub(super) members: Vec<Known>,
    authority: Authority,
}

impl Joined {
    pub(super) fn new(members: Vec<Member>, authority: Authority) -> Result<Self, String> {
        let known = |member: Member| {
            let address = member.peer.address.parse();
            let address = address.map_err(|_| "invalid cluster member address".to_owned())?;
            let key = member.peer.key;
            Ok::<_, String>(Known {
                host: member.host,
                peer: Peer { address, key },
            })
        };
        let members: Vec<_> = members.into_iter().map(known).collect::<Result<_, _>>()?;
        // This host, and at least one that it can hear.
        if members.len() < 2 {
            return Err("the cluster host does not know its own peer address yet".to_owned());
        }
        Ok(Self { members, authority })
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, FileError> {
    let text = match fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(at(path)(error)),
    };
    let read = api::json::from_slice(&text).map_err(io::Error::from);
    read.map(Some).map_err(at(path))
}

fn write(path: &Path, value: &impl Serialize) -> Result<(), FileError> {
    let folder = path.parent().unwrap_or(Path::new("."));
    fs::create_dir_all(folder).map_err(at(folder))?;
    let text = serde_json::to_vec(value).map_err(io::Error::from);
    let written = text.and_then(|text| write_private(path, &text));
    written.map_err(at(path))
}

/// Removes a file or what is left of it, for good when this returns.
fn remove(path: &Path) -> Result<(), FileError> {
    durable::remove_durably(path).map_err(at(path))
}

/// A missing folder has nothing to sync.
fn sync_parent(path: &Path) -> Result<(), FileError> {
    let folder = path.parent().unwrap_or(Path::new("."));
    match durable::sync_folder(folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(at(folder)(error)),
        _ => Ok(()),
    }
}

/// What was asked for, and is still.
pub(super) fn asked(state: &Path) -> Result<Option<Asked>, FileError> {
    read(&state.join(ASKED))
}

/// Keeps what is asked for.
pub(super) fn ask(state: &Path, asked: &Asked) -> Result<(), FileError> {
    write(&state.join(ASKED), asked)
}

/// It is not asked for any more.
pub(super) fn forget(state: &Path) -> Result<(), FileError> {
    remove(&state.join(ASKED))
}

/// From now on this host is a member.
pub(super) fn commit(state: &Path, joined: &Joined) -> Result<(), FileError> {
    write(&state.join(JOINED), joined)
}

/// From now on this host is the first of a cluster that begins with this state. Its API is certified by that `authority`, or as before.
pub(super) fn found(
    folder: &Path,
    host: HostId,
    state: &State,
    authority: Option<&Authority>,
) -> Result<(), FileError> {
    let half = folder.join("founding.new");
    remove_folder(&half)?;
    let log = half.join(LOG);
    let founded = cluster::found(&log, host, state).map_err(io::Error::other);
    founded.map_err(at(&log))?;
    if let Some(authority) = authority {
        write(&half.join(AUTHORITY), authority)?;
    }
    sync_parent(&log)?;
    let whole = folder.join(FOUNDING);
    fs::rename(&half, &whole).map_err(at(&whole))?;
    sync_parent(&whole)
}

/// Makes this host what it has become, a member or the first of another cluster. To be called before anything else looks into the folder
/// of its state. Gives whether there was anything to do; cut off at any point, it is done again.
pub fn carry_out(state: &Path) -> Result<bool, FileError> {
    Ok(join(state)? || begin(state)?)
}

fn join(state: &Path) -> Result<bool, FileError> {
    let commit = state.join(JOINED);
    let Some(joined) = read::<Joined>(&commit)? else {
        return Ok(false);
    };
    for step in steps() {
        step(state, &joined)?;
    }
    remove(&commit)?;
    info!(
        members = joined.members.len(),
        "this host has joined the cluster"
    );
    Ok(true)
}

fn begin(state: &Path) -> Result<bool, FileError> {
    let founding = state.join(FOUNDING);
    if !founding.try_exists().map_err(at(&founding))? {
        return Ok(false);
    }
    for step in founding_steps() {
        step(state, &founding)?;
    }
    remove_folder(&founding)?;
    sync_parent(&founding)?;
    info!("this host is now the first member of a new cluster");
    Ok(true)
}

type Step = fn(&Path, &Joined) -> Result<(), FileError>;

/// In this order, each of which may be done twice. No new log is begun before the last one, so a log that is there is the
/// old one.
fn steps() -> [Step; 4] {
    [
        |state, _| set_aside(state, LOG_BEFORE),
        |state, joined| certify(state, &joined.authority),
        |state, joined| write(&state.join(MEMBERS), &joined.members),
        |state, _| {
            // The cluster has an administrator.
            remove(&state.join("setup-token"))?;
            remove(&state.join(ASKED))
        },
    ]
}

type FoundingStep = fn(&Path, &Path) -> Result<(), FileError>;

/// In this order, each of which may be done twice. The new log comes last, and is not there to be moved once it has.
fn founding_steps() -> [FoundingStep; 3] {
    [
        |state, founding| match read::<Authority>(&founding.join(AUTHORITY))? {
            Some(authority) => certify(state, &authority),
            None => Ok(()),
        },
        |state, _| {
            // Nobody of the old cluster is trusted, and the new one has an administrator.
            [MEMBERS, ASKED, "setup-token"]
                .iter()
                .try_for_each(|file| remove(&state.join(file)))
        },
        |state, founding| {
            let (new, log) = (founding.join(LOG), state.join(LOG));
            if !new.try_exists().map_err(at(&new))? {
                return Ok(());
            }
            set_aside(state, LOG_BEFORE_FOUNDING)?;
            fs::rename(&new, &log).map_err(at(&log))?;
            sync_parent(&log)?;
            sync_parent(&new)
        },
    ]
}

/// Keeps the log of a cluster that has ended here under another name, if there is one.
fn set_aside(state: &Path, name: &str) -> Result<(), FileError> {
    let (log, before) = (state.join(LOG), state.join(name));
    if !log.try_exists().map_err(at(&log))? {
        return Ok(());
    }
    remove_folder(&before)?;
    fs::rename(&log, &before).map_err(at(&log))?;
    sync_parent(&log)
}

/// Clients know the cluster by its authority; what the old one has signed is worth nothing.
fn certify(state: &Path, authority: &Authority) -> Result<(), FileError> {
    let folder = state.join("tls");
    fs::create_dir_all(&folder).map_err(at(&folder))?;
    let certified = tls::certify(&folder, authority).map_err(io::Error::other);
    certified.map_err(at(&folder))
}

fn remove_folder(path: &Path) -> Result<(), FileError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(at(path)(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tls::{HostNames, TlsIdentity};

    fn joined(authority: &Authority) -> Joined {
        let member = |port: u16| Known {
            host: HostId::mint(),
            peer: Peer {
                address: ([192, 0, 2, 7], port).into(),
                key: "0f".repeat(32),
            },
        };
        Joined {
            members: vec![member(1), member(2)],
            authority: authority.clone(),
        }
    }

    /// A host that is a cluster of one and has asked to join.
    fn alone() -> tempfile::TempDir {
        let state = tempfile::tempdir().unwrap();
        fs::create_dir(state.path().join(LOG)).unwrap();
        fs::write(state.path().join(LOG).join("log"), "mine").unwrap();
        fs::write(state.path().join("setup-token"), "x").unwrap();
        TlsIdentity::open(&state.path().join("tls"), &HostNames::default()).unwrap();
        let to = Invitation {
            address: Some("192.0.2.7".into()),
            fingerprint: "0f".repeat(32),
            token: None,
        };
        ask(state.path(), &Asked::new(to).unwrap()).unwrap();
        state
    }

    /// Whether it is a member, wholly; else it must be as it was.
    fn is_member(state: &Path, joined: &Joined, before: &str) -> bool {
        let tls = TlsIdentity::open(&state.join("tls"), &HostNames::default()).unwrap();
        let members = read::<Vec<Known>>(&state.join(MEMBERS)).unwrap();
        let log = state.join(LOG).join("log");
        if members.is_none() {
            assert_eq!(fs::read_to_string(log).unwrap(), "mine");
            assert_eq!(tls.fingerprint().to_string(), before);
            assert!(asked(state).unwrap().is_some());
            return false;
        }
        assert!(!log.exists());
        assert_eq!(
            fs::read_to_string(state.join(LOG_BEFORE).join("log")).unwrap(),
            "mine"
        );
        assert_eq!(tls.authority_pem(), joined.authority);
        assert_eq!(members.as_ref(), Some(&joined.members));
        assert!(asked(state).unwrap().is_none() && !state.join("setup-token").exists());
        true
    }

    #[test]
    fn a_power_cut_at_any_moment_leaves_a_cluster_of_one_or_a_member() {
        let theirs = TlsIdentity::ephemeral(&HostNames::default()).unwrap();
        let joined = joined(&theirs.authority_pem());
        let fingerprint = |state: &Path| {
            let tls = TlsIdentity::open(&state.join("tls"), &HostNames::default()).unwrap();
            tls.fingerprint().to_string()
        };

        // Before the rename: what was written of the commit does not count.
        let state = alone();
        let before = fingerprint(state.path());
        fs::write(state.path().join("peer/joined.json.new"), "{\"mem").unwrap();
        assert!(!carry_out(state.path()).unwrap());
        assert!(!is_member(state.path(), &joined, &before));

        // After it: cut off after each step, and in the middle of the second one, it is carried out in the end.
        for done in 0..=steps().len() {
            for torn in [false, true] {
                let state = alone();
                let before = fingerprint(state.path());
                commit(state.path(), &joined).unwrap();
                for step in steps().into_iter().take(done) {
                    step(state.path(), &joined).unwrap();
                }
                if torn {
                    fs::write(state.path().join("tls/ca.key"), &joined.authority.key.0).unwrap();
                }
                assert!(carry_out(state.path()).unwrap());
                assert!(is_member(state.path(), &joined, &before), "after {done}");
                // The new log is not touched by the next start.
                fs::create_dir(state.path().join(LOG)).unwrap();
                assert!(!carry_out(state.path()).unwrap());
                assert!(state.path().join(LOG).exists());
            }
        }
    }

    #[test]
    fn a_power_cut_at_any_moment_leaves_the_old_cluster_or_the_new_one() {
        let theirs = TlsIdentity::ephemeral(&HostNames::default()).unwrap();
        let authority = &theirs.authority_pem();
        let (host, state) = (HostId::mint(), State::default());
        let log = |folder: &Path| fs::read_to_string(folder.join(LOG).join("log")).ok();
        // Before the rename: what was written of it does not count.
        let folder = alone();
        fs::create_dir_all(folder.path().join("founding.new").join(LOG)).unwrap();
        assert!(!carry_out(folder.path()).unwrap());
        assert_eq!(log(folder.path()).as_deref(), Some("mine"));

        for done in 0..=founding_steps().len() {
            let folder = alone();
            let folder = folder.path();
            fs::create_dir_all(folder.join("founding.new/raft/half")).unwrap();
            found(folder, host, &state, Some(authority)).unwrap();
            for step in founding_steps().into_iter().take(done) {
                step(folder, &folder.join(FOUNDING)).unwrap();
            }
            assert!(carry_out(folder).unwrap());
            assert_eq!(log(folder), None, "after {done}");
            assert!(folder.join(LOG).join("snapshot").exists());
            let before = folder.join(LOG_BEFORE_FOUNDING).join("log");
            assert_eq!(fs::read_to_string(before).unwrap(), "mine");
            let tls = TlsIdentity::open(&folder.join("tls"), &HostNames::default()).unwrap();
            assert_eq!(&tls.authority_pem(), authority);
            assert!(asked(folder).unwrap().is_none());
            assert!(!carry_out(folder).unwrap(), "once");
            assert!(folder.join(LOG).exists());
        }
    }

    #[test]
    fn a_damaged_commit_is_an_error_and_changes_nothing() {
        let state = alone();
        fs::write(state.path().join(JOINED), "{").unwrap();
        carry_out(state.path()).unwrap_err();
        assert!(state.path().join(LOG).exists());
    }
}
