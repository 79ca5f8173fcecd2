//! `lqx alerts email`.

use std::path::PathBuf;

use api::client::Client;
use api::email::{Email, EmailSettings, SmtpSecurity};
use api::users::Secret;
use clap::{Args, Subcommand};
use serde_json::json;

use super::certificate::read_pem;
use crate::args::choices;
use crate::failure::Failure;
use crate::output::{Details, Output, word};
use crate::terminal::SMTP_PASSWORD;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the mail server and the recipients
    Show,
    /// Send alerts by email, replacing all previous settings
    #[command(after_help = "\
Examples:
  lqx alerts email set smtp.example.com --user lqx --from lqx@example.com --to ops@example.com
  lqx alerts email set 192.0.2.25 --security none --from lqx@example.com --to ops@example.com")]
    Set(Box<Set>),
    /// Send a test message
    Test,
    /// Stop sending alerts by email
    Delete,
}

#[derive(Debug, Args)]
pub(super) struct Set {
    /// DNS name or IP address of the SMTP server
    server: String,
    /// Port [default: 587 for starttls, 465 for tls, 25 for none]
    #[arg(long)]
    port: Option<u16>,
    /// Encryption; none allows no authentication
    #[arg(long, default_value = "starttls")]
    security: Security,
    /// PEM certificates to trust instead of the public authorities
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// User name; prompts for the password
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Read the password from standard input instead of $LQX_SMTP_PASSWORD or a prompt
    #[arg(long, requires = "user")]
    password_stdin: bool,
    /// Sender
    #[arg(long, value_name = "ADDRESS")]
    from: String,
    /// Recipient (repeatable)
    #[arg(long, value_name = "ADDRESS", required = true)]
    to: Vec<String>,
}

choices!(Security => SmtpSecurity { Starttls, Tls, None, });

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    let email = match command {
        Command::Show => client.email_get().await?,
        Command::Set(set) => client.email_set(&settings(*set)?).await?,
        Command::Test => {
            client.email_test().await?;
            let text = "the mail server accepted the test message";
            return output.object(&json!({"delivered": true}), text);
        }
        Command::Delete => {
            client.email_delete().await?;
            Email { settings: None }
        }
    };
    let mut details = Details::default();
    match &email.settings {
        None => details.add("Server", "none"),
        Some(settings) => details
            .add("Server", &settings.server)
            .add("Port", settings.effective_port())
            .add("Encryption", word(&settings.security))
            .each("User", &settings.user)
            .add("From", &settings.from)
            .joined("To", &settings.to),
    };
    output.object(&email, details)
}

fn settings(set: Set) -> Result<EmailSettings, Failure> {
    let password = (set.user.as_ref()).map(|_| SMTP_PASSWORD.read(set.password_stdin));
    Ok(EmailSettings {
        server: set.server,
        port: set.port,
        security: set.security.into(),
        ca_certificate: set.ca.as_deref().map(read_pem).transpose()?,
        user: set.user,
        password: password.transpose()?.map(Secret),
        from: set.from,
        to: set.to,
    })
}
