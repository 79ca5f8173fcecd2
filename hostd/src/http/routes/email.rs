//! The settings for alerts by email.

use api::email::{Email, EmailSettings};
use api::monitoring::Notification;
use api::{ApiError, ErrorCode};
use hostd_state::Command;
use hostd_state::transitions::settings::WebSetting;

use super::monitoring::monitor;
use crate::http::call::{Call, Reply};
use crate::outbound::email::Mailer;

pub(super) async fn email_get(call: Call) -> Result<Reply, ApiError> {
    let (stored, revision) = call.look(|state| state.web().email.clone())?;
    let settings = stored.map(|settings| EmailSettings {
        password: None,
        ..settings
    });
    Reply::json(&Email { settings }, revision)
}

pub(super) async fn email_set(call: Call) -> Result<Reply, ApiError> {
    let mut settings: EmailSettings = call.body()?;
    let (stored, _) = call.look(|state| state.web().email.clone())?;
    // The stored password must not be sent to a server that its owner did not choose.
    if let Some(stored) = stored.filter(|stored| is_same_account(stored, &settings)) {
        settings.password = settings.password.or(stored.password);
    }
    Mailer::parse(&settings).map_err(|error| {
        let hint = "correct the email settings";
        ApiError::new(ErrorCode::Invalid, error.to_string(), hint)
    })?;
    let server = settings.server.clone();
    let setting = WebSetting::Email(Some(settings));
    call.propose(&server, Command::WebSet { setting }).await?;
    email_get(call).await
}

pub(super) async fn email_delete(call: Call) -> Result<Reply, ApiError> {
    let setting = WebSetting::Email(None);
    call.commit("email", Command::WebSet { setting }).await
}

pub(super) async fn email_test(call: Call) -> Result<Reply, ApiError> {
    let (settings, _) = call.look(|state| state.web().email.clone())?;
    let settings = settings.ok_or_else(|| {
        let message = "no mail server is configured";
        ApiError::new(ErrorCode::NotFound, message, "configure email first")
    })?;
    let monitor = monitor(&call)?;
    let notification = Notification {
        test: true,
        alerts: monitor.alerts().await,
        ..Notification::default()
    };
    let sent = monitor.send_email(&settings, &notification).await;
    let outcome = if sent.is_ok() { "ok" } else { "not_ready" };
    call.note(&settings.server, outcome).await?;
    sent.map_err(|error| {
        ApiError::new(
            ErrorCode::NotReady,
            format!("email delivery failed: {error}"),
            "check the server, port, encryption, account and addresses",
        )
    })?;
    Ok(Reply::Empty { revision: None })
}

fn is_same_account(one: &EmailSettings, other: &EmailSettings) -> bool {
    (&one.server, one.effective_port(), one.security)
        == (&other.server, other.effective_port(), other.security)
        && (&one.user, &one.ca_certificate) == (&other.user, &other.ca_certificate)
}
