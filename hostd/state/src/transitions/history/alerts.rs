//! Records when alerts are raised and resolved. The leader evaluates them and reports the changes.

use api::history::TimelineEntry;
use api::monitoring::{Alert, Severity};
use serde::{Deserialize, Serialize};

use super::Kind;
use crate::records::history::OpenAlert;
use crate::records::{Gather, Outcome, State};
use crate::transitions::Step;

/// Keeps one command small. The next report carries the remaining changes.
const CHANGES_MAX: usize = 200;

/// The difference between the current alerts and the recorded ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct AlertChanges {
    /// Alerts that are new or have a new severity.
    pub raised: Vec<Alert>,
    /// The IDs of alerts that have disappeared.
    pub resolved: Vec<String>,
}

impl State {
    /// What is not recorded yet about the `current` alerts, if anything.
    pub fn alert_changes(&self, current: &[Alert]) -> Option<AlertChanges> {
        let ids: std::collections::BTreeSet<_> = current.iter().map(|it| &it.id).gather();
        let raised = current.iter().filter(|alert| !self.is_open(alert));
        let resolved = self.history.open_alerts.keys();
        let resolved = resolved.filter(|id| !ids.contains(id));
        let changes = AlertChanges {
            raised: raised.take(CHANGES_MAX).map(for_log).collect(),
            resolved: resolved.take(CHANGES_MAX).cloned().collect(),
        };
        (!changes.raised.is_empty() || !changes.resolved.is_empty()).then_some(changes)
    }

    fn is_open(&self, alert: &Alert) -> bool {
        let open = self.history.open_alerts.get(&alert.id);
        open.is_some_and(|open| open.severity == alert.severity)
    }
}

/// An alert as a command holds it. The state ignores `object_kind`, and a type that some host does
/// not know would hold the command back.
pub fn for_log(alert: &Alert) -> Alert {
    Alert {
        object_kind: None,
        ..alert.clone()
    }
}

/// Idempotent, so that two leaders cannot record a change twice.
pub(crate) fn observed(step: &mut Step<'_>, changes: &AlertChanges) -> Outcome {
    for id in &changes.resolved {
        if let Some(open) = step.state.history.open_alerts.remove(id) {
            note(step, Kind("alert_resolved", "info", "Alert resolved"), open);
        }
    }
    for alert in &changes.raised {
        if step.state.is_open(alert) {
            continue;
        }
        let open = OpenAlert {
            severity: alert.severity,
            message: alert.message.clone(),
            subject: alert.object.and_then(|id| step.state.subject(id)),
            acknowledgement: None,
        };
        let severity = match alert.severity {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
        };
        let open_alerts = &mut step.state.history.open_alerts;
        open_alerts.insert(alert.id.clone(), open.clone());
        note(step, Kind("alert_raised", severity, "Alert raised"), open);
    }
    Outcome::default()
}

fn note(step: &mut Step<'_>, kind: Kind<'_>, alert: OpenAlert) {
    let entry = TimelineEntry {
        category: "alert".to_owned(),
        ..step.event(kind, alert.subject, &alert.message)
    };
    step.written.alerts.push(entry);
}
