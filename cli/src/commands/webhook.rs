//! `lqx alerts webhook`.

use std::path::PathBuf;

use api::client::Client;
use api::monitoring::{Webhook, WebhookSet};
use api::users::Secret;
use api::webhooks::{WebhookFormat, WebhookSpec};
use clap::Subcommand;
use serde_json::json;

use super::certificate::read_pem;
use crate::args::choices;
use crate::failure::Failure;
use crate::output::{Output, word};
use crate::terminal::WEBHOOK_SECRET;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List all webhooks
    List,
    /// Show the URL of the webhook named `default`
    Show,
    /// Create or replace a webhook; the json format prompts for a signing secret of at least 16
    /// characters
    #[command(after_help = "\
Examples:
  lqx alerts webhook set https://ops.example.com/lqx
  lqx alerts webhook set https://hooks.slack.com/services/T0/B0/XXXX --name ops --format slack")]
    Set {
        /// HTTP or HTTPS URL
        url: String,
        /// Name of the webhook [default: `default` for json, otherwise the format]
        #[arg(long)]
        name: Option<String>,
        /// Format of the requests
        #[arg(long, default_value = "json")]
        format: BodyFormat,
        /// PEM certificates to trust instead of the public authorities
        #[arg(long, value_name = "FILE")]
        ca: Option<PathBuf>,
        /// Read the secret from standard input instead of $LQX_WEBHOOK_SECRET or a prompt
        #[arg(long)]
        secret_stdin: bool,
    },
    /// Send a test notification
    Test {
        /// Name of the webhook [default: default]
        name: Option<String>,
    },
    /// Remove a webhook
    Delete {
        /// Name of the webhook [default: default]
        name: Option<String>,
    },
}

choices!(BodyFormat => WebhookFormat { Json, Slack, Teams, });

/// Without a name, the commands use the routes of the default webhook.
pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    let webhook = match command {
        Command::List => {
            let webhooks = client.alert_webhook_list().await?.items;
            return output.list(&webhooks, &["name", "format", "server"], |it| {
                vec![it.name.to_string(), word(&it.format), it.origin.clone()]
            });
        }
        Command::Show => client.webhook_get().await?,
        Command::Set {
            url,
            name,
            format,
            ca,
            secret_stdin,
        } => {
            let (url, is_json) = (Secret(url), format == BodyFormat::Json);
            let ca_certificate = ca.as_deref().map(read_pem).transpose()?;
            let secret = (is_json || secret_stdin).then(|| WEBHOOK_SECRET.read(secret_stdin));
            match secret.transpose()?.map(Secret) {
                Some(secret) if is_json && name.is_none() => {
                    client
                        .webhook_set(&WebhookSet {
                            url,
                            secret,
                            ca_certificate,
                        })
                        .await?
                }
                secret => {
                    let mut spec = WebhookSpec::new(url, format.into());
                    (spec.secret, spec.ca_certificate) = (secret, ca_certificate);
                    let name = name.unwrap_or_else(|| word(&spec.format));
                    let webhook = client.alert_webhook_set(&name, &spec).await?;
                    let text = format!("webhook {name} set; try `lqx alerts webhook test {name}`");
                    return output.object(&webhook, text);
                }
            }
        }
        Command::Test { name } => {
            match name {
                Some(name) => client.alert_webhook_test(name).await?,
                None => client.webhook_test().await?,
            }
            let text = "test notification accepted; check that it has arrived";
            return output.object(&json!({"delivered": true}), text);
        }
        Command::Delete { name: Some(name) } => {
            client.alert_webhook_delete(&name).await?;
            return output.object(&json!({"webhook": name}), format!("webhook {name} deleted"));
        }
        Command::Delete { name: None } => {
            client.webhook_delete().await?;
            Webhook { url: None }
        }
    };
    let url = webhook.url.as_ref().map_or("none", |url| &url.0);
    output.object(&webhook, format!("Webhook: {url}"))
}
