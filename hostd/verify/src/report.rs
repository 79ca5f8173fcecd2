//! The results of the checks, and the events that announce them.

use std::collections::BTreeMap;
use std::time::Instant;

use api::ErrorCode;
use api::client::ClientError;
use api::names::Name;
use api::units::{Bytes, Percent};
use api::verification::{VerificationCheck, VerificationReport, VerificationResult as Verdict};

/// What a run reports while it works.
#[derive(Debug)]
pub enum Event {
    /// A line of progress. It can quote a guest's output, including control characters.
    Line(String),
    /// A check has ended.
    Checked(VerificationCheck),
    /// An estimate of the completed work.
    Advanced(Percent),
    /// The checks were interrupted, and the cleanup begins.
    Interrupted,
}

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
    measurements: BTreeMap<String, u64>,
}

impl Passed {
    pub(super) fn new(detail: impl Into<String>) -> Self {
        Self {
            detail: detail.into(),
            measurements: BTreeMap::new(),
        }
    }

    pub(super) fn with(mut self, name: &'static str, value: u64) -> Self {
        self.measurements.insert(name.to_owned(), value);
        self
    }
}

/// What a check is about.
#[derive(Debug, Clone, Default)]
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

/// A check's result, name, hosts, object and detail.
pub fn row(check: &VerificationCheck) -> Vec<String> {
    let hosts = Vec::from_iter(check.host.iter().chain(&check.peer).map(Name::as_str));
    vec![
        format!("{:?}", check.result).to_lowercase(),
        check.check.clone(),
        hosts.join(" > "),
        check.object.clone().unwrap_or_default(),
        check.detail.clone(),
    ]
}

pub(super) struct Report {
    started: Instant,
    observer: Box<dyn Fn(Event)>,
    /// The percentages at which the current group of checks starts and ends.
    pub(super) stage: (usize, usize),
    pub(super) results: VerificationReport,
}

impl Report {
    pub(super) fn new(observer: Box<dyn Fn(Event)>) -> Self {
        Self {
            started: Instant::now(),
            observer,
            stage: (0, 0),
            results: VerificationReport::default(),
        }
    }

    pub(super) fn send(&self, event: Event) {
        (self.observer)(event);
    }

    /// Reports that `done` of the `total` steps of the current group are complete.
    pub(super) fn advance(&self, done: usize, total: usize) {
        let (start, end) = self.stage;
        let percent = start + (end - start) * done / total.max(1);
        self.send(Event::Advanced(Percent(percent as u8)));
    }

    pub(super) fn note(&self, text: String) {
        self.send(Event::Line(text));
    }

    /// Sends a line of progress with the elapsed time.
    pub(super) fn progress(&self, text: &str) {
        let seconds = self.started.elapsed().as_secs();
        self.note(format!("[{:02}:{:02}] {text}", seconds / 60, seconds % 60));
    }

    /// Records an outcome, and returns whether the check passed.
    pub(super) fn add(&mut self, check: &'static str, subject: &Subject, outcome: Outcome) -> bool {
        let (result, observed) = match outcome {
            Ok(passed) => (Verdict::Passed, passed),
            Err(Problem::Failed(cause)) => (Verdict::Failed, Passed::new(cause)),
            Err(Problem::Skipped(reason)) => (Verdict::Skipped, Passed::new(reason)),
        };
        let Subject { host, peer, object } = subject.clone();
        let check = VerificationCheck {
            check: check.to_owned(),
            host,
            peer,
            object,
            result,
            detail: observed.detail,
            measurements: observed.measurements,
        };
        let mut cells = row(&check);
        cells.retain(|cell| !cell.is_empty());
        self.progress(&cells.join("  "));
        self.send(Event::Checked(check.clone()));
        self.results.count(result);
        self.results.checks.push(check);
        result == Verdict::Passed
    }

    pub(super) fn skip(&mut self, checks: &[&'static str], subject: &Subject, reason: &str) {
        for check in checks {
            self.add(check, subject, Err(Problem::Skipped(reason.to_owned())));
        }
    }
}

pub(super) fn bytes_per_second(mib: u64, microseconds: u64) -> u64 {
    (mib << 20).saturating_mul(1_000_000) / microseconds.max(1)
}

pub(super) fn rate(bytes_per_second: u64) -> String {
    format!("{}/s", Bytes(bytes_per_second))
}

pub(super) fn milliseconds(microseconds: u64) -> String {
    format!("{:.2} ms", microseconds as f64 / 1000.0)
}
