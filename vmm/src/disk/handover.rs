//! Passing a shared disk to another process, with little left to do while the guest is paused.
//!
//! The exclusive lock on the top file is what makes a process the only writer. Backing files do not
//! change during a migration, so both processes hold shared locks on them from its start.

use std::io;

use rustix::fs::{OFlags, fcntl_getfl};

use super::chain::Chain;
use super::handle::{DiskHandle, closed, locked};
use super::qcow2::{self, Backing, Format, OpenQcow2Error};
use super::{Access, DiskBackend, encrypted, locks};

impl DiskHandle {
    /// Whether the guest may have written since the last [`Self::flush`].
    pub(crate) fn needs_flush(&self) -> bool {
        !self.is_read_only() && !locked(&self.0.disk).is_flushed
    }

    /// On the source: lets the destination lock the backing files. A live snapshot or a merge
    /// leaves one of them locked exclusively.
    pub(crate) fn share_backing(&self) -> io::Result<()> {
        let disk = &mut *self.quiesce_leased()?;
        let chain = disk.chain.as_ref().ok_or_else(closed)?;
        let mut was_written = false;
        for (file, _) in &chain.backing {
            was_written |= fcntl_getfl(file)? & OFlags::RWMODE != OFlags::RDONLY;
        }
        if was_written {
            // A former top file writes its refcounts when it is closed, which needs the old lock.
            super::flush(disk.backend.as_deref_mut().ok_or_else(closed)?)?;
            disk.backend = Some(chain.reopen(self.size(), &self.0.event)?);
        }
        chain.lock_backing()
    }

    /// On the destination: locks and opens the backing files of a released disk. If the source
    /// does not share them, that is left to [`Self::acquire`].
    pub(crate) fn prepare_backing(&self) -> io::Result<()> {
        let disk = &mut *self.quiesce();
        let chain = disk.chain.as_ref().ok_or_else(closed)?;
        match chain.lock_backing() {
            Ok(()) if chain.top.1 == Format::Raw => {}
            Ok(()) => {
                let files = chain.try_clone()?.backing;
                disk.prepared = Some(Backing::open(files).map_err(io::Error::other)?);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => chain.unlock_backing()?,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Flushes and closes the disk and unlocks its files for another host. Idempotent.
    ///
    /// The device must be stopped: its reads and writes fail until [`Self::acquire`].
    pub fn release(&self) -> io::Result<()> {
        self.close()?;
        // The top file is last, so that its next owner finds the backing files free.
        self.release_backing()?;
        self.release_top()
    }

    /// Like [`Self::release`], but keeps the locks on the backing files.
    pub(crate) fn release_top(&self) -> io::Result<()> {
        self.close()?;
        let disk = locked(&self.0.disk);
        locks::unlock(&disk.chain.as_ref().ok_or_else(closed)?.top.0)
    }

    /// Unlocks the backing files of a closed disk.
    pub(crate) fn release_backing(&self) -> io::Result<()> {
        let mut disk = locked(&self.0.disk);
        disk.prepared = None;
        disk.chain.as_ref().ok_or_else(closed)?.unlock_backing()
    }

    /// Closing a qcow2 image writes refcounts, which must happen under the lock.
    fn close(&self) -> io::Result<()> {
        locked(&self.0.disk).usage = None;
        let disk = &mut *self.quiesce();
        disk.check_not_mirrored()?;
        if let Some(backend) = disk.backend.as_deref_mut().filter(|_| !disk.is_flushed) {
            super::flush(backend)?;
        }
        disk.backend = None;
        Ok(())
    }

    /// Locks the files of a released disk and loads its metadata. Idempotent.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] while another process holds a lock, and
    /// [`io::ErrorKind::UnexpectedEof`] while this host's device lacks the previous owner's last
    /// extension. After any error the disk is still released.
    pub fn acquire(&self) -> io::Result<()> {
        let disk = &mut *self.quiesce();
        if disk.backend.is_some() {
            return Ok(());
        }
        let chain = disk.chain.as_ref().ok_or_else(closed)?;
        let opened = match disk.prepared.take() {
            Some(backing) => self.open_over(chain, backing),
            None => (chain.lock()).and_then(|()| chain.reopen(self.size(), &self.0.event)),
        };
        disk.is_flushed = false;
        if opened.is_err() {
            chain.unlock_backing()?;
            locks::unlock(&chain.top.0)?;
        }
        disk.backend = Some(opened?);
        Ok(())
    }

    /// Locks and opens only the top file.
    fn open_over(&self, chain: &Chain, backing: Backing) -> io::Result<Box<dyn DiskBackend>> {
        locks::lock(&chain.top.0, chain.access)?;
        let opened = qcow2::open_over(chain.top.0.try_clone()?, chain.access, backing);
        let mut backend = opened.map_err(OpenQcow2Error::into_io)?;
        if self.size() > backend.size() {
            backend.resize(self.size())?;
        }
        backend.set_completion_event(self.0.event.try_clone()?)?;
        Ok(encrypted::wrap(backend, chain.key.as_ref()))
    }
}

impl Chain {
    pub(super) fn lock(&self) -> io::Result<()> {
        locks::lock(&self.top.0, self.access)?;
        self.lock_backing()
    }

    fn lock_backing(&self) -> io::Result<()> {
        let mut backing = self.backing.iter();
        backing.try_for_each(|(file, _)| locks::lock(file, Access::ReadOnly))
    }

    fn unlock_backing(&self) -> io::Result<()> {
        let mut backing = self.backing.iter();
        backing.try_for_each(|(file, _)| locks::unlock(file))
    }
}
