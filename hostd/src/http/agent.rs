//! The endpoints that go through a VM's guest agent.
//!
//! An operation is recorded in the audit log before it starts, and again if it fails. The record
//! names the program, path or account, but no arguments, data, passwords or keys.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::guests::{
    FILE_BYTES_MAX, FREEZE_SECONDS_MAX, GuestAgent, GuestExec, GuestFreeze, GuestFreezeCount,
    GuestPasswordSet, GuestSshKeysUpdate, INPUT_BYTES_MAX,
};
use api::ids::VmId;
use api::users::PASSWORD_LEN_MAX;
use api::{ApiError, ErrorCode};
use axum::body::Body;
use axum::http::header;
use futures_util::{StreamExt, stream};
use tokio::time::timeout;

use super::call::{Call, Reply};
use super::crash::octets;
use super::error::{internal, not_found};
use crate::report::chain;
use crate::vms::agent::{AgentError, Guest};

/// An upload that stalls for this long is abandoned.
const CHUNK_WITHIN: Duration = Duration::from_secs(60);
/// Longer than any freeze request takes.
const FREEZE_WITHIN: Duration = Duration::from_secs(45);
/// The size of an audit record's object.
const AUDIT_CHARS_MAX: usize = 128;

/// The VM that a call names.
struct Target {
    vm: VmId,
    name: String,
    guest: Guest,
}

pub(super) async fn vm_agent(call: Call) -> Result<Reply, ApiError> {
    Reply::json(&Target::of(&call)?.describe().await?, None)
}

pub(super) async fn vm_exec(call: Call) -> Result<Reply, ApiError> {
    let exec: GuestExec = call.body()?;
    let target = Target::of(&call)?;
    plain("the program name", &exec.program, 4096)?;
    if exec.args.iter().any(|argument| argument.contains('\0')) {
        return Err(invalid("an argument contains a NUL character"));
    }
    if exec
        .input
        .as_ref()
        .is_some_and(|it| it.0.len() > INPUT_BYTES_MAX)
    {
        return Err(ApiError::new(
            ErrorCode::TooLarge,
            "standard input is larger than 128 KiB",
            "copy the data to a file in the guest instead",
        ));
    }
    let started = target.audited(&call, &exec.program, target.guest.exec(&exec));
    Reply::json(&started.await?, None)
}

pub(super) async fn vm_exec_status(call: Call) -> Result<Reply, ApiError> {
    let target = Target::of(&call)?;
    let status = target.guest.exec_status(call.id("pid")?).await;
    Reply::json(&status.map_err(|error| target.error(error))?, None)
}

pub(super) async fn vm_file_read(call: Call) -> Result<Reply, ApiError> {
    let target = Target::of(&call)?;
    let path = guest_path(&call)?;
    let content = target.audited(&call, &path, target.guest.read_file(&path));
    Ok(octets(Body::from_stream(content.await?)))
}

pub(super) async fn vm_file_write(mut call: Call) -> Result<Reply, ApiError> {
    let target = Target::of(&call)?;
    let path = guest_path(&call)?;
    let length = call.headers.get(header::CONTENT_LENGTH);
    let length = length.and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    if length.is_some_and(|length| length > FILE_BYTES_MAX) {
        return Err(target.error(AgentError::FileTooLarge));
    }
    let body = call.stream.get_mut().ok().and_then(Option::take);
    let body = body.ok_or_else(|| internal("the upload has no body", &"no stream"))?;
    let state = (body.into_data_stream(), length);
    let content = stream::try_unfold(state, |(mut chunks, missing)| async move {
        match timeout(CHUNK_WITHIN, chunks.next()).await? {
            Some(chunk) => {
                let chunk = chunk.map_err(io::Error::other)?;
                let missing = missing.map(|bytes| bytes.saturating_sub(chunk.len() as u64));
                Ok(Some((chunk, (chunks, missing))))
            }
            // HTTP/2 can present a cancelled request as a body that has ended.
            None if missing.is_some_and(|bytes| bytes > 0) => {
                Err(io::Error::from(io::ErrorKind::UnexpectedEof))
            }
            None => Ok(None),
        }
    });
    let written = target.audited(
        &call,
        &path,
        target.guest.write_file(&path, content.boxed()),
    );
    Reply::json(&written.await?, None)
}

