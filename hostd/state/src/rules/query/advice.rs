//! Turns the advice in hints, and cancellations, into data for clients.
//!
//! Hints and task errors are stored, and all hosts of a released level must store the same bytes.
//! The views therefore derive the data from that fixed wording, here and nowhere else.

use api::error::Remedy;
use api::tasks::{Task, TaskPhase};

use crate::records::State;

/// The words with which the advice begins, the operation, and the text that replaces the advice.
#[rustfmt::skip]
const REMEDIES: &[(&str, &str, &str)] = &[
    ("use `lqx site allow-start", "site_allow_start", "allow the start"),
    ("run `lqx site allow-start", "site_allow_start", "allow the start"),
    ("run `lqx site set`", "site_update", "edit the site"),
    ("raise the quota with `lqx site set`", "site_update", "raise the site's quota"),
    ("run `lqx recovery set ", "recovery_plan_update", "map it to another network"),
    ("choose a project with `lqx recovery set", "recovery_plan_update", "map the project"),
    ("run `lqx recovery cleanup", "recovery_plan_cleanup", "clean up the test"),
    ("`lqx recovery show` ", "recovery_plan_get", "the recovery plan has the details"),
    ("read the report with `lqx", "recovery_plan_get", "read the report, then repeat the test"),
    ("use `--boot-timeout 0`", "recovery_plan_test", "a boot timeout of 0 skips the wait"),
    ("`--boot-timeout` changes", "recovery_plan_test", "a boot timeout of 0 skips the wait"),
    ("bring it back with `lqx recovery", "replica_list", "fail back to run it here"),
    ("start it with `lqx recovery", "replica_list", "fail over, or remove the replica"),
    ("check `lqx site status` at both", "replica_list", "check both sites and the bandwidth limit"),
    ("run `lqx site reprotect` at both", "replica_list", "replicate it, or remove the replica"),
    ("run `lqx site reprotect` at the", "replica_list", "hand the VM back at the other site"),
    ("`lqx site reprotect` then saves", "replica_list", "a failback saves its writes as a backup"),
    ("delete the standby with `lqx", "site_release", "remove the replica"),
    ("run `lqx volume move '", "volume_move", "move them to the pool of the first disk"),
    ("evacuate the pool again", "pool_evacuate", "evacuate the pool again"),
    ("review `lqx cluster restore-report`", "restore_confirm", "review and confirm the restore"),
    ("select the state that the guest needs", "vm_firmware_state_set", "select the guest's state"),
];

/// The remedy for a hint, or for a message that ends with one. Another site's text has none.
pub fn remedy(text: &str) -> Option<Box<Remedy>> {
    let own = text.split("the other site reports").next()?;
    REMEDIES.iter().find_map(|(words, operation, advice)| {
        Some(Box::new(Remedy {
            text: format!("{}{advice}", own.split_once(words)?.0),
            operation: (*operation).to_owned(),
        }))
    })
}

/// Whether an error's message is that of a cancellation.
pub(crate) fn is_cancellation(message: &str) -> bool {
    let subject = message.strip_suffix(" was cancelled");
    matches!(
        subject,
        Some("the task" | "the move" | "the migration" | "the evacuation")
    )
}

impl State {
    /// A task as the API shows it.
    pub fn task_view(&self, task: &Task) -> Task {
        let mut view = task.clone();
        view.title.get_or_insert_with(|| task.kind.title());
        view.paused =
            (self.running_update()).is_some_and(|(_, it)| it.task == task.id && it.paused);
        if let TaskPhase::Failed { error } = &mut view.phase {
            (view.cancelled, error.remedy) = (is_cancellation(&error.message), remedy(&error.hint));
        }
        view
    }
}
