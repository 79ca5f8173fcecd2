//! `lqx host add`, `lqx host join` and `lqx host token`.

use api::client::Client;
use api::ids::JoinTokenId;
use api::joining::{Invitation, JoinStart, JoinStatus, JoinTokenCreate};
use api::users::Secret;
use api::{ErrorCode, FaultCode};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::commands::session::{Server, pin};
use crate::failure::Failure;
use crate::output::{Details, Output, note, time};

/// The reasons for not joining that waiting does not remove.
const FINAL_CONDITIONS: [FaultCode; 4] = [
    FaultCode::Invalid,
    FaultCode::NotEmpty,
    FaultCode::Refused,
    FaultCode::WrongFingerprint,
];

/// A host that has been installed but has no users yet.
#[derive(Debug, Args)]
pub(crate) struct NewHost {
    /// Address of the new host
    #[arg(value_name = "ADDRESS")]
    pub(crate) machine: String,
    /// Certificate fingerprint shown on the new host's console [default: confirm at a prompt]
    #[arg(long, value_name = "SHA256")]
    machine_fingerprint: Option<String>,
    /// One-time setup token shown on the new host's console
    #[arg(
        long,
        value_name = "TOKEN",
        env = "LQX_SETUP_TOKEN",
        hide_env_values = true
    )]
    pub(crate) setup_token: String,
}

#[derive(Debug, Args)]
pub(crate) struct Add {
    #[command(flatten)]
    host: NewHost,
    /// Add the host as a witness, which votes but runs no VMs and needs no KVM
    #[arg(long)]
    witness: bool,
}

#[derive(Debug, Args)]
#[command(
    override_usage = "lqx host join [OPTIONS] --setup-token <TOKEN> --cluster <ADDRESS>
                     --fingerprint <SHA256> <ADDRESS>"
)]
pub(crate) struct Join {
    #[command(flatten)]
    host: NewHost,
    /// Address of any host in the cluster
    #[arg(long, value_name = "ADDRESS")]
    cluster: String,
    /// Fingerprint of the cluster, shown on its hosts' consoles
    #[arg(long, value_name = "SHA256")]
    fingerprint: String,
    /// Token from `lqx host token create`; without it the host waits for approval
    #[arg(long, env = "LQX_JOIN_TOKEN", hide_env_values = true)]
    token: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Token {
    /// List join tokens
    List,
    /// Show a join token, without its secret
    Show {
        /// Token ID
        token: JoinTokenId,
    },
    /// Create a join token and print the join command, which cannot be shown again
    Create {
        /// Number of hosts that can join with the token
        #[arg(long, default_value = "1", value_name = "N")]
        uses: u32,
        /// Hours until the token expires
        #[arg(long, default_value = "24")]
        hours: u32,
        /// Admit hosts as witnesses, which vote but run no VMs
        #[arg(long)]
        witness: bool,
    },
    /// Revoke a join token; hosts that used it remain members
    #[command(visible_alias = "revoke")]
    Delete {
        /// Token ID
        token: JoinTokenId,
    },
}

impl NewHost {
    pub(crate) async fn client(&self) -> Result<Client, Failure> {
        let server = Server {
            address: self.machine.clone(),
            fingerprint: self.machine_fingerprint.clone(),
            name: String::new(),
        };
        Ok(Client::https(&server.address, pin(&server).await?)?)
    }

    /// `client` is the result of [`Self::client`].
    async fn join(self, client: &Client, to: Invitation) -> Result<(JoinStatus, String), Failure> {
        let setup_token = Some(Secret(self.setup_token));
        let status = client.system_join(&JoinStart { to, setup_token }).await?;
        let machine = &self.machine;
        let text = match &status.condition {
            Some(it) if FINAL_CONDITIONS.contains(&it.code) => {
                let (cause, next) = (&it.cause, &it.next);
                return Err(Failure::Ended(format!(
                    "{machine} could not join: {cause}\n  hint: {next}"
                )));
            }
            Some(it) => format!("{machine} has not joined yet: {}; {}", it.cause, it.next),
            None => format!("{machine} is joining; follow its progress with `lqx host list`"),
        };
        Ok((status, text))
    }
}

pub(super) async fn add(client: &Client, add: Add, output: Output) -> Result<(), Failure> {
    let Add { host, witness } = add;
    // The fingerprint is confirmed before a token exists.
    let machine = host.client().await?;
    let request = JoinTokenCreate {
        witness,
        ..JoinTokenCreate::default()
    };
    let token = client.join_token_create(&request).await?;
    let to = Invitation {
        address: Some(token.address),
        fingerprint: token.fingerprint,
        token: Some(token.secret),
    };
    let joined = host.join(&machine, to).await;
    if joined.is_err()
        && let Err(error) = client.join_token_delete(token.id).await
        && error.code() != Some(ErrorCode::NotFound)
    {
        let id = token.id;
        note(&format!(
            "could not revoke the join token ({error}); run `lqx host token delete {id}`"
        ));
    }
    let (status, text) = joined?;
    output.object(&status, text)
}

pub(super) async fn run(join: Join, output: Output) -> Result<(), Failure> {
    let to = Invitation {
        address: Some(join.cluster),
        fingerprint: join.fingerprint,
        token: join.token.map(Secret),
    };
    let machine = join.host.client().await?;
    let (status, text) = join.host.join(&machine, to).await?;
    output.object(&status, text)
}

pub(super) async fn token(client: &Client, command: Token, output: Output) -> Result<(), Failure> {
    match command {
        Token::List => {
            let tokens = client.join_token_list().await?.items;
            output.list(
                &tokens,
                &["id", "uses left", "expires", "created by"],
                |token| {
                    vec![
                        token.id.to_string(),
                        token.uses_left.to_string(),
                        time(token.expires_at),
                        token.created_by.clone().unwrap_or_default(),
                    ]
                },
            )
        }
        Token::Show { token: id } => {
            let tokens = client.join_token_list().await?.items;
            let token = tokens.iter().find(|token| token.id == id);
            let token = token.ok_or_else(|| Failure::not_found("join token", id))?;
            let mut details = Details::default();
            details
                .add("ID", id)
                .add("Uses left", token.uses_left)
                .each("Admits", token.witness.then_some("witnesses"))
                .each("Created by", token.created_by.as_ref())
                .each("Parent", token.parent)
                .add("Created", time(token.created_at))
                .add("Expires", time(token.expires_at));
            output.object(token, details)
        }
        Token::Create {
            uses,
            hours,
            witness,
        } => {
            let created = client
                .join_token_create(&JoinTokenCreate {
                    uses,
                    hours,
                    witness,
                })
                .await?;
            if created.expiry_capped {
                crate::commands::token::note_capped(created.expires_at);
            }
            output.object(&created, created.command.0.clone())
        }
        Token::Delete { token } => {
            client.join_token_delete(token).await?;
            output.object(&json!({ "id": token }), format!("token {token} revoked"))
        }
    }
}
