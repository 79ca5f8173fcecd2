//! Adds a support bundle to a USB stick. Nothing is formatted or overwritten.

use std::fs::{self, File};
use std::io::{self, Write as _};

use api::client::Client;
use api::units::Millis;
use hostd_sys::Roots;
use hostd_sys::blocks::{self, Block};
use hostd_sys::filesystems::Mounted;
use rustix::mount::MountFlags;

/// The partitions of the USB disks that the host does not use, or such a disk itself if it has none.
pub(super) fn list(roots: &Roots) -> Vec<Block> {
    let (all, mut volumes) = (blocks::all(roots), Vec::new());
    for disk in all.iter().filter(|it| it.is_disk() && it.used_by.is_none()) {
        let device = fs::read_link(roots.sys.join("class/block").join(&disk.name));
        if device.is_ok_and(|path| path.to_string_lossy().contains("/usb")) {
            let is_part = |it: &&Block| it.partition.as_ref().is_some_and(|of| of.1 == disk.name);
            let mut parts = all.iter().filter(is_part);
            volumes.push(parts.next().unwrap_or(disk).clone());
            volumes.extend(parts.cloned());
        }
    }
    volumes
}

/// Returns the new file's name once the stick can be removed.
pub(super) async fn save(client: &Client, volume: &Block) -> io::Result<String> {
    let download = client.support_bundle_get().await;
    let (mut download, mut bundle) = (download.map_err(io::Error::other)?, Vec::new());
    while let Some(bytes) = download.next().await.map_err(io::Error::other)? {
        bundle.extend_from_slice(&bytes);
    }
    if !list(&Roots::default()).contains(volume) {
        return Err(io::Error::other("the stick was removed or is in use"));
    }
    let folder = format!("/run/lqx/stick-{}", std::process::id());
    let mounted = Mounted::new(&volume.path, folder.as_ref(), "vfat", MountFlags::empty());
    let mounted = mounted.map_err(io::Error::other)?;
    let time = crate::host::time::utc(Millis::now());
    let name = format!("support-{}Z.tar", time.replace([':', '-'], ""));
    let path = mounted.path().join(&name);
    let mut file = File::create_new(&path)?;
    // FAT flushes the device's cache only in `fsync`, so that comes last.
    file.write_all(&bundle)
        .and_then(|()| Ok(rustix::fs::syncfs(&file)?))
        .and_then(|()| file.sync_all())
        .inspect_err(|_| drop(fs::remove_file(&path)))?;
    Ok(name)
}

#[cfg(test)]
mod tests;
