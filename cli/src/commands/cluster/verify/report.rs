//! The results of the checks, as progress lines, a table and JSON.

use std::collections::BTreeMap;
use std::time::Instant;

use api::ErrorCode;
use api::client::ClientError;
use api::names::Name;
use serde::Serialize;
use serde_json::json;

use crate::failure::Failure;
use crate::output::{Output, escaped, note, word};
use crate::size;

pub(super) type Outcome = Result<Passed, Problem>;

/// Why a check did not pass.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Problem {
    /// The check found a fault.
    #[error("{0}")]
    Failed(String),
    /// The check could not run.
    #[error("{0}")]
    Skipped(String),
}

impl From<ClientError> for Problem {
    fn from(error: ClientError) -> Self {
        let mut text = error.to_string();
        if let ClientError::Refused { error, .. } | ClientError::TaskFailed(error) = &error {
            text += &format!("; {}", error.hint);
        } else if let Some(cause) = std::error::Error::source(&error) {
            text += &format!(": {cause}");
        }
        match error {
            // A lack of memory or space says nothing about the hardware.
            ClientError::Refused { error, .. } if error.code == ErrorCode::Exhausted => {
                Self::Skipped(text)
            }
            _ => Self::Failed(text),
        }
    }
}

/// What a passed check observed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Passed {
    detail: String,
    measurements: BTreeMap<&'static str, u64>,
}

impl Passed {
    pub(super) fn new(detail: impl Into<String>) -> Self {
        Self {
            detail: detail.into(),
            measurements: BTreeMap::new(),
        }
    }

    pub(super) fn with(mut self, name: &'static str, value: u64) -> Self {
        self.measurements.insert(name, value);
        self
    }
}

/// What a check is about.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Subject {
    pub(super) host: Option<Name>,
    /// The other host of a migration or network check.
    pub(super) peer: Option<Name>,
    /// The storage or network.
    pub(super) object: Option<String>,
}

impl Subject {
    pub(super) fn host(host: &Name) -> Self {
        Self {
            host: Some(host.clone()),
            ..Self::default()
        }
    }

    pub(super) fn on(mut self, object: impl Into<String>) -> Self {
        self.object = Some(object.into());
        self
    }

    pub(super) fn to(mut self, peer: &Name) -> Self {
        self.peer = Some(peer.clone());
        self
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Verdict {
    Passed,
    Failed,
    Skipped,
}

#[derive(Debug, Serialize)]
struct Check {
    check: &'static str,
    #[serde(flatten)]
    subject: Subject,
    result: Verdict,
    detail: String,
    measurements: BTreeMap<&'static str, u64>,
}

impl Check {
    fn row(&self) -> Vec<String> {
        let Subject { host, peer, object } = &self.subject;
        let hosts = Vec::from_iter(host.iter().chain(peer).map(Name::as_str));
        vec![
            word(&self.result),
            self.check.to_owned(),
            hosts.join(" > "),
            object.clone().unwrap_or_default(),
            self.detail.clone(),
        ]
    }
}

pub(super) struct Report {
    started: Instant,
    checks: Vec<Check>,
}

impl Report {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            checks: Vec::new(),
        }
    }

    /// Prints a line of progress with the elapsed time.
    pub(super) fn progress(&self, text: &str) {
        let seconds = self.started.elapsed().as_secs();
        let text = escaped(text, &[]);
        note(&format!("[{:02}:{:02}] {text}", seconds / 60, seconds % 60));
    }

    /// Records an outcome, and returns whether the check passed.
    pub(super) fn add(&mut self, check: &'static str, subject: &Subject, outcome: Outcome) -> bool {
        let (result, observed) = match outcome {
            Ok(passed) => (Verdict::Passed, passed),
            Err(Problem::Failed(cause)) => (Verdict::Failed, Passed::new(cause)),
            Err(Problem::Skipped(reason)) => (Verdict::Skipped, Passed::new(reason)),
        };
        let check = Check {
            check,
            subject: subject.clone(),
            result,
            detail: observed.detail,
            measurements: observed.measurements,
        };
        let mut cells = check.row();
        cells.retain(|cell| !cell.is_empty());
        self.progress(&cells.join("  "));
        self.checks.push(check);
        result == Verdict::Passed
    }

    pub(super) fn skip(&mut self, checks: &[&'static str], subject: &Subject, reason: &str) {
        for check in checks {
            self.add(check, subject, Err(Problem::Skipped(reason.to_owned())));
        }
    }

    pub(super) fn has_passed(&self) -> bool {
        self.count(Verdict::Passed) > 0
    }

    pub(super) fn failures(&self) -> usize {
        self.count(Verdict::Failed)
    }

    fn count(&self, verdict: Verdict) -> usize {
        self.checks.iter().filter(|it| it.result == verdict).count()
    }

    pub(super) fn print(&self, output: Output, completed: bool) -> Result<(), Failure> {
        let [passed, failed, skipped] =
            [Verdict::Passed, Verdict::Failed, Verdict::Skipped].map(|it| self.count(it));
        if output.is_json() {
            let report = json!({
                "completed": completed, "passed": passed, "failed": failed, "skipped": skipped,
                "checks": self.checks,
            });
            return output.object(&report, "");
        }
        let headers = ["result", "check", "host", "object", "detail"];
        output.list(&self.checks, &headers, Check::row)?;
        note(&format!(
            "{passed} passed, {failed} failed, {skipped} skipped"
        ));
        Ok(())
    }
}

pub(super) fn bytes_per_second(mib: u64, microseconds: u64) -> u64 {
    (mib << 20).saturating_mul(1_000_000) / microseconds.max(1)
}

pub(super) fn rate(bytes_per_second: u64) -> String {
    format!("{}/s", size::bytes(bytes_per_second))
}

pub(super) fn milliseconds(microseconds: u64) -> String {
    format!("{:.2} ms", microseconds as f64 / 1000.0)
}
