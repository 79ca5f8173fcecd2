//! Derives the current alerts from the cluster state and a survey of the hosts.

use std::collections::BTreeMap;

use api::FaultCode;
use api::condition::Condition;
use api::events::Noun;
use api::hosts::Voting;
use api::ids::HostId;
use api::monitoring::Severity::{self, Critical, Warning};
use api::monitoring::{Alert, StorageCapacity};
use api::names::Name;
use api::pools::{Allocation, PathState};
use api::units::Millis;
use hostd_state::records::hosts::HostRecord;
use hostd_state::records::pools::PoolRecord;
use hostd_state::records::users::TokenRecord;
use hostd_state::records::{Problem, Reason};
use hostd_state::{State, VmRecord};
use uuid::Uuid;

use super::Survey;
use super::thresholds::Thresholds;
use crate::cluster::tls::site::Site;

pub(super) const QUORUM_AT_RISK: &str = "quorum_at_risk";
/// How long an automatic restart after a crash remains an alert.
const RESTART_ALERT_MS: u64 = 3_600_000;
const DAY_MS: u64 = 86_400_000;
const WEEK_MS: u64 = 7 * DAY_MS;
/// Any user can create hundreds of tokens.
const TOKEN_ALERTS_MAX: usize = 20;
const CRASH_CONDITIONS: [FaultCode; 7] = [
    FaultCode::GuestCrashed,
    FaultCode::GuestPanicked,
    FaultCode::GuestHangs,
    FaultCode::GuestWatchdog,
    FaultCode::GuestTripleFault,
    FaultCode::ProcessDied,
    FaultCode::VmmError,
];

pub(super) fn evaluate(
    state: &State,
    voting: &BTreeMap<HostId, Voting>,
    survey: &Survey,
    limits: &Thresholds,
    now: Millis,
) -> Vec<Alert> {
    let voters = voting.iter().filter(|(_, role)| **role != Voting::Learns);
    let reachable = voters
        .clone()
        .filter(|(host, _)| survey.reachable.contains(host));
    let mut alerts = Vec::from_iter(quorum(reachable.count(), voters.count()));
    let has_quorum = alerts.iter().all(|it| it.severity != Critical);
    alerts.extend(state.hosts().filter_map(host_down));
    alerts.extend((state.vms()).filter_map(|vm| unreachable_vm(state, vm, survey, has_quorum)));
    // An iSCSI pool whose LUNs are all assigned endangers no guest.
    let can_fill =
        |it: &&StorageCapacity| state.pool_properties(it.pool).allocation == Allocation::Thin;
    alerts.extend(
        survey
            .capacity
            .iter()
            .filter(can_fill)
            .filter_map(|it| nearly_full(it, limits)),
    );
    let thin = survey.capacity.iter().filter(can_fill);
    alerts.extend(thin.flat_map(|it| super::provisioning::alerts(it, limits)));
    alerts.extend(
        state
            .pools()
            .flat_map(|it| block_pool(it, limits))
            .flatten(),
    );
    alerts.extend(state.pools().filter_map(|pool| failed_paths(state, pool)));
    alerts.extend(state.pools().filter_map(lost_writes));
    alerts.extend(super::datastores::alerts(state, now));
    alerts.extend(replicated_pool(state).into_iter().flatten());
    alerts.extend(state.live_vms().filter_map(|vm| crashed(vm, now)));
    alerts.extend(state.live_vms().filter_map(stopped_device));
    alerts.extend(state.live_vms().filter_map(left_frozen));
    alerts.extend(
        state
            .live_vms()
            .filter_map(|vm| stuck(state, vm, limits, now)),
    );
    alerts.extend(
        state
            .live_vms()
            .filter_map(|vm| firmware_conflict(state, vm)),
    );
    alerts.extend(failover_capacity(state));
    alerts.extend(super::protections::alerts(state));
    alerts.extend(state.is_below_floor().then(cluster_outdated));
    alerts.extend(state.awaits_confirmation().then(unconfirmed_restore));
    alerts
        .extend((state.hosts()).filter_map(|host| super::memory_tier::failure_alert(state, host)));
    alerts.extend(super::backups::alerts(state, limits, now));
    alerts.extend(super::sites::alerts(state, now));
    alerts.extend(super::encryption::alerts(state, limits, now));
    alerts.extend(state.import_alerts(now));
    alerts.extend(certificate_expiry(state, limits, now));
    let tokens = state
        .tokens()
        .filter_map(|it| token_expiry(state, it, limits, now));
    alerts.extend(tokens.take(TOKEN_ALERTS_MAX));
    alerts.extend(super::network::dhcp_alert(state));
    alerts.extend(super::trash::many_purges(state, now));
    for alert in &mut alerts {
        super::trash::annotate(state, alert);
    }
    alerts.sort_by_key(|alert| alert.severity);
    alerts
}

