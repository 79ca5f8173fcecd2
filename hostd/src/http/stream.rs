//! A VM's serial console, its display, and programs in its guest: bytes between a WebSocket and the VM process's socket.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::ids::VmId;
use api::{ApiError, ErrorCode};
use axum::extract::ws::{Message, WebSocket};
use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use hostd_vms::VmProcesses;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio_util::sync::CancellationToken;

use super::call::{Call, Reply};
use super::error::{bad_request, internal, not_found};
use super::revocation::Revoked;

/// Largest message a client may send: nobody types more at once.
const MESSAGE_LEN_MAX: usize = 64 * 1024;
/// Bytes taken from the VM process at once.
const CHUNK_LEN: usize = 16 * 1024;
/// A ping on a quiet line.
const BEAT: Duration = Duration::from_secs(20);
/// Before a stream that its VM's process has ended is begun anew: one that ends them all at once is not asked without a pause.
const AGAIN_AFTER: Duration = Duration::from_millis(20);
/// How browsers' RFB clients call bytes in binary messages.
const BINARY: &str = "binary";

/// Which of a VM's sockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Line {
    Serial,
    Display,
    /// A program in the guest that listens on this port.
    Port(u32),
}

/// The endpoint `vm_serial`.
pub(super) async fn vm_serial(call: Call) -> Result<Reply, ApiError> {
    open(call, Line::Serial).await
}

/// The endpoint `vm_display`.
pub(super) async fn vm_display(call: Call) -> Result<Reply, ApiError> {
    open(call, Line::Display).await
}

/// The endpoint `vm_port`.
pub(super) async fn vm_port(call: Call) -> Result<Reply, ApiError> {
    let port = call.param("port");
    let port = port.parse().map_err(|_| {
        bad_request(format!(
            "invalid port `{port}`: expected a number below 2^32"
        ))
    })?;
    open(call, Line::Port(port)).await
}

async fn open(mut call: Call, line: Line) -> Result<Reply, ApiError> {
    let (vm, name, stream) = connect(&call, line).await?;
    call.note(&name, "ok").await?;
    let place = (call.services()?.vms.clone(), vm);
    let Some(upgrade) = call.upgrade.take() else {
        return Err(internal(
            "could not upgrade the connection to a WebSocket",
            &"no upgrade",
        ));
    };
    let (revoked, shutdown) = (call.revoked(), call.shutdown);
    let upgrade = upgrade
        .protocols([BINARY])
        .max_message_size(MESSAGE_LEN_MAX)
        .max_frame_size(MESSAGE_LEN_MAX);
    Ok(Reply::Raw(upgrade.on_upgrade(move |socket| async move {
        if let Err(error) = carry(socket, stream, line, place, revoked, shutdown).await {
            tracing::debug!(vm = name, ?line, %error, "a stream ended");
        }
    })))
}

/// The VM that the call names, and a connection to it.
pub(super) async fn connect(
    call: &Call,
    line: Line,
) -> Result<(VmId, String, UnixStream), ApiError> {
    let reference = call.reference("vm")?;
    let (found, _) = call.look(|state| {
        let vm = state.vm_ref(&reference)?;
        let lacks = match line {
            Line::Display => (!vm.display).then_some("display"),
            Line::Port(_) => (!vm.vsock).then_some("vsock"),
            Line::Serial => None,
        };
        Some((vm.id, vm.name.to_string(), lacks))
    })?;
    let (vm, name, lacks) = found.ok_or_else(|| not_found("vm", &reference))?;
    if let Some(device) = lacks {
        return Err(ApiError::new(
            ErrorCode::WrongPhase,
            format!("VM `{name}` has no {device}"),
            format!("stop the VM, set `\"{device}\": true`, and start it again"),
        ));
    }
    let stream = reach(&*call.services()?.vms, vm, line).await;
    let stream = stream.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => ApiError::new(
            ErrorCode::WrongPhase,
            match line {
                Line::Serial => format!("the console is unavailable: VM `{name}` is not running"),
                Line::Display => format!("VM `{name}` is not running with a display"),
                Line::Port(_) => format!("VM `{name}` is not running with a vsock device"),
            },
            match line {
                Line::Serial | Line::Port(_) => "start the VM first",
                Line::Display => "start the VM; a display added to a running VM is available after its next start",
            },
        ),
        io::ErrorKind::ConnectionReset | io::ErrorKind::TimedOut => ApiError::new(
            ErrorCode::Unavailable,
            format!("nothing is listening on that vsock port in VM `{name}`"),
            "wait for the guest to boot, then start the program that listens on this vsock port",
        ),
        _ => internal("could not connect to the VMM process", &error),
    })?;
    Ok((vm, name, stream))
}

async fn reach(vms: &dyn VmProcesses, vm: VmId, line: Line) -> io::Result<UnixStream> {
    match line {
        Line::Serial => vms.connect(vm).await,
        Line::Display => vms.display(vm).await,
        Line::Port(port) => vms.port(vm, port).await,
    }
}

/// Who ended a stream.
enum End {
    /// Who looks, or who may say whether he still may.
    Client,
    /// The VM's process.
    Process,
}

/// Both directions at once: neither waits for the other. A VM that has got a new process shows its serial console from there.
async fn carry(
    socket: WebSocket,
    mut stream: UnixStream,
    line: Line,
    (vms, vm): (Arc<dyn VmProcesses>, VmId),
    mut revoked: Revoked,
    shutdown: CancellationToken,
) -> Result<(), axum::Error> {
    let (mut out, mut keys) = socket.split();
    // What was typed and not taken yet.
    let mut unsent = Bytes::new();
    loop {
        let (mut screen, mut keyboard) = stream.into_split();
        let shown = async {
            let mut chunk = vec![0; CHUNK_LEN];
            let mut beat = tokio::time::interval_at(tokio::time::Instant::now() + BEAT, BEAT);
            loop {
                let message = tokio::select! {
                    read = screen.read(&mut chunk) => match read {
                        Ok(0) | Err(_) => return Ok(End::Process),
                        Ok(length) => Message::Binary(Bytes::copy_from_slice(&chunk[..length])),
                    },
                    _ = beat.tick() => Message::Ping(Bytes::new()),
                };
                out.send(message).await?;
            }
        };
        let typed = async {
            loop {
                if unsent.is_empty() {
                    unsent = match keys.next().await.transpose()? {
                        None | Some(Message::Close(_)) => return Ok(End::Client),
                        Some(Message::Binary(bytes)) => {
                            if bytes.is_empty() && matches!(line, Line::Port(_)) {
                                let _ = keyboard.shutdown().await;
                            }
                            bytes
                        }
                        Some(Message::Text(text)) => Bytes::from(text),
                        Some(Message::Ping(_) | Message::Pong(_)) => continue,
                    };
                }
                // A program that does not listen any more may still have something to say: its end is seen there.
                if keyboard.write_all(&unsent).await.is_err() && !matches!(line, Line::Port(_)) {
                    return Ok(End::Process);
                }
                unsent.clear();
            }
        };
        let ended: Result<End, axum::Error> = tokio::select! {
            () = shutdown.cancelled() => Ok(End::Client),
            () = &mut revoked => Ok(End::Client),
            ended = shown => ended,
            ended = typed => ended,
        };
        let next = match ended? {
            End::Process if line == Line::Serial => {
                tokio::time::sleep(AGAIN_AFTER).await;
                vms.connect(vm).await.ok()
            }
            End::Process | End::Client => None,
        };
        match next {
            Some(next) => stream = next,
            None => return out.close().await,
        }
    }
}
