//! Suspends expiry and clean-up from a restore or recovery until an administrator confirms it.
//!
//! The former cluster may have protected a backup, extended a retention or retired a key after the
//! recovered state was written, so that state alone is no reason to delete or rewrap anything.
//!
//! The suspension needs no cluster level: it begins in the first snapshot of a cluster that has one
//! host, and never in a log entry.

use api::images::ImagePhase;
use api::pools::PoolPhase;
use api::recovery::RestoreReport;
use uuid::Uuid;

use crate::records::cluster::Unconfirmed;
use crate::records::pools::replicated::DiskPhase;
use crate::records::{Gather, Outcome, State};
use crate::transitions::Step;

impl State {
    /// What an administrator should review before confirming.
    pub fn restore_report(&self) -> RestoreReport {
        let mut report = RestoreReport::default();
        let Some(restore) = &self.unconfirmed_restore else {
            return report;
        };
        report.awaits_confirmation = true;
        report.configuration_at = restore.configuration_at;
        report.survey = self.storage_survey();
        let has_returned = |id: Uuid| restore.credentials.contains(&id);
        let users = self.users().filter(|it| has_returned(it.id.0));
        report.users = users.map(|it| self.user_view(it)).collect();
        let tokens = self.tokens().filter(|it| has_returned(it.id.0));
        report.tokens = tokens.map(|it| self.token_view(it)).collect();
        let join_tokens = self.join_tokens().filter(|it| has_returned(it.id.0));
        report.join_tokens = join_tokens.map(|it| self.join_token_view(it)).collect();
        let schedules = self.backup_schedules();
        report.backup_schedules = schedules.map(|it| it.spec.name.clone()).collect();
        report.schedules = self.schedules().map(|it| it.spec.name.clone()).collect();
        for vm in self.live_vms() {
            let expiring = (vm.snapshots.taken.iter()).filter(|it| it.lifetime.expiry.is_some());
            let names = expiring.map(|it| format!("{}/{}", self.qualified_name(vm), it.name));
            report.expiring_snapshots.extend(names);
        }
        report.current_key.clone_from(&self.encryption.current);
        report
    }

    /// Suspends the API tokens and join tokens of a state that was just founded from a backup.
    pub fn suspend_tokens(&mut self) {
        if let Some(restore) = &mut self.unconfirmed_restore {
            restore.suspends_tokens = true;
        }
    }
}

/// Begins the suspension. A second recovery keeps the date of an unconfirmed one.
pub(crate) fn cluster_recovered(step: &mut Step<'_>, revision: u64) {
    let state = &mut *step.state;
    let (revision, configuration_at) = match &state.unconfirmed_restore {
        Some(earlier) => (earlier.revision, earlier.configuration_at),
        None => (revision, state.audit().next_back().map(|it| it.at)),
    };
    let suspends_tokens = (state.unconfirmed_restore.as_ref()).is_some_and(|it| it.suspends_tokens);
    let credentials = (state.users().map(|it| it.id.0))
        .chain(state.tokens().map(|it| it.id.0))
        .chain(state.join_tokens().map(|it| it.id.0))
        .gather();
    let import_snapshots = state.import_snapshots().map(|it| it.name.clone()).gather();
    let images = state.images().filter(|it| it.phase == ImagePhase::Deleting);
    let pools = state.pools().filter(|it| it.phase == PoolPhase::Deleting);
    let layouts = state.replicated_pool().into_iter();
    let disks = layouts.flat_map(|it| &it.1.disks);
    let disks = disks.filter(|it| it.phase == DiskPhase::Erasing);
    let deletions = (images.map(|it| it.id.0))
        .chain(pools.map(|it| it.id.0))
        .chain(disks.map(|it| it.id.0))
        .gather();
    state.unconfirmed_restore = Some(Unconfirmed {
        revision,
        configuration_at,
        credentials,
        import_snapshots,
        deletions,
        suspends_tokens,
    });
}

/// Resumes expiry and clean-up. Idempotent.
pub(crate) fn confirm(step: &mut Step<'_>) -> Outcome {
    if step.state.unconfirmed_restore.take().is_some() {
        super::trash::purging::renew(step);
    }
    Outcome::default()
}
