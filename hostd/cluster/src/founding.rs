//! What a cluster begins with that goes on from the state of an old one: a snapshot in which one host is the only member, and no log.

use std::collections::BTreeSet;
use std::path::Path;

use api::ids::HostId;
use hostd_state::State;
use hostd_state::apply::snapshot;
use openraft::CommittedLeaderId;

use super::log::Log;
use super::machine::Machine;
use super::node::StartError;
use super::snapshots::{SnapshotFileError, Snapshots};
use super::types::{LogId, Member, Membership, SnapshotMeta, StoredMembership};

/// The state of a host whose part in its cluster has ended, with all that its log has. What a majority had may have been acknowledged, and
/// without the others nobody knows which entries these are.
pub fn last_state(dir: &Path) -> Result<State, StartError> {
    let machine = Machine::open(Snapshots::open(dir)?)?;
    Ok(machine.replay(&Log::open(dir)?)?)
}

/// Writes what a cluster of this host alone begins with to a new folder, durably.
pub fn found(dir: &Path, host: HostId, state: &State) -> Result<(), StartError> {
    let me = Member::from(host);
    // Before the first term: no entry of a log is older.
    let first = Some(LogId::new(CommittedLeaderId::new(0, me), 0));
    let alone = Membership::new(vec![BTreeSet::from([me])], None);
    let meta = SnapshotMeta {
        last_log_id: first,
        last_membership: StoredMembership::new(first, alone),
        snapshot_id: "founding".to_owned(),
    };
    let bytes = snapshot::encode(state);
    let bytes = bytes.map_err(|error| SnapshotFileError::Encode(error.to_string()))?;
    std::fs::create_dir_all(dir).map_err(StartError::Directory)?;
    Ok(Snapshots::open(dir)?.save(&meta, &bytes)?)
}
