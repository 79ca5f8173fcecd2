//! `lqx volume` and `lqx pool`.

use api::names::{Name, Ref};
use api::units::Mib;
use clap::Subcommand;

use super::{Place, Wait};
use crate::size;

/// `lqx volume`.
#[derive(Debug, Subcommand)]
pub(crate) enum Volume {
    /// List
    Ls,
    /// Make one
    Create {
        /// Its name
        name: Name,
        /// Its size: 512M, 10G
        #[arg(long, value_parser = size::parse)]
        size: Mib,
        /// Filled from this disk image
        #[arg(long = "from-image", alias = "from", value_name = "IMAGE")]
        from: Option<Ref>,
        /// Holds only what differs from that image, which can not be deleted meanwhile
        #[arg(long, requires = "from")]
        linked: bool,
        #[command(flatten)]
        on: Place,
        /// For VMs of its host to share: each mounts it as a file system
        #[arg(long, conflicts_with_all = ["from", "pool"])]
        folder: bool,
        /// In this shared pool, so that its VM can run on any host; without it, on its host's own disk
        #[arg(long, conflicts_with = "linked")]
        pool: Option<Ref>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Make it larger, also while a VM has it; the file system of a folder grows with it, others are the guest's to grow
    Grow {
        /// Its name or id
        volume: Ref,
        /// What it is to have: 512M, 10G
        #[arg(long, value_parser = size::parse)]
        size: Mib,
        #[command(flatten)]
        wait: Wait,
    },
    /// Remove
    Rm {
        /// Its name or id
        volume: Ref,
        #[command(flatten)]
        wait: Wait,
    },
}

/// `lqx pool`.
#[derive(Debug, Subcommand)]
pub(crate) enum Pool {
    /// How much all disks in it may do together; each disk of a VM that is up has an equal share
    Limit {
        /// Its name or id
        pool: Ref,
        /// bytes_per_second=500M, bytes_burst, operations_per_second, operations_burst; without any it has no limit
        #[arg(value_delimiter = ',')]
        limits: Vec<String>,
    },
    /// List
    Ls,
    /// Show one
    Show {
        /// Its name or id
        pool: Ref,
    },
    /// Make a folder that an NFS server exports a pool of all hosts
    Create {
        /// Its name
        name: Name,
        /// The server and the folder that it exports for this pool alone: nas.example.org:/srv/vms
        #[arg(long, value_name = "SERVER:/FOLDER")]
        nfs: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Give one up that has no volumes; files in it stay
    Rm {
        /// Its name or id
        pool: Ref,
        #[command(flatten)]
        wait: Wait,
    },
}
