//! Sign-in on a host's console.
//!
//! The password and the one-time code are checked against this host's copy of the state and no
//! session is created: an administrator needs the console most when the host has lost its network,
//! and with it the quorum.

use std::sync::PoisonError;
use std::time::Duration;

use api::sign_in::SignIn;
use api::units::Millis;
use api::users::Role;
use api::{ApiError, ErrorCode};
use hostd_state::records::refused::code_name;
use hostd_state::records::users::UserRecord;
use hostd_state::transitions::totp::{TotpChange, TotpProof, wrong_code};
use hostd_state::{Command, Meta};
use hostd_sys::tasks::spawn;
use tokio::time::timeout;

use super::setup::{password_proves, wrong_password};
use super::totp::verify_code;
use crate::auth::Caller;
use crate::cluster::ProposeError;
use crate::http::call::{Call, Reply};

/// How long a sign-in waits for its audit record or used code to be committed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn console_unlock(call: Call) -> Result<Reply, ApiError> {
    let request: SignIn = call.body()?;
    if call.caller != Caller::Console || request.provider.is_some() {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            "a console can only be unlocked on the host itself, by a local user",
            "use POST /sessions to sign in over the network",
        ));
    }
    let user = request.name.to_string();
    let result = authenticate(&call, request).await;
    let outcome = match result.as_ref().map_err(|error| error.code) {
        Ok(()) => "ok".to_owned(),
        Err(code @ (ErrorCode::Forbidden | ErrorCode::Unauthenticated)) => code_name(code),
        Err(_) => return result.map(|()| Reply::Empty { revision: None }),
    };
    let recorded = timeout(COMMIT_TIMEOUT, call.note(&user, &outcome)).await;
    if !matches!(recorded, Ok(Ok(()))) {
        // The log is visible on a locked console, and a rejected name may be a mistyped password.
        let user = result.is_ok().then_some(user.as_str());
        tracing::warn!(user, outcome, "could not audit a console sign-in");
    }
    result.map(|()| Reply::Empty { revision: None })
}

async fn authenticate(call: &Call, request: SignIn) -> Result<(), ApiError> {
    let account = password_proves(call, &request.name, request.password).await?;
    let account = account.ok_or_else(wrong_password)?;
    if account.role != Role::Admin {
        return Err(ApiError::new(
            ErrorCode::Forbidden,
            format!("`{}` is not an administrator", request.name),
            "sign in as an administrator",
        ));
    }
    match verify_code(call, &account, request.code.as_ref())? {
        Some(proof) => consume(call, &account, proof).await,
        None => Ok(()),
    }
}

/// Uses up a code. Without quorum, this host remembers the code and commits it later.
async fn consume(call: &Call, account: &UserRecord, proof: TotpProof) -> Result<(), ApiError> {
    let (user, context) = (account.id, call.context.clone());
    let cluster = context.cluster()?.clone();
    let entry = (user, proof.clone());
    {
        let pending = context.auth.uncommitted_codes.lock();
        let mut pending = pending.unwrap_or_else(PoisonError::into_inner);
        if pending.contains(&entry) {
            return Err(wrong_code().into());
        }
        pending.push(entry.clone());
    }
    let change = TotpChange::Use(proof);
    let command = Command::UserTotp { user, change };
    let commit = async move {
        let is_unused = loop {
            let meta = Meta::host(Millis::now());
            match cluster.propose(meta, command.clone()).await {
                Ok(_) => break true,
                Err(ProposeError::Refused(_)) => break false,
                Err(_) => {}
            }
            tokio::time::sleep(COMMIT_TIMEOUT).await;
        };
        let pending = context.auth.uncommitted_codes.lock();
        let mut pending = pending.unwrap_or_else(PoisonError::into_inner);
        pending.retain(|other| *other != entry);
        is_unused
    };
    let commit = spawn(call.shutdown.clone().run_until_cancelled_owned(commit));
    match timeout(COMMIT_TIMEOUT, commit).await {
        Ok(Ok(Some(false))) => Err(wrong_code().into()),
        _ => Ok(()),
    }
}