/// The cluster's level is below the floor.
pub(crate) fn cluster_outdated() -> Alert {
    let message = "the cluster's state is from a version before 0.6.0; updated hosts start no VM and \
                   refuse changes until all hosts are updated and have passed their trial";
    let hint = "run `lqx host update` and `lqx host reboot` for each older host, or remove one that is \
                gone; `lqx host boot-status HOST` shows the trial";
    alert("cluster_outdated", Critical, message.to_owned(), hint)
}

fn quorum(reachable: usize, voters: usize) -> Option<Alert> {
    let (severity, consequence) = match reachable.checked_sub(voters / 2 + 1) {
        _ if reachable == voters => return None,
        None => (Critical, "quorum is lost"),
        Some(0) => (Warning, "one more failure loses quorum"),
        Some(_) => return None,
    };
    let message = format!("{reachable} of {voters} voting hosts are reachable: {consequence}");
    Some(alert(
        QUORUM_AT_RISK,
        severity,
        message,
        "restore the unreachable hosts",
    ))
}

fn firmware_conflict(state: &State, vm: &VmRecord) -> Option<Alert> {
    let others = state.stray_states(vm).into_iter();
    let others: Vec<_> = others.map(|it| state.describe(it)).collect();
    if others.is_empty() {
        return None;
    }
    let message = format!(
        "VM `{}` uses the UEFI variables and TPM state in {}, but has others in {}",
        vm.name,
        state.describe(state.home_storage(vm)),
        others.join(" and ")
    );
    let alert = advised(
        "vm_firmware_state_conflict",
        Warning,
        message,
        Reason::FirmwareConflict,
    );
    Some(about(alert, Noun::Vm, vm.id.0, &vm.name))
}

fn unconfirmed_restore() -> Alert {
    let message = "the cluster was restored or recovered: expiry and clean-up are suspended";
    advised(
        "restore_unconfirmed",
        Warning,
        message.to_owned(),
        Reason::RestoreUnconfirmed,
    )
}

fn host_down(host: &HostRecord) -> Option<Alert> {
    host.silent_since?;
    let severity = if host.maintenance.is_some() || host.witness {
        Warning
    } else {
        Critical
    };
    let noun = if host.witness { "witness" } else { "host" };
    let message = format!("{noun} `{}` is unreachable", host.name);
    let alert = alert(
        "host_down",
        severity,
        message,
        "check the host's power and network",
    );
    Some(about(alert, Noun::Host, host.id.0, &host.name))
}

/// Without quorum the cluster cannot record that a host is unreachable, so the survey decides.
fn unreachable_vm(
    state: &State,
    vm: &VmRecord,
    survey: &Survey,
    has_quorum: bool,
) -> Option<Alert> {
    let is_unresponsive = !has_quorum && vm.is_up() && !survey.reachable.contains(&vm.host);
    if !is_unresponsive && state.unreachable_since(vm).is_none() {
        return None;
    }
    let is_held_back = vm.is_stranded() || state.is_failover_suspended(vm.host);
    let (severity, hint) = match vm.leased && has_quorum && !is_held_back {
        true => (Warning, "wait for the VM to restart on another host"),
        false => (
            Critical,
            "restore the host; the VM cannot restart on another host now",
        ),
    };
    let message = format!(
        "the state of VM `{}` is unknown: its host `{}` is unreachable",
        state.qualified_name(vm),
        state.host(vm.host)?.name
    );
    let alert = alert("vm_host_unreachable", severity, message, hint);
    Some(about(alert, Noun::Vm, vm.id.0, &vm.name))
}

