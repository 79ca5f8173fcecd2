//! Recognizes the reasons in text that hosts below level 7 have stored or sent.
//!
//! The words are those of version 0.5.0. Do not correct them, and add none.

use api::ErrorCode;
use api::error::Remedy;

use super::Reason;

/// The words with which each hint begins.
#[rustfmt::skip]
const HINTS: &[(&str, Reason)] = &[
    ("everything else has moved; fix the causes", Reason::EvacuationIncomplete),
    ("while the VM is stopped or suspended, run `lqx volume move '", Reason::FirmwareLeftBehind),
    ("run `lqx volume move '", Reason::FirmwareLeftBehind),
    ("select the state that the guest needs", Reason::FirmwareConflict),
    ("review `lqx cluster restore-report`", Reason::RestoreUnconfirmed),
    ("check the other site and the network; if its addresses", Reason::SiteUnreachable),
    ("raise the quota with `lqx site set`", Reason::SiteQuota),
    ("wait until that site answers; if", Reason::AwaitsSite),
    ("restore the connection, or run `lqx site allow-start", Reason::OwnerUnknown),
    ("bring it back with `lqx recovery failback`, or", Reason::FailedOver),
    ("bring it back with `lqx recovery", Reason::BecomingStandby),
    ("start it with `lqx recovery", Reason::Standby),
    ("run `lqx site reprotect` at the other", Reason::NotHandedBack),
    ("create it, or run `lqx recovery set ", Reason::NetworkUnmapped),
    ("remove the obstacle, or choose a project", Reason::ProjectUnmapped),
    ("wait for its task to finish, or run `lqx recovery cleanup", Reason::PlanActive),
    ("run `lqx recovery cleanup", Reason::TestNotCleanedUp),
    ("`lqx recovery show` reports", Reason::RunFailed),
    ("use `--boot-timeout 0`", Reason::AgentAwaited),
    ("`--boot-timeout` changes", Reason::AgentMissing),
];

pub(super) fn classify(code: Option<ErrorCode>, message: &str, hint: &str) -> Option<Reason> {
    let advised = HINTS.iter().find(|it| hint.starts_with(it.0));
    let advised = advised.map(|it| it.1);
    Some(match message {
        "the task was cancelled" if advised == Some(Reason::RunFailed) => Reason::RunCancelled,
        "the task was cancelled" | "the move was cancelled" => Reason::Cancelled,
        "the migration was cancelled" => Reason::Cancelled,
        "the evacuation was cancelled" => Reason::EvacuationCancelled,
        "the VM's host was fenced from a shared-LUN pool" => Reason::HostFenced,
        _ if message.starts_with("could not check a received recovery point") => {
            Reason::PointUnchecked
        }
        _ if message.ends_with("; a host may become suitable shortly") => Reason::Preparing,
        _ if code == Some(ErrorCode::NotReady) && hint.starts_with("try again shortly") => {
            Reason::Preparing
        }
        _ => advised?,
    })
}

/// The remedy for a line of a report, which ends with its hint. Another site's text has none.
pub(crate) fn remedy_in_report(line: &str) -> Option<Box<Remedy>> {
    let own = line.split("the other site reports").next()?;
    HINTS.iter().find_map(|(words, reason)| {
        let (before, mut remedy) = (own.split_once(words)?.0, reason.remedy()?);
        remedy.text.insert_str(0, before);
        Some(remedy)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_an_old_report_has_a_remedy_unless_another_site_wrote_it() {
        let line = "network `a` has no mapping; create it, or run `lqx recovery set p`";
        let remedy = remedy_in_report(line).unwrap();
        let text = "network `a` has no mapping; create it, or map it to another network";
        assert_eq!(remedy.text, text);
        assert_eq!(
            remedy_in_report(&format!("the other site reports: {line}")),
            None
        );
    }
}
