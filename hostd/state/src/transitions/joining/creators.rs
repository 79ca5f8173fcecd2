//! Ties join tokens and unfinished joins to the user who is responsible for them.

use api::access::Action;
use api::ids::{HostId, TokenId, UserId};
use api::users::TokenKind;

use super::{put_token, remove, remove_token};
use crate::records::hosts::{Creator, JoinTokenRecord};
use crate::records::{Feature, Refused, State};
use crate::rules::access::{Resource, Rights};
use crate::transitions::{Step, tokens};

impl JoinTokenRecord {
    /// Whether the token's creator, and its parent if it has one, could still create it.
    pub(super) fn is_backed(&self, state: &State) -> bool {
        let Some(user) = self.user() else {
            return true;
        };
        let rights = match self.parent {
            Some(parent) => state.token(parent).map(|it| Rights::of_token(state, it)),
            None => state.user(user).map(|it| Rights::of_user(state, it)),
        };
        rights.is_some_and(|it| it.allows(state, Action::ClusterAdmin, Resource::Cluster))
    }
}

/// Records the creator and the parent of a new token.
pub(super) fn adopt(step: &Step<'_>, token: &mut JoinTokenRecord) -> Result<(), Refused> {
    if !step.state.has(Feature::TokenParents) {
        return Ok(());
    }
    if let Some(parent) = tokens::acting(step)?.filter(|it| it.kind == TokenKind::Api) {
        token.parent = Some(parent.id);
        token.expires_at = token.expires_at.min(parent.expires_at);
    }
    token.creator = Some(match step.by {
        None => Creator::Console,
        Some(user) if step.state.user(user).is_some() => Creator::User(user),
        Some(user) => return Err(Refused::not_found("user", user)),
    });
    Ok(())
}

/// Records who has admitted a host, and forgets the hosts that have finished joining.
pub(super) fn admitted(step: &mut Step<'_>, host: HostId, by: Option<UserId>) {
    let state = &mut *step.state;
    if !state.has(Feature::TokenParents) {
        return;
    }
    let mut admitted_by = std::mem::take(&mut state.admitted_by);
    admitted_by.retain(|id, _| *id != host && is_joining(state, *id));
    admitted_by.extend(by.map(|user| (host, user)));
    state.admitted_by = admitted_by;
}

fn is_joining(state: &State, host: HostId) -> bool {
    state.host(host).is_some_and(|host| host.claim.is_some())
}

/// Revokes a user's join tokens, and removes the hosts that the user has admitted and that have not
/// finished joining: such a host could still fetch the CA key.
pub(crate) fn revoke_user(step: &mut Step<'_>, user: UserId) {
    revoke_where(step, |token| token.user() == Some(user));
    let admitted = step.state.admitted_by.iter().filter(|(_, by)| **by == user);
    for host in admitted.map(|(host, _)| *host).collect::<Vec<_>>() {
        step.state.admitted_by.remove(&host);
        if is_joining(step.state, host) {
            // A host that already owns VMs or volumes stays, and a refusal changes nothing.
            remove(step, host, false).ok();
        }
    }
}

/// Revokes the join tokens that were created with an API token.
pub(crate) fn revoke_children(step: &mut Step<'_>, parent: TokenId) {
    revoke_where(step, |token| token.parent == Some(parent));
}

fn revoke_where(step: &mut Step<'_>, matches: impl Fn(&JoinTokenRecord) -> bool) {
    let tokens = step.state.join_tokens().filter(|token| matches(token));
    for id in tokens.map(|token| token.id).collect::<Vec<_>>() {
        remove_token(step, id);
    }
}

/// Finds the creators of tokens from before level 4 in the audit log. Revokes a token whose creator
/// has been deleted, and leaves a token without a record as it is.
pub(crate) fn recover(step: &mut Step<'_>) {
    for mut token in step.state.join_tokens().cloned().collect::<Vec<_>>() {
        let state = &*step.state;
        let object = token.id.to_string();
        let record = state.audit().find(|record| {
            record.action == "join_token_create"
                && record.object == object
                && record.outcome == "ok"
        });
        let Some(record) = record else {
            continue;
        };
        // A user who was created later only has the same name.
        let user = state
            .users()
            .find(|user| user.name.as_str() == record.who && user.created_at <= token.created_at);
        token.creator = match user {
            Some(user) => Some(Creator::User(user.id)),
            None => (record.who == "console").then_some(Creator::Console),
        };
        match token.creator {
            Some(_) => put_token(step, token),
            None => remove_token(step, token.id),
        }
    }
}
