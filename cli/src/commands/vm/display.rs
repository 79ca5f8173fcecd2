//! `lqx vm display` and `lqx vm screenshot`: a VM's display in a VNC viewer on this machine, or in a file.

mod password;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::client::{Client, Serial};
use api::names::Ref;
use clap::Args;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
#[cfg(unix)]
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use self::password::{Password, skip_handshake};
use crate::failure::{Failure, Report};
use crate::output::note;

#[derive(Debug, Args)]
pub(crate) struct Display {
    /// VM name or ID
    vm: Ref,
    /// Port to listen on at 127.0.0.1; 0 picks a free port
    #[arg(long, default_value = "0")]
    port: u16,
    /// Listen on this Unix socket instead, without a password
    #[arg(long, value_name = "PATH", conflicts_with = "port")]
    unix: Option<PathBuf>,
    /// Ask for no password, so that every user of this machine can control the VM
    #[arg(long)]
    no_password: bool,
    /// Exit when the first viewer disconnects
    #[arg(long)]
    once: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Screenshot {
    /// VM name or ID
    vm: Ref,
    /// File to write, or - for standard output
    file: PathBuf,
}

/// Bytes taken from a viewer at once; the server takes no longer messages.
const CHUNK: usize = 16 * 1024;
/// Includes the time in which a person types the password.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) async fn screenshot(client: &Client, options: Screenshot) -> Result<(), Failure> {
    let picture = client.vm_screenshot(&options.vm).await?;
    if options.file == Path::new("-") {
        let mut out = std::io::stdout();
        let printed = out.write_all(&picture);
        return printed.map_err(Failure::here("could not write to standard output"));
    }
    let what = format!("could not write `{}`", options.file.display());
    let written = tokio::fs::write(&options.file, &picture).await;
    written.map_err(Failure::here(what))
}

/// Listens for viewers, which get a connection of their own each. Nobody but this machine can reach it.
pub(super) async fn run(client: &Client, options: Display) -> Result<(), Failure> {
    // A display that is not there is told now, not to the first viewer.
    drop(client.vm_display(&options.vm).await?);
    let door = Door::open(&options)
        .await
        .map_err(Failure::here("could not listen for viewers"))?;
    let password = (options.unix.is_none() && !options.no_password).then(Password::random);
    if let Some(password) = password {
        note(&format!("one-time password: {}", password.text()));
    }
    let (mut handshakes, mut viewers) = (JoinSet::new(), JoinSet::new());
    loop {
        tokio::select! {
            viewer = door.viewer() => {
                let viewer = viewer.map_err(Failure::here("could not accept a VNC connection"))?;
                handshakes.spawn(admit(viewer, password));
            }
            Some(Ok(admitted)) = handshakes.join_next() => match admitted {
                Ok(viewer) => {
                    let display = client.vm_display(&options.vm).await?;
                    if options.once {
                        drop((door, handshakes));
                        return serve(viewer, display, password).await;
                    }
                    viewers.spawn(serve(viewer, display, password));
                }
                Err(error) => note(&format!("refused a viewer: {error}")),
            },
            Some(Ok(served)) = viewers.join_next() => {
                if let Err(failure) = served {
                    note(&Report(&failure).to_string());
                }
            }
        }
    }
}

async fn admit(
    mut viewer: Box<dyn Stream>,
    password: Option<Password>,
) -> io::Result<Box<dyn Stream>> {
    if let Some(password) = password {
        tokio::time::timeout(HANDSHAKE_TIMEOUT, password.check(&mut viewer)).await??;
    }
    Ok(viewer)
}

async fn serve(
    viewer: Box<dyn Stream>,
    mut display: Serial,
    password: Option<Password>,
) -> Result<(), Failure> {
    if password.is_some() {
        skip_handshake(&mut display).await?;
    }
    carry(viewer, display).await;
    Ok(())
}

/// Where viewers come in.
enum Door {
    Tcp(TcpListener),
    #[cfg(unix)]
    Unix(UnixListener),
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

impl Door {
    async fn open(options: &Display) -> io::Result<Self> {
        if cfg!(windows) && options.unix.is_some() {
            return Err(io::Error::other(
                "--unix is not available on Windows; use --port",
            ));
        }
        #[cfg(unix)]
        if let Some(path) = &options.unix {
            let listener = UnixListener::bind(path)?;
            eprintln!(
                "VM {}: connect a VNC viewer to {}",
                options.vm,
                path.display()
            );
            return Ok(Self::Unix(listener));
        }
        let listener = TcpListener::bind(("127.0.0.1", options.port)).await?;
        let port = listener.local_addr()?.port();
        eprintln!(
            "VM {}: connect a VNC viewer to 127.0.0.1::{port}",
            options.vm
        );
        Ok(Self::Tcp(listener))
    }

    async fn viewer(&self) -> io::Result<Box<dyn Stream>> {
        Ok(match self {
            Self::Tcp(listener) => Box::new(listener.accept().await?.0),
            #[cfg(unix)]
            Self::Unix(listener) => Box::new(listener.accept().await?.0),
        })
    }
}

/// Until either side has had enough.
async fn carry(viewer: impl AsyncRead + AsyncWrite, display: Serial) {
    let (mut hands, mut eyes) = tokio::io::split(viewer);
    let (mut sender, mut receiver) = display.split();
    let shown = async {
        while let Ok(Some(bytes)) = receiver.receive().await {
            if eyes.write_all(&bytes).await.is_err() {
                break;
            }
        }
    };
    let typed = async {
        let mut chunk = vec![0; CHUNK];
        while let Ok(count @ 1..) = hands.read(&mut chunk).await {
            if sender.send(&chunk[..count]).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        () = shown => {}
        () = typed => {}
    }
}
