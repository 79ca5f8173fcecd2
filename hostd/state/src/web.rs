//! Cluster-wide certificate, webhook and email settings. The API validates them before proposing.

use api::certificates::SiteCertificateSet;
use api::email::EmailSettings;
use api::monitoring::WebhookSet;
use serde::{Deserialize, Serialize};

use crate::apply::{Outcome, Step};
use crate::state::State;

/// The current settings.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WebSettings {
    /// Additional DNS names in every host's certificate.
    pub dns_names: Vec<String>,
    /// The uploaded certificate and its key.
    pub site_certificate: Option<SiteCertificateSet>,
    /// The destination of alert notifications.
    pub webhook: Option<WebhookSet>,
    /// The mail server and the recipients of alerts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub email: Option<EmailSettings>,
}

/// A new value for one field of [`WebSettings`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum WebSetting {
    /// Replaces the DNS names.
    DnsNames(Vec<String>),
    /// Replaces or removes the site certificate.
    SiteCertificate(Option<SiteCertificateSet>),
    /// Replaces or removes the webhook.
    Webhook(Option<WebhookSet>),
    /// Replaces or removes the email settings.
    Email(Option<EmailSettings>),
}

impl State {
    /// The certificate and webhook settings.
    pub fn web(&self) -> &WebSettings {
        &self.web
    }
}

pub(crate) fn set(step: &mut Step<'_>, setting: &WebSetting) -> Outcome {
    let web = &mut step.state.web;
    match setting.clone() {
        WebSetting::DnsNames(names) => web.dns_names = names,
        WebSetting::SiteCertificate(site) => web.site_certificate = site,
        WebSetting::Webhook(webhook) => web.webhook = webhook,
        WebSetting::Email(email) => web.email = email,
    }
    Outcome::default()
}
