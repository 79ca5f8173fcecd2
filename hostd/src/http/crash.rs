//! What an administrator does about a guest that hangs or has panicked: read what it said last, interrupt it, look into its memory.

use std::io;

use api::ids::VmId;
use api::{ApiError, ErrorCode};
use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use tokio_util::io::ReaderStream;

use super::call::{Call, Reply};
use super::error::{internal, not_found};
use crate::archive::archive;

/// The endpoint `vm_nmi`.
pub(super) async fn vm_nmi(call: Call) -> Result<Reply, ApiError> {
    let (vm, name) = target(&call)?;
    let sent = call.services()?.vms.interrupt(vm).await;
    sent.map_err(|why| {
        let message = format!("could not send an NMI to VM `{name}`: {why}");
        ApiError::new(ErrorCode::WrongPhase, message, HINT)
    })?;
    call.note(&name, "ok").await?;
    Ok(Reply::Empty { revision: None })
}

/// The endpoint `vm_dump`.
pub(super) async fn vm_dump(call: Call) -> Result<Reply, ApiError> {
    let (vm, name) = target(&call)?;
    // Before anything leaves: whoever has a guest's memory has its secrets.
    call.note(&name, "ok").await?;
    let memory = call.services()?.vms.dump(vm).await.map_err(|why| {
        let message = format!("could not dump the memory of VM `{name}`: {why}");
        ApiError::new(ErrorCode::WrongPhase, message, HINT)
    })?;
    Ok(octets(Body::from_stream(memory)))
}

/// The endpoint `vm_crash_dump`.
pub(super) async fn vm_crash_dump(call: Call) -> Result<Reply, ApiError> {
    let (vm, name) = target(&call)?;
    let file = call
        .services()?
        .vms
        .crash_dump(vm)
        .map_err(|error| no_dump(&name, &error))?;
    call.note(&name, "ok").await?;
    let bytes = ReaderStream::with_capacity(tokio::fs::File::from_std(file), 256 << 10);
    Ok(octets(Body::from_stream(bytes)))
}

/// The endpoint `vm_crash_dump_delete`.
pub(super) async fn vm_crash_dump_delete(call: Call) -> Result<Reply, ApiError> {
    let (vm, name) = target(&call)?;
    call.services()?
        .vms
        .remove_crash_dump(vm)
        .map_err(|error| no_dump(&name, &error))?;
    call.note(&name, "ok").await?;
    Ok(Reply::Empty { revision: None })
}

fn no_dump(name: &str, error: &io::Error) -> ApiError {
    match error.kind() {
        io::ErrorKind::NotFound => ApiError::new(
            ErrorCode::NotFound,
            format!("VM `{name}` has no crash dump"),
            "enable `dump_on_crash`; a dump requires free host disk space of twice the VM's memory",
        ),
        _ => internal("could not access the dump", error),
    }
}

/// The endpoint `vm_log`.
pub(super) async fn vm_log(call: Call) -> Result<Reply, ApiError> {
    let (vm, name) = target(&call)?;
    call.note(&name, "ok").await?;
    Ok(Reply::Text {
        content_type: "text/plain; charset=utf-8",
        body: printed(&call, vm).await?,
    })
}

/// The endpoint `vm_vmm_log`. Not audited, so that it works without quorum.
pub(super) async fn vm_vmm_log(call: Call) -> Result<Reply, ApiError> {
    Ok(Reply::Text {
        content_type: "text/plain; charset=utf-8",
        body: vmm_log(&call, target(&call)?.0)?,
    })
}

/// A VM's VMM log on this host, as plain text.
pub(super) fn vmm_log(call: &Call, vm: VmId) -> Result<String, ApiError> {
    let log = call.services()?.vms.vmm_log(vm);
    let log = log.map_err(|error| internal("could not read the VMM log", &error))?;
    Ok(plain(&String::from_utf8_lossy(&log)))
}

