//! A read-only NBD server for other backup products, independent of the repository.
//!
//! It follows `doc/proto.md` of the NBD project: fixed newstyle negotiation in FORCEDTLS mode,
//! structured replies and metadata contexts. Export names are the credentials, so they are never
//! listed, logged or accepted without TLS. Unlike the rest of the crate, this module is async.

mod negotiation;
#[cfg(test)]
mod tests;
mod transmission;

use std::io;
use std::ops::Range;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::DiskSource;

/// Connections that have not presented an export name yet.
const NEGOTIATIONS_MAX: usize = 32;
const NEGOTIATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Connections that have. Each holds one buffer of 1 MiB.
const SESSIONS_MAX: usize = 16;
/// The largest request, which is also the protocol's default.
const REQUEST_BYTES_MAX: u32 = 32 << 20;

/// A value that is computed, on a blocking thread, when a client first asks for it.
pub type Deferred<T> = LazyLock<T, Box<dyn FnOnce() -> T + Send>>;

/// One disk. Extents are sorted and disjoint.
pub struct Export {
    /// The export name, which must be unguessable.
    pub name: String,
    /// The size in bytes.
    pub size: u64,
    /// The contents.
    pub source: Box<dyn DiskSource + Send>,
    /// The extents that may hold data, for the `base:allocation` context.
    pub allocated: Deferred<io::Result<Vec<Range<u64>>>>,
    /// Offered as a second context.
    pub dirty_bitmap: Option<DirtyBitmap>,
}

/// The context `qemu:dirty-bitmap:NAME`.
#[derive(Debug, Clone)]
pub struct DirtyBitmap {
    /// The last part of the context's name.
    pub name: String,
    /// The dirty extents.
    pub extents: Vec<Range<u64>>,
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

struct Server {
    exports: Vec<Arc<Export>>,
    sessions: Arc<Semaphore>,
    tasks: TaskTracker,
}

/// Serves until `stop` is cancelled. Returns after all reads have ended and the exports are dropped.
pub async fn serve(
    listener: TcpListener,
    tls: TlsAcceptor,
    exports: Vec<Export>,
    stop: CancellationToken,
) {
    let server = Arc::new(Server::new(exports));
    let negotiations = Arc::new(Semaphore::new(NEGOTIATIONS_MAX));
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        let Ok((tcp, client)) = accepted else {
            // File descriptors may be exhausted.
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        let Ok(permit) = negotiations.clone().try_acquire_owned() else {
            continue;
        };
        let connection = server.clone().connection(tcp, tls.clone(), permit);
        let stop = stop.clone();
        server.tasks.spawn(async move {
            if let Some(Err(error)) = stop.run_until_cancelled(connection).await {
                tracing::debug!(%client, %error, "NBD connection ended");
            }
        });
    }
    drop(listener);
    server.tasks.close();
    server.tasks.wait().await;
    // Releasing a disk may block.
    tokio::task::spawn_blocking(move || drop(server)).await.ok();
}

impl Server {
    fn new(exports: Vec<Export>) -> Self {
        Self {
            exports: exports.into_iter().map(Arc::new).collect(),
            sessions: Arc::new(Semaphore::new(SESSIONS_MAX)),
            tasks: TaskTracker::new(),
        }
    }

    async fn connection(
        self: Arc<Self>,
        mut tcp: TcpStream,
        tls: TlsAcceptor,
        negotiating: OwnedSemaphorePermit,
    ) -> io::Result<()> {
        tcp.set_nodelay(true)?;
        // Frees the session of a client that has disappeared.
        sockopt::set_socket_keepalive(&tcp, true)?;
        sockopt::set_tcp_keepidle(&tcp, Duration::from_secs(60))?;
        sockopt::set_tcp_keepintvl(&tcp, Duration::from_secs(10))?;
        let negotiation = timeout(NEGOTIATION_TIMEOUT, async {
            let client_flags = negotiation::require_tls(&mut tcp).await?;
            let mut stream = tls.accept(tcp).await?;
            let session = negotiation::select_export(&mut stream, &self, client_flags).await?;
            io::Result::Ok((stream, session))
        });
        let (mut stream, session) = negotiation.await??;
        drop(negotiating);
        if let Some(session) = session {
            session.transmit(&mut stream, &self.tasks).await?;
        }
        timeout(NEGOTIATION_TIMEOUT, stream.shutdown()).await?
    }
}

async fn send(stream: &mut dyn Stream, parts: &[&[u8]]) -> io::Result<()> {
    stream.write_all(&parts.concat()).await?;
    stream.flush().await
}

fn violation(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}
