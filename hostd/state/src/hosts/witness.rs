//! Witnesses: members that vote, but have no VMs, volumes, images, pools or networks.
//!
//! A join token makes a host a witness. It stays in the `missing` list of every pool and network,
//! so nothing is ever ready on it, but its absence does not count.

use api::ids::HostId;

use super::HostRecord;
use crate::refused::Refused;
use crate::state::State;

/// One witness, and its replacement. With three, the witnesses could be all the voters.
pub const WITNESSES_MAX: usize = 2;

impl HostRecord {
    /// Checks that the host may have VMs, storage and networks.
    ///
    /// # Errors
    /// It is a witness.
    pub fn check_not_witness(&self) -> Result<(), Refused> {
        if !self.witness {
            return Ok(());
        }
        Err(Refused::invalid(
            format!(
                "host `{}` is a witness and has no VMs, storage or networks",
                self.name
            ),
            "choose another host",
        ))
    }
}

impl State {
    /// All hosts that are not witnesses.
    pub fn compute_hosts(&self) -> impl Iterator<Item = &HostRecord> {
        self.hosts().filter(|host| !host.witness)
    }

    /// Whether this member is a witness.
    pub fn is_witness(&self, host: HostId) -> bool {
        self.host(host).is_some_and(|host| host.witness)
    }

    /// The number of witnesses.
    pub fn witness_count(&self) -> usize {
        self.hosts().filter(|host| host.witness).count()
    }

    /// The host that does work which falls to `host`: that host itself, or for a witness the first
    /// compute host that is up, if there is one.
    pub fn delegate_of(&self, host: HostId) -> HostId {
        if !self.is_witness(host) {
            return host;
        }
        let delegate = self.compute_hosts().find(|it| it.is_up());
        delegate.map_or(host, |it| it.id)
    }
}

/// Checks that the cluster can take another witness.
pub(crate) fn check_room(state: &State) -> Result<(), Refused> {
    if state.witness_count() < WITNESSES_MAX {
        return Ok(());
    }
    Err(Refused::exhausted(
        format!("the cluster already has {WITNESSES_MAX} witnesses"),
        "remove a witness first; a cluster needs only one",
    ))
}
