//! The alert about many purges, and what the alerts about space say of the trash.

use api::events::Noun;
use api::ids::{HostId, PoolId};
use api::monitoring::{Alert, Severity};
use api::units::Millis;
use hostd_state::State;
use hostd_state::records::space::Storage;

use super::alerts::alert;

/// The kinds of alerts against which emptying the trash helps.
const ABOUT_SPACE: [&str; 8] = [
    "pool_array_nearly_full",
    "pool_disk_nearly_full",
    "pool_full",
    "pool_fully_provisioned",
    "pool_metadata_nearly_full",
    "pool_nearly_full",
    "pool_overcommitted",
    "pool_rebuild_blocked",
];

/// One alert for each user who has purged many objects.
pub(super) fn many_purges(state: &State, now: Millis) -> impl Iterator<Item = Alert> {
    state.many_purges(now).map(|it| {
        let (name, count) = (&it.name, it.count);
        let message = format!("`{name}` has permanently deleted {count} objects");
        let hint = "check the audit log; if this was not intended, revoke the user's tokens";
        let mut alert = alert("many_purges", Severity::Warning, message, hint);
        alert.id = format!("{}/{name}", alert.id);
        alert
    })
}

/// Adds what emptying the trash would free to an alert about space.
pub(super) fn annotate(state: &State, alert: &mut Alert) {
    let storage = match (alert.object_kind, alert.object) {
        _ if !ABOUT_SPACE.contains(&alert.kind.as_str()) => return,
        (Some(Noun::Pool), Some(id)) => Storage::Pool(PoolId(id)),
        (Some(Noun::Host), Some(id)) => Storage::Local(HostId(id)),
        _ => return,
    };
    alert.message += &state.trash_note(storage);
}
