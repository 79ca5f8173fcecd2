//! The steps that run after every accepted command, and advance what it has made possible.

use self::When::{Always, FromLeader, NoShutdown, NotAccounts};
use crate::apply::{Command, replication};
use crate::jobs::backups::restore::{attachments, boot_tests};
use crate::jobs::trash::purging;
use crate::jobs::{
    backups, cluster_update, imports, pool_evacuation, removals, shutdown, survey, tasks,
};
use crate::records::Feature;
use crate::transitions::vms::snapshots::automatic;
use crate::transitions::{Step, clock, memory_tier, pools, templates, unsteady, vms};

/// The condition under which a step runs.
enum When {
    Always,
    /// The command carries the leader's time.
    FromLeader,
    /// The cluster is not shutting down.
    NoShutdown,
    /// The command concerns more than accounts. For steps that are too costly for each sign-in.
    NotAccounts,
}

type FollowUp = fn(&mut Step<'_>, &Command);

/// The order is part of the released levels. Imports, restores and sites come early, because the
/// later steps react to the VMs that they start and stop.
const STEPS: &[(When, FollowUp)] = &[
    (Always, |step, it| clock::proceed(step, it.is_the_leaders())),
    (Always, |step, _| survey::proceed(step)),
    (Always, |step, _| imports::proceed(step)),
    (Always, |step, _| attachments::proceed(step)),
    (NoShutdown, |step, _| boot_tests::proceed(step)),
    (NoShutdown, replication::proceed),
    (FromLeader, |step, _| unsteady::proceed(step, step.at)),
    (Always, |step, _| vms::migration::proceed(step)),
    (Always, |step, _| memory_tier::proceed(step)),
    (Always, |step, it| {
        if let Command::VmObserved { vm, report, .. } = it {
            shutdown::observe(step, *vm, report);
        }
    }),
    (Always, |step, it| shutdown::proceed(step, now(step, it))),
    (Always, |step, _| cluster_update::proceed(step)),
    (NoShutdown, |step, _| vms::apply::job::proceed(step)),
    (NoShutdown, |step, _| vms::apply::pending::proceed(step)),
    (FromLeader, |step, _| purging::expire(step)),
    (NotAccounts, |step, _| purging::proceed(step)),
    (NoShutdown, |step, _| automatic::proceed(step)),
    (NoShutdown, |step, _| vms::leaving::proceed(step)),
    (Always, |step, it| vms::order::proceed(step, now(step, it))),
    (Always, |step, _| templates::proceed(step)),
    (Always, |step, _| backups::proceed(step)),
    (NoShutdown, |step, _| backups::backlog::proceed(step)),
    (NotAccounts, |step, _| pool_evacuation::proceed(step)),
    (NotAccounts, |step, _| removals::proceed(step)),
    (NotAccounts, |step, _| tasks::proceed(step)),
    (Always, |step, _| pools::datastore::proceed(step)),
    (Always, |step, it| {
        vms::windows::proceed(step, it.is_the_leaders())
    }),
];

/// A command without an effect of its own.
const IDLE: Command = Command::LevelRaise { level: 1 };

pub(crate) fn run(step: &mut Step<'_>, command: &Command) {
    let changed = step.changes.len();
    pass(step, command);
    // A step can create work for an earlier one: a failed restore ends its boot test, for example.
    if step.changes.len() > changed && step.state.has(Feature::SecondPass) {
        // Some steps read the changes, and must see each only once.
        let mut earlier = std::mem::take(&mut step.changes);
        pass(step, &IDLE);
        let later = &mut step.changes;
        earlier.retain(|old| {
            later
                .iter()
                .all(|it| (it.noun, it.id) != (old.noun, old.id))
        });
        later.splice(..0, earlier);
    }
}

fn pass(step: &mut Step<'_>, command: &Command) {
    for (when, follow_up) in STEPS {
        let is_due = match when {
            Always => true,
            FromLeader => command.is_the_leaders(),
            NoShutdown => !step.state.is_shutting_down(),
            NotAccounts => !command.concerns_only_accounts(),
        };
        if is_due {
            follow_up(step, command);
        }
    }
}

/// The leader's time, if the command carries it.
fn now(step: &Step<'_>, command: &Command) -> Option<api::units::Millis> {
    command.is_the_leaders().then_some(step.at)
}
