//! Memory is written while its guest runs (pre-copy), so that the guest stands only for what has changed in the end.
//!
//! ```text
//!   all of it ─► durable ─► what changed since ─► durable ─► … ─► all stand ─► what changed since, what they are ─► durable
//! ```

use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::sync::Arc;

use super::encrypted::Records;
use super::format::{Cover, Writer};
use super::memory::Image;
use super::{Outline, Parts, Plugged, SaveError, write_document};
use crate::crypt::Key;
use crate::dirty::{Pages, Tracker};
use crate::pci::root::PciRoot;

/// The guest may as well stand while so much is written: it takes some ten milliseconds.
const SMALL: u64 = 16 << 20;

/// A machine whose memory was written while it ran.
pub struct Precopy {
    file: File,
    /// Its RAM there.
    image: Image,
    /// What it was made of when it began.
    outline: Outline,
    tracker: Tracker,
    /// What has to be written once more.
    changed: Pages,
    rounds: u32,
    _marking: Marking,
}

/// For as long as it is there, devices leave nothing to the host's kernel that writes to guest memory unseen.
pub(crate) struct Marking(Arc<PciRoot>);

impl Marking {
    pub(crate) fn start(root: &Arc<PciRoot>) -> Self {
        root.track(true);
        Self(Arc::clone(root))
    }
}

impl Drop for Marking {
    fn drop(&mut self) {
        self.0.track(false);
    }
}

/// Copies all pages, then what has changed meanwhile, as long as that is worth it. What has changed in the end, and how many rounds it took.
/// `copy` says how many bytes it has written.
fn in_rounds(
    tracker: &mut Tracker,
    mut copy: impl FnMut(&Pages) -> Result<u64, SaveError>,
) -> Result<(Pages, u32), SaveError> {
    let mut written = copy(&tracker.round()?)?;
    let mut rounds = 1;
    loop {
        let changed = tracker.round()?;
        if !is_worth_a_round(written, changed.bytes()) {
            return Ok((changed, rounds));
        }
        written = copy(&changed)?;
        rounds += 1;
    }
}

/// Whether what has changed while so much was `written` is to be written while the guest runs on, too. Each round is at most half as long as the
/// one before it, so they end soon.
fn is_worth_a_round(written: u64, changed: u64) -> bool {
    changed > SMALL && changed <= written / 2
}

impl Precopy {
    /// What was plugged into the machine's ports when it began.
    pub fn plugged(&self) -> &Plugged {
        &self.outline.plugged
    }

    /// How often memory was written while the guest ran.
    pub fn rounds(&self) -> u32 {
        self.rounds
    }
}

impl Parts {
    /// Writes the memory of a machine that may run, of which so many vCPUs are there, with what is `plugged` into its ports; until little
    /// of it changes meanwhile, or no less than before. It does not grow from now on. What was in the file is gone.
    /// The file is encrypted if there is a key.
    ///
    /// # Errors
    /// The machine has noticed nothing. The file is to be thrown away.
    pub fn precopy(
        &self,
        vcpus_there: usize,
        plugged: Plugged,
        to: File,
        key: Option<Key>,
    ) -> Result<Precopy, SaveError> {
        let ram = self.ram()?;
        to.set_len(0)?;
        let mut image = Image::at(Cover::ROOM).with_key(key);
        let marking = Marking::start(&self.root);
        let mut tracker = Tracker::start(Arc::clone(ram), Arc::clone(&self.log))?;
        let copy = |pages: &Pages| {
            let before = self.written.get();
            image.write(ram, pages, &to, &self.given_up, &self.written)?;
            to.sync_data()?;
            Ok(self.written.get() - before)
        };
        let (changed, rounds) = in_rounds(&mut tracker, copy)?;
        Ok(Precopy {
            file: to,
            image,
            outline: self.outline(vcpus_there, plugged),
            tracker,
            changed,
            rounds,
            _marking: marking,
        })
    }

    /// Stops all devices and writes what is left of a machine whose vCPUs stand, and of which so many are there. It is durable on
    /// return, and so is what the guest has written to its disks.
    ///
    /// # Errors
    /// Devices may stand or not: [`Self::resume`] lets all go on. The file is to be thrown away.
    pub fn save(&self, vcpus_there: usize, mut copied: Precopy) -> Result<(), SaveError> {
        let document = self.describe(vcpus_there, None)?;
        // Nobody writes to memory any more, and all that was written is marked.
        copied.changed.join(&copied.tracker.round()?);
        let key = copied.image.key.clone();
        let (mut images, mut rest) = (vec![copied.image], copied.changed);
        let mut end = Cover::ROOM;
        for (number, memory) in self.memories.iter().enumerate() {
            if number > 0 {
                images.push(Image::at(end).with_key(key.clone()));
                rest = Pages::all(memory);
            }
            if let Some(image) = images.last_mut() {
                image.write(memory, &rest, &copied.file, &self.given_up, &self.written)?;
                end = image.end(memory);
            }
        }
        copied.file.seek(SeekFrom::Start(end))?;
        let records: Box<dyn Write + '_> = match &key {
            Some(key) => Box::new(Records::new(&copied.file, key, end)),
            None => Box::new(&copied.file),
        };
        let mut writer = Writer::new(records)?;
        write_document(&mut writer, &copied.outline)?;
        write_document(&mut writer, &document)?;
        for (number, image) in (0..).zip(&images) {
            image.describe(number, &mut writer)?;
        }
        writer.end()?;
        match key {
            Some(_) => Cover::put_encrypted(&copied.file, end)?,
            None => Cover::put(&copied.file, end)?,
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use vm_memory::bitmap::Bitmap;
    use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

    use super::*;
    use crate::machine::RamRange;

    const MIB: u64 = 1 << 20;

    #[test]
    fn rounds_go_on_as_long_as_they_get_much_shorter() {
        let goes_on = |written: u64, changed: u64| is_worth_a_round(written * MIB, changed * MIB);
        assert!(goes_on(1000, 500));
        assert!(!goes_on(1000, 501), "no longer shrinks");
        assert!(!goes_on(1000, 16), "small");
    }

    /// What is written in each round, and what is left, in MiB; meanwhile the first so many are written to again.
    fn copied(meanwhile: &[usize]) -> (Vec<u64>, u64) {
        let size = 1024 * MIB;
        let memory = Arc::new(crate::memory::create(&[RamRange { start: 0, size }]).unwrap());
        let mut tracker = crate::dirty::tests::tracker_from_the_beginning(&memory);
        let (mut writes, mut written) = (meanwhile.iter(), vec![]);
        let (rest, rounds) = in_rounds(&mut tracker, |pages| {
            written.push(pages.bytes() / MIB);
            let changed = writes.next().unwrap() << 20;
            let region = memory.iter().next().unwrap();
            region.bitmap().mark_dirty(0, changed);
            Ok(pages.bytes())
        })
        .unwrap();
        assert_eq!(rounds as usize, written.len());
        (written, rest.bytes() / MIB)
    }

    #[test]
    fn each_round_copies_what_the_guest_has_written_during_the_last() {
        assert_eq!(copied(&[300, 100, 40, 3]), (vec![1024, 300, 100, 40], 3));
        assert_eq!(copied(&[300, 200]), (vec![1024, 300], 200));
        assert_eq!(copied(&[0]), (vec![1024], 0));
        // Just as much as keeps them going, and then all of it.
        let (written, rest) = copied(&[512, 256, 128, 64, 32, 1024]);
        assert_eq!((written.len(), rest), (6, 1024));
    }
}
