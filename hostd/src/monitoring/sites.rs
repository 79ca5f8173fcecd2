//! Alerts and metrics of site replication.

use api::condition::Condition;
use api::events::Noun;
use api::monitoring::Alert;
use api::monitoring::Severity::{Critical, Warning};
use api::sites::{Replica, ReplicaRole, SITE_VMS_MAX};
use api::units::Millis;
use api::vms::VmPhase;
use hostd_state::State;
use hostd_state::records::Reason;
use hostd_state::records::sites::{PlanRecord, SiteRecord};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::alerts::{about, advised, alert, of_condition};

pub(super) fn alerts(state: &State, now: Millis) -> Vec<Alert> {
    let mut alerts = Vec::from_iter(state.recovery_plans().filter_map(failed_test));
    alerts.extend(state.recovery_plans().filter_map(|it| blocked(state, it)));
    for site in state.sites() {
        let all = unreachable(site).into_iter().chain(impaired(state, site));
        alerts.extend(all.map(|it| about(it, Noun::Site, site.id.0, &site.name)));
    }
    for record in state.replicas().filter(|it| !it.receiving.is_released) {
        let replica = state.replica_view(record, now);
        let phase = state.vm(replica.vm).map(|vm| vm.phase);
        let vm = vm_label(state, &replica);
        let mut all = of_replica(&replica, &vm, phase);
        all.extend(record.review.as_ref().map(|text| {
            let (site, id) = (&replica.site_name, replica.vm);
            let hint = format!(
                "check the VM before you delete any volume; once it is a source or standby, \
                 `lqx site reprotect {site} {id}` dismisses this alert"
            );
            alert(
                "replication_review",
                Warning,
                format!("VM `{vm}` {text}"),
                &hint,
            )
        }));
        alerts.extend(all.into_iter().map(|it| match phase {
            Some(_) => about(it, Noun::Vm, replica.vm.0, &replica.name),
            None => about(it, Noun::Replica, replica.vm.0, &replica.name),
        }));
    }
    alerts
}

fn blocked(state: &State, plan: &PlanRecord) -> Option<Alert> {
    let (name, obstacle) = (&plan.spec.name, state.plan_obstacle(plan)?);
    let message = format!("recovery plan `{name}` has a problem: {obstacle}");
    let alert = advised(
        "recovery_plan_problem",
        Warning,
        message,
        Reason::PlanProblem,
    );
    Some(about(alert, Noun::RecoveryPlan, plan.id.0, name))
}

fn failed_test(plan: &PlanRecord) -> Option<Alert> {
    let (name, error) = (&plan.spec.name, plan.test_failure()?);
    let message = format!("the last test of recovery plan `{name}` did not pass: {error}");
    let alert = advised("recovery_test_failed", Warning, message, Reason::TestFailed);
    Some(about(alert, Noun::RecoveryPlan, plan.id.0, name))
}

fn unreachable(site: &SiteRecord) -> Option<Alert> {
    let problem = format!("site `{}` is unreachable", site.name);
    Some(of_condition(
        "site_unreachable",
        &problem,
        site.condition.as_ref()?,
    ))
}

/// A problem that no single VM shows.
fn impaired(state: &State, site: &SiteRecord) -> Option<Alert> {
    let vms = state.replicas().filter(|it| it.site == site.id).count();
    let (problem, hint) = match &state.backup_target(site.inbound)?.condition {
        Some(Condition { cause, next, .. }) => (
            format!("a task on its repository failed: {cause}"),
            next.as_str(),
        ),
        None if vms >= SITE_VMS_MAX => (
            format!("it has {SITE_VMS_MAX} VMs, so further VMs are not protected"),
            "unprotect or release VMs",
        ),
        None => return None,
    };
    let message = format!("site `{}`: {problem}", site.name);
    Some(alert("replication_failed", Warning, message, hint))
}