pub(super) async fn vm_password_set(call: Call) -> Result<Reply, ApiError> {
    let request: GuestPasswordSet = call.body()?;
    let target = Target::of(&call)?;
    let account = account(&request.account)?;
    plain("the password", &request.password.0, PASSWORD_LEN_MAX)?;
    target
        .audited(&call, account, target.guest.set_password(&request))
        .await?;
    Ok(Reply::Empty { revision: None })
}

pub(super) async fn vm_ssh_keys_get(call: Call) -> Result<Reply, ApiError> {
    let target = Target::of(&call)?;
    let account = account(call.param("account"))?;
    let keys = target.audited(&call, account, target.guest.ssh_keys(account));
    Reply::json(&keys.await?, None)
}

pub(super) async fn vm_ssh_keys_update(call: Call) -> Result<Reply, ApiError> {
    let mut update: GuestSshKeysUpdate = call.body()?;
    let target = Target::of(&call)?;
    let account = account(call.param("account"))?;
    for text in std::mem::take(&mut update.add) {
        update.add.extend(api::ssh_keys::read(&text)?);
    }
    for key in &update.add {
        plain("a key", key, 16 << 10)?;
    }
    let keys = target.audited(&call, account, async {
        target.guest.update_ssh_keys(account, &update).await?;
        target.guest.ssh_keys(account).await
    });
    Reply::json(&keys.await?, None)
}

pub(super) async fn vm_time_sync(call: Call) -> Result<Reply, ApiError> {
    let target = Target::of(&call)?;
    target.audited(&call, "", target.guest.sync_time()).await?;
    Ok(Reply::Empty { revision: None })
}

pub(super) async fn vm_freeze(call: Call) -> Result<Reply, ApiError> {
    let GuestFreeze { seconds } = call.body()?;
    let target = Target::of(&call)?;
    if !(1..=FREEZE_SECONDS_MAX).contains(&seconds) {
        return Err(invalid(format!(
            "a freeze must last 1 to {FREEZE_SECONDS_MAX} seconds"
        )));
    }
    // A second request must not shorten or cancel the first.
    if target
        .guest
        .is_frozen()
        .await
        .map_err(|error| target.error(error))?
    {
        return Err(ApiError::new(
            ErrorCode::WrongPhase,
            format!(
                "the file systems of VM `{}` are already frozen",
                target.name
            ),
            "thaw them, or wait for the freeze to end",
        ));
    }
    let vms = &call.services()?.vms;
    let frozen = target.audited(&call, "", async {
        vms.allow_freeze(target.vm, FREEZE_WITHIN);
        let frozen = target.guest.freeze().await;
        let seconds = if frozen.is_ok() { seconds } else { 0 };
        vms.allow_freeze(target.vm, Duration::from_secs(seconds.into()));
        frozen
    });
    let file_systems = frozen.await?;
    Reply::json(&GuestFreezeCount { file_systems }, None)
}

pub(super) async fn vm_thaw(call: Call) -> Result<Reply, ApiError> {
    let target = Target::of(&call)?;
    let thawed = target.audited(&call, "", target.guest.thaw()).await;
    call.services()?.vms.allow_freeze(target.vm, Duration::ZERO);
    let file_systems = thawed?;
    Reply::json(&GuestFreezeCount { file_systems }, None)
}

impl Target {
    fn of(call: &Call) -> Result<Self, ApiError> {
        let reference = call.reference("vm")?;
        let (found, _) = call.look(|state| {
            let vm = state.vm_ref(&reference)?;
            Some((vm.id, vm.name.to_string()))
        })?;
        let (vm, name) = found.ok_or_else(|| not_found("vm", &reference))?;
        let vms = Arc::clone(&call.services()?.vms);
        let guest = Guest::new(move || {
            let vms = Arc::clone(&vms);
            Box::pin(async move { vms.agent(vm).await })
        });
        Ok(Self { vm, name, guest })
    }

    /// Runs `operation` once the audit log has a record of it.
    async fn audited<T>(
        &self,
        call: &Call,
        subject: &str,
        operation: impl Future<Output = Result<T, AgentError>>,
    ) -> Result<T, ApiError> {
        let object = audit_object(&self.name, subject);
        call.note(&object, "ok").await?;
        let error = match operation.await {
            Ok(result) => return Ok(result),
            Err(error) => self.error(error),
        };
        let code = hostd_state::records::refused::code_name(error.code);
        if let Err(error) = call.note(&object, &code).await {
            tracing::warn!(%error, "could not record a failed guest operation in the audit log");
        }
        Err(error)
    }

