//! Keeps a console process on each of the machine's terminals.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use hostd_sys::process;
use hostd_sys::tasks::spawn_blocking;
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Between the end of a console and the next one: a terminal that is not there must not cost a CPU.
const RESTART_AFTER: Duration = Duration::from_secs(3);

/// Whether a console process holds the lock on `tty`. Opening or closing a serial port can block.
async fn has_console(tty: PathBuf) -> bool {
    let probe = spawn_blocking(move || {
        let flags = OFlags::RDONLY | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        rustix::fs::open(tty, flags, Mode::empty()).is_ok_and(|line| {
            rustix::fs::flock(line, FlockOperation::NonBlockingLockExclusive)
                == Err(Errno::WOULDBLOCK)
        })
    });
    probe.await.unwrap_or(false)
}

/// Runs `hostd console` on `tty` again and again until shutdown.
pub async fn keep(tty: PathBuf, socket: PathBuf, shutdown: CancellationToken) {
    // The console of a crashed daemon keeps running and reconnects. A second console could not
    // acquire the terminal.
    let released = async {
        while has_console(tty.clone()).await {
            tokio::time::sleep(RESTART_AFTER).await;
        }
    };
    if shutdown.run_until_cancelled(released).await.is_none() {
        return;
    }
    loop {
        let mut console = Command::new("/proc/self/exe");
        console.arg("console").arg("--tty").arg(&tty);
        console.arg("--socket").arg(&socket);
        console.env("TERM", "linux");
        let running = async { process::spawn(console).await?.wait().await };
        let Some(ended) = shutdown.run_until_cancelled(running).await else {
            return;
        };
        match ended {
            Ok(status) => info!(tty = %tty.display(), %status, "the console exited"),
            Err(error) => warn!(tty = %tty.display(), %error, "could not start the console"),
        }
        tokio::select! {
            () = tokio::time::sleep(RESTART_AFTER) => {}
            () = shutdown.cancelled() => return,
        }
    }
}
