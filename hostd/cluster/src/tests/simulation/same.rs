//! At the same revision all hosts have the same state, to the last byte of its snapshot.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use hostd_state::apply::snapshot;

use super::host::Host;
use super::past::{Past, short};

pub(super) fn check(host: &Host, past: &Past) -> Result<(), String> {
    let Some(cluster) = host.cluster() else {
        return Ok(());
    };
    let (revision, bytes) =
        cluster.read(|state| (state.revision(), snapshot::encode(state).unwrap()));
    let mut digest = DefaultHasher::new();
    bytes.hash(&mut digest);
    match past.state(host.id, revision, digest.finish()) {
        None => Ok(()),
        Some(other) => Err(format!(
            "{} and {} differ at revision {revision}",
            short(host.id),
            short(other)
        )),
    }
}
