//! Thresholds, rules, silences and acknowledgements of alerts.

use api::alert_policy::{
    AlertAcknowledge, AlertAcknowledgement, AlertLevels, AlertRule, AlertRuleSpec, AlertSilence,
    AlertSilenceSpec,
};
use api::ids::SilenceId;
use api::names::{Name, Ref};
use api::{ApiError, ErrorCode};
use hostd_state::Command;
use hostd_state::transitions::alerts::AlertPolicyChange as Change;
use hostd_state::transitions::history::alerts::for_log;

use super::monitoring::monitor;
use crate::http::call::{Call, Reply, gone_meanwhile, object_of};
use crate::http::error::not_found;
use crate::monitoring::kinds;

pub(super) async fn alert_threshold_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| state.alert_policy().thresholds().collect())
}

pub(super) async fn alert_threshold_set(call: Call) -> Result<Reply, ApiError> {
    let levels: AlertLevels = call.body()?;
    let kind = call.reference("kind")?.to_string();
    let shown = |it: Option<u32>| it.map_or("default".to_owned(), |it| it.to_string());
    let (warning, critical) = (shown(levels.warning), shown(levels.critical));
    let object = format!("{kind}: warning {warning}, critical {critical}");
    let change = Change::Threshold {
        kind: kind.clone(),
        levels,
    };
    call.propose(&object, command(change)).await?;
    let (found, revision) =
        call.look(|state| state.alert_policy().thresholds().find(|it| it.kind == kind))?;
    Reply::json(
        &found.ok_or_else(|| not_found("threshold", &kind))?,
        revision,
    )
}

pub(super) async fn alert_rule_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| {
        let rules = state.alert_policy().rules.clone().into_iter();
        Vec::from_iter(rules.map(|(name, spec)| AlertRule::new(name, spec)))
    })
}

pub(super) async fn alert_rule_set(call: Call) -> Result<Reply, ApiError> {
    let spec: AlertRuleSpec = call.body()?;
    let name = rule_name(&call)?;
    let change = Change::Rule {
        name: name.clone(),
        spec: Some(spec),
    };
    call.propose(name.as_str(), command(change)).await?;
    alert_rule_get(call).await
}

pub(super) async fn alert_rule_get(call: Call) -> Result<Reply, ApiError> {
    let name = rule_name(&call)?;
    let (spec, revision) = call.look(|state| state.alert_policy().rules.get(&name).cloned())?;
    let spec = spec.ok_or_else(|| not_found("alert rule", &name))?;
    Reply::json(&AlertRule::new(name, spec), revision)
}

pub(super) async fn alert_rule_delete(call: Call) -> Result<Reply, ApiError> {
    let (name, spec) = (rule_name(&call)?, None);
    let object = name.to_string();
    (call.commit(&object, command(Change::Rule { name, spec }))).await
}

pub(super) async fn alert_silence_list(call: Call) -> Result<Reply, ApiError> {
    let now = call.context.cluster()?.now();
    call.list(|state| state.alert_policy().silences(now).cloned().collect())
}

pub(super) async fn alert_silence_get(call: Call) -> Result<Reply, ApiError> {
    let id = call.id("silence")?;
    let (found, revision) = find_silence(&call, id)?;
    Reply::json(&found.ok_or_else(|| not_found("silence", id))?, revision)
}

pub(super) async fn alert_silence_create(call: Call) -> Result<Reply, ApiError> {
    let spec: AlertSilenceSpec = call.body()?;
    let unlisted = spec.kind.as_deref().filter(|it| !kinds::is_known(it));
    // A newer host can raise a kind that this one does not list.
    if let Some(kind) = unlisted
        && !monitor(&call)?
            .alerts()
            .await
            .iter()
            .any(|it| it.kind == kind)
    {
        let message = format!("there is no kind of alert `{}`", kind.escape_debug());
        let hint = "check the spelling; the manual's page on monitoring lists all kinds";
        return Err(ApiError::new(ErrorCode::Invalid, message, hint));
    }
    let (by, now) = (call.caller.who().to_owned(), call.context.cluster()?.now());
    let mut silence = AlertSilence::new(SilenceId::mint(), spec, by, now);
    let subject = call.look(|state| state.subject(silence.spec.object?))?.0;
    silence.object_name = subject.map(|it| it.name);
    let spec = &silence.spec;
    let minutes = spec.ends_at.0.saturating_sub(now.0).div_ceil(60_000);
    let critical = if spec.critical { ", critical too" } else { "" };
    let target = silence.target();
    let object = format!("{target} ({minutes} min{critical}): {}", spec.reason);
    let change = Change::Silence(silence);
    let (revision, outcome) = call.propose(&object, command(change)).await?;
    // After a retry with an idempotency key, this is the silence of the first request.
    let (found, _) = find_silence(&call, SilenceId(object_of(&outcome)?))?;
    Reply::json(&found.ok_or_else(|| gone_meanwhile("silence"))?, revision)
}

pub(super) async fn alert_silence_delete(call: Call) -> Result<Reply, ApiError> {
    let id: SilenceId = call.id("silence")?;
    let (found, _) = find_silence(&call, id)?;
    let object = found.map_or_else(|| id.to_string(), |it| it.target());
    call.commit(&object, command(Change::Unsilence(id))).await
}

pub(super) async fn alert_acknowledge(call: Call) -> Result<Reply, ApiError> {
    let request: AlertAcknowledge = call.body()?;
    let mut it = AlertAcknowledgement::default();
    (it.by, it.at) = (call.caller.who().to_owned(), call.context.now());
    it.comment = request.comment;
    set_acknowledgement(&call, &request.alert, Some(Box::new(it))).await
}

pub(super) async fn alert_unacknowledge(call: Call) -> Result<Reply, ApiError> {
    let request: AlertAcknowledge = call.body()?;
    set_acknowledgement(&call, &request.alert, None).await
}

async fn set_acknowledgement(
    call: &Call,
    id: &str,
    acknowledgement: Option<Box<AlertAcknowledgement>>,
) -> Result<Reply, ApiError> {
    let mut alerts = monitor(call)?.alerts().await.into_iter();
    let mut alert = alerts.find(|it| it.id == id).ok_or_else(|| {
        let message = format!("there is no current alert `{}`", id.escape_debug());
        ApiError::new(ErrorCode::NotFound, message, "list the alerts again")
    })?;
    let object = format!("{}: {}", alert.kind, alert.message);
    let change = Change::Acknowledge {
        alert: Box::new(for_log(&alert)),
        acknowledgement: acknowledgement.clone(),
    };
    let (revision, _) = call.propose(&object, command(change)).await?;
    alert.acknowledgement = acknowledgement;
    Reply::json(&alert, revision)
}

fn find_silence(call: &Call, id: SilenceId) -> Result<(Option<AlertSilence>, u64), ApiError> {
    let now = call.context.cluster()?.now();
    call.look(|state| {
        let mut all = state.alert_policy().silences(now);
        all.find(|it| it.id == id).cloned()
    })
}

fn rule_name(call: &Call) -> Result<Name, ApiError> {
    match call.reference("rule")? {
        Ref::Name(name) => Ok(name),
        id @ Ref::Id(_) => Err(not_found("alert rule", &id)),
    }
}

fn command(change: Change) -> Command {
    let change = Box::new(change);
    Command::AlertPolicy { change }
}
