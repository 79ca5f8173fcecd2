//! The key of a VM's own files, and its label in `firmware/<vm>.key`.
//!
//! The label is durable before any ciphertext, and is never replaced by that of another key. After
//! a cluster restore, it can be the only record of the key.

use std::path::{Path, PathBuf};

use api::FaultCode;
use api::ids::VmId;
use hostd_state::Fault;
use hostd_state::records::encryption::{KeyLabel, KeyOwner};
use hostd_sys::fault;
use vmm::crypt::Key;

use super::Need;
use super::firmware::write_or_remove;
use super::firmware_state::read;
use crate::file::FileVolumes;
use crate::keyring::Keyring;
use crate::pools::HostVolumes;

/// A VM's files in one pool, with what the replicated state says about them. Every call blocks.
pub(crate) struct VmHome {
    pub(crate) files: FileVolumes,
    pub(super) vm: VmId,
    pub(super) snapshots: Vec<u32>,
    pub(super) label: Option<KeyLabel>,
    /// See [`hostd_state::State::may_rewrap_stored`].
    pub(super) may_rewrap: bool,
    pub(super) keyring: Keyring,
}

/// How the stored label relates to that of the replicated state.
enum StoredLabel {
    Absent,
    Current,
    /// The same key, wrapped by another cluster key.
    Outdated,
    OtherKey(KeyLabel),
}

impl HostVolumes {
    /// Runs brief blocking work on a VM's files.
    pub(crate) async fn in_home<R: Send + 'static>(
        &self,
        vm: VmId,
        need: Need,
        work: impl FnOnce(VmHome) -> Result<R, Fault> + Send + 'static,
    ) -> Result<R, Fault> {
        let work = self.with_vm_key(vm, work)?;
        self.home(vm, need).await?.ask(work).await
    }

    /// Binds `work` to the VM's current key, for a store that the caller has chosen.
    pub(crate) fn with_vm_key<R, W: FnOnce(VmHome) -> R>(
        &self,
        vm: VmId,
        work: W,
    ) -> Result<impl FnOnce(FileVolumes) -> R + use<R, W>, Fault> {
        let (label, keyring) = (self.label(KeyOwner::Vm(vm))?, self.keyring().clone());
        let snapshots = self.places.query(|state| {
            let taken = state.vm(vm)?.snapshots.taken.iter();
            Some(taken.map(|it| it.number).collect::<Vec<_>>())
        });
        let may_rewrap =
            (self.places).query(|state| Some(state.may_rewrap_stored(label.as_ref()?)));
        Ok(move |files: FileVolumes| {
            work(VmHome {
                files,
                vm,
                snapshots: snapshots.unwrap_or_default(),
                label,
                may_rewrap: may_rewrap == Some(true),
                keyring,
            })
        })
    }
}

impl VmHome {
    /// The key for reading the files. `None` if the VM is not encrypted.
    pub(crate) fn key(&self) -> Result<Option<Key>, Fault> {
        match self.stored_label()? {
            StoredLabel::OtherKey(_) => Err(fault(
                FaultCode::KeyUnavailable,
                "the VM's files have a key that the cluster state does not have yet",
                "the host adds the key, at the latest when the VM starts",
            )),
            StoredLabel::Absent | StoredLabel::Current | StoredLabel::Outdated => self.state_key(),
        }
    }

    /// Like [`Self::key`], and makes sure that the label is stored.
    pub(crate) fn key_for_writing(&self) -> Result<Option<Key>, Fault> {
        let key = self.key()?;
        if key.is_some() && read(&self.label_path())?.is_none() {
            self.write_label()?;
        }
        Ok(key)
    }

    /// See [`HostVolumes::refresh_vm_key`].
    pub(crate) fn refresh_label(&self) -> Result<Option<KeyLabel>, Fault> {
        match self.stored_label()? {
            StoredLabel::Outdated if self.may_rewrap => self.write_label().map(|()| None),
            StoredLabel::Absent | StoredLabel::Current | StoredLabel::Outdated => Ok(None),
            StoredLabel::OtherKey(label) => Ok(Some(label)),
        }
    }

    pub(super) fn label_path(&self) -> PathBuf {
        self.files.firmware.label_path(self.vm)
    }

    fn state_key(&self) -> Result<Option<Key>, Fault> {
        let key = self.label.as_ref().map(|label| self.keyring.open(label));
        key.transpose()
    }

    fn stored_label(&self) -> Result<StoredLabel, Fault> {
        let path = self.label_path();
        let Some(bytes) = read(&path)? else {
            return Ok(StoredLabel::Absent);
        };
        let stored = String::from_utf8_lossy(&bytes).parse::<KeyLabel>();
        let stored = stored.map_err(|_| unreadable(&path))?;
        if self.label.as_ref() == Some(&stored) {
            return Ok(StoredLabel::Current);
        }
        let is_same_key = Some(self.keyring.open(&stored)?) == self.state_key()?;
        Ok(match is_same_key {
            true => StoredLabel::Outdated,
            false => StoredLabel::OtherKey(stored),
        })
    }

    fn write_label(&self) -> Result<(), Fault> {
        if let Some(label) = &self.label {
            write_or_remove(&self.label_path(), Some(format!("{label}\n").as_bytes()))?;
        }
        Ok(())
    }
}

pub(super) fn unreadable(path: &Path) -> Fault {
    fault(
        FaultCode::WrongKey,
        format!(
            "`{}` is damaged, or does not match the VM's key",
            path.display()
        ),
        "restore the file or the VM from a backup",
    )
}
