//! `lqx vm log`, `lqx vm nmi`, `lqx vm dump`, `lqx vm report`: a guest that hangs or has panicked.

use std::path::PathBuf;

use api::names::Ref;
use clap::Subcommand;

/// What is done about a guest that hangs or has panicked.
#[derive(Debug, Subcommand)]
pub(crate) enum VmCrash {
    /// What its guest has printed last on its serial console, also if it does not run any more
    Log {
        /// Its name or id
        vm: Ref,
    },
    /// Interrupt its guest by what that cannot mask: Linux tells where it hangs, or panics (`unknown_nmi_panic`)
    Nmi {
        /// Its name or id
        vm: Ref,
    },
    /// Its guest's memory and registers as a new file, for `crash` and `gdb`; the guest stands meanwhile
    ///
    /// The file holds all secrets that the guest has in memory.
    Dump {
        /// Its name or id
        vm: Ref,
        /// Where to
        file: PathBuf,
        /// As they were when it last crashed (`--dump-on-crash yes`)
        #[arg(long)]
        crash: bool,
    },
    /// Remove the dump of its last crash from its host
    DropDump {
        /// Its name or id
        vm: Ref,
    },
    /// All that helps to find out what is wrong with it, as a new tar archive: its record, its process's counters, what its guest
    /// printed last, its host's log lines about it
    Report {
        /// Its name or id
        vm: Ref,
        /// Where to; NAME.tar if not said
        file: Option<PathBuf>,
    },
}
