//! The reasons for which code inspects a refusal or a failure, each with its advice.
//!
//! Other problems need only a code and two sentences. Hosts below level 7 store no reason, so
//! `legacy` recognizes the text that they store.

mod legacy;

use api::condition::Condition;
use api::error::Remedy;
use api::{ApiError, ErrorCode};

pub(crate) use self::legacy::remedy_in_report;
use crate::records::{Fault, Feature, Refused, State};

/// Whether a request that failed is worth repeating.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retry {
    /// The cluster removes the cause by itself within seconds.
    Shortly,
    /// Somebody has to remove the cause first.
    AfterRepair,
    /// A user has cancelled the request.
    Never,
}

struct Row {
    name: &'static str,
    code: ErrorCode,
    retry: Retry,
    /// Each `{}` stands for an argument.
    hint: &'static str,
    /// The operation that helps, and the hint without command lines.
    remedy: Option<(&'static str, &'static str)>,
}

macro_rules! reasons {
    (@remedy) => { None };
    (@remedy $operation:literal $advice:literal) => { Some(($operation, $advice)) };
    ($($reason:ident = $name:literal, $code:ident, $retry:ident, $hint:literal
        $(, $operation:literal: $advice:literal)?;)*) => {
        /// Why something was refused, failed or needs attention.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Reason {
            $(#[doc = $name] $reason,)*
        }

        impl Reason {
            /// Every reason.
            pub const ALL: &[Self] = &[$(Self::$reason),*];
            const ROWS: &[Row] = &[$(Row {
                name: $name,
                code: ErrorCode::$code,
                retry: Retry::$retry,
                hint: $hint,
                remedy: reasons!(@remedy $($operation $advice)?),
            }),*];
        }
    };
}

