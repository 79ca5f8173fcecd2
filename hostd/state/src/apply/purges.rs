//! Recognizes the requests that delete objects permanently, for the alert about many of them.

use api::images::TestGuest;

use crate::apply::Command;
use crate::jobs::trash::TrashChange;
use crate::records::{Meta, State};

/// The number of objects that an accepted command has purged for a user or at a console.
pub(super) fn count(state: &State, meta: &Meta, command: &Command) -> usize {
    match command {
        _ if meta.by.is_none() && meta.audit.is_none() => 0,
        Command::Trash { change } => match &**change {
            TrashChange::Purge { ids, .. } => ids.len(),
            _ => 0,
        },
        _ => super::trash::purged(command).map_or(0, |(kind, id)| {
            // A running verification removes more of its own objects than the alert allows.
            let is_verifying = (state.verification()).is_some_and(|it| it.view.ended_at.is_none());
            let name = state.object(kind, id).map_or("", |it| it.name.as_str());
            usize::from(!(is_verifying && name.starts_with(TestGuest::NAME_PREFIX)))
        }),
    }
}
