//! The installer's list of disks. Consent is always checked against a fresh read instead.

use api::hosts::DiskInfo;

use super::{medium, seed};
use crate::host::blocks::{self, Block};
use crate::host::content::Content;
use crate::host::{Roots, discover, inventory, probe};

/// The last list. The consoles ask for it twice a second.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// The devices, the unresponsive ones, and whether an install had failed.
    inputs: (Vec<Block>, Vec<String>, bool),
    disks: Disks,
}

/// All disks, and the names of those that belong to a firmware RAID.
type Disks = (Vec<DiskInfo>, Vec<String>);

impl Listing {
    /// Reads the disks only if something has changed.
    pub(super) fn get(&mut self, roots: &Roots, has_failed: bool) -> Disks {
        let inputs = (blocks::all(roots), probe::unresponsive(roots), has_failed);
        if inputs != self.inputs {
            self.disks = read(roots, inputs.0.clone());
            self.inputs = inputs;
        }
        self.disks.clone()
    }
}

fn read(roots: &Roots, mut disks: Vec<Block>) -> Disks {
    disks.retain(Block::is_disk);
    let (contents, volumes) = (Content::of_each(&disks), probe::possible_media(roots));
    let mut rows: Vec<(&Block, Content, DiskInfo)> = Vec::new();
    for (disk, content) in disks.iter().zip(contents) {
        let mut alike = rows.iter_mut().filter(|row| row.1 == content);
        if let Some((.., first)) = alike.find(|row| discover::is_same_disk(roots, row.0, disk)) {
            first.content += &format!(", also seen as {}", disk.name);
            continue;
        }
        let mut info = inventory::disk(disk, &content);
        let mut own = volumes
            .iter()
            .filter(|it| *probe::disk_name(it) == disk.name);
        if own.clone().any(|it| !medium::on(it).is_empty()) {
            info.content.insert_str(0, "installer medium, ");
        } else if own.any(seed::is_on) {
            info.content.insert_str(0, "seed volume, ");
        }
        rows.push((disk, content, info));
    }
    let members = (rows.iter()).filter(|row| matches!(row.1, Content::FirmwareRaid { .. }));
    let members = members.map(|row| row.2.name.clone()).collect();
    (rows.into_iter().map(|(.., info)| info).collect(), members)
}