// Names are stored and never change. Hints are stored too, so a new wording needs a `Feature`.
reasons! {
    Preparing = "preparing", NotReady, Shortly, "try again shortly";
    Cancelled = "cancelled", WrongPhase, Never, "{}";
    HostFenced = "host_fenced", Unavailable, AfterRepair, "the VM restarts automatically";
    PointUnchecked = "point_unchecked", WrongPhase, AfterRepair, "{}";

    ShutdownIgnored = "shutdown_ignored", WrongPhase, AfterRepair,
        "shut it down from inside the guest, or accept the loss of unwritten data with \
         `lqx vm power-off`",
        "vm_kill": "shut it down from inside the guest, or power it off and lose unwritten data";
    RiskNotAccepted = "risk_not_accepted", ConsentRequired, Never,
        "if this is meant, repeat the request with `--accept-risk` or the header \
         `Lqx-Accept-Risk: 1`";

    SoleImages = "sole_images", InUse, AfterRepair,
        "repeat the request, which copies them to another host, or delete them";
    TrashedSnapshots = "trashed_snapshots", InUse, AfterRepair,
        "purge that VM, or restore it and delete its snapshots";

    EvacuationCancelled = "evacuation_cancelled", WrongPhase, Never,
        "evacuate the pool again to move the remaining volumes",
        "pool_evacuate": "evacuate the pool again";
    EvacuationIncomplete = "evacuation_incomplete", InUse, AfterRepair,
        "everything else has moved; fix the causes and evacuate the pool again",
        "pool_evacuate": "everything else has moved; fix the causes and evacuate the pool again";
    FirmwareLeftBehind = "firmware_left_behind", WrongPhase, AfterRepair,
        "{}run `lqx volume move '{}' {}`",
        "volume_move": "move them to the pool of the first disk";
    FirmwareConflict = "firmware_conflict", InUse, AfterRepair,
        "select the state that the guest needs with `lqx vm firmware-state`, \
         then repeat that command with `--abandon-others`",
        "vm_firmware_state_set": "select the guest's state";
    RestoreUnconfirmed = "restore_unconfirmed", NotReady, AfterRepair,
        "review `lqx cluster restore-report`, then run `lqx cluster confirm-restore`",
        "restore_confirm": "review and confirm the restore";
    FramesDropped = "frames_dropped", Invalid, AfterRepair,
        "if this traffic is intended, run `lqx vm nic security '{}' {} --anti-spoofing off`",
        "vm_nic_security_set": "if this traffic is intended, turn off the adapter's anti-spoofing";
    AddressDropped = "address_dropped", Invalid, AfterRepair,
        "correct the guest's address, or run `lqx vm nic security '{}' {}` with an `--address` \
         for each of its addresses or with `--anti-spoofing off`",
        "vm_nic_security_set": "correct the guest's address, declare all its addresses, or turn \
         off the adapter's anti-spoofing";

    SiteUnreachable = "site_unreachable", Unavailable, AfterRepair,
        "check the other site and the network; if its addresses or fingerprint have changed, \
         run `lqx site set`",
        "site_update": "check the other site and the network; if its addresses or fingerprint \
         have changed, edit the site";
    SiteQuota = "site_quota", Exhausted, AfterRepair,
        "raise the quota with `lqx site set`, or release other standbys",
        "site_update": "raise the site's quota";
    AwaitsSite = "awaits_site", WrongPhase, AfterRepair,
        "wait until that site answers; if the VM does not run there, \
         use `lqx site allow-start {}`",
        "site_allow_start": "wait until that site answers; if the VM does not run there, \
         allow the start";
    OwnerUnknown = "owner_unknown", InUse, AfterRepair,
        "restore the connection, or run `lqx site allow-start`",
        "site_allow_start": "restore the connection, or allow the start";
    StartHeld = "start_held", WrongPhase, AfterRepair,
        "restore the connection; if the VM was not failed over, you can instead \
         run `lqx site allow-start`",
        "site_allow_start": "restore the connection; if the VM was not failed over, \
         you can instead allow the start";
    FailedOver = "failed_over", WrongPhase, AfterRepair,
        "bring it back with `lqx recovery failback`, or delete this copy",
        "replica_list": "fail back to run it here";
    BecomingStandby = "becoming_standby", WrongPhase, AfterRepair,
        "bring it back with `lqx recovery failback`",
        "replica_list": "fail back to run it here";
    Standby = "standby", WrongPhase, AfterRepair,
        "start it with `lqx recovery failover`, or delete it with `lqx site release`",
        "replica_list": "fail over, or remove the replica";
    OrphanedStandby = "orphaned_standby", WrongPhase, AfterRepair,
        "replicate it from there again, or delete the standby with `lqx site release`",
        "site_release": "replicate it from there again, or remove the replica";
    RpoMissed = "rpo_missed", WrongPhase, AfterRepair,
        "check `lqx site status` at both sites, and the bandwidth limit",
        "replica_list": "check both sites and the bandwidth limit";
    NotReprotected = "not_reprotected", WrongPhase, AfterRepair,
        "run `lqx site reprotect` at both sites, or `lqx site release` here",
        "replica_list": "replicate it, or remove the replica";
    NotHandedBack = "not_handed_back", WrongPhase, AfterRepair,
        "run `lqx site reprotect` at the other site",
        "replica_list": "hand the VM back at the other site";
    SplitBrain = "split_brain", WrongPhase, AfterRepair,
        "stop the VM here; `lqx site reprotect` then saves its writes as a backup",
        "replica_list": "stop the VM here; a failback saves its writes as a backup";

    NetworkUnmapped = "network_unmapped", Invalid, AfterRepair,
        "create it, or run `lqx recovery set {} --map-network {}=NETWORK`",
        "recovery_plan_update": "create it, or map it to another network";
    ProjectUnmapped = "project_unmapped", Invalid, AfterRepair,
        "remove the obstacle, or choose a project with `lqx recovery set --map-project`",
        "recovery_plan_update": "remove the obstacle, or map the project";
    PlanActive = "plan_active", InUse, AfterRepair,
        "wait for its task to finish, or run `lqx recovery cleanup`",
        "recovery_plan_cleanup": "wait for its task to finish, or clean up the test";
    TestNotCleanedUp = "test_not_cleaned_up", WrongPhase, AfterRepair,
        "run `lqx recovery cleanup {}`",
        "recovery_plan_cleanup": "clean up the test";
    PlanProblem = "plan_problem", WrongPhase, AfterRepair,
        "`lqx recovery show` lists all problems",
        "recovery_plan_get": "the recovery plan has the details";
    RunFailed = "run_failed", WrongPhase, AfterRepair,
        "`lqx recovery show` reports the result of each VM",
        "recovery_plan_get": "the recovery plan has the details";
    RunCancelled = "run_cancelled", WrongPhase, Never,
        "`lqx recovery show` reports the result of each VM",
        "recovery_plan_get": "the recovery plan has the details";
    TestFailed = "test_failed", WrongPhase, AfterRepair,
        "read the report with `lqx recovery show`, then repeat the test",
        "recovery_plan_get": "read the report, then repeat the test";
    AgentAwaited = "agent_awaited", WrongPhase, AfterRepair,
        "use `--boot-timeout 0` for guests without an agent",
        "recovery_plan_test": "a boot timeout of 0 skips the wait";
    AgentMissing = "agent_missing", WrongPhase, AfterRepair,
        "`--boot-timeout` changes the wait",
        "recovery_plan_test": "a boot timeout of 0 skips the wait";
}

