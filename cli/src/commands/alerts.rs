//! `lqx alerts`.

use std::path::PathBuf;

use api::client::Client;
use api::monitoring::{Webhook, WebhookSet};
use api::users::Secret;
use clap::Subcommand;
use serde_json::json;

use super::certificate::read_pem;
use crate::failure::Failure;
use crate::output::{Output, word};
use crate::terminal::WEBHOOK_SECRET;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List current alerts (default)
    List,
    /// Manage the webhook that is notified when alerts change
    #[command(subcommand)]
    Webhook(WebhookCommand),
    /// Manage the email that is sent when alerts change
    #[command(subcommand)]
    Email(super::email::Command),
}

#[derive(Debug, Subcommand)]
pub(super) enum WebhookCommand {
    /// Show the webhook's URL
    Show,
    /// Set the webhook; prompts for a signing secret of at least 16 characters
    Set {
        /// HTTP or HTTPS URL
        url: String,
        /// PEM certificates to trust instead of the public authorities
        #[arg(long, value_name = "FILE")]
        ca: Option<PathBuf>,
        /// Read the secret from standard input instead of $LQX_WEBHOOK_SECRET or a prompt
        #[arg(long)]
        secret_stdin: bool,
    },
    /// Send a test notification
    Test,
    /// Remove the webhook
    Delete,
}

pub(super) async fn run(
    client: &Client,
    command: Option<Command>,
    output: Output,
) -> Result<(), Failure> {
    if let Some(Command::Email(command)) = command {
        return super::email::run(client, command, output).await;
    }
    let Some(Command::Webhook(command)) = command else {
        let alerts = client.alert_list().await?.items;
        return output.list(&alerts, &["severity", "kind", "message"], |alert| {
            vec![
                word(&alert.severity),
                alert.kind.clone(),
                alert.message.clone(),
            ]
        });
    };
    let webhook = match command {
        WebhookCommand::Show => client.webhook_get().await?,
        WebhookCommand::Set {
            url,
            ca,
            secret_stdin,
        } => {
            let request = WebhookSet {
                url: Secret(url),
                ca_certificate: ca.as_deref().map(read_pem).transpose()?,
                secret: Secret(WEBHOOK_SECRET.read(secret_stdin)?),
            };
            client.webhook_set(&request).await?
        }
        WebhookCommand::Test => {
            client.webhook_test().await?;
            return output.object(&json!({"delivered": true}), "test notification delivered");
        }
        WebhookCommand::Delete => {
            client.webhook_delete().await?;
            Webhook { url: None }
        }
    };
    let url = webhook.url.as_ref().map_or("none", |url| &url.0);
    output.object(&webhook, format!("Webhook: {url}"))
}
