//! The control operations for disks that are copied on demand.

use std::os::fd::OwnedFd;

use super::{Vm, refuse};
use crate::control::{Answer, Operation, Outcome, RefusalCode};
use crate::disk::on_demand::CopyId;

impl Vm {
    pub(super) fn attach_copy_source(&self, id: CopyId, socket: Option<OwnedFd>) -> Outcome {
        let Some((copy, socket)) = self.machine.standstill.copies.get(id).zip(socket) else {
            let message = "no disk of the VM has this copy ID".to_owned();
            return refuse(RefusalCode::NotFound, message);
        };
        copy.attach(socket);
        Outcome::Result(Answer::Done)
    }

    pub(super) fn copy_progress(&self) -> Outcome {
        let copies = self.machine.standstill.copies.progress();
        Outcome::Result(Answer::CopyProgress { copies })
    }

    /// Refuses an operation that would bypass the gate of a disk whose copy is incomplete.
    pub(super) fn refuse_while_copying(&self, operation: &Operation) -> Option<Outcome> {
        let affects = |id: &String| match operation {
            Operation::Save
            | Operation::SaveEncrypted { .. }
            | Operation::Migrate(_)
            | Operation::Inventory
            | Operation::HandOver { .. } => true,
            Operation::Snapshot { disks } => disks.iter().any(|(disk, _)| disk == id),
            Operation::PointInTime(config) => config.disks.contains(id),
            Operation::MoveDisk { disk, .. } | Operation::MergeDisk { disk, .. } => disk == id,
            _ => false,
        };
        let mut copies = self.machine.standstill.copies.progress().into_iter();
        let disk = copies.find(|it| !it.is_complete && affects(&it.disk))?.disk;
        let message = format!("disk `{disk}` is still being copied; wait until the copy ends");
        Some(refuse(RefusalCode::WrongState, message))
    }
}
