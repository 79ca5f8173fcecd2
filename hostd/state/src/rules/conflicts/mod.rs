//! Decides whether an operation may overlap with what a VM or volume is already doing.
//!
//! `activities` defines what an object can be doing, and `table` has one row of rules for each
//! operation. Checks of a request's arguments or of capacity do not belong here.

mod activities;
mod table;

use api::ErrorCode;

pub use self::activities::{Activity, Object};
pub use self::table::Operation;
use crate::records::{Feature, Refused, State, VmRecord};

/// What happens to an operation during an activity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The two overlap.
    Proceeds,
    /// The operation is accepted, and begins when the activity has ended.
    Waits,
    /// The request fails.
    Refused,
}

/// One verdict for several activities.
#[derive(Debug, Clone, Copy)]
pub struct Rule {
    /// In order of precedence.
    pub activities: &'static [Activity],
    /// What happens to the operation.
    pub verdict: Verdict,
    /// The explanation in the manual.
    pub reason: &'static str,
    since: Option<Feature>,
    before: Option<Feature>,
    error: Option<(ErrorCode, &'static str)>,
    hint: Option<&'static str>,
}

impl State {
    /// Fails if the table refuses the operation. A VM and each volume need a call of their own.
    pub fn permits(&self, operation: Operation, object: &dyn Object) -> Result<(), Refused> {
        self.permits_during(operation, object, Activity::ALL)
    }

    /// Like [`Self::permits`], for the volume of each disk.
    pub(crate) fn permits_disks(&self, operation: Operation, vm: &VmRecord) -> Result<(), Refused> {
        let is_used = |id: &_| operation == Operation::MigrateDisks || self.retainer(*id).is_none();
        let mut volumes = vm
            .volumes()
            .filter(is_used)
            .filter_map(|id| self.volume(id));
        volumes.try_for_each(|volume| self.permits(operation, volume))
    }

    /// Reads only some cells of a row: those that apply to a part of the request, or whose errors
    /// take precedence over another check.
    pub(crate) fn permits_during(
        &self,
        operation: Operation,
        object: &dyn Object,
        activities: &[Activity],
    ) -> Result<(), Refused> {
        operation.check(self, object, activities, Verdict::Refused)
    }

    /// Fails with the cause while an accepted operation has to wait.
    pub fn ready_for(&self, operation: Operation, object: &dyn Object) -> Result<(), Refused> {
        operation.check(self, object, Activity::ALL, Verdict::Waits)
    }
}

impl Operation {
    /// The cells of the row at a cluster level, in order of precedence. The first rule that names
    /// an activity decides, and the operation proceeds during all other activities.
    pub fn cells(self, level: u32) -> impl Iterator<Item = (Activity, &'static Rule)> {
        let mut is_decided = [false; Activity::ALL.len()];
        (self.rules().iter())
            .filter(move |rule| rule.since.is_none_or(|it| level >= it.level()))
            .filter(move |rule| rule.before.is_none_or(|it| level < it.level()))
            .flat_map(|rule| rule.activities.iter().map(move |it| (*it, rule)))
            .filter(move |(it, _)| !std::mem::replace(&mut is_decided[*it as usize], true))
    }

    fn check(
        self,
        state: &State,
        object: &dyn Object,
        activities: &[Activity],
        verdict: Verdict,
    ) -> Result<(), Refused> {
        for (activity, rule) in self.cells(state.level()) {
            if rule.verdict == verdict
                && activities.contains(&activity)
                && let Some(names) = object.detect(state, activity)
            {
                let reason = activity.reason().filter(|_| rule.hint.is_none());
                return Err(Refused {
                    reason: reason.and_then(|it| it.stored(state)),
                    ..activity.refusal(Some(rule), &names)
                });
            }
        }
        Ok(())
    }
}