fn nearly_full(storage: &StorageCapacity, limits: &Thresholds) -> Option<Alert> {
    let used = storage.total_bytes.saturating_sub(storage.free_bytes);
    let percent = (u128::from(used) * 100).checked_div(storage.total_bytes.into())?;
    let (noun, id, label) = match storage.pool {
        Some(pool) => (Noun::Pool, pool.0, "pool"),
        None => (Noun::Host, storage.host?.0, "local storage of host"),
    };
    let severity = limits.percent("pool_nearly_full", id, percent as u64)?;
    let message = format!("{label} `{}` is {percent}% full", storage.name);
    let hint = "add space, or move or delete volumes; VMs pause when their storage is full";
    Some(about(
        alert("pool_nearly_full", severity, message, hint),
        noun,
        id,
        &storage.name,
    ))
}

/// The free space of a thin array, if it is low and will run out before the pool's own space.
fn low_array_space(
    status: &api::pools::PoolStatus,
    pool: Uuid,
    limits: &Thresholds,
) -> Option<u64> {
    // The free share is rounded down, and so is the used one.
    let used = 99_u64.saturating_sub(status.array_free_percent()?);
    let is_low = limits
        .percent("pool_array_nearly_full", pool, used)
        .is_some();
    let pool_free = status.total_bytes.saturating_sub(status.used_bytes);
    status
        .array_free_bytes
        .filter(|it| is_low && *it < pool_free)
}

fn block_pool(pool: &PoolRecord, limits: &Thresholds) -> [Option<Alert>; 3] {
    let warn = |kind, problem: &str, hint| {
        about(
            alert(
                kind,
                Warning,
                format!("pool `{}`: {problem}", pool.name),
                hint,
            ),
            Noun::Pool,
            pool.id.0,
            &pool.name,
        )
    };
    let status = pool.status.as_ref();
    let metadata = status.and_then(|it| it.metadata_percent).filter(|it| {
        (limits.percent("pool_metadata_nearly_full", pool.id.0, (*it).into())).is_some()
    });
    [
        status
            .and_then(|it| low_array_space(it, pool.id.0, limits))
            .map(|free| {
                warn(
                    "pool_array_nearly_full",
                    &format!("the array has only {} left", api::units::Bytes(free)),
                    "add capacity to the array, or delete snapshots or volumes",
                )
            }),
        metadata.map(|percent| {
            warn(
                "pool_metadata_nearly_full",
                &format!("metadata is {percent}% full"),
                "delete snapshots or volumes",
            )
        }),
        status.and_then(|it| it.warning.as_ref()).map(|it| {
            warn(
                "pool_degraded",
                it,
                "repair the storage, or move the volumes to another pool",
            )
        }),
    ]
}

fn lost_writes(pool: &PoolRecord) -> Option<Alert> {
    let name = pool.has_lost_writes.then_some(&pool.name)?;
    let message = format!(
        "pool `{name}` lacks writes that its server had confirmed: the export is `async` and \
         its server failed, or it is an earlier copy"
    );
    let hint = format!(
        "power off the pool's VMs; export with `sync`, or set the address of the current copy; \
         run `lqx pool survey {name}`, and check the guests' data"
    );
    let alert = alert("pool_lost_writes", Critical, message, &hint);
    Some(about(alert, Noun::Pool, pool.id.0, name))
}

fn failed_paths(state: &State, pool: &PoolRecord) -> Option<Alert> {
    let (mut severity, mut failures) = (Warning, Vec::new());
    for report in state.pool_paths(pool) {
        let host = &state.host(report.host)?.name;
        let is_cut_off = report.paths.iter().all(|it| it.state != PathState::Active);
        for path in report
            .paths
            .iter()
            .filter(|it| it.state == PathState::Failed)
        {
            failures.push(format!("from host `{host}` to {}", path.portal));
            if is_cut_off {
                severity = Critical;
            }
        }
    }
    let mut message = format!(
        "pool `{}`: the path {} has failed",
        pool.name,
        failures.first()?
    );
    if failures.len() > 1 {
        message += &format!(" ({} paths in all)", failures.len());
    }
    let hint = "check the storage network and the target; `lqx pool show` lists all paths";
    let alert = alert("pool_path_failed", severity, message, hint);
    Some(about(alert, Noun::Pool, pool.id.0, &pool.name))
}

