//! Against the loss of most hosts, or all: a backup, its restoration, and one host that goes on alone.

use std::time::Duration;

use api::recovery::{BackupCreate, Founded, Recovery, RestoreHead};
use api::users::{AuditRecord, Role, Secret, SessionCreate};
use api::{ApiError, ErrorCode};
use axum::body::{Body, BodyDataStream};
use futures_util::StreamExt;
use hostd_state::{Command, State};
use hostd_sys::tasks::spawn_blocking;
use tokio::time::timeout;

use super::joining::prove_owner;
use super::setup::{password_proves, wrong_password};
use super::totp::verify_code;
use crate::auth::audit;
use crate::http::call::{Call, Reply};
use crate::http::crash::octets;
use crate::http::error::{bad_request, internal};
use crate::protection::configuration_backup::Backup;

/// Largest backup that is taken: a state of 10 000 VMs has some 30 MB.
const BACKUP_LEN_MAX: usize = 256 << 20;
/// Longest line in front of it.
const HEAD_LEN_MAX: usize = 8 << 10;
/// One that stands still for so long is given up.
const CHUNK_WITHIN: Duration = Duration::from_secs(60);

pub(super) async fn backup_create(call: Call) -> Result<Reply, ApiError> {
    let BackupCreate { passphrase } = call.body()?;
    let tls = &call.services()?.tls;
    // Agreed on before anything leaves, so the backup has this, too, and all that was acknowledged before.
    call.note("cluster", "ok").await?;
    let cluster = call.context.cluster()?;
    cluster.linearizable().await?;
    let backup = Backup {
        authority: tls.authority_pem(),
        state: cluster.read(State::clone),
    };
    let sealed = backup
        .seal(&call.context.auth.passwords, passphrase)
        .await?;
    Ok(octets(Body::from(sealed)))
}

pub(super) async fn system_restore(mut call: Call) -> Result<Reply, ApiError> {
    let backup = receive_backup(&mut call).await?;
    let record = record(&call, "cluster");
    let lost = call.services()?.joining.restore(backup, record).await?;
    Reply::json(&Founded { lost }, None)
}

pub(super) async fn system_restore_check(mut call: Call) -> Result<Reply, ApiError> {
    let backup = receive_backup(&mut call).await?;
    let check = spawn_blocking(move || backup.check()).await;
    let check = check.map_err(|error| internal("could not check the backup", &error))??;
    call.note("cluster", "ok").await?;
    Reply::json(&check, None)
}

pub(super) async fn restore_get(call: Call) -> Result<Reply, ApiError> {
    let (report, revision) = call.look(State::restore_report)?;
    Reply::json(&report, revision)
}

pub(super) async fn restore_confirm(call: Call) -> Result<Reply, ApiError> {
    call.propose("cluster", Command::RestoreConfirm).await?;
    restore_get(call).await
}

/// Authenticates the caller, and decrypts the backup in the request body.
async fn receive_backup(call: &mut Call) -> Result<Backup, ApiError> {
    let body = call.stream.get_mut().ok().and_then(Option::take);
    let body = body.ok_or_else(|| internal("the backup has no body", &"no stream"))?;
    let mut coming = body.into_data_stream();
    let mut file = Vec::new();
    // Nobody fills our memory before it is known who it is.
    let end = loop {
        if let Some(end) = file.iter().position(|byte| *byte == b'\n') {
            break end;
        }
        if file.len() > HEAD_LEN_MAX || !more(&mut coming, &mut file).await? {
            return Err(bad_request(
                "the request body must begin with a line of JSON that contains the passphrase",
            ));
        }
    };
    let backup = file.split_off(end + 1);
    // serde_json's sentences never have the values of strings that were expected.
    let head: RestoreHead = serde_json::from_slice(&file)
        .map_err(|e| bad_request(format!("invalid first line in the request body: {e}")))?;
    let mut file = backup;
    prove_owner(call, "cluster", head.setup_token.as_ref()).await?;
    while more(&mut coming, &mut file).await? {
        if file.len() > BACKUP_LEN_MAX {
            return Err(ApiError::new(
                ErrorCode::TooLarge,
                format!("a backup must not exceed {BACKUP_LEN_MAX} bytes"),
                "choose a file created by `lqx cluster backup`",
            ));
        }
    }
    let passwords = &call.context.auth.passwords;
    Backup::open(passwords, head.passphrase, &file).await
}

/// Takes what comes next; false at the end.
async fn more(coming: &mut BodyDataStream, taken: &mut Vec<u8>) -> Result<bool, ApiError> {
    match timeout(CHUNK_WITHIN, coming.next()).await {
        Ok(Some(Ok(chunk))) => {
            taken.extend_from_slice(&chunk);
            Ok(true)
        }
        Ok(None) => Ok(false),
        Ok(Some(Err(_))) | Err(_) => Err(bad_request("the request body is incomplete")),
    }
}

/// For the trail of the cluster that begins now.
fn record(call: &Call, object: &str) -> AuditRecord {
    let (caller, endpoint) = (&call.caller, call.endpoint);
    audit::record(caller, call.from, endpoint, object, call.request, "ok")
}

pub(super) async fn system_recover(call: Call) -> Result<Reply, ApiError> {
    let Recovery {
        give_up,
        admin,
        code,
    } = call.body()?;
    let names: Vec<&str> = give_up.iter().map(|name| name.as_str()).collect();
    let record = record(&call, &names.join(" "));
    let mut record = (call.context).read(|state| audit::with_token(record, state, &call.caller));
    if call.caller.role() != Some(Role::Admin) {
        record.who = administrator(&call, admin, code).await?;
    }
    let lost = call.services()?.joining.recover(&give_up, record).await?;
    Reply::json(&Founded { lost }, None)
}

/// An administrator by name and password. Who is none is in this host's log only: nothing can be agreed on.
async fn administrator(
    call: &Call,
    given: Option<SessionCreate>,
    code: Option<Secret>,
) -> Result<String, ApiError> {
    let Some(given) = given else {
        return Err(ApiError::new(
            ErrorCode::Unauthenticated,
            "cluster recovery requires the administrator role",
            "send an administrator's token, or their name and password in `admin`",
        ));
    };
    let name = given.name.to_string();
    match password_proves(call, &given.name, given.password).await? {
        // Without quorum, the code cannot be recorded as used.
        Some(account) if account.role == Role::Admin => {
            verify_code(call, &account, code.as_ref()).map(|_| name)
        }
        Some(_) => Err(ApiError::new(
            ErrorCode::Forbidden,
            format!("`{name}` is not an administrator"),
            "ask an administrator",
        )),
        None => {
            tracing::warn!(name, from = %call.from, "incorrect password in a recovery request");
            Err(wrong_password())
        }
    }
}