/// `phase` is `None` for a standby whose VM does not exist yet.
fn of_replica(replica: &Replica, vm: &str, phase: Option<VmPhase>) -> Vec<Alert> {
    let (site, mut alerts) = (&replica.site_name, Vec::new());
    let is_orphan = replica.role == ReplicaRole::Standby && replica.peer_role.is_none();
    if let Some(condition) = replica.condition.as_ref().filter(|_| !is_orphan) {
        let problem = format!("VM `{vm}` could not be replicated with site `{site}`");
        alerts.push(of_condition("replication_failed", &problem, condition));
    }
    let mut raise = |kind: &str, severity, problem: String, reason| {
        alerts.push(advised(
            kind,
            severity,
            format!("VM `{vm}` {problem}"),
            reason,
        ));
    };
    if is_orphan {
        let problem = format!("is no longer replicated by site `{site}`");
        raise(
            "replication_failed",
            Warning,
            problem,
            Reason::OrphanedStandby,
        );
    }
    if replica.rpo_missed && !is_orphan {
        let minutes = replica.rpo_minutes;
        let problem = format!("has no recovery point from the last {minutes} minutes");
        raise(
            "replication_rpo_missed",
            Warning,
            problem,
            Reason::RpoMissed,
        );
    }
    match (replica.role, phase) {
        (ReplicaRole::Recovered, _) => {
            let problem = format!("was recovered from site `{site}` and is not replicated");
            raise(
                "replication_unprotected",
                Warning,
                problem,
                Reason::NotReprotected,
            );
        }
        (ReplicaRole::FailedOver, Some(VmPhase::Running | VmPhase::Paused | VmPhase::Stopping)) => {
            let problem = format!("was failed over to site `{site}`, but still runs here");
            raise(
                "replication_split_brain",
                Critical,
                problem,
                Reason::SplitBrain,
            );
        }
        (_, Some(VmPhase::Starting)) if replica.start_held => {
            let problem = format!("cannot start until site `{site}` answers");
            raise(
                "replication_start_held",
                Critical,
                problem,
                Reason::StartHeld,
            );
        }
        _ => {}
    }
    alerts
}

fn vm_label(state: &State, replica: &Replica) -> String {
    match state.vm(replica.vm) {
        Some(vm) => state.qualified_name(vm),
        None => replica.name.to_string(),
    }
}

/// Registers nothing if there are no sites.
pub(super) fn register_metrics(state: &State, registry: &mut Registry) {
    if state.sites().next().is_none() {
        return;
    }
    let reachable = Family::<[(&'static str, String); 1], Gauge>::default();
    for site in state.sites().filter(|it| it.peer.is_some()) {
        let answers = site.contact_at.is_some() && site.condition.is_none();
        let labels = [("site", site.name.to_string())];
        reachable.get_or_create(&labels).set(i64::from(answers));
    }
    registry.register("site_reachable", "Whether the site answers", reachable);
    let families = [
        ("lag_seconds", "Age of the newest confirmed recovery point"),
        ("rpo_seconds", "Recovery point objective"),
        ("point_sent_bytes", "Data sent for the newest point"),
    ]
    .map(|(name, help)| {
        let family = Family::<[(&'static str, String); 2], Gauge>::default();
        registry.register(format!("replication_{name}"), help, family.clone());
        family
    });
    let now = Millis::now();
    for replica in state.replicas().map(|it| state.replica_view(it, now)) {
        let labels = [
            ("vm", vm_label(state, &replica)),
            ("site", replica.site_name.to_string()),
        ];
        let rpo_seconds = u64::from(replica.rpo_minutes) * 60;
        let values = [replica.lag_seconds, Some(rpo_seconds), replica.sent_bytes];
        for (family, value) in families.iter().zip(values) {
            if let Some(value) = value.and_then(|it| i64::try_from(it).ok()) {
                family.get_or_create(&labels).set(value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use api::vms::VmPhase::{Running, Starting, Stopped};
    use serde_json::json;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn alerts_follow_from_the_role_the_lag_and_the_vms_phase() {
        let condition = json!({"code": "no_space", "cause": "full", "since": 0, "next": ""});
        let orphan = json!({"role": "standby", "rpo_missed": true});
        for (changes, phase, expected) in [
            (json!({}), Starting, ""),
            (json!({"rpo_missed": true}), Running, "rpo_missed"),
            (json!({"condition": condition}), Running, "failed"),
            (json!({"start_held": true}), Stopped, ""),
            (json!({"start_held": true}), Starting, "start_held"),
            (json!({"role": "failed_over"}), Stopped, ""),
            (json!({"role": "failed_over"}), Running, "split_brain"),
            (json!({"role": "recovered"}), Running, "unprotected"),
            (orphan, Stopped, "failed"),
        ] {
            let id = Uuid::max();
            let mut replica = json!({
                "vm": id, "name": "web", "project": id, "site": id, "site_name": "dr",
                "role": "source", "rpo_minutes": 15, "keep_points": 1, "rpo_missed": false,
                "syncing": false, "standby_ready": false, "start_held": false,
            });
            let fields = changes.as_object().unwrap().clone();
            replica.as_object_mut().unwrap().extend(fields);
            let replica: Replica = serde_json::from_value(replica).unwrap();
            let alerts = of_replica(&replica, "web", Some(phase));
            let kinds: String = alerts.into_iter().map(|it| it.kind).collect();
            assert_eq!(kinds.replace("replication_", ""), expected, "{changes}");
        }
    }
}