fn replicated_pool(state: &State) -> Option<impl Iterator<Item = Alert>> {
    let (pool, _) = state.replicated_pool()?;
    let problems = state.replication_view(pool)?.problems.into_iter();
    Some(problems.map(|it| {
        let message = format!("pool `{}`: {}", pool.name, it.message);
        let alert = alert(&it.kind, it.severity, message, &it.hint);
        about(alert, Noun::Pool, pool.id.0, &pool.name)
    }))
}

fn stopped_device(vm: &VmRecord) -> Option<Alert> {
    let condition = (vm.condition.as_ref()).filter(|it| it.code == FaultCode::DeviceStopped)?;
    let message = format!("VM `{}`: {}", vm.name, condition.cause);
    let alert = alert("vm_device_stopped", Critical, message, &condition.next);
    Some(about(alert, Noun::Vm, vm.id.0, &vm.name))
}

fn left_frozen(vm: &VmRecord) -> Option<Alert> {
    let condition = vm.frozen_condition()?;
    let message = format!("VM `{}`: {}", vm.name, condition.cause);
    let alert = alert("guest_may_be_frozen", Critical, message, &condition.next);
    Some(about(alert, Noun::Vm, vm.id.0, &vm.name))
}

fn crashed(vm: &VmRecord, now: Millis) -> Option<Alert> {
    let (severity, detail, hint) = match &vm.condition {
        Some(condition) if CRASH_CONDITIONS.contains(&condition.code) => {
            (Critical, &*condition.cause, &*condition.next)
        }
        _ if let Some(crash) = &vm.last_crash
            && now.0.saturating_sub(crash.at.0) < RESTART_ALERT_MS =>
        {
            (
                Warning,
                &*crash.cause,
                "save `lqx vm report`, and read the guest's own dump",
            )
        }
        _ if vm.crashes > 0 && now.0.saturating_sub(vm.crashes_since.0) < RESTART_ALERT_MS => (
            Warning,
            "restarted automatically",
            "check the VM's console log",
        ),
        _ => return None,
    };
    let message = format!("VM `{}` crashed: {detail}", vm.name);
    Some(about(
        alert("vm_crashed", severity, message, hint),
        Noun::Vm,
        vm.id.0,
        &vm.name,
    ))
}

/// A VM on an unreachable host has an alert of its own.
fn stuck(state: &State, vm: &VmRecord, limits: &Thresholds, now: Millis) -> Option<Alert> {
    let elapsed = now.0.saturating_sub(vm.changing_since?.0);
    let minutes = limits.warning("vm_stuck");
    if elapsed < minutes * 60_000 || state.unreachable_since(vm).is_some() {
        return None;
    }
    let phase = format!("{:?}", vm.phase).to_lowercase();
    let name = state.qualified_name(vm);
    let problem = format!("VM `{name}` has been in the phase `{phase}` for over {minutes} minutes");
    let alert = match state.vm_wait(vm) {
        Some(wait) => of_condition("vm_stuck", &problem, &wait),
        None => alert(
            "vm_stuck",
            Warning,
            problem,
            "check the VM's tasks and its host's log",
        ),
    };
    Some(about(alert, Noun::Vm, vm.id.0, &vm.name))
}

fn failover_capacity(state: &State) -> Option<Alert> {
    let message = state.reserve_view().missing?;
    let hint = "add a host, stop VMs or lower the failover reserve";
    Some(alert("failover_capacity_short", Warning, message, hint))
}

fn certificate_expiry(state: &State, limits: &Thresholds, now: Millis) -> Option<Alert> {
    let site = Site::parse(state.web().site_certificate.as_ref()?).ok()?;
    let days = limits.warning("certificate_expiring");
    let (severity, problem) = expiring(site.summary.expires_at, days, now)?;
    Some(alert(
        "certificate_expiring",
        severity,
        format!("the custom certificate {problem}"),
        "upload a renewed certificate",
    ))
}

pub(super) fn expiring(end: Millis, days: u64, now: Millis) -> Option<(Severity, String)> {
    match end.0.saturating_sub(now.0) {
        0 => Some((Critical, "has expired".to_owned())),
        left => (left < days * DAY_MS).then(|| (Warning, format!("expires within {days} days"))),
    }
}

