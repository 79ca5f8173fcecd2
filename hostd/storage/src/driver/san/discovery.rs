//! Lists the LUNs that this host sees through given transport settings.

use api::ids::HostId;
use api::pools::SharedLun;

use super::contents::{self, Contents};
use super::transport::Transport;
use crate::driver::Result;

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
    let mut found = Vec::new();
    for (mut lun, devices) in transport.offered() {
        let mut results = devices.iter().map(|it| contents::examine(it));
        if let Some(contents) = results.find_map(|it| it.ok()) {
            lun.contents = contents;
        }
        found.push(lun);
    }
    found
}
