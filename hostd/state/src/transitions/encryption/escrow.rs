//! Stores the recovery keys of hosts, so that the other hosts and configuration backups have them.
//!
//! Keys outlive their hosts, because they still open the disks.

use api::boot::StoredRecoveryKey;
use api::ids::HostId;
use api::names::Ref;
use api::users::Secret;

use crate::records::{HostRecord, Refused, State};
use crate::transitions::{Step, hosts};

/// A disconnected disk keeps the key that it had before a rotation.
const KEYS_PER_HOST_MAX: usize = 8;

impl State {
    /// The newest key of a host. A name can also be that of a removed host.
    pub fn recovery_key(&self, host: &Ref) -> Option<&StoredRecoveryKey> {
        let member = self.host_ref(host).map(|it| it.id);
        let mut keys = self.encryption.recovery_keys.iter();
        keys.rfind(|it| match (member, host) {
            (Some(id), _) => it.host == id,
            (None, Ref::Id(id)) => it.host.0 == *id,
            (None, Ref::Name(name)) => it.name == *name,
        })
    }

    /// All keys, oldest first, with the present names of their hosts.
    pub fn recovery_keys(&self) -> Vec<StoredRecoveryKey> {
        let mut keys = self.encryption.recovery_keys.clone();
        for key in &mut keys {
            if let Some(host) = self.host(key.host) {
                key.name = host.name.clone();
            }
        }
        keys
    }

    /// The hosts whose present key nobody has read.
    pub fn hosts_with_unread_keys(&self) -> impl Iterator<Item = &HostRecord> {
        let key = |host: &HostRecord| self.recovery_key(&Ref::Id(host.id.0));
        (self.hosts()).filter(move |host| key(host).is_some_and(|it| !it.was_read))
    }
}

/// Makes `key` the newest key of the host.
pub(super) fn store(
    step: &mut Step<'_>,
    host: HostId,
    key: &Secret,
    is_read: bool,
) -> Result<(), Refused> {
    let name = hosts::known(step, host)?.name;
    let keys = &mut step.state.encryption.recovery_keys;
    let position = (keys.iter()).position(|it| it.host == host && it.recovery_key == *key);
    let known = position.map(|index| keys.remove(index));
    keys.push(StoredRecoveryKey {
        host,
        name,
        recovery_key: key.clone(),
        stored_at: known.as_ref().map_or(step.at, |it| it.stored_at),
        was_read: is_read || known.is_some_and(|it| it.was_read),
    });
    if keys.iter().filter(|it| it.host == host).count() > KEYS_PER_HOST_MAX
        && let Some(oldest) = keys.iter().position(|it| it.host == host)
    {
        keys.remove(oldest);
    }
    Ok(())
}

pub(super) fn read(state: &mut State, read: &[Secret]) {
    for key in &mut state.encryption.recovery_keys {
        key.was_read |= read.contains(&key.recovery_key);
    }
}