    async fn describe(&self) -> Result<GuestAgent, ApiError> {
        self.guest.describe().await.map_err(|error| match error {
            AgentError::Timeout => ApiError {
                hint: "check that the guest is responsive, and that it runs the guest tools or \
                       `qemu-guest-agent`"
                    .to_owned(),
                ..self.error(error)
            },
            other => self.error(other),
        })
    }

    fn error(&self, error: AgentError) -> ApiError {
        use io::ErrorKind::{ConnectionRefused, NotFound};
        let name = &self.name;
        let (code, message, hint) = match &error {
            AgentError::Io(io) if matches!(io.kind(), NotFound | ConnectionRefused) => (
                ErrorCode::WrongPhase,
                format!("the guest agent is unavailable: VM `{name}` is not running"),
                "start the VM first",
            ),
            AgentError::Absent | AgentError::Io(_) => (
                ErrorCode::WrongPhase,
                format!("the guest agent in VM `{name}` is not responding"),
                "install the guest tools or `qemu-guest-agent` in the guest, and start the agent",
            ),
            AgentError::Refused { class, description } if class == "CommandNotFound" => (
                ErrorCode::WrongPhase,
                format!("the guest agent in VM `{name}` refused the request: {description}"),
                "check that the agent supports the operation and the guest has not disabled it",
            ),
            AgentError::Refused { description, .. } => (
                ErrorCode::Invalid,
                format!("the operation failed in VM `{name}`: {description}"),
                "correct the request, or fix the cause in the guest",
            ),
            AgentError::Timeout => (
                ErrorCode::Timeout,
                format!("the guest agent in VM `{name}` did not answer in time"),
                "the operation may still complete; check the guest before repeating it",
            ),
            AgentError::FileTooLarge => (
                ErrorCode::TooLarge,
                chain(&error),
                "copy the file over the network or through a shared folder",
            ),
            AgentError::Upload(_) => (ErrorCode::BadRequest, chain(&error), "send the file again"),
            AgentError::TooLong | AgentError::Garbage => (
                ErrorCode::Unavailable,
                format!("guest agent error in VM `{name}`: {}", chain(&error)),
                "check the agent that is installed in the guest",
            ),
        };
        ApiError::new(code, message, hint)
    }
}

/// `VM: SUBJECT`. A long subject loses its start, because a path's end says the most.
fn audit_object(vm: &str, subject: &str) -> String {
    let room = AUDIT_CHARS_MAX.saturating_sub(vm.chars().count() + 3);
    match subject.chars().count() {
        0 => vm.to_owned(),
        length if length <= room => format!("{vm}: {subject}"),
        length => format!(
            "{vm}: …{}",
            String::from_iter(subject.chars().skip(length - room))
        ),
    }
}

fn guest_path(call: &Call) -> Result<String, ApiError> {
    let path = call.param("path");
    plain("the path", path, 4096)?;
    match path.as_bytes() {
        [b'/', ..] | [b'A'..=b'Z' | b'a'..=b'z', b':', b'\\' | b'/', ..] => Ok(path.to_owned()),
        _ => Err(invalid(
            "the path must be absolute, such as `/etc/hosts` or `C:\\file.txt`",
        )),
    }
}

/// With a colon in the name, `chpasswd` would change another account.
fn account(name: &str) -> Result<&str, ApiError> {
    plain("the account name", name, 256)?;
    match name.contains(':') {
        true => Err(invalid("the account name contains a colon")),
        false => Ok(name),
    }
}

fn plain(what: &str, text: &str, bytes_max: usize) -> Result<(), ApiError> {
    if text.is_empty() || text.len() > bytes_max || text.contains(char::is_control) {
        return Err(invalid(format!(
            "{what} must have 1 to {bytes_max} bytes and no control characters"
        )));
    }
    Ok(())
}

fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorCode::Invalid, message, "correct the request")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_agent_is_not_reported_as_absent() {
        let target = Target {
            vm: VmId::mint(),
            name: "web".to_owned(),
            guest: Guest::new(|| Box::pin(std::future::pending())),
        };
        let error = target.describe().await.unwrap_err();
        assert_eq!(error.code, ErrorCode::Timeout);
    }
}
