//! Sends one message through an SMTP server.

use std::time::Duration;

use api::email::{EmailSettings, SmtpSecurity};
use api::users::Secret;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lettre::message::Mailbox;
use lettre::message::header::{ContentType, HeaderName, HeaderValue};
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Certificate, CertificateStore, Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::{AsyncSmtpTransport, AsyncTransport as _, Message, Tokio1Executor};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};

const SEND_TIMEOUT: Duration = Duration::from_secs(20);
const RECIPIENTS_MAX: usize = 32;
/// The longest address with its display name, user name or password.
const FIELD_LEN_MAX: usize = 512;
const REPLY_CHARS_MAX: usize = 300;

#[derive(Debug, thiserror::Error)]
pub(crate) enum EmailError {
    #[error("the mail server must be a DNS name or an IP address, without a scheme or port")]
    Server,
    #[error("the port must be 1 to 65535")]
    Port,
    #[error("{0:?} is not an email address")]
    Address(String),
    #[error("alerts need 1 to {RECIPIENTS_MAX} recipients")]
    Recipients,
    #[error("the mail server's CA certificate is not a PEM certificate")]
    Authority,
    #[error(
        "a user name and a password must be given together; a changed server or account needs the password again"
    )]
    IncompleteAccount,
    #[error(
        "the user name and password must have 1 to {FIELD_LEN_MAX} bytes and no control characters"
    )]
    Account,
    #[error("authentication requires STARTTLS or TLS")]
    Unencrypted,
    #[error(transparent)]
    Message(#[from] lettre::error::Error),
    #[error("{0}")]
    Smtp(String),
    #[error("no response within {SEND_TIMEOUT:?}")]
    Timeout,
}

/// Validated email settings.
pub(crate) struct Mailer {
    transport: AsyncSmtpTransport<Tokio1Executor>,
    from: Mailbox,
    to: Vec<Mailbox>,
    /// The forms in which a server could repeat the password in a reply.
    secrets: Vec<Secret>,
}

impl Mailer {
    pub(crate) fn parse(settings: &EmailSettings) -> Result<Self, EmailError> {
        let server = settings.server.trim().trim_matches(['[', ']']);
        ServerName::try_from(server).map_err(|_| EmailError::Server)?;
        if settings.port == Some(0) {
            return Err(EmailError::Port);
        }
        if !(1..=RECIPIENTS_MAX).contains(&settings.to.len()) {
            return Err(EmailError::Recipients);
        }
        let parameters = || tls_parameters(server, settings.ca_certificate.as_deref());
        let mut transport = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(server)
            .port(settings.effective_port())
            // One closed mailbox must not keep alerts from the others.
            .allow_partial_recipients(true)
            .tls(match settings.security {
                SmtpSecurity::Starttls => Tls::Required(parameters()?),
                SmtpSecurity::Tls => Tls::Wrapper(parameters()?),
                SmtpSecurity::None => Tls::None,
            });
        let mut secrets = Vec::new();
        match (&settings.user, &settings.password) {
            (None, None) => {}
            (Some(_), _) if settings.security == SmtpSecurity::None => {
                return Err(EmailError::Unencrypted);
            }
            (Some(user), Some(Secret(password))) => {
                if !is_plain(user) || !is_plain(password) {
                    return Err(EmailError::Account);
                }
                transport = transport.credentials(Credentials::new(user.clone(), password.clone()));
                let sasl_plain = STANDARD.encode(format!("\0{user}\0{password}"));
                let forms = [sasl_plain, STANDARD.encode(password), password.clone()];
                secrets.extend(forms.map(Secret));
            }
            _ => return Err(EmailError::IncompleteAccount),
        }
        let to: Result<_, _> = settings.to.iter().map(|it| mailbox(it)).collect();
        let from = mailbox(&settings.from)?;
        // Relays such as Google's refuse the default greeting, which names the loopback address.
        let domain = from.email.domain();
        if domain.is_ascii() {
            transport = transport.hello_name(ClientId::Domain(domain.to_owned()));
        }
        Ok(Self {
            transport: transport.build(),
            from,
            to: to?,
            secrets,
        })
    }