/// Names only the token's ID, because viewers see alerts but not other users' tokens.
fn token_expiry(
    state: &State,
    token: &TokenRecord,
    limits: &Thresholds,
    now: Millis,
) -> Option<Alert> {
    let issued_at = token.rotation.as_ref().map_or(token.created_at, |it| it.at);
    let (id, end) = (token.id, token.expires_at.0);
    let lifetime = end.saturating_sub(issued_at.0);
    let days = limits.warning("token_expiring");
    let period = end - (days * DAY_MS).min(lifetime / 4)..end.saturating_add(WEEK_MS);
    if lifetime <= WEEK_MS || !period.contains(&now.0) || state.token_has_successor(token) {
        return None;
    }
    let (problem, remedy) = match now.0 < end {
        true => (format!("expires within {days} days"), "rotate"),
        false => ("has expired".to_owned(), "replace"),
    };
    let message = format!("API token {id} {problem}");
    let hint = format!("{remedy} or delete the token; `lqx token show {id}` names its owner");
    let mut alert = alert("token_expiring", Warning, message, &hint);
    alert.id = format!("{}/{id}", alert.kind);
    Some(alert)
}

pub(super) fn alert(kind: &str, severity: Severity, message: String, hint: &str) -> Alert {
    Alert {
        id: kind.to_owned(),
        kind: kind.to_owned(),
        severity,
        object_kind: None,
        object: None,
        object_name: None,
        remedy: None,
        rule: None,
        silence: None,
        acknowledgement: None,
        message,
        hint: hint.to_owned(),
    }
}

/// An alert with the hint and remedy of a reason.
pub(super) fn advised(kind: &str, severity: Severity, message: String, reason: Reason) -> Alert {
    Alert {
        remedy: reason.remedy(),
        ..alert(kind, severity, message, reason.hint())
    }
}

/// A warning with the hint and remedy of a condition.
pub(super) fn of_condition(kind: &str, problem: &str, condition: &Condition) -> Alert {
    let message = format!("{problem}: {}", condition.cause);
    Alert {
        remedy: condition.remedy(),
        ..alert(kind, Warning, message, &condition.next)
    }
}

pub(super) fn about(alert: Alert, noun: Noun, id: Uuid, name: &Name) -> Alert {
    Alert {
        id: format!("{}/{id}", alert.kind),
        object_kind: Some(noun),
        object: Some(id),
        object_name: Some(name.clone()),
        ..alert
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_is_at_risk_when_failures_have_used_up_the_margin() {
        let severity = |(reachable, voters)| quorum(reachable, voters).map(|alert| alert.severity);
        assert_eq!([(1, 1), (3, 3), (4, 5)].map(severity), [None; 3]);
        assert_eq!([(2, 3), (3, 5)].map(severity), [Some(Warning); 2]);
        assert_eq!([(0, 1), (1, 3), (2, 4)].map(severity), [Some(Critical); 3]);
    }

    #[test]
    fn storage_alerts_start_at_85_percent() {
        let severity = |(free_bytes, total_bytes)| {
            let storage = StorageCapacity {
                pool: None,
                host: Some(HostId::mint()),
                name: "a".parse().unwrap(),
                total_bytes,
                free_bytes,
                used_bytes: total_bytes - free_bytes,
                provisioned_bytes: 0,
                trash_bytes: 0,
                available_bytes: None,
                overcommit_percent: None,
            };
            nearly_full(&storage, &Thresholds::default()).map(|alert| alert.severity)
        };
        assert_eq!(
            [(0, 0), (16, 100), (15, 100), (5, 100)].map(severity),
            [None, None, Some(Warning), Some(Critical)]
        );
    }

    #[test]
    fn a_thin_array_is_reported_when_it_will_fill_up_before_its_pool() {
        let low = |(used_bytes, array_free_bytes)| {
            let status = api::pools::PoolStatus {
                total_bytes: 1000,
                used_bytes,
                array_free_bytes,
                ..Default::default()
            };
            low_array_space(&status, Uuid::nil(), &Thresholds::default())
        };
        let cases = [(0, None), (0, Some(150)), (0, Some(149)), (900, Some(149))];
        assert_eq!(cases.map(low), [None, None, Some(149), None]);
    }
}
