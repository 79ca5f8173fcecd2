//! Authorization. Everything is denied unless the caller's rights allow it.

use api::access::{Action, ScopeKind};
use api::endpoints::{Info, Rule};
use api::units::Millis;
use api::users::Permission;
use api::{ApiError, ErrorCode};
use hostd_state::State;
use hostd_state::rules::access::{Resource, Rights};

use super::Caller;

/// The caller's current rights. A revoked or expired token has none.
pub fn rights(state: &State, caller: &Caller, now: Millis) -> Rights {
    match caller {
        Caller::Nobody => Rights::default(),
        Caller::Console => Rights::unlimited(),
        Caller::User { token, .. } => {
            let token = (state.token(*token)).filter(|token| now < token.expires_at);
            token.map_or_else(Rights::default, |token| Rights::of_token(state, token))
        }
    }
}

/// Checks that a caller with these rights may perform the action on the resource.
pub fn authorize(
    state: &State,
    caller: &Rights,
    action: Action,
    resource: Resource,
) -> Result<(), ApiError> {
    if caller.allows(state, action, resource) {
        return Ok(());
    }
    let scope = match resource {
        _ if action.narrowest_scope() == ScopeKind::Cluster => " on the cluster".to_owned(),
        Resource::Cluster => " on the cluster".to_owned(),
        Resource::Project(_) => " in this project".to_owned(),
        Resource::Object(kind, _) => format!(" on this {}", kind.noun()),
        Resource::Anywhere => String::new(),
    };
    let hint = match action.lowest_role() {
        Some(role) => format!("ask an administrator; the {role:?} role includes this action"),
        None => format!("an administrator can grant it: `lqx user grant USER {action}`"),
    };
    let message = format!("this operation requires the `{action}` action{scope}");
    Err(ApiError::new(ErrorCode::Forbidden, message, hint))
}

/// Checks that the caller is signed in, and holds the endpoint's action on the resource.
pub fn authorize_endpoint(
    state: &State,
    (caller, rights): (&Caller, &Rights),
    endpoint: &Info,
    resource: Resource,
) -> Result<(), ApiError> {
    match endpoint.rule() {
        Rule::Public => Ok(()),
        _ if *caller == Caller::Nobody => Err(ApiError::new(
            ErrorCode::Unauthenticated,
            "a valid token is required",
            "sign in with POST /api/v1/sessions, or send `Authorization: Bearer …`",
        )),
        Rule::Authenticated => Ok(()),
        Rule::Requires(action, _) => authorize(state, rights, action, resource),
    }
}

/// Whether the caller's cluster-wide role is high enough for the endpoint. Ignores grants, and
/// assumes the guest permissions.
pub fn may(caller: &Caller, endpoint: &Info) -> Result<(), ApiError> {
    use Permission::{GuestCredentials, GuestExec, GuestFiles};
    let of_role = |role| Rights::of_role(role, [GuestExec, GuestFiles, GuestCredentials]);
    let rights = caller.role().map(of_role).unwrap_or_default();
    let state = State::default();
    authorize_endpoint(&state, (caller, &rights), endpoint, Resource::Cluster)
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::endpoints::Access;
    use api::ids::{TokenId, UserId};
    use api::users::Role;

    fn user(role: Role) -> Caller {
        Caller::User {
            id: UserId::mint(),
            name: "ann".parse().unwrap(),
            role,
            token: TokenId::mint(),
        }
    }

    #[test]
    fn each_role_may_what_its_row_says_and_nothing_more() {
        for endpoint in api::endpoints::all() {
            let callers = [
                Caller::Nobody,
                user(Role::Viewer),
                user(Role::Operator),
                user(Role::Admin),
            ];
            let allowed = callers.map(|caller| may(&caller, endpoint).is_ok());
            let expected = match endpoint.access {
                Access::Public => [true; 4],
                Access::Role(Role::None | Role::Viewer) => [false, true, true, true],
                Access::Role(Role::Operator) => [false, false, true, true],
                Access::Role(Role::Admin) => [false, false, false, true],
            };
            assert_eq!(allowed, expected, "{}", endpoint.name);
            assert!(may(&Caller::Console, endpoint).is_ok(), "{}", endpoint.name);
        }
    }

    #[test]
    fn viewers_only_look() {
        let own = [
            "session_delete",
            "token_create",
            "token_update",
            "token_rotate",
            "token_delete",
            "password_change",
            "grant_create",
            "grant_delete",
            "totp_enroll",
            "totp_confirm",
            "totp_disable",
            // Its handler requires the action of the task's operation.
            "task_cancel",
            // It changes nothing, and authorizes each of its requests.
            "dry_run",
            // The state machine requires the schedule's action, or the rights of its owner.
            "schedule_create",
            "schedule_update",
            "schedule_run",
            "schedule_delete",
            // Its handler requires the actions that deleted the objects.
            "trash_restore",
        ];
        for endpoint in api::endpoints::all() {
            if endpoint.writes()
                && endpoint.access != Access::Public
                && !own.contains(&endpoint.name)
            {
                assert!(
                    may(&user(Role::Viewer), endpoint).is_err(),
                    "{}",
                    endpoint.name
                );
            }
        }
    }
}