    /// Sends plain text. `subject` must not contain text from users or guests.
    pub(crate) async fn send(&self, subject: &str, body: String) -> Result<(), EmailError> {
        let id = format!("<{}@{}>", uuid::Uuid::new_v4(), self.from.email.domain());
        // RFC 3834: suppresses automatic replies.
        let automatic = HeaderName::new_from_ascii_str("Auto-Submitted");
        let mut message = Message::builder()
            .from(self.from.clone())
            .subject(subject)
            .message_id(Some(id))
            .raw_header(HeaderValue::new(automatic, "auto-generated".to_owned()))
            .header(ContentType::TEXT_PLAIN);
        for recipient in &self.to {
            message = message.to(recipient.clone());
        }
        let sending = self.transport.send(message.body(body)?);
        let sent = tokio::time::timeout(SEND_TIMEOUT, sending).await;
        match sent.map_err(|_| EmailError::Timeout)? {
            Ok(_) => Ok(()),
            Err(error) => Err(EmailError::Smtp(self.redacted(error.to_string()))),
        }
    }

    fn redacted(&self, mut reply: String) -> String {
        for Secret(secret) in &self.secrets {
            reply = reply.replace(secret, "***");
        }
        let visible = reply.chars().filter(|c| !c.is_control());
        visible.take(REPLY_CHARS_MAX).collect()
    }
}

fn is_plain(text: &str) -> bool {
    (1..=FIELD_LEN_MAX).contains(&text.len()) && !text.contains(char::is_control)
}

fn mailbox(text: &str) -> Result<Mailbox, EmailError> {
    let text = text.trim();
    let parsed = is_plain(text).then(|| text.parse().ok()).flatten();
    parsed.ok_or_else(|| EmailError::Address(text.chars().take(80).collect()))
}

/// Trusts only these PEM certificates, or by default the public certificate authorities.
fn tls_parameters(server: &str, authorities: Option<&str>) -> Result<TlsParameters, EmailError> {
    let mut builder = TlsParameters::builder(server.to_owned());
    if let Some(pem) = authorities {
        super::tls::connector(authorities).map_err(|_| EmailError::Authority)?;
        builder = builder.certificate_store(CertificateStore::None);
        for der in CertificateDer::pem_slice_iter(pem.as_bytes()).flatten() {
            let certificate = Certificate::from_der(der.to_vec());
            builder = builder.add_root_certificate(certificate.map_err(|_| EmailError::Authority)?);
        }
    }
    builder.build_rustls().map_err(|_| EmailError::Authority)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn parse(field: &str, value: Value) -> Result<Mailer, EmailError> {
        let mut settings = json!({
            "server": "mail.invalid", "user": "lqx", "password": "hunter two",
            "from": "Zürich <lqx@example.com>", "to": ["ops@example.com"],
        });
        settings[field] = value;
        Mailer::parse(&from_value(settings).unwrap())
    }

    #[test]
    fn settings_that_could_add_a_header_or_expose_the_password_are_refused() {
        for (field, value, expected) in [
            (
                "from",
                json!("a@example.com\r\nBcc: b@example.com"),
                "not an email",
            ),
            ("to", json!(["\"a\nX: y\" <a@example.com>"]), "not an email"),
            ("to", json!([]), "recipients"),
            ("server", json!("smtp://mail.invalid"), "DNS name"),
            ("security", json!("none"), "requires STARTTLS"),
            ("password", json!(null), "together"),
            ("user", json!("a\0b"), "control characters"),
            ("ca_certificate", json!("text"), "not a PEM"),
        ] {
            let error = parse(field, value).err().unwrap().to_string();
            assert!(error.contains(expected), "{field}: {error}");
        }
    }

    #[test]
    fn a_reply_that_repeats_the_password_is_redacted() {
        let mailer = parse("port", json!(25)).unwrap();
        let reply = format!("535 hunter two {}", STANDARD.encode("\0lqx\0hunter two"));
        assert_eq!(mailer.redacted(reply), "535 *** ***");
    }
}
