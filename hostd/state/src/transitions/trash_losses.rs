//! Guards and records the requests that destroy what is in the trash.

use api::units::Millis;
use uuid::Uuid;

use crate::records::refused::listed;
use crate::records::trash::{PURGES_KEPT_MS, PURGES_MANY, Purges};
use crate::records::{Feature, Refused};
use crate::rules::trash_space::Container;
use crate::transitions::Step;

/// The time within which a user's purges add up to an alert.
const PURGES_WINDOW_MS: u64 = 3_600_000;

impl Step<'_> {
    /// Refuses the removal of a container with trash to a caller who lacks the action `destroy`.
    pub(crate) fn may_remove(&self, what: &str, container: Container) -> Result<(), Refused> {
        let hidden = self.state.hidden_in(container);
        self.may_lose(what, hidden.iter().map(|it| it.id))
    }

    /// The same for a removal that loses these objects, of which only the trash counts.
    pub(crate) fn may_lose(
        &self,
        what: &str,
        objects: impl Iterator<Item = Uuid>,
    ) -> Result<(), Refused> {
        let state = &*self.state;
        let names = state.entries_of(objects).into_iter().filter_map(|id| {
            let kind = state.trash_entry(id)?.kind;
            Some(format!(
                "{} `{}`",
                kind.noun(),
                state.object(kind, id)?.name
            ))
        });
        match &Vec::from_iter(names)[..] {
            [] => Ok(()),
            names => self.may_destroy(format!(
                "removing {what} would lose {} from the trash, which",
                listed(names)
            )),
        }
    }

    /// Counts objects that the caller has purged. Expiry does not count.
    pub(crate) fn count_purges(&mut self, count: usize) {
        if count == 0 || !self.state.has(Feature::Trash) {
            return;
        }
        let (by, now) = (self.by, self.at);
        let user = by.and_then(|id| self.state.user(id));
        let name = user.map_or_else(|| "console".to_owned(), |it| it.name.to_string());
        let age = |since: Millis| now.0.abs_diff(since.0);
        let all = &mut self.state.trash.purges;
        all.retain(|it| match it.count >= PURGES_MANY {
            true => age(it.since) < PURGES_KEPT_MS,
            false => age(it.since) < PURGES_WINDOW_MS,
        });
        let count = count as u64;
        match all.iter_mut().find(|it| it.by == by) {
            Some(own) => own.count += count,
            None => all.push(Purges {
                by,
                name,
                since: now,
                count,
            }),
        }
    }
}
