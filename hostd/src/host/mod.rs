//! This machine: which install it booted from, what it has, its log, its power switch.
//!
//! Nothing here knows the cluster or HTTP. Everything is read through [`Roots`], so that tests hand in a folder that
//! looks like `/sys` and `/dev`. Start reading at [`discover`], which answers "install or run?".

mod backends;
pub mod bmc;
pub mod cmdline;
pub mod content;
pub mod cpu;
pub(crate) mod crashes;
pub mod discover;
pub mod drivers;
pub mod efivars;
pub mod fat;
pub mod filesystems;
pub mod firmware_raid;
pub mod inventory;
pub(crate) mod kernel_log;
pub(crate) mod kernel_settings;
pub mod logs;
mod luns;
pub mod memory_tier;
pub mod meter;
pub(crate) mod network;
pub(crate) mod network_change;
pub mod ntp;
pub mod options;
pub mod partitions;
pub mod performance;
pub mod power;
pub mod probe;
pub(crate) mod programs;
pub mod read_at;
pub mod receiving;
pub(crate) mod smart;
pub(crate) mod storage_interface;
pub mod system;
pub(crate) mod test_guest_disk;
pub mod time;
pub mod trust;
pub mod uki;
pub mod update;

pub(crate) use hostd_sys::text;
pub use hostd_sys::{Roots, blocks, device, loops};
pub use hostd_vms::pci;
pub use hostd_vms::reader::{ReaderDisk, ReaderVm};

pub use self::backends::{InstallerApi, SystemApi, TestGuestFiles};
pub use hostd_state::records::version;

/// The version of the image that this program came from, or the crate's outside the appliance.
pub fn version() -> String {
    version_below(&programs::root())
}

/// The version that the host booted. A live update does not change it.
pub(crate) fn booted_version() -> String {
    version_below("/".as_ref())
}

/// What an appliance says about itself if its daemon comes from `make run` or `make test`.
pub(crate) fn test_build_warning() -> Option<&'static str> {
    (cfg!(debug_assertions) && is_appliance()).then_some("test build, not for real servers")
}

fn version_below(root: &std::path::Path) -> String {
    let ours = std::fs::read_to_string(root.join("etc/os-release")).unwrap_or_default();
    match os_release_field(&ours, "ID").as_deref() {
        Some("limiquantix") => os_release_field(&ours, "IMAGE_VERSION")
            .or_else(|| os_release_field(&ours, "VERSION_ID"))
            .unwrap_or_else(|| env!("CARGO_PKG_VERSION").to_owned()),
        _ => env!("CARGO_PKG_VERSION").to_owned(),
    }
}

/// We run on the appliance's own root, not on somebody's workstation.
pub fn is_appliance() -> bool {
    let ours = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    os_release_field(&ours, "ID").as_deref() == Some("limiquantix")
}

/// A field of an os-release text, unquoted.
pub fn os_release_field(text: &str, key: &str) -> Option<String> {
    text.lines().find_map(|line| {
        let value = line.trim().strip_prefix(key)?.strip_prefix('=')?;
        let value = value.trim_matches(|c| c == '"' || c == '\'');
        (!value.is_empty()).then(|| value.to_owned())
    })
}
