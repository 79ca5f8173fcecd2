//! The alert webhooks. The routes without a name manage the webhook named `default`.

use api::monitoring::{Notification, Webhook, WebhookSet};
use api::names::{Name, Ref};
use api::users::Secret;
use api::webhooks::{AlertWebhook, DEFAULT_WEBHOOK, WebhookFormat, WebhookSpec};
use api::{ApiError, ErrorCode};
use hostd_state::transitions::settings::WebSetting;
use hostd_state::{Command, State};

use super::monitoring::monitor;
use crate::http::call::{Call, Reply};
use crate::outbound::webhook::Destination;

pub(super) async fn webhook_get(call: Call) -> Result<Reply, ApiError> {
    let (webhook, revision) = call.look(|state| find(state, DEFAULT_WEBHOOK))?;
    let url = webhook.map(|it| match (it.format, DEFAULT_WEBHOOK.parse()) {
        (WebhookFormat::Json, _) | (_, Err(_)) => it.url,
        // A chat service's URL is its credential.
        (_, Ok(name)) => Secret(AlertWebhook::new(name, &it).origin),
    });
    Reply::json(&Webhook { url }, revision)
}

pub(super) async fn webhook_set(call: Call) -> Result<Reply, ApiError> {
    let webhook: WebhookSet = call.body()?;
    validate(&webhook.clone().into())?;
    let setting = WebSetting::Webhook(Some(webhook));
    call.propose("webhook", Command::WebSet { setting }).await?;
    webhook_get(call).await
}

pub(super) async fn webhook_delete(call: Call) -> Result<Reply, ApiError> {
    let setting = WebSetting::Webhook(None);
    call.commit("webhook", Command::WebSet { setting }).await
}

pub(super) async fn webhook_test(call: Call) -> Result<Reply, ApiError> {
    test(&call, DEFAULT_WEBHOOK, "webhook").await
}

pub(super) async fn alert_webhook_list(call: Call) -> Result<Reply, ApiError> {
    let view = |(name, spec)| AlertWebhook::new(name, &spec);
    call.list(|state| state.webhooks().into_iter().map(view).collect())
}

pub(super) async fn alert_webhook_get(call: Call) -> Result<Reply, ApiError> {
    let name = name(&call)?;
    let (found, revision) = call.look(|state| state.webhooks().remove_entry(&name))?;
    let (name, spec) = found.ok_or_else(|| missing(name.as_str()))?;
    Reply::json(&AlertWebhook::new(name, &spec), revision)
}

pub(super) async fn alert_webhook_set(call: Call) -> Result<Reply, ApiError> {
    let spec: WebhookSpec = call.body()?;
    let name = name(&call)?;
    validate(&spec)?;
    let setting = WebSetting::NamedWebhook {
        name: name.clone(),
        spec: Some(spec.clone()),
    };
    let command = Command::WebSet { setting };
    let (revision, _) = call.propose(name.as_str(), command).await?;
    Reply::json(&AlertWebhook::new(name, &spec), revision)
}

pub(super) async fn alert_webhook_delete(call: Call) -> Result<Reply, ApiError> {
    let name = name(&call)?;
    let object = name.to_string();
    let setting = match name.key() == DEFAULT_WEBHOOK {
        true => WebSetting::Webhook(None),
        false => WebSetting::NamedWebhook { name, spec: None },
    };
    call.commit(&object, Command::WebSet { setting }).await
}

pub(super) async fn alert_webhook_test(call: Call) -> Result<Reply, ApiError> {
    let name = name(&call)?;
    test(&call, &name.key(), name.as_str()).await
}

async fn test(call: &Call, key: &str, object: &str) -> Result<Reply, ApiError> {
    let (webhook, _) = call.look(|state| find(state, key))?;
    let webhook = webhook.ok_or_else(|| missing(key))?;
    let monitor = monitor(call)?;
    let notification = Notification {
        test: true,
        alerts: monitor.alerts().await,
        ..Notification::default()
    };
    let sent = monitor.send_webhook(&webhook, &notification).await;
    let outcome = if sent.is_ok() { "ok" } else { "not_ready" };
    call.note(object, outcome).await?;
    sent.map_err(|error| {
        let message = format!("webhook delivery failed: {error}");
        let hint = "check the URL, the format and the receiver";
        ApiError::new(ErrorCode::NotReady, message, hint)
    })?;
    Ok(Reply::Empty { revision: None })
}

fn missing(name: &str) -> ApiError {
    let message = format!("no webhook named `{name}` is configured");
    let hint = "set the webhook first, or choose one of `lqx alerts webhook list`";
    ApiError::new(ErrorCode::NotFound, message, hint)
}

fn name(call: &Call) -> Result<Name, ApiError> {
    match call.reference("webhook")? {
        Ref::Name(name) => Ok(name),
        Ref::Id(id) => Err(missing(&id.to_string())),
    }
}

fn find(state: &State, key: &str) -> Option<WebhookSpec> {
    let mut all = state.webhooks().into_iter();
    Some(all.find(|(name, _)| name.key() == key)?.1)
}

fn validate(webhook: &WebhookSpec) -> Result<(), ApiError> {
    Destination::parse(webhook).map(drop).map_err(|error| {
        let hint = "correct the webhook settings";
        ApiError::new(ErrorCode::Invalid, error.to_string(), hint)
    })
}