impl Reason {
    const fn row(self) -> &'static Row {
        &Self::ROWS[self as usize]
    }

    /// The reason with this stored name. `None` for a host's own code, such as `no_space`.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|it| it.row().name == name)
    }

    /// Whether to repeat the request.
    pub fn retry(self) -> Retry {
        self.row().retry
    }

    /// The hint, if it has no arguments.
    pub const fn hint(self) -> &'static str {
        self.row().hint
    }

    /// The advice as data for clients.
    pub fn remedy(self) -> Option<Box<Remedy>> {
        let (operation, text) = self.row().remedy?;
        let (operation, text) = (operation.to_owned(), text.to_owned());
        Some(Box::new(Remedy { operation, text }))
    }

    /// A refusal with this reason's code and hint.
    pub fn refusal(self, state: &State, message: impl Into<String>) -> Refused {
        self.refusal_with(state, message, &[])
    }

    /// Like [`Self::refusal`], for a hint with arguments.
    pub fn refusal_with(self, state: &State, message: impl Into<String>, with: &[&str]) -> Refused {
        let parts = self.hint().split("{}").zip([""].iter().chain(with));
        let hint: String = parts.flat_map(|(text, name)| [*name, text]).collect();
        Refused {
            reason: self.stored(state),
            ..Refused::new(self.row().code, message, hint)
        }
    }

    /// The value of a field `reason`. Absent while older hosts must store the same bytes.
    pub fn stored(self, state: &State) -> Option<Box<str>> {
        state.has(Feature::Reasons).then(|| self.row().name.into())
    }
}

/// A refusal, fault, condition or error.
pub trait Problem {
    /// The stored reason, the API's code if there is one, the message and the hint.
    fn parts(&self) -> (Option<&str>, Option<ErrorCode>, &str, &str);

    /// The reason, if code has to know it.
    fn reason(&self) -> Option<Reason> {
        let (stored, code, message, hint) = self.parts();
        (stored.and_then(Reason::named)).or_else(|| legacy::classify(code, message, hint))
    }

    /// Whether the request only has to wait for the cluster.
    fn is_transient(&self) -> bool {
        self.reason().is_some_and(|it| it.retry() == Retry::Shortly)
    }

    /// Whether a user has cancelled the request.
    fn is_cancellation(&self) -> bool {
        self.reason().is_some_and(|it| it.retry() == Retry::Never)
    }

    /// The hint as data for clients.
    fn remedy(&self) -> Option<Box<Remedy>> {
        self.reason()?.remedy()
    }
}

impl Problem for Refused {
    fn parts(&self) -> (Option<&str>, Option<ErrorCode>, &str, &str) {
        (
            self.reason.as_deref(),
            Some(self.code),
            &self.message,
            &self.hint,
        )
    }
}

impl Problem for Fault {
    fn parts(&self) -> (Option<&str>, Option<ErrorCode>, &str, &str) {
        (self.reason.as_deref(), None, &self.cause, &self.next)
    }
}

impl Problem for Condition {
    fn parts(&self) -> (Option<&str>, Option<ErrorCode>, &str, &str) {
        (self.reason.as_deref(), None, &self.cause, &self.next)
    }
}

impl Problem for ApiError {
    fn parts(&self) -> (Option<&str>, Option<ErrorCode>, &str, &str) {
        (
            self.reason.as_deref(),
            Some(self.code),
            &self.message,
            &self.hint,
        )
    }

    /// A stored remedy outlasts a host's more specific code in `reason`.
    fn remedy(&self) -> Option<Box<Remedy>> {
        self.remedy.clone().or_else(|| self.reason()?.remedy())
    }
}
