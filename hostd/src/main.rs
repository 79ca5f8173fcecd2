//! One binary, several applets, chosen before any thread or runtime exists.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use hostd::report::chain;

/// The local socket of the daemon's API.
const SOCKET: &str = "/run/lqx/api.sock";
/// The archive from `make dashboard`. Only this crate reads it, so the library is compiled once.
static DASHBOARD: &[u8] = include_bytes!(env!("LQX_DASHBOARD"));

#[derive(Debug, Parser)]
#[command(name = "hostd", version, about = "limiquantix host daemon")]
struct Arguments {
    #[command(subcommand)]
    applet: Applet,
}

#[derive(Debug, Subcommand)]
enum Applet {
    /// Run the host daemon (started by init, as root).
    Daemon,
    /// Run the sandboxed VMM of one VM (internal; configured through inherited descriptors).
    Vmm,
    /// Run the sandboxed disk image converter (internal).
    Convert,
    /// Run the sandboxed TPM emulator of one VM (internal).
    Tpm,
    /// The same for an incoming migration whose source still uses the TPM's state directory.
    SharedTpm,
    /// Run the sandboxed server of one shared folder (internal).
    Folder,
    /// Read a memory tier back into RAM (internal).
    SwapOff { device: PathBuf },
    /// Run the text console.
    Console {
        /// Terminal device to use (default: the current terminal).
        #[arg(long)]
        tty: Option<PathBuf>,
        /// The daemon's local socket.
        #[arg(long, default_value = SOCKET)]
        socket: PathBuf,
    },
}

fn main() -> ExitCode {
    if !DASHBOARD.is_empty() {
        hostd::http::assets::Assets::Archive(DASHBOARD).install();
    }
    match Arguments::parse().applet {
        Applet::Vmm => hostd::vmm_child::main(),
        Applet::Convert => hostd::convert_child::main(),
        Applet::Tpm => hostd::tpm_child::main(),
        Applet::SharedTpm => hostd::tpm_child::main_shared(),
        Applet::Folder => hostd::folder_child::main(),
        Applet::SwapOff { device } => match hostd_sys::swap::disable(&device) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(&error),
        },
        Applet::Console { tty, socket } => match hostd::console::run(tty.as_deref(), &socket) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(&error),
        },
        Applet::Daemon => {
            hostd_sys::heap::release_large_blocks();
            match hostd::daemon::run() {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => fail(error.as_ref()),
            }
        }
    }
}

fn fail(error: &(dyn std::error::Error + 'static)) -> ExitCode {
    // Init keeps the last lines of standard error and shows them when we do not live.
    let printed = std::io::Write::write_all(
        &mut std::io::stderr(),
        format!("hostd: {}\n", chain(error)).as_bytes(),
    );
    drop(printed);
    ExitCode::FAILURE
}
