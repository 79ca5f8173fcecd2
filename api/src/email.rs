//! Alert notifications by email.

use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;
use crate::users::Secret;

/// How the connection to the mail server is protected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SmtpSecurity {
    /// A plain connection that must be upgraded to TLS (RFC 3207).
    #[default]
    Starttls,
    /// TLS from the start (RFC 8314).
    Tls,
    /// No encryption, for an internal relay. Authentication is not allowed.
    None,
}

/// The mail server and the recipients of alerts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EmailSettings {
    /// DNS name or IP address of the SMTP server.
    pub server: String,
    /// Port. Default: 587 for `starttls`, 465 for `tls` and 25 for `none`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Encryption. Default: `starttls`.
    #[serde(default)]
    pub security: SmtpSecurity,
    /// PEM certificates to trust instead of the public certificate authorities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_certificate: Option<String>,
    /// User name, if the server requires authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Password. Never returned. If omitted, the stored password is kept, provided that all of the
    /// fields above are unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<Secret>,
    /// Sender, as `lqx@example.com` or `Cluster <lqx@example.com>`.
    pub from: String,
    /// 1 to 32 recipients.
    pub to: Vec<String>,
}

impl EmailSettings {
    /// The configured port, or the standard port of the kind of encryption.
    pub fn effective_port(&self) -> u16 {
        self.port.unwrap_or(match self.security {
            SmtpSecurity::Starttls => 587,
            SmtpSecurity::Tls => 465,
            SmtpSecurity::None => 25,
        })
    }
}

/// The email settings of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Email {
    /// The settings without the password. Absent if no email is sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<EmailSettings>,
}
