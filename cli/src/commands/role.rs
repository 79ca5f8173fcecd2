//! `lqx role`.

use api::access::{Action, RoleSpec};
use api::client::Client;
use api::names::{Name, Ref};
use clap::Subcommand;
use serde_json::json;

use crate::failure::Failure;
use crate::output::{Details, Output, joined, word, yes_no};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List built-in and custom roles
    List,
    /// List the actions that roles consist of
    Actions,
    /// Show a role
    Show {
        /// Role name or ID
        role: Ref,
    },
    /// Create a custom role
    #[command(after_help = "Example:
  lqx role create helpdesk vm_power vm_console")]
    Create {
        /// Name of the new role
        name: Name,
        /// Actions from `lqx role actions`; `view` is always included
        #[arg(value_name = "ACTION", value_parser = action)]
        actions: Vec<Action>,
    },
    /// Change a custom role
    Set {
        /// Role name or ID
        role: Ref,
        /// New name
        #[arg(long)]
        name: Option<Name>,
        /// Action to add; repeatable
        #[arg(long, value_name = "ACTION", value_parser = action)]
        add: Vec<Action>,
        /// Action to remove; repeatable
        #[arg(long, value_name = "ACTION", value_parser = action)]
        remove: Vec<Action>,
    },
    /// Delete a custom role that no grant uses
    Delete {
        /// Role name or ID
        role: Ref,
    },
}

fn action(text: &str) -> Result<Action, String> {
    let name = text.replace('-', "_");
    let found = Action::ALL.iter().find(|action| action.name() == name);
    (found.copied()).ok_or_else(|| format!("expected one of {}", joined(Action::ALL)))
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List => {
            let roles = client.role_list().await?.items;
            output.list(&roles, &["name", "built-in", "actions"], |role| {
                vec![
                    role.name.to_string(),
                    yes_no(role.built_in).to_owned(),
                    joined(&role.actions),
                ]
            })
        }
        Command::Actions => {
            let actions = client.action_list().await?.items;
            output.list(&actions, &["action", "scope", "description"], |it| {
                let scope = word(&it.narrowest_scope);
                vec![it.action.to_string(), scope, it.description.clone()]
            })
        }
        Command::Show { role } => {
            let role = client.role_get(&role).await?;
            let mut details = Details::of(&role.name, role.id);
            details
                .add("Built-in", yes_no(role.built_in))
                .joined("Actions", &role.actions);
            output.object(&role, details)
        }
        Command::Create { name, actions } => {
            let actions = actions.into_iter().collect();
            let role = client
                .role_create(&RoleSpec {
                    name,
                    actions,
                    revision: None,
                })
                .await?;
            output.object(&role, format!("role {} created", role.name))
        }
        Command::Set {
            role,
            name,
            add,
            remove,
        } => {
            let old = client.role_get(&role).await?;
            let actions = old.actions.into_iter().chain(add);
            let spec = RoleSpec {
                name: name.unwrap_or(old.name),
                actions: actions.filter(|it| !remove.contains(it)).collect(),
                revision: None,
            };
            let role = client.role_update(old.id, &spec).await?;
            output.object(&role, format!("role {} updated", role.name))
        }
        Command::Delete { role } => {
            client.role_delete(&role).await?;
            output.object(&json!({ "role": role }), format!("role {role} deleted"))
        }
    }
}
