//! Cluster verification: an acceptance test for hosts, storage and networks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::ids::{HostId, TaskId};
use crate::images::TestGuest;
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::units::{Mib, Millis};

/// The test guest writes copies of a pattern of this size.
pub const SIZE_UNIT_MIB: u64 = 8;
/// The largest amount of data for one measurement.
pub const SIZE_MAX_MIB: u64 = 64 << 10;

/// What to verify. An empty list selects everything.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VerificationRequest {
    /// The groups of checks to run.
    #[serde(default)]
    pub only: Vec<VerificationGroup>,
    /// The hosts to check.
    #[serde(default)]
    pub hosts: Vec<Ref>,
    /// The pools to check, instead of all pools and local storage. Naming a pool that has one LUN
    /// per volume allows the check to overwrite a blank LUN.
    #[serde(default)]
    pub pools: Vec<Ref>,
    /// The networks to check.
    #[serde(default)]
    pub networks: Vec<Ref>,
    /// MiB for each throughput measurement, rounded up to a multiple of 8. The default is 256.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<Mib>,
    /// The maximum time for each step. The default is 300.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u32>,
}

/// A group of checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VerificationGroup {
    /// Clocks and host network settings.
    Hosts,
    /// Booting, disk I/O, flushes and live migration.
    Storage,
    /// VLANs, MTUs and throughput between hosts.
    Networks,
    /// Migration, suspension and live upgrade of a busy guest with Windows' virtual hardware.
    Hardware,
}

/// The cluster's running or last verification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VerificationStatus {
    /// Whether the hosts can run a verification. False while the cluster only replays an older state.
    pub available: bool,
    /// Absent before the first run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<Verification>,
}

/// A verification that a host runs or has run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Verification {
    /// The task, which has the progress and can be cancelled. The report outlasts it.
    pub task: TaskId,
    /// The host that runs the checks.
    pub host: HostId,
    /// When it started.
    pub started_at: Millis,
    /// When it ended.
    pub ended_at: Option<Millis>,
    /// Why it did not pass.
    pub error: Option<ApiError>,
    /// Whether the cluster still has to remove test objects after the end.
    pub cleanup_pending: bool,
    /// The results so far.
    pub report: VerificationReport,
    /// The last lines of progress.
    pub log: Vec<String>,
    /// The number of lines that came before `log`.
    pub log_offset: u32,
}

/// The results of a verification.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct VerificationReport {
    /// Whether the run reached its last check.
    pub completed: bool,
    /// The number of passed checks.
    pub passed: u32,
    /// The number of failed checks.
    pub failed: u32,
    /// The number of skipped checks.
    pub skipped: u32,
    /// The checks, oldest first. A very long stored report counts more checks than it lists.
    pub checks: Vec<VerificationCheck>,
}

impl VerificationReport {
    /// Adds a result to the totals.
    pub fn count(&mut self, result: VerificationResult) {
        match result {
            VerificationResult::Passed => self.passed += 1,
            VerificationResult::Failed => self.failed += 1,
            VerificationResult::Skipped => self.skipped += 1,
        }
    }
}

/// One check and its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VerificationCheck {
    /// The name of the check, such as `flush`.
    pub check: String,
    /// The checked host.
    pub host: Option<Name>,
    /// The other host of a migration or network check.
    pub peer: Option<Name>,
    /// The storage or network.
    pub object: Option<String>,
    /// The result.
    pub result: VerificationResult,
    /// What was observed, or why the check did not pass. It can quote the guest's output.
    pub detail: String,
    /// The measured values, whose names state the unit.
    pub measurements: BTreeMap<String, u64>,
}

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VerificationResult {
    /// The check found no fault.
    Passed,
    /// The check found a fault.
    Failed,
    /// The check could not run.
    Skipped,
}

/// The name of a test VM or volume.
pub fn object_name(run: u16, number: u16) -> Name {
    // The first digit is a letter, so that no date or other decimal number matches.
    let run = run | 0xc000;
    let checksum = run.wrapping_mul(0x9e37) ^ 0x5ac3;
    let prefix = TestGuest::NAME_PREFIX;
    let name = format!("{prefix}-{run:04x}{checksum:04x}-{number:04x}");
    name.parse().expect("the generated name is valid")
}

/// Whether [`object_name`] produces this name. Its checksum rules out names that only look alike.
pub fn is_object_name(name: &str) -> bool {
    let expected = || {
        let rest = name.strip_prefix(TestGuest::NAME_PREFIX)?;
        let run = u16::from_str_radix(rest.get(1..5)?, 16).ok()?;
        let number = u16::from_str_radix(rest.get(10..)?, 16).ok()?;
        Some(object_name(run, number))
    };
    expected().is_some_and(|it| it.as_str() == name)
}
