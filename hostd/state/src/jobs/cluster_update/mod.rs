//! A rolling update: the uploaded image, and the phase of each host.
//!
//! ```text
//! Pending ─► Preparing ─► Evacuating ─► Staging ─► Staged ─► Restarting ─► Updated
//!                └── live, or no other host ──┘
//! ```
//! One host at a time is between `Pending` and `Updated`. A report names the phase that it ends, so
//! a repeated report has no effect. A staged image starts at any boot, so staging comes late, and a
//! host can report the new version in any phase.
//!
//! Two versions apply these commands during every update. The checks and time limits are therefore
//! in `duty`, which only the acting host evaluates and which can change without a cluster level.

mod duty;
mod plan;
mod run;

use api::cluster_update::{ClusterUpdateImage, ClusterUpdateStart, HostUpdatePhase};
use api::ids::{HostId, TaskId};
use serde::{Deserialize, Serialize};

pub use self::duty::{Obstacle, Turn};
pub(crate) use self::run::{abandon, cancel, proceed, status};
use crate::records::cluster::{Update, Verdict};
use crate::records::{Fault, Feature, Gather, HostRecord, Outcome, Refused, State};
use crate::transitions::{Step, hosts};

/// A change to the cluster update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // A field is described only if its name and type leave a question.
pub enum UpdateChange {
    /// A host has stored and verified an upload, which replaces the previous image.
    Uploaded {
        host: HostId,
        image: ClusterUpdateImage,
        reboot_reason: Option<String>,
    },
    /// A host has stored and verified its copy, or has failed to.
    Fetched {
        host: HostId,
        sha256: String,
        reboot_reason: Option<String>,
        fault: Option<Fault>,
    },
    /// Forgets the image and the last result.
    Discard,
    /// Starts the update.
    Start { request: ClusterUpdateStart },
    /// Pauses or resumes the update.
    Pause { paused: bool },
    /// Reports on a host that is in `phase`.
    Report {
        task: TaskId,
        host: HostId,
        phase: HostUpdatePhase,
        report: UpdateReport,
    },
}

/// An observation about one host's update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // A field is described only if its name and type leave a question.
pub enum UpdateReport {
    /// The phase cannot end yet.
    Waiting { cause: String },
    /// The phase is complete. `voters` counts the cluster's voters.
    Ready { boot_id: String, voters: u32 },
    /// The new version has passed its trial.
    Updated { warning: Option<String> },
    /// The update must stop.
    Failed { fault: Fault },
}

impl Update {
    fn verdict(&self, host: &HostRecord) -> Option<&Verdict> {
        self.verdicts
            .get(&host.id)
            .filter(|it| it.version == host.version)
    }

    fn awaits_verdict(&self, host: &HostRecord) -> bool {
        host.version != self.image.version && self.verdict(host).is_none()
    }
}

impl State {
    /// The update, while the hosts keep its image.
    fn stored_update(&self) -> Option<&Update> {
        let update = self.cluster_update.as_deref()?;
        let has_succeeded = update
            .run
            .as_ref()
            .is_some_and(|it| it.ended && it.error.is_none());
        (!has_succeeded).then_some(update)
    }

    /// Refuses unless an image can be uploaded, discarded or started.
    pub fn check_update_idle(&self) -> Result<(), Refused> {
        if !self.has(Feature::ClusterUpdates) {
            return Err(Refused::not_ready(
                "some hosts do not support updates that the cluster runs",
                "use `lqx cluster update`",
            ));
        }
        match self.running_update() {
            None => Ok(()),
            Some((update, run)) => Err(Refused::in_use(
                format!("the update to {} is in progress", update.image.version),
                format!("wait for task {}, or cancel it", run.task),
            )),
        }
    }
}

pub(crate) fn apply(step: &mut Step<'_>, change: &UpdateChange) -> Result<Outcome, Refused> {
    match change.clone() {
        UpdateChange::Uploaded {
            host,
            image,
            reboot_reason,
        } => {
            step.state.check_update_idle()?;
            let version = hosts::known(step, host)?.version;
            let verdict = Verdict {
                version,
                reboot_reason,
                fault: None,
            };
            step.state.cluster_update = Some(Box::new(Update {
                image,
                uploaded_to: host,
                verdicts: std::iter::once((host, verdict)).gather(),
                run: None,
            }));
        }
        UpdateChange::Fetched {
            host,
            sha256,
            reboot_reason,
            fault,
        } => {
            let version = hosts::known(step, host)?.version;
            if let Some(update) = &mut step.state.cluster_update
                && update.image.sha256 == sha256
            {
                let verdict = Verdict {
                    version,
                    reboot_reason,
                    fault,
                };
                update.verdicts.insert(host, verdict);
            }
        }
        UpdateChange::Discard => {
            step.state.check_update_idle()?;
            step.state.cluster_update = None;
        }
        UpdateChange::Start { request } => run::start(step, request)?,
        UpdateChange::Pause { paused } => {
            if step.state.running_update().is_none() {
                return Err(Refused::wrong_phase(
                    "no cluster update is in progress",
                    "start one with `lqx cluster update`",
                ));
            }
            run::change(step, |_, run| run.paused = paused);
        }
        UpdateChange::Report {
            task,
            host,
            phase,
            report,
        } => run::change(step, |step, run| {
            let index = run
                .hosts
                .iter()
                .position(|it| (it.id, it.phase) == (host, phase));
            if let Some(index) = index.filter(|_| run.task == task) {
                run.report(step, index, report);
            }
        }),
    }
    Ok(Outcome::default())
}
