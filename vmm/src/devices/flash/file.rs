//! The file of the UEFI variables, which can be replaced while the guest runs.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use super::Volume;
use crate::crypt::CryptFile;

/// Clones refer to the same file.
#[derive(Clone, Default)]
pub(crate) struct VariableFile {
    slot: Arc<Mutex<Slot>>,
    changed: Arc<Condvar>,
}

#[derive(Default)]
struct Slot {
    file: Option<CryptFile>,
    is_stopping: bool,
}

impl Slot {
    fn file(&mut self) -> io::Result<&mut CryptFile> {
        (self.file.as_mut()).ok_or_else(|| io::Error::other("the UEFI variables are being moved"))
    }
}

impl VariableFile {
    pub(crate) fn new(file: CryptFile) -> Self {
        let new = Self::default();
        new.replace(Some(file));
        new
    }

    /// Fails while there is no file.
    pub(crate) fn with<R>(
        &self,
        work: impl FnOnce(&mut CryptFile) -> io::Result<R>,
    ) -> io::Result<R> {
        work(self.slot().file()?)
    }

    /// Waits for a write in progress. While there is no file, the guest's writes wait.
    pub(crate) fn replace(&self, file: Option<CryptFile>) -> Option<CryptFile> {
        let old = std::mem::replace(&mut self.slot().file, file);
        self.changed.notify_all();
        old
    }

    /// Fails the writes that wait, so that their vCPUs can stop.
    pub(crate) fn stop_waiting(&self) {
        self.slot().is_stopping = true;
        self.changed.notify_all();
    }

    fn slot(&self) -> MutexGuard<'_, Slot> {
        self.slot.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Volume for VariableFile {
    fn write_durably(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let must_wait = |slot: &mut Slot| slot.file.is_none() && !slot.is_stopping;
        let slot = self.changed.wait_while(self.slot(), must_wait);
        let mut slot = slot.unwrap_or_else(PoisonError::into_inner);
        slot.file()?.write_durably(bytes, offset)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_write_waits_for_the_next_file_unless_the_vm_stops() {
        let empty = || CryptFile::new(tempfile::tempfile().unwrap(), None);
        let file = VariableFile::new(empty());
        let write = || {
            let mut file = file.clone();
            let writer = thread::spawn(move || file.write_durably(b"boot", 0));
            thread::sleep(Duration::from_millis(20));
            assert!(!writer.is_finished());
            writer
        };
        let old = file.replace(None).unwrap();
        let writer = write();
        file.replace(Some(empty()));
        writer.join().unwrap().unwrap();
        let (new, mut bytes) = (file.replace(None).unwrap(), [0; 4]);
        assert_eq!(old.read_at(&mut bytes, 0).unwrap(), 0);
        new.read_exact_at(&mut bytes, 0).unwrap();
        assert_eq!(&bytes, b"boot");

        let writer = write();
        file.stop_waiting();
        assert!(writer.join().unwrap().is_err());
    }
}
