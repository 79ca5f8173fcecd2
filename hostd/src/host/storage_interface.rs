//! Checks a change of the interface that is marked for a replicated pool's traffic.

use api::names::Name;
use api::pools::replicated::ReplicationNetwork;
use api::system::NetworkSettings;
use api::{ApiError, ErrorCode};
use hostd_state::{Feature, State};

/// Refuses to mark an interface while a rollback is possible, or to remove one that is in use.
pub(crate) fn check(
    state: &State,
    old: &NetworkSettings,
    new: &NetworkSettings,
) -> Result<(), ApiError> {
    let user = state
        .replicated_pool()
        .filter(|(_, layout)| layout.network == ReplicationNetwork::Storage);
    check_change(state.level(), user.map(|(pool, _)| &pool.name), old, new)
}

/// `pool` is the replicated pool, if it uses the storage interfaces.
fn check_change(
    level: u32,
    pool: Option<&Name>,
    old: &NetworkSettings,
    new: &NetworkSettings,
) -> Result<(), ApiError> {
    let has_one = |settings: &NetworkSettings| settings.interfaces.iter().any(|it| it.storage);
    match (has_one(old), has_one(new), pool) {
        // A host whose seed marked an interface never ran an older version.
        (false, true, _) if level < Feature::HostInterfaces.level() => Err(ApiError::new(
            ErrorCode::NotReady,
            "an interface cannot be marked for storage until all hosts are updated",
            "finish the update, then try again",
        )),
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

    fn refusal(level: u32, pool: Option<&Name>, old: bool, new: bool) -> Option<ErrorCode> {
        let settings = |storage| NetworkSettings {
            interfaces: vec![HostInterface {
                storage,
                ..HostInterface::default()
            }],
            ..NetworkSettings::default()
        };
        let checked = check_change(level, pool, &settings(old), &settings(new));
        checked.err().map(|error| error.code)
    }

    #[test]
    fn marking_is_refused_while_a_rollback_is_possible() {
        assert_eq!(refusal(3, None, false, true), Some(ErrorCode::NotReady));
        assert_eq!(refusal(3, None, true, true), None);
        assert_eq!(refusal(3, None, false, false), None);
        assert_eq!(refusal(4, None, false, true), None);
    }

    #[test]
    fn the_interface_stays_while_a_pool_uses_it() {
        let pool: Name = "fast".parse().unwrap();
        assert_eq!(refusal(4, Some(&pool), true, false), Some(ErrorCode::InUse));
        assert_eq!(refusal(4, Some(&pool), true, true), None);
        assert_eq!(refusal(4, Some(&pool), false, false), None);
        assert_eq!(refusal(4, None, true, false), None);
    }
}
