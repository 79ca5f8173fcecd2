//! Lists the LUNs that this host sees through given transport settings.

use std::path::Path;

use api::ids::HostId;
use api::pools::SharedLun;
use hostd_sys::{Roots, blocks, text};

use super::contents::{self, Contents};
use super::transport::Transport;
use crate::driver::multipath::LunPath;
use crate::driver::{Result, entries, file_name};

/// A LUN that could become part of a datastore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundLun {
    /// Identifies the LUN in a pool's settings.
    pub wwid: String,
    /// Its capacity.
    pub size_bytes: u64,
    /// Its logical sector size.
    pub sector_bytes: u64,
    /// Empty for an NVMe namespace.
    pub vendor: String,
    /// The product name.
    pub model: String,
    /// The number of connected paths.
    pub paths: u32,
    /// `Contents::Other("unreadable")` if no path can read it.
    pub contents: Contents,
}

/// Logs in, reads the LUNs without changing them, and logs out unless a pool uses the target. Only
/// the transport in `settings` counts. Blocks, so call it on a thread of its own.
///
/// # Errors
/// No portal responds, or the target refuses this host.
pub fn discover(host: HostId, settings: &SharedLun) -> Result<Vec<FoundLun>> {
    let transport = Transport::new(host, settings, None);
    let found = transport.connect_all().map(|()| list(&transport));
    if let Err(error) = transport.disconnect() {
        tracing::warn!(%error, "could not log out after listing LUNs");
    }
    found
}

fn list(transport: &Transport) -> Vec<FoundLun> {
    // Disks that are mounted, or held by anything but a multipath map, are this host's own.
    let mut own = blocks::all(&Roots::default());
    own.retain(|it| it.used_by.is_some() && it.san.is_none() && !is_in_map(&it.name));
    let is_own = |path: &LunPath| own.iter().any(|it| it.path == path.device);
    let mut found = Vec::new();
    for (wwid, mut paths) in transport.luns() {
        paths.retain(|it| it.sectors > 0);
        let Some(first) = paths.first().filter(|_| !paths.iter().any(is_own)) else {
            continue;
        };
        let block = Path::new("/sys/block").join(file_name(&first.device));
        let read = |file: &str| text(block.join(file)).replace(char::is_control, " ");
        let contents = paths
            .iter()
            .find_map(|it| contents::examine(&it.device).ok());
        found.push(FoundLun {
            wwid,
            size_bytes: first.sectors.saturating_mul(512),
            sector_bytes: read("queue/logical_block_size").parse().unwrap_or(0),
            vendor: read("device/vendor"),
            model: read("device/model"),
            paths: paths.iter().map(LunPath::connections).sum::<usize>() as u32,
            contents: contents.unwrap_or(Contents::Other("unreadable")),
        });
    }
    found
}

fn is_in_map(block: &str) -> bool {
    let mut holders = entries(Path::new("/sys/block").join(block).join("holders"));
    holders.any(|it| text(it.join("dm/name")).starts_with("lqx-mpath-"))
}
