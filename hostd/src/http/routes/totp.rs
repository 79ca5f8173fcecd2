//! TOTP enrollment, and the second step of a local user's sign-in.

use std::net::{IpAddr, Ipv6Addr};

use api::ids::UserId;
use api::sign_in::{RecoveryCodes, TotpConfirm, TotpDisable, TotpEnroll};
use api::users::Secret;
use api::{ApiError, ErrorCode};
use hostd_state::Command;
use hostd_state::records::users::UserRecord;
use hostd_state::transitions::totp::{TotpChange, TotpProof, wrong_code};

use super::accounts::{confirm_password, signed_in, target};
use crate::auth::totp;
use crate::http::call::{Call, Reply};
use crate::http::error::internal;

pub(super) async fn totp_enroll(call: Call) -> Result<Reply, ApiError> {
    let TotpEnroll { password } = call.body()?;
    let account = confirm_password(&call, password).await?;
    let key = totp::new_key(&account.name);
    let key = key.map_err(|error| internal("could not generate a TOTP key", &error))?;
    let change = TotpChange::Enroll {
        key: key.secret.clone(),
    };
    let revision = commit(&call, &account, change).await?;
    Reply::json(&key, revision)
}

pub(super) async fn totp_confirm(call: Call) -> Result<Reply, ApiError> {
    let TotpConfirm { code } = call.body()?;
    let (user, _, own_token) = signed_in(&call)?;
    super::tokens::require_unrestricted(&call).await?;
    let account = call.now("user", |state| state.user(user.id).cloned())?;
    let pending = account.totp.as_ref().filter(|it| it.last_step.is_none());
    let key = pending.map(|pending| pending.key.clone()).ok_or_else(|| {
        ApiError::new(
            ErrorCode::WrongPhase,
            "no TOTP enrollment is in progress",
            "start the enrollment first",
        )
    })?;
    let step = throttled(&call, account.id, || {
        totp::step_of(&key, &code, call.context.now())
    })?;
    let step = step.ok_or_else(|| {
        ApiError::new(
            ErrorCode::Invalid,
            "the one-time code is incorrect",
            "enter the app's current code, and check the clocks of the device and the host",
        )
    })?;
    let codes = totp::new_recovery_codes();
    let codes = codes.map_err(|error| internal("could not generate recovery codes", &error))?;
    let change = TotpChange::Confirm {
        key,
        step,
        recovery_hashes: codes.iter().map(totp::recovery_hash).collect(),
        own_token,
    };
    let revision = commit(&call, &account, change).await?;
    Reply::json(&RecoveryCodes { codes }, revision)
}

pub(super) async fn totp_disable(call: Call) -> Result<Reply, ApiError> {
    let TotpDisable { password, code } = call.body()?;
    let account = confirm_password(&call, password).await?;
    let consumed = consume_code(&call, &account, Some(&code)).await;
    consumed.map_err(|error| match error.code {
        // The caller's session is still valid.
        ErrorCode::Unauthenticated => {
            ApiError::new(ErrorCode::Forbidden, error.message, error.hint)
        }
        _ => error,
    })?;
    let revision = Some(commit(&call, &account, TotpChange::Remove).await?);
    Ok(Reply::Empty { revision })
}

pub(super) async fn user_totp_reset(call: Call) -> Result<Reply, ApiError> {
    let (user, object) = target(&call)?;
    let change = TotpChange::Remove;
    let command = Command::UserTotp { user, change };
    call.commit(&object, command).await
}

/// Requires and uses up a code if the account has TOTP. The password must already be verified.
pub(super) async fn consume_code(
    call: &Call,
    account: &UserRecord,
    code: Option<&Secret>,
) -> Result<(), ApiError> {
    match verify_code(call, account, code) {
        Ok(None) => Ok(()),
        Ok(Some(proof)) => commit(call, account, TotpChange::Use(proof))
            .await
            .map(drop),
        Err(error) => {
            if code.is_some() && error.code == ErrorCode::Unauthenticated {
                call.note(account.name.as_str(), "unauthenticated").await?;
            }
            Err(error)
        }
    }
}

/// Verifies a code without using it up. Returns `None` if the account has no TOTP.
pub(super) fn verify_code(
    call: &Call,
    account: &UserRecord,
    code: Option<&Secret>,
) -> Result<Option<TotpProof>, ApiError> {
    let Some(record) = account.active_totp() else {
        return Ok(None);
    };
    let code = code.ok_or_else(code_required)?;
    let proof = throttled(call, account.id, || {
        totp::verify(record, code, call.context.now())
    })?;
    Ok(Some(proof.ok_or_else(wrong_code)?))
}

async fn commit(call: &Call, account: &UserRecord, change: TotpChange) -> Result<u64, ApiError> {
    let user = account.id;
    let command = Command::UserTotp { user, change };
    Ok(call.propose(account.name.as_str(), command).await?.0)
}

/// Counts wrong codes for each user, not for each address: a code has only six digits, and only
/// someone who knows the password gets here. The console has its own count, so that guesses over
/// the network cannot lock it.
fn throttled<T>(
    call: &Call,
    user: UserId,
    verify: impl FnOnce() -> Option<T>,
) -> Result<Option<T>, ApiError> {
    let throttle = &call.context.auth.totp_throttle;
    let pseudo_address = IpAddr::V6(Ipv6Addr::from(user.0.as_u128()));
    let key = format!("{user} {}", call.from.is_console());
    throttle.attempt(pseudo_address, &key)?;
    let verified = verify();
    if verified.is_some() {
        throttle.succeeded(pseudo_address, &key);
    }
    Ok(verified)
}

fn code_required() -> ApiError {
    ApiError::new(
        ErrorCode::TotpRequired,
        "this account requires a one-time code",
        "repeat the request with a TOTP code or recovery code in `code`",
    )
}
