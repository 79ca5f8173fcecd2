//! Checks a change of the interface that is marked for a replicated pool's traffic.

use api::names::Name;
use api::pools::replicated::ReplicationNetwork;
use api::system::NetworkSettings;
use api::{ApiError, ErrorCode};
use hostd_state::State;

/// Refuses to mark an interface while a rollback is possible, or to remove one that is in use.
pub(crate) fn check(
    state: &State,
    old: &NetworkSettings,
    new: &NetworkSettings,
) -> Result<(), ApiError> {
    let user = state
        .replicated_pool()
        .filter(|(_, layout)| layout.network == ReplicationNetwork::Storage);
    check_change(user.map(|(pool, _)| &pool.name), old, new)
}

/// `pool` is the replicated pool, if it uses the storage interfaces.
fn check_change(
    pool: Option<&Name>,
    old: &NetworkSettings,
    new: &NetworkSettings,
) -> Result<(), ApiError> {
    let has_one = |settings: &NetworkSettings| settings.interfaces.iter().any(|it| it.storage);
    match (has_one(old), has_one(new), pool) {
        (true, false, Some(pool)) => Err(ApiError::new(
            ErrorCode::InUse,
            format!("replicated pool `{pool}` uses this host's storage interface"),
            "keep one interface marked for storage, as with `set-interface --storage`",
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use api::host_network::HostInterface;

    use super::*;

    fn refusal(pool: Option<&Name>, old: bool, new: bool) -> Option<ErrorCode> {
        let settings = |storage| NetworkSettings {
            interfaces: vec![HostInterface {
                storage,
                ..HostInterface::default()
            }],
            ..NetworkSettings::default()
        };
        let checked = check_change(pool, &settings(old), &settings(new));
        checked.err().map(|error| error.code)
    }

    #[test]
    fn the_interface_stays_while_a_pool_uses_it() {
        let pool: Name = "fast".parse().unwrap();
        assert_eq!(refusal(Some(&pool), true, false), Some(ErrorCode::InUse));
        assert_eq!(refusal(Some(&pool), true, true), None);
        assert_eq!(refusal(Some(&pool), false, false), None);
        assert_eq!(refusal(None, true, false), None);
    }
}
