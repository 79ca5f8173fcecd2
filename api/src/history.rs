//! What happened to which object, and who did it.

mod titles;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::titles::title;
use crate::ids::{HostId, ProjectId, TaskId};
use crate::schema::ToSchema;
use crate::tasks::TaskKind;
use crate::units::Millis;
use crate::users::AuditRecord;

/// An object as it was at the time of a task, audit record or timeline entry. Later renames, moves
/// and deletions do not change these names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HistorySubject {
    /// Type of the object, such as `vm`, `host`, `volume` or `pool`.
    pub kind: String,
    /// ID of the object.
    pub id: Uuid,
    /// Name of the object.
    pub name: String,
    /// Owning project. Absent for objects of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectId>,
    /// ID of the object's host, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostId>,
    /// Name of that host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_name: Option<String>,
}

/// One entry of a timeline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TimelineEntry {
    /// Cluster revision at which the entry was recorded. Several entries can share a revision.
    pub revision: u64,
    /// Timestamp.
    pub at: Millis,
    /// `action` for an accepted request, `event` for a result or an automatic change, or `alert`.
    pub category: String,
    /// `info`, `warning` or `critical`.
    pub severity: String,
    /// The operation ID of an action, or the type of an event or alert, such as `vm_failover`,
    /// `vm_migrated`, `task_failed`, `alert_raised` or `alert_resolved`.
    pub kind: String,
    /// Readable name of the entry.
    pub title: String,
    /// Details, such as the cause of a failure. May be empty.
    pub message: String,
    /// The affected object. Absent for entries about the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<HistorySubject>,
    /// The user or service that caused the entry, such as `anna` or `load balancing`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The other host of a migration or failover. The entry is also in that host's timeline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_host: Option<HostId>,
    /// The task whose result the entry records. The task may have expired since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<TaskId>,
}

/// The query parameters of a timeline request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TimelineQuery {
    /// The earliest timestamp.
    pub since: Option<Millis>,
    /// The latest timestamp.
    pub until: Option<Millis>,
    /// The page size, 1 to 1000. Default: 100.
    pub limit: Option<u64>,
    /// The number of newest entries to skip.
    pub offset: Option<u64>,
}

impl AuditRecord {
    /// The user, or for an automatic action the service that acted, such as `load balancing`.
    pub fn actor(&self) -> &str {
        match (self.who.as_str(), self.from.as_str()) {
            ("host", service @ ("load balancing" | "cluster")) => service,
            (who, _) => who,
        }
    }

    /// The readable name of the action.
    pub fn title(&self) -> String {
        match (self.action.as_str(), self.object.as_str()) {
            ("host_power" | "system_power", "reboot") => "Reboot host".to_owned(),
            ("host_power" | "system_power", "power_off") => "Power off host".to_owned(),
            (action, _) => title(action),
        }
    }
}

impl TaskKind {
    /// The readable name of the operation.
    pub fn title(self) -> String {
        // The operation of the same name backs up the cluster.
        if self == Self::BackupCreate {
            return title("vm_backup_create");
        }
        let word = serde_json::to_value(self).unwrap_or_default();
        title(word.as_str().unwrap_or_default())
    }
}
