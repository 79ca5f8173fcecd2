//! `lqx token`.

use api::client::Client;
use api::ids::TokenId;
use api::names::{Name, Ref};
use api::units::Millis;
use api::users::{Token, TokenCreate, TokenCreated, TokenUpdate};
use clap::{ArgAction, Subcommand};
use serde_json::json;

use super::user::Role;
use crate::config::Profile;
use crate::failure::Failure;
use crate::output::{Details, Output, note, time, word, yes_no};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List API tokens and sessions
    List,
    /// Show a token, without its secret
    Show {
        /// Token name or ID
        token: Ref,
    },
    /// Create an API token and print its secret, which cannot be shown again
    Create {
        /// Name that describes the token's purpose
        name: Name,
        /// Role of the token; cannot exceed your own; with `none`, it has only what `lqx grant` gives it
        #[arg(long, default_value = "none")]
        role: Role,
        /// Days until the token expires; at most as long as the API token in use
        #[arg(long, default_value = "90")]
        days: u32,
        /// Allow the token to extend its own life with `lqx token rotate`
        #[arg(long)]
        renewable: bool,
    },
    /// Allow or forbid an API token to renew itself
    Set {
        /// Token name or ID
        token: Ref,
        /// Whether the token can extend its own life with `lqx token rotate`
        #[arg(long, required = true, action = ArgAction::Set, value_name = "BOOL")]
        renewable: bool,
    },
    /// Replace an API token's secret, restart its lifetime and print the new secret
    ///
    /// A token that rotates itself must be renewable, and its old secret works until the new secret
    /// is first used. The saved login gets the new secret. When you rotate another token, its old
    /// secret ends at once.
    Rotate {
        /// Token name or ID [default: the token in use]
        token: Option<Ref>,
    },
    /// Revoke a token and the tokens that were created with it
    #[command(visible_alias = "revoke")]
    Delete {
        /// Token name or ID
        token: Ref,
    },
}

pub(super) async fn run(
    profile: Profile<'_>,
    command: Command,
    output: Output,
) -> Result<(), Failure> {
    let client = &profile.client()?;
    match command {
        Command::List => {
            let tokens = client.token_list().await?.items;
            output.list(
                &tokens,
                &[
                    "id",
                    "name",
                    "kind",
                    "role",
                    "expires",
                    "owner",
                    "parent",
                    "renewable",
                ],
                |token| {
                    vec![
                        token.id.to_string(),
                        token.name.to_string(),
                        word(&token.kind),
                        word(&token.role),
                        time(token.expires_at),
                        token.created_by.clone().unwrap_or_default(),
                        parent_name(&tokens, token).unwrap_or_default(),
                        yes_no(token.renewable).to_owned(),
                    ]
                },
            )
        }
        Command::Show { token } => {
            let token = find(client, &token).await?;
            let mut details = Details::of(&token.name, token.id);
            details
                .add("Kind", word(&token.kind))
                .add("Role", word(&token.role))
                .add("Owner", token.created_by.as_deref().unwrap_or_default())
                .each("Parent", token.parent)
                .add("Renewable", yes_no(token.renewable))
                .add("Created", time(token.created_at))
                .each("Rotated", token.rotated_at.map(time))
                .add("Expires", time(token.expires_at));
            output.object(&token, details)
        }
        Command::Create {
            name,
            role,
            days,
            renewable,
        } => {
            let role = role.into();
            if role == api::users::Role::None {
                note(
                    "the token has no access yet; use `lqx grant create`, or create it with --role",
                );
            }
            let created = client
                .token_create(&TokenCreate { name, role, days })
                .await?;
            if renewable
                && let Err(error) = client
                    .token_update(
                        created.id,
                        &TokenUpdate {
                            renewable,
                            revision: None,
                        },
                    )
                    .await
            {
                if client.token_delete(created.id).await.is_err() {
                    note(&format!("token {} is unused; revoke it", created.id));
                }
                return Err(error.into());
            }
            print_secret(&created, output)
        }
        Command::Set { token, renewable } => {
            let id = id_of(client, &token).await?;
            let updated = client
                .token_update(
                    id,
                    &TokenUpdate {
                        renewable,
                        revision: None,
                    },
                )
                .await?;
            let can = if renewable { "can" } else { "cannot" };
            output.object(&updated, format!("token {token} {can} renew itself"))
        }
        Command::Rotate { token } => {
            let tokens = client.token_list().await?.items;
            let own = tokens.iter().find(|it| it.current).map(|it| it.id);
            let id = match token {
                Some(token) => id_of(client, &token).await?,
                None => own.ok_or_else(|| Failure::Ended("name the token to rotate".to_owned()))?,
            };
            let rotated = client.token_rotate(id).await?;
            if own == Some(id) {
                profile.replace_token(&rotated.secret)?;
                note("the old secret stays valid until the new secret is first used");
            }
            print_secret(&rotated, output)
        }
        Command::Delete { token } => {
            let id = id_of(client, &token).await?;
            client.token_delete(id).await?;
            output.object(&json!({ "id": id }), format!("token {token} revoked"))
        }
    }
}

fn parent_name(tokens: &[Token], token: &Token) -> Option<String> {
    let parent = tokens.iter().find(|it| Some(it.id) == token.parent)?;
    Some(parent.name.to_string())
}

fn print_secret(token: &TokenCreated, output: Output) -> Result<(), Failure> {
    if token.expiry_capped {
        note_capped(token.expires_at);
    }
    output.object(token, token.secret.0.clone())
}

/// Reports on standard error that a token expires earlier than requested.
pub(super) fn note_capped(expires_at: Millis) {
    note(&format!(
        "the token expires early, at {}: it cannot outlast its parent token or its identity provider's limit",
        time(expires_at)
    ));
}

async fn id_of(client: &Client, token: &Ref) -> Result<TokenId, Failure> {
    Ok(match token {
        Ref::Id(id) => TokenId(*id),
        Ref::Name(_) => find(client, token).await?.id,
    })
}

pub(super) async fn find(client: &Client, wanted: &Ref) -> Result<Token, Failure> {
    let mut tokens = client.token_list().await?.items;
    tokens.retain(|token| match wanted {
        Ref::Id(id) => token.id.0 == *id,
        Ref::Name(name) => token.name == *name,
    });
    if tokens.len() > 1 {
        return Err(Failure::Usage(format!(
            "several tokens are named `{wanted}`; use an ID from `lqx token list`"
        )));
    }
    tokens
        .pop()
        .ok_or_else(|| Failure::not_found("token", wanted))
}
