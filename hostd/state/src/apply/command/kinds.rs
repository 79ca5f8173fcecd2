//! Classes of commands.

use crate::apply::Command;
use crate::transitions::projects::ProjectChange;

impl Command {
    /// Whether only the leader may propose the command, which it does by its own clock.
    pub(crate) fn is_the_leaders(&self) -> bool {
        matches!(
            self,
            Self::HostSilent { .. } | Self::HostHeard { .. } | Self::HostLost { .. }
        )
    }

    /// Whether the command changes only users, their access or the audit log. It then counts against
    /// no quota, and gives a host nothing to reconcile.
    pub fn concerns_only_accounts(&self) -> bool {
        match self {
            Self::Project { change } => matches!(
                change,
                ProjectChange::Create { .. } | ProjectChange::Update { .. }
            ),
            _ => matches!(
                self,
                Self::AuditNote
                    | Self::SyslogAuditSent { .. }
                    | Self::UserCreate { .. }
                    | Self::UserUpdate { .. }
                    | Self::UserPasswordSet { .. }
                    | Self::UserTotp { .. }
                    | Self::UserDelete { .. }
                    | Self::IdentityProvider { .. }
                    | Self::TokenCreate { .. }
                    | Self::Token { .. }
                    | Self::TokenRevoke { .. }
                    | Self::JoinTokenCreate { .. }
                    | Self::JoinTokenRevoke { .. }
                    | Self::Access { .. }
            ),
        }
    }
}