/// The endpoint `vm_report`.
pub(super) async fn vm_report(call: Call) -> Result<Reply, ApiError> {
    let (vm, name) = target(&call)?;
    call.note(&name, "ok").await?;
    let (record, _) = call.look(|state| state.vm(vm).map(|record| state.vm_view(record)))?;
    let (crash, _) = call.look(|state| state.vm(vm)?.last_crash.clone())?;
    let crash = crash
        .map(|it| document(serde_json::to_vec_pretty(&it)))
        .transpose()?;
    let screen = call.services()?.vms.last_screen(vm);
    // Tar headers hold short ASCII paths.
    let name = record
        .as_ref()
        .map_or_else(|| vm.to_string(), |record| record.name.hostname());
    let counters = call.services()?.vms.counters(vm).await;
    let console = printed(&call, vm).await?;
    let vmm = vmm_log(&call, vm)?;
    let id = vm.to_string();
    let lines = call.context.system.logs(None).into_iter();
    let lines = lines.filter(|line| line.message.contains(&id));
    let mut log = Vec::new();
    for line in lines {
        log.extend(document(serde_json::to_vec(&line))?);
    }
    let record = document(serde_json::to_vec_pretty(&record))?;
    let counters = document(serde_json::to_vec_pretty(&counters))?;
    let files = [
        ("vm.json", &record[..]),
        ("counters.json", &counters),
        ("console.txt", console.as_bytes()),
        ("vmm.log", vmm.as_bytes()),
        ("host-log.jsonl", &log),
    ];
    let optional = [("last-crash.json", &crash), ("last-screen.png", &screen)];
    let optional = (optional.into_iter()).filter_map(|(file, it)| Some((file, it.as_deref()?)));
    let files = files.into_iter().chain(optional);
    let files = Vec::from_iter(files.map(|(file, content)| (format!("{name}/{file}"), content)));
    let files = Vec::from_iter(
        files
            .iter()
            .map(|(file, content)| (file.as_str(), *content)),
    );
    Ok(octets(Body::from(archive(&files))))
}

/// With the end of a line.
fn document(written: serde_json::Result<Vec<u8>>) -> Result<Vec<u8>, ApiError> {
    let mut document = written.map_err(|e| internal("the report could not be written", &e))?;
    document.push(b'\n');
    Ok(document)
}

pub(super) fn octets(body: Body) -> Reply {
    let mut response = Response::new(body);
    let octets = HeaderValue::from_static("application/octet-stream");
    response.headers_mut().insert(header::CONTENT_TYPE, octets);
    Reply::Raw(response)
}

/// What a VM's guest has printed last, as plain text.
async fn printed(call: &Call, vm: VmId) -> Result<String, ApiError> {
    let output = call.services()?.vms.output(vm).await;
    let output =
        output.map_err(|error| internal("the guest's console output is unavailable", &error))?;
    Ok(plain(&String::from_utf8_lossy(&output)))
}

/// Without what would do something to a terminal: control characters, and whole control sequences (ECMA-48 §5.4).
fn plain(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut letters = text.chars().peekable();
    while let Some(letter) = letters.next() {
        match letter {
            '\u{1b}' if letters.next_if_eq(&'[').is_some() => {
                while letters.next_if(|it| (' '..='?').contains(it)).is_some() {}
                letters.next_if(|it| ('@'..='~').contains(it));
            }
            '\n' | '\t' => plain.push(letter),
            letter if letter.is_control() => {}
            letter => plain.push(letter),
        }
    }
    plain
}

const HINT: &str =
    "the VM must be running or paused; if an earlier version started it, restart it first";

fn target(call: &Call) -> Result<(VmId, String), ApiError> {
    let reference = call.reference("vm")?;
    let (found, _) = call.look(|state| {
        let vm = state.vm_ref(&reference)?;
        Some((vm.id, vm.name.to_string()))
    })?;
    found.ok_or_else(|| not_found("vm", &reference))
}

#[cfg(test)]
mod tests {
    use super::plain;

    #[test]
    fn nothing_of_a_guest_reaches_a_terminal_but_text() {
        let printed =
            "[\u{1b}[0;32m  OK  \u{1b}[0m] up\r\n\u{1b}]0;title\u{7}\tend\u{1b}[3\u{9b}1m\u{1b}";
        assert_eq!(plain(printed), "[  OK  ] up\n]0;title\tend1m");
    }
}
