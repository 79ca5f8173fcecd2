//! Reading a user account, and changing its role or password.

use api::ids::{TokenId, UserId};
use api::users::{PasswordChange, PasswordReset, Role, Secret, User, UserUpdate};
use api::{ApiError, ErrorCode};
use hostd_state::Command;
use hostd_state::records::users::UserRecord;

use super::setup::{password_proves, user};
use crate::auth::Caller;
use crate::http::call::{Call, Reply};

/// The user named in the path, and the reference for the audit log.
pub(super) fn target(call: &Call) -> Result<(UserId, String), ApiError> {
    let (id, object) = call.target("user", |state, user| Some(state.user_ref(user)?.id.0))?;
    Ok((UserId(id), object))
}

/// The caller's account, effective role and token.
pub(super) fn signed_in(call: &Call) -> Result<(User, Role, TokenId), ApiError> {
    let Caller::User {
        id, role, token, ..
    } = &call.caller
    else {
        return Err(ApiError::new(
            ErrorCode::NotFound,
            "the local console has no user account",
            "sign in, or specify a user",
        ));
    };
    Ok((user(call, *id)?, *role, *token))
}

/// Verifies the caller's password again, before a change to their credentials.
pub(super) async fn confirm_password(
    call: &Call,
    password: Secret,
) -> Result<UserRecord, ApiError> {
    let (caller, _, _) = signed_in(call)?;
    super::tokens::require_unrestricted(call).await?;
    let account = call.now("user", |state| state.user(caller.id).cloned())?;
    account.require_local()?;
    // Shares the sign-in throttle, so that a stolen token does not allow unlimited guesses.
    let proved = password_proves(call, &account.name, password).await?;
    if let Some(account) = proved.filter(|proved| proved.id == account.id) {
        return Ok(account);
    }
    call.note(account.name.as_str(), "forbidden").await?;
    Err(ApiError::new(
        ErrorCode::Forbidden,
        "the current password is incorrect",
        "try again, or ask an administrator to reset the password",
    ))
}

pub(super) async fn user_get(call: Call) -> Result<Reply, ApiError> {
    call.show("user", |state, user| {
        Some(state.user_view(state.user_ref(user)?))
    })
}

pub(super) async fn user_current(call: Call) -> Result<Reply, ApiError> {
    let revision = call.context.cluster()?.revision();
    let (account, ..) = signed_in(&call)?;
    let role = call.admission.rights.cluster_role();
    Reply::json(&User { role, ..account }, revision)
}

pub(super) async fn user_update(call: Call) -> Result<Reply, ApiError> {
    let update: UserUpdate = call.body()?;
    let (id, mut object) = target(&call)?;
    for (sign, permissions) in [('+', &update.grant), ('-', &update.revoke)] {
        object.extend(permissions.iter().map(|it| format!(" {sign}{it}")));
    }
    let command = Command::UserUpdate { user: id, update };
    let (revision, _) = call.propose(&object, command).await?;
    Reply::json(&user(&call, id)?, revision)
}

pub(super) async fn password_change(call: Call) -> Result<Reply, ApiError> {
    let request: PasswordChange = call.body()?;
    let (_, _, token) = signed_in(&call)?;
    let account = confirm_password(&call, request.current_password).await?;
    let passwords = &call.context.auth.passwords;
    let command = Command::UserPasswordSet {
        user: account.id,
        password_hash: passwords.hash(request.new_password).await?,
        own_token: Some(token),
    };
    let (revision, _) = call.propose(account.name.as_str(), command).await?;
    Ok(Reply::Empty {
        revision: Some(revision),
    })
}

pub(super) async fn user_password_reset(call: Call) -> Result<Reply, ApiError> {
    let request: PasswordReset = call.body()?;
    let (user, object) = target(&call)?;
    let command = Command::UserPasswordSet {
        user,
        password_hash: call.context.auth.passwords.hash(request.password).await?,
        own_token: None,
    };
    let (revision, _) = call.propose(&object, command).await?;
    Ok(Reply::Empty {
        revision: Some(revision),
    })
}
