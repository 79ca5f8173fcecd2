//! `lqx user` and `lqx whoami`.

use api::client::Client;
use api::names::{Name, Ref};
use api::users::{self, PasswordChange, PasswordReset, Secret, UserCreate, UserUpdate};
use clap::Subcommand;
use serde_json::json;

use crate::args::choices;
use crate::failure::Failure;
use crate::output::{Details, Output, joined, time, word, yes_no};
use crate::terminal::{CURRENT_PASSWORD, NEW_PASSWORD};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List users
    List,
    /// Show a user
    Show {
        /// User name or ID
        user: Ref,
    },
    /// Create a user
    Create {
        /// Name of the new user
        name: Name,
        /// Role in the whole cluster; with `none`, the user has only what `lqx grant` gives
        #[arg(long, default_value = "none")]
        role: Role,
        /// Read the password from standard input instead of LQX_NEW_PASSWORD or a prompt
        #[arg(long)]
        password_stdin: bool,
    },
    /// Change a user's name or role
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    Set {
        /// User name or ID
        user: Ref,
        /// New name; the user's sessions, tokens and grants stay valid
        #[arg(long, group = "change")]
        name: Option<Name>,
        /// New role
        #[arg(long, group = "change")]
        role: Option<Role>,
    },
    /// Grant permissions that no built-in role includes
    ///
    /// Each of these permissions gives full control of every guest that runs an agent. They apply
    /// to the user's sessions and tokens that have the operator or admin role.
    Grant(Permissions),
    /// Revoke permissions
    Revoke(Permissions),
    /// Change your password, or reset a user's password
    ///
    /// Changing your password requires the current password and ends your other sessions. A reset
    /// requires the admin role and revokes all of the user's sessions and API tokens.
    #[command(alias = "passwd")]
    Password {
        /// User whose password to reset [default: change your own]
        user: Option<Ref>,
        /// Read the current password (not for a reset) and the new password from standard input,
        /// one per line, instead of LQX_PASSWORD and LQX_NEW_PASSWORD or prompts
        #[arg(long)]
        password_stdin: bool,
    },
    /// Delete a user
    Delete {
        /// User name or ID
        user: Ref,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct Permissions {
    /// User name or ID
    user: Ref,
    /// One or more permissions
    #[arg(required = true, value_name = "PERMISSION")]
    permissions: Vec<Permission>,
}

choices!(#[allow(clippy::enum_variant_names)] Permission => users::Permission {
    /// Run programs in guests
    #[value(name = "guest_exec", alias = "guest-exec")]
    GuestExec,
    /// Copy files to and from guests
    #[value(name = "guest_files", alias = "guest-files")]
    GuestFiles,
    /// Set passwords and SSH keys in guests
    #[value(name = "guest_credentials", alias = "guest-credentials")]
    GuestCredentials,
});

choices!(Role => users::Role {
    /// No access except through `lqx grant`
    None,
    /// Read-only access
    Viewer,
    /// Manage VMs, volumes and images
    Operator,
    /// Full access
    Admin,
});

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List => {
            let users = client.user_list().await?.items;
            output.list(&users, &["name", "role", "created"], |user| {
                vec![
                    user.name.to_string(),
                    word(&user.role),
                    time(user.created_at),
                ]
            })
        }
        Command::Show { user } => {
            let user = client.user_get(&user).await?;
            let mut details = Details::of(&user.name, user.id);
            details
                .add("Role", word(&user.role))
                .joined("Permissions", &user.permissions)
                .add("Created", time(user.created_at));
            match &user.external {
                None => details.add("TOTP", yes_no(user.totp)),
                Some(external) => details
                    .add("Provider", &external.provider)
                    .add("Subject", &external.subject)
                    .each("Provider groups", &external.groups)
                    .add("Last sign-in", time(external.signed_in_at)),
            };
            output.object(&user, details)
        }
        Command::Create {
            name,
            role,
            password_stdin,
        } => {
            let password = Secret(NEW_PASSWORD.read_new(password_stdin)?);
            let request = UserCreate {
                name,
                password,
                role: role.into(),
            };
            let user = client.user_create(&request).await?;
            output.object(
                &user,
                format!("user {} created with role {}", user.name, word(&user.role)),
            )
        }
        Command::Set { user, name, role } => {
            let update = UserUpdate {
                name,
                role: role.map(Into::into),
                ..UserUpdate::default()
            };
            let changed = client.user_update(&user, &update).await?;
            let text = match update.role {
                Some(role) => format!("user {} now has role {}", changed.name, word(&role)),
                None => format!("user {user} renamed to {}", changed.name),
            };
            output.object(&changed, text)
        }
        Command::Grant(Permissions { user, permissions }) => {
            let update = UserUpdate {
                grant: permissions.into_iter().map(Into::into).collect(),
                ..UserUpdate::default()
            };
            print_permissions(&client.user_update(&user, &update).await?, output)
        }
        Command::Revoke(Permissions { user, permissions }) => {
            let update = UserUpdate {
                revoke: permissions.into_iter().map(Into::into).collect(),
                ..UserUpdate::default()
            };
            print_permissions(&client.user_update(&user, &update).await?, output)
        }
        Command::Password {
            user: None,
            password_stdin,
        } => {
            let change = PasswordChange {
                current_password: Secret(CURRENT_PASSWORD.read(password_stdin)?),
                new_password: Secret(NEW_PASSWORD.read_new(password_stdin)?),
            };
            client.password_change(&change).await?;
            output.object(
                &json!({}),
                "password changed; your other sessions have ended",
            )
        }
        Command::Password {
            user: Some(user),
            password_stdin,
        } => {
            let password = Secret(NEW_PASSWORD.read_new(password_stdin)?);
            client
                .user_password_reset(&user, &PasswordReset { password })
                .await?;
            let text = format!("password of {user} reset; their sessions and tokens are revoked");
            output.object(&json!({ "user": user }), text)
        }
        Command::Delete { user } => {
            client.user_delete(&user).await?;
            output.object(&json!({ "user": user }), format!("user {user} deleted"))
        }
    }
}

fn print_permissions(user: &users::User, output: Output) -> Result<(), Failure> {
    let permissions = match user.permissions.is_empty() {
        true => "none".to_owned(),
        false => joined(&user.permissions),
    };
    output.object(user, format!("permissions of {}: {permissions}", user.name))
}

pub(super) async fn whoami(client: &Client, output: Output) -> Result<(), Failure> {
    let user = client.user_current().await?;
    output.object(&user, format!("{} ({})", user.name, word(&user.role)))
}
