//! Users and the audit log.

use api::ApiError;
use api::ids::UserId;
use api::users::UserCreate;
use hostd_state::Command;

use super::setup::user;
use crate::http::call::{Call, Reply, object_of};
use crate::http::error::not_found;
use crate::http::listing::RECENT;

pub(super) async fn user_list(call: Call) -> Result<Reply, ApiError> {
    let (items, revision) =
        call.look(|state| state.users().map(|u| state.user_view(u)).collect())?;
    call.page(items, revision, usize::MAX)
}

pub(super) async fn user_create(call: Call) -> Result<Reply, ApiError> {
    let request: UserCreate = call.body()?;
    let password_hash = call.context.auth.passwords.hash(request.password).await?;
    let object = request.name.to_string();
    let command = Command::UserCreate {
        user: UserId::mint(),
        name: request.name,
        role: request.role,
        password_hash,
    };
    let (revision, outcome) = call.propose(&object, command).await?;
    Reply::json(&user(&call, UserId(object_of(&outcome)?))?, revision)
}

pub(super) async fn user_delete(call: Call) -> Result<Reply, ApiError> {
    let reference = call.reference("user")?;
    let (found, _) = call.look(|state| state.user_ref(&reference).map(|user| user.id))?;
    let user = found.ok_or_else(|| not_found("user", &reference))?;
    let (revision, _) = call
        .propose(&reference.to_string(), Command::UserDelete { user })
        .await?;
    Ok(Reply::Empty {
        revision: Some(revision),
    })
}

pub(super) async fn audit_list(call: Call) -> Result<Reply, ApiError> {
    let view = |record: &api::users::AuditRecord| api::users::AuditRecord {
        title: Some(record.title()),
        ..record.clone()
    };
    let (items, revision) = call.look(|state| state.audit().rev().map(view).collect())?;
    call.page(items, revision, RECENT)
}
