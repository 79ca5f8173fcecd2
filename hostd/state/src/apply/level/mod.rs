//! Holds back the commands that some host does not support, and raises the cluster level.
//!
//! A cluster has a level: what all of its hosts understand. A host tells the leader its own, and once nobody is behind, the leader has the
//! cluster's raised. It never falls.
//!
//! All that a command can hold is listed in `levels/N.txt`, N being the level from which on it may be used; a test compares the lists with
//! the types. So to let a command or a type in it grow: put what the test calls new into the last list, or into the next one if
//! a release has that already ([`LEVEL`] grows with it). Nothing else is needed for it to be refused as long as there are older hosts.
//!
//! A log holds requests, not their results, so a changed decision needs a [`Feature`]. Its gate
//! stays for good: without it, an old log would replay to another state, and nothing would notice.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use api::names::{is_basic, is_tag_only};
use serde_json::Value;

use crate::apply::Command;
use crate::jobs::sites;
use crate::records::{Feature, Gather, Meta, Order, Outcome, Refused, State};
use crate::rules::networks::servers;
use crate::transitions::step::to_value;
use crate::transitions::vms::apply::pending;
use crate::transitions::{Step, images, intents, joining, networks};

/// What this version understands.
pub const LEVEL: u32 = LISTS.len() as u32;

/// What came with each level, a path in a line: `vm_create.spec.memory_mib`, and `vm_create.spec.cpu=host` for one of several words.
const LISTS: [&str; 8] = [
    include_str!("../levels/1.txt"),
    include_str!("../levels/2.txt"),
    include_str!("../levels/3.txt"),
    include_str!("../levels/4.txt"),
    include_str!("../levels/5.txt"),
    include_str!("../levels/6.txt"),
    include_str!("../levels/7.txt"),
    include_str!("../levels/8.txt"),
];

/// Listed as a value of each field that holds a name. It stands for every name that is not
/// [basic](api::names::is_basic), which hosts below level 3 cannot parse.
const ANY_NAME: &str = "<name>";

static LEVELS: LazyLock<BTreeMap<&str, u32>> = LazyLock::new(|| {
    let lists = (1..).zip(LISTS);
    let lines = lists.flat_map(|(level, list)| list.lines().map(move |path| (path, level)));
    lines.gather()
});

impl State {
    /// All hosts understand this command, with all that is in it.
    ///
    /// # Errors
    /// Some do not, or it may be so.
    pub fn understood(&self, meta: &Meta, command: &Command) -> Result<(), Refused> {
        let is_known = |needed: u32| needed <= self.level();
        if self.level() >= LEVEL || needs(meta, command).is_some_and(is_known) {
            return Ok(());
        }
        let mut versions: Vec<&str> = self.hosts().map(|host| host.version.as_str()).collect();
        versions.order();
        versions.dedup();
        Err(Refused::not_ready(
            format!(
                "the request uses a feature that some hosts do not support yet (host versions: {})",
                versions.join(", ")
            ),
            "update the older hosts, and wait until they have passed their trial",
        ))
    }
}

/// The level that a cluster must have for a command; `None` if it holds something that no list has.
pub fn needs(meta: &Meta, command: &Command) -> Option<u32> {
    let command = to_value(command).ok()?;
    let name = command.get("command")?.as_str()?.to_owned();
    let meta = to_value(meta).ok()?;
    Some(needed(&command, &name)?.max(needed(&meta, "meta")?))
}

fn needed(value: &Value, path: &str) -> Option<u32> {
    let listed = |path: &str| LEVELS.get(path).copied();
    match value {
        Value::Object(fields) => fields.iter().try_fold(1, |most, (name, value)| {
            let named = format!("{path}.{name}");
            let path = match LEVELS.contains_key(named.as_str()) {
                true => named,
                // Names that users give.
                false => format!("{path}.*"),
            };
            Some(most.max(listed(&path)?).max(needed(value, &path)?))
        }),
        Value::Array(values) => values
            .iter()
            .try_fold(1, |most, value| Some(most.max(needed(value, path)?))),
        Value::String(word) => {
            let name = listed(&format!("{path}={ANY_NAME}")).filter(|_| !is_basic(word));
            let name = name.map(|level| match is_tag_only(word) {
                true => level.max(Feature::Edits.level()),
                false => level,
            });
            Some(name.or(listed(&format!("{path}={word}"))).unwrap_or(1))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => Some(1),
    }
}

/// The leader has heard from all hosts that they understand this.
pub(crate) fn raise(step: &mut Step<'_>, level: u32) -> Result<Outcome, Refused> {
    let before = step.state.level();
    step.state.raised_to = step.state.raised_to.max(level);
    let gains = |feature: Feature| before < feature.level() && feature.level() <= level;
    if gains(Feature::Adoption) {
        sites::findings::flag_earlier_merges(step);
    }
    if gains(Feature::Intents) {
        intents::level_reached(step.state);
    }
    if gains(Feature::Addresses) {
        networks::addresses::record_leases(step.state);
    }
    if gains(Feature::TokenParents) {
        joining::creators::recover(step);
    }
    if gains(Feature::PendingValues) {
        pending::level_reached(step);
    }
    if gains(Feature::ManagementNetwork) {
        servers::exempt_existing_nics(step.state);
    }
    if gains(Feature::TemplateCopies) {
        images::copy_all_ahead(step);
    }
    Ok(Outcome::default())
}

#[cfg(test)]
mod tests;
