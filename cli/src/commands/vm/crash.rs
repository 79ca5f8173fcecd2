//! Diagnosing a hung or crashed guest: `lqx vm log`, `nmi`, `dump`, `delete-dump` and `report`.

use std::io::IsTerminal;
use std::path::PathBuf;

use api::client::Client;
use api::names::Ref;
use clap::Subcommand;
use serde_json::json;

use crate::failure::Failure;
use crate::output::{Output, say};
use crate::{download, size};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print recent serial console output, even of a stopped VM
    #[command(alias = "logs")]
    Log {
        /// VM name or ID
        vm: Ref,
        /// Print the log of the VM's VMM processes instead
        #[arg(long)]
        vmm: bool,
    },
    /// Send a non-maskable interrupt (NMI) to the guest
    ///
    /// A Linux guest logs the interrupt, or panics if `unknown_nmi_panic` is set.
    Nmi {
        /// VM name or ID
        vm: Ref,
    },
    /// Save guest memory and registers as a core dump for `crash` or `gdb`
    ///
    /// The guest is paused during the dump. The file contains every secret in the guest's memory.
    Dump {
        /// VM name or ID
        vm: Ref,
        /// File to create
        file: PathBuf,
        /// Download the dump of the last crash instead (requires --dump-on-crash yes)
        #[arg(long)]
        crash: bool,
    },
    /// Delete the last crash dump from the host
    #[command(visible_alias = "drop-dump")]
    DeleteDump {
        /// VM name or ID
        vm: Ref,
    },
    /// Save a support bundle with a VM's settings, counters and logs
    Report {
        /// VM name or ID
        vm: Ref,
        /// Tar archive to create [default: VM.tar]
        file: Option<PathBuf>,
    },
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::Log { vm, vmm } => {
            let log = match vmm {
                true => client.vm_vmm_log(&vm).await?,
                false => client.vm_log(&vm).await?,
            };
            // Files and pipes get the log unchanged; a terminal gets control characters escaped.
            if !output.is_json() && !std::io::stdout().is_terminal() {
                return say(&log);
            }
            output.object(&json!({ "log": log }), log.replace("\r\n", "\n"))
        }
        Command::Nmi { vm } => {
            client.vm_nmi(&vm).await?;
            output.object(&json!({}), format!("VM {vm}: NMI sent"))
        }
        Command::DeleteDump { vm } => {
            client.vm_crash_dump_delete(&vm).await?;
            output.object(&json!({}), format!("VM {vm}: crash dump deleted"))
        }
        Command::Dump { vm, file, crash } => {
            let dump = match crash {
                true => client.vm_crash_dump(&vm).await?,
                false => client.vm_dump(&vm).await?,
            };
            let bytes = download::save(dump, &file).await?;
            let text = format!(
                "VM {vm}: dump saved to {} ({})",
                file.display(),
                size::bytes(bytes)
            );
            output.object(&json!({ "file": file, "bytes": bytes }), text)
        }
        Command::Report { vm, file } => {
            let file = file.unwrap_or_else(|| PathBuf::from(format!("{vm}.tar")));
            download::save(client.vm_report(&vm).await?, &file).await?;
            let text = format!("VM {vm}: support bundle saved to {}", file.display());
            output.object(&json!({ "file": file }), text)
        }
    }
}
