//! The configuration of the VMware Tools interface, which `devices/vmware` implements.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::MemfdFlags;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The longest guestinfo file. It leaves room for JSON's escapes.
const FILE_BYTES_MAX: usize = 8 * GuestInfo::BYTES_MAX;

/// The host's side of VMware Tools. KVM must be loaded with `enable_vmware_backdoor=1`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ToolsConfig {
    /// A listening unix stream socket, on which the VMM answers the QEMU guest agent's protocol.
    pub agent_fd: i32,
    /// The result of [`GuestInfo::to_file`]. Saved state does not contain these values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guestinfo_fd: Option<i32>,
    /// A regular file, opened for reading and writing, that carries the guest's own guestinfo
    /// writes over a reboot. It is read at boot and rewritten at the exit, and starts out empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes_fd: Option<i32>,
}

impl ToolsConfig {
    /// The agent error class of a command that VMware Tools cannot perform.
    pub const UNSUPPORTED: &str = "CommandNotFound";
    /// The agent error class of a freeze that ended before the thaw. The guest is thawed.
    pub const FREEZE_LOST: &str = "FreezeLost";
    /// The agent error class of a freeze whose end the guest has not confirmed.
    pub const MAY_BE_FROZEN: &str = "MayBeFrozen";

    /// Creates a configuration without guestinfo.
    pub fn new(agent_fd: i32) -> Self {
        Self {
            agent_fd,
            guestinfo_fd: None,
            writes_fd: None,
        }
    }
}

/// Guestinfo values by their full keys, such as `guestinfo.ovfEnv`. The guest's lookups ignore the
/// case of keys. The values are secrets, so `Debug` shows only the keys.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GuestInfo(BTreeMap<String, String>);

impl GuestInfo {
    /// The most bytes of all keys and values together.
    pub const BYTES_MAX: usize = 1 << 20;

    /// Returns the keys and values.
    pub fn entries(&self) -> &BTreeMap<String, String> {
        &self.0
    }

    /// Writes the entries to an anonymous file in memory.
    ///
    /// # Errors
    /// They exceed [`Self::BYTES_MAX`], or the file cannot be written.
    pub fn to_file(&self) -> io::Result<File> {
        let sizes = self.0.iter().map(|(key, value)| key.len() + value.len());
        if sizes.sum::<usize>() > Self::BYTES_MAX {
            return Err(io::Error::other("the guestinfo is larger than 1 MiB"));
        }
        let file = File::from(rustix::fs::memfd_create("guestinfo", MemfdFlags::CLOEXEC)?);
        file.write_all_at(&serde_json::to_vec(self)?, 0)?;
        Ok(file)
    }

    /// Reads the result of [`Self::to_file`] or [`crate::control::Operation::ReadGuestInfoWrites`].
    ///
    /// # Errors
    /// The file is unreadable, too large or invalid. The error never quotes its content.
    pub fn from_file(file: &File) -> io::Result<Self> {
        read_json(file)
    }
}

impl FromIterator<(String, String)> for GuestInfo {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(entries: I) -> Self {
        Self(entries.into_iter().collect())
    }
}

impl fmt::Debug for GuestInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// Reads a file of guestinfo without moving its position. An empty file yields the default.
pub(crate) fn read_json<T: DeserializeOwned + Default>(file: &File) -> io::Result<T> {
    let (mut text, mut chunk) = (Vec::new(), vec![0; 64 << 10]);
    while let count @ 1.. = file.read_at(&mut chunk, text.len() as u64)? {
        text.extend_from_slice(&chunk[..count]);
        if text.len() > FILE_BYTES_MAX {
            return Err(io::Error::other("the guestinfo file is too large"));
        }
    }
    if text.is_empty() {
        return Ok(T::default());
    }
    // The parser's own message could quote a value.
    serde_json::from_slice(&text).map_err(|_| io::Error::other("the guestinfo file is invalid"))
}
