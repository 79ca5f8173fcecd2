//! Guest memory in a saved machine: each page has its place in the file, and a checksum, which also says whether there is anything in it.
//!
//! ```text
//!   file   cover │ RAM: each address at its place, holes where there is nothing │ the display's │ records, checksums among them
//! ```
//! So a page that is written again while its guest runs goes over what it was, and any page can be read by itself ([`super::loading`]).
//!
//! Memory is read from the file that it is, which makes no pages of holes and no entries in page tables, piece by piece into a buffer that fits the
//! processor's cache, where it is searched for zeroes, summed up and handed to the kernel; so it comes from memory once.
//!
//! Holes are found with `cachestat`, never with `SEEK_DATA`, which reports a hole while Linux
//! assembles a huge page.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

use flate2::Crc;
use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use super::format::{FormatError, Kind, RECORD_MAX, Writer};
use crate::crypt::Key;
use crate::dirty::Pages;
use crate::machine::RamRange;
use crate::memory::residency::is_hole;
use crate::memory::{GuestMemory, HUGE_PAGE};
use crate::metrics::Counter;

/// Memory is read in such pieces to be saved.
pub(super) const CHUNK: usize = 256 << 10;
pub(crate) const PAGE: usize = 4096;
/// And from a file in these: a guest that waits for one page gets those around it, too.
pub const PIECE: usize = 64 << 10;
const PIECE_PAGES: usize = PIECE / PAGE;
const RANGES_MAX: u64 = 16 << 10;
/// Before the checksums in a record: which memory, and its place in the file.
const HEAD_BYTES: usize = 12;
/// A piece in a record: its number, and a checksum for each page.
const ENTRY_BYTES: usize = 8 + 4 * PIECE_PAGES;

/// Memory could not be written.
#[derive(Debug, thiserror::Error)]
pub enum SaveMemoryError {
    /// The file does not take it.
    #[error("could not write the saved state")]
    Write(#[from] io::Error),
    /// A range is not memory.
    #[error("could not read guest memory")]
    Read(#[from] vm_memory::GuestMemoryError),
    /// Nobody wants it any more.
    #[error("the VM stopped while it was being saved")]
    GivenUp,
}

/// [Those](sum_of) of the pages of a piece; 0 if there is nothing but zeroes in it, and then it is not in the file.
type Sums = [u32; PIECE_PAGES];

/// A page's checksum, which is never 0.
pub(crate) fn sum_of(page: &[u8]) -> u32 {
    let mut crc = Crc::new();
    crc.update(page);
    crc.sum().max(1)
}

/// A memory in a file.
#[derive(Debug, PartialEq, Eq)]
pub struct Image {
    /// Where its address 0 is there.
    place: u64,
    /// Pieces that have something in them, by their number from address 0 on.
    pieces: BTreeMap<u64, Sums>,
    /// Encrypts the pages. Their checksums are those of the plaintext.
    pub(super) key: Option<Key>,
}

impl Image {
    /// Of a memory of which nothing has been written. Its address 0 is to be at `place`, and nothing else beyond that.
    pub fn at(place: u64) -> Self {
        let pieces = BTreeMap::new();
        Self {
            place,
            pieces,
            key: None,
        }
    }

    pub(super) fn with_key(self, key: Option<Key>) -> Self {
        Self { key, ..self }
    }

    /// Where the file has room for something else, if this is that memory.
    pub fn end(&self, memory: &GuestMemory) -> u64 {
        let ends = memory
            .iter()
            .map(|region| region.start_addr().0 + region.len());
        self.place + ends.max().unwrap_or(0)
    }

    /// Writes pages of a memory, over what they were before. Counts the bytes it has written.
    ///
    /// # Errors
    /// It stops at the first, and when it is `given_up`.
    pub fn write(
        &mut self,
        memory: &GuestMemory,
        pages: &Pages,
        to: &File,
        given_up: &AtomicBool,
        written: &Counter,
    ) -> Result<(), SaveMemoryError> {
        let mut chunk = vec![0; CHUNK];
        for run in pages.runs() {
            let (file, offset) = place_in_file(memory, run.start)?;
            let mut at = run.start;
            while at < run.end {
                if given_up.load(Ordering::Relaxed) {
                    return Err(SaveMemoryError::GivenUp);
                }
                if at + HUGE_PAGE <= run.end && is_hole(memory, &(at..at + HUGE_PAGE)) {
                    self.forget(at, HUGE_PAGE as usize);
                    at += HUGE_PAGE;
                    continue;
                }
                let end = run.end.min((at + 1).next_multiple_of(CHUNK as u64));
                let bytes = &mut chunk[..(end - at) as usize];
                file.read_exact_at(bytes, offset + (at - run.start))?;
                self.forget(at, bytes.len());
                for run in Vec::from_iter(runs(bytes)) {
                    let (first, bytes) = (at + run.start as u64, &mut bytes[run]);
                    self.sum_up(first, bytes);
                    if let Some(key) = &self.key {
                        key.encrypt(self.place + first, bytes)?;
                    }
                    to.write_all_at(bytes, self.place + first)?;
                    written.add(bytes.len() as u64);
                }
                at += bytes.len() as u64;
            }
        }
        Ok(())
    }

    /// There is nothing in these pages, until they are summed up.
    fn forget(&mut self, at: u64, length: usize) {
        let (first, end) = (at / PAGE as u64, (at + length as u64).div_ceil(PAGE as u64));
        let pieces = first / PIECE_PAGES as u64..end.div_ceil(PIECE_PAGES as u64);
        for (piece, sums) in self.pieces.range_mut(pieces) {
            for (page, sum) in (piece * PIECE_PAGES as u64..).zip(sums) {
                if (first..end).contains(&page) {
                    *sum = 0;
                }
            }
        }
    }

    fn sum_up(&mut self, at: u64, bytes: &[u8]) {
        for (page, bytes) in (at / PAGE as u64..).zip(bytes.chunks(PAGE)) {
            let (piece, page) = (page / PIECE_PAGES as u64, page % PIECE_PAGES as u64);
            self.pieces.entry(piece).or_default()[page as usize] = sum_of(bytes);
        }
    }

    /// Writes down where what is, of the memory with that number.
    ///
    /// # Errors
    /// Those of `to`.
    pub fn describe<W: io::Write>(&self, number: u32, to: &mut Writer<W>) -> io::Result<()> {
        let head = [&number.to_le_bytes()[..], &self.place.to_le_bytes()].concat();
        let mut entries = Vec::with_capacity(RECORD_MAX - HEAD_BYTES);
        let there = self
            .pieces
            .iter()
            .filter(|(_, sums)| **sums != Sums::default());
        for (piece, sums) in there {
            if entries.len() + ENTRY_BYTES > RECORD_MAX - HEAD_BYTES {
                to.record(Kind::Memory, &[&head, &entries])?;
                entries.clear();
            }
            entries.extend(piece.to_le_bytes());
            entries.extend(sums.iter().flat_map(|sum| sum.to_le_bytes()));
        }
        to.record(Kind::Memory, &[&head, &entries])
    }

    /// Adds what a record says to the images there are, which are in the order of their numbers.
    ///
    /// # Errors
    /// It makes no sense.
    pub fn learn(images: &mut Vec<Self>, record: &[u8]) -> Result<(), FormatError> {
        let (head, entries) = record
            .split_first_chunk::<HEAD_BYTES>()
            .ok_or(FormatError::Damaged)?;
        let [a, b, c, d, place @ ..] = *head;
        let (number, place) = (
            u32::from_le_bytes([a, b, c, d]) as usize,
            u64::from_le_bytes(place),
        );
        if number == images.len() {
            images.push(Self::at(place));
        }
        let image = images.get_mut(number).filter(|image| image.place == place);
        let image = image.ok_or(FormatError::Damaged)?;
        let mut entries = entries.chunks_exact(ENTRY_BYTES);
        for entry in &mut entries {
            let (piece, told) = entry.split_first_chunk().ok_or(FormatError::Damaged)?;
            let mut sums = Sums::default();
            for (sum, told) in sums.iter_mut().zip(told.as_chunks().0) {
                *sum = u32::from_le_bytes(*told);
            }
            if image
                .pieces
                .insert(u64::from_le_bytes(*piece), sums)
                .is_some()
            {
                return Err(FormatError::Damaged);
            }
        }
        match entries.remainder() {
            [] => Ok(()),
            _ => Err(FormatError::Damaged),
        }
    }

    /// Whether all that there is lies within this memory.
    pub fn fits(&self, memory: &GuestMemory) -> bool {
        let is_there = |piece: &u64| {
            let start = piece.checked_mul(PIECE as u64);
            start.is_some_and(|start| memory.check_range(GuestAddress(start), PIECE))
        };
        self.pieces.keys().all(is_there)
    }

    /// Where there is something in this memory, in few ranges: what is between them is empty.
    pub fn ranges(&self) -> Vec<RamRange> {
        let last = self.pieces.last_key_value().map_or(0, |(piece, _)| *piece);
        // Each takes the kernel a mapping of its own, of which a process can have 65,530.
        let unit = HUGE_PAGE.max((last * PIECE as u64 / RANGES_MAX).next_multiple_of(HUGE_PAGE));
        let mut ranges: Vec<RamRange> = Vec::new();
        for piece in self.pieces.keys() {
            let start = piece * PIECE as u64 / unit * unit;
            match ranges.last_mut() {
                Some(last) if start < last.start + last.size => {}
                Some(last) if start == last.start + last.size => last.size += unit,
                _ => ranges.push(RamRange { start, size: unit }),
            }
        }
        ranges
    }

    /// How many bytes of memory are yet to be read, at most.
    pub fn left(&self) -> u64 {
        self.pieces.len() as u64 * PIECE as u64
    }

    /// The next piece that is yet to be read.
    pub fn next(&self) -> Option<u64> {
        self.pieces.first_key_value().map(|(piece, _)| *piece)
    }

    /// Reads a piece, unless it has been: each run of pages that have something in them, and its address, goes to `put`. `buffer` is for it to use.
    ///
    /// # Errors
    /// It could not be read, or is not what was written. No page that is wrong has gone to `put`.
    pub fn read(
        &mut self,
        piece: u64,
        from: &File,
        buffer: &mut [u8; PIECE],
        mut put: impl FnMut(u64, &[u8]) -> Result<(), FormatError>,
    ) -> Result<(), FormatError> {
        let Some(sums) = self.pieces.remove(&piece) else {
            return Ok(());
        };
        let is_there = |page: &usize| sums[*page] != 0;
        let start = piece * PIECE as u64;
        let mut page = 0;
        while let Some(first) = (page..PIECE_PAGES).find(is_there) {
            page = (first..PIECE_PAGES)
                .find(|page| !is_there(page))
                .unwrap_or(PIECE_PAGES);
            let place = start + (first * PAGE) as u64;
            let bytes = &mut buffer[first * PAGE..page * PAGE];
            from.read_exact_at(bytes, self.place + place)?;
            if let Some(key) = &self.key {
                key.decrypt(self.place + place, bytes)?;
            }
            let mut pages = bytes.chunks(PAGE).zip(&sums[first..page]);
            if !pages.all(|(page, sum)| sum_of(page) == *sum) {
                return Err(FormatError::Damaged);
            }
            put(place, bytes)?;
        }
        Ok(())
    }
}

/// Reads memory from the file that it is.
///
/// # Errors
/// There is no such memory.
pub(crate) fn look_into(
    memory: &GuestMemory,
    address: u64,
    bytes: &mut [u8],
) -> Result<(), SaveMemoryError> {
    let (file, offset) = place_in_file(memory, address)?;
    Ok(file.read_exact_at(bytes, offset)?)
}

/// Where the file that a memory is has the byte at this address.
fn place_in_file(memory: &GuestMemory, address: u64) -> Result<(&File, u64), SaveMemoryError> {
    let at = GuestAddress(address);
    let region = memory.find_region(at);
    let region = region.ok_or(vm_memory::GuestMemoryError::InvalidGuestAddress(at))?;
    let place = region.file_offset().ok_or(io::ErrorKind::Unsupported);
    let place = place.map_err(io::Error::from)?;
    let offset = address - region.start_addr().0;
    Ok((place.file(), place.start() + offset))
}

/// Runs of pages that are not zero.
pub(crate) fn runs(bytes: &[u8]) -> impl Iterator<Item = std::ops::Range<usize>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let is_zero = |at: usize| {
            let page = &bytes[at..bytes.len().min(at + PAGE)];
            // 64 bytes before each look at what came of them.
            let mut blocks = page.as_chunks::<64>().0.iter();
            let word = |all, bytes: &[u8; 8]| all | u64::from_ne_bytes(*bytes);
            blocks.all(|block| block.as_chunks().0.iter().fold(0, word) == 0)
        };
        while at < bytes.len() && is_zero(at) {
            at += PAGE;
        }
        let start = at;
        while at < bytes.len() && !is_zero(at) {
            at += PAGE;
        }
        (start < bytes.len()).then(|| start..at.min(bytes.len()))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use vm_memory::Bytes;

    use super::*;
    use crate::machine::RamRange;
    use crate::save::format::Reader;

    const PLACE: u64 = 4096;

    fn memory() -> Arc<GuestMemory> {
        let (low, high) = (0, 4 << 30);
        let ranges = [low, high].map(|start| RamRange {
            start,
            size: 8 << 20,
        });
        Arc::new(crate::memory::create(&ranges).unwrap())
    }

    /// As a reader knows it.
    fn told(image: &Image) -> Image {
        let mut writer = Writer::new(vec![]).unwrap();
        image.describe(0, &mut writer).unwrap();
        let bytes = writer.end().unwrap();
        let (mut reader, mut images) = (Reader::new(&bytes[..]).unwrap(), vec![]);
        while let (Kind::Memory, record) = reader.next_record().unwrap() {
            Image::learn(&mut images, record).unwrap();
        }
        let [image] = images.try_into().unwrap();
        image
    }

    fn read_all(mut image: Image, from: &File, to: &GuestMemory) -> Result<(), FormatError> {
        while let Some(piece) = image.next() {
            image.read(piece, from, &mut [0; PIECE], |at, bytes| {
                to.write_slice(bytes, GuestAddress(at)).unwrap();
                Ok(())
            })?;
        }
        Ok(())
    }

    #[test]
    fn encrypted_pages_need_their_key() {
        let (from, to, key) = (memory(), memory(), Some(Key::generate().unwrap()));
        let (file, at) = (tempfile::tempfile().unwrap(), GuestAddress(4 << 30));
        from.write_obj(7_u64, at).unwrap();
        let mut image = Image::at(PLACE).with_key(key.clone());
        let (all, keep, written) = (
            Pages::all(&from),
            AtomicBool::new(false),
            Counter::default(),
        );
        image.write(&from, &all, &file, &keep, &written).unwrap();
        assert!(read_all(told(&image), &file, &to).is_err());
        read_all(told(&image).with_key(key), &file, &to).unwrap();
        assert_eq!(to.read_obj::<u64>(at).unwrap(), 7);
    }

    #[test]
    fn only_pages_with_something_in_them_are_written_and_all_come_back() {
        let from = memory();
        let places = [0, 5000, (8 << 20) - 8, 4 << 30, (4 << 30) + (3 << 20) + 7];
        for (value, place) in (1u64..).zip(places) {
            from.write_obj(value, GuestAddress(place)).unwrap();
        }
        // Touched, and zero again.
        from.write_slice(&[0; 3 * PAGE], GuestAddress(4 << 20))
            .unwrap();
        let (file, written) = (tempfile::tempfile().unwrap(), Counter::default());
        let mut image = Image::at(PLACE);
        let keep = AtomicBool::new(false);
        let mut write = |pages: &Pages| {
            let before = written.get();
            image.write(&from, pages, &file, &keep, &written).unwrap();
            (written.get() - before) / PAGE as u64
        };
        assert_eq!(write(&Pages::all(&from)), 5);

        // Later on one has changed, and two are zero again, one of them as a hole.
        from.write_obj(7u64, GuestAddress(places[0])).unwrap();
        from.write_obj(0u64, GuestAddress(places[1])).unwrap();
        crate::memory::give_back(&from, GuestAddress(4 << 30), PAGE as u64).unwrap();
        assert_eq!(write(&Pages::all(&from)), 3);
        assert_eq!(image.end(&from), PLACE + (4 << 30) + (8 << 20));

        let (to, image) = (memory(), told(&image));
        assert_eq!(image.left(), 3 * PIECE as u64);
        assert!(image.fits(&to));
        read_all(image, &file, &to).unwrap();
        for region in 0..2 {
            for page in (0..8 << 20).step_by(PAGE) {
                let at = GuestAddress((region << 32) + page);
                let (mut one, mut other) = ([0; PAGE], [0; PAGE]);
                from.read_slice(&mut one, at).unwrap();
                to.read_slice(&mut other, at).unwrap();
                assert!(one == other, "{at:?}");
            }
        }
    }

    #[test]
    fn what_is_empty_is_in_no_range_and_there_are_not_too_many() {
        let ranges = |pieces: &mut dyn Iterator<Item = u64>| {
            let mut image = Image::at(0);
            image.pieces.extend(pieces.map(|piece| (piece, [1; 16])));
            let ranges = image.ranges();
            let mib = |bytes: u64| bytes >> 20;
            let ranges = ranges.iter().map(|it| (mib(it.start), mib(it.size)));
            ranges.collect::<Vec<_>>()
        };
        let some = [0, 1, 33, 64, 200].into_iter();
        assert_eq!(ranges(&mut { some }), [(0, 6), (12, 2)]);
        assert_eq!(ranges(&mut std::iter::empty()), []);
        // A page every 4 MiB of 256 GiB.
        let scattered = ranges(&mut (0..64 << 10).map(|at| at * 64));
        assert!(
            scattered.len() <= RANGES_MAX as usize,
            "{}",
            scattered.len()
        );
    }

    #[test]
    fn a_page_that_is_not_what_was_written_goes_nowhere() {
        let (from, to, file) = (memory(), memory(), tempfile::tempfile().unwrap());
        from.write_slice(&[7; 3 * PAGE], GuestAddress(0)).unwrap();
        let (keep, written) = (AtomicBool::new(false), Counter::default());
        let mut image = Image::at(PLACE);
        let pages = Pages::all(&from);
        image.write(&from, &pages, &file, &keep, &written).unwrap();
        for at in [0, 2 * PAGE as u64 + 9] {
            file.write_all_at(&[6], PLACE + at).unwrap();
            let refused = read_all(told(&image), &file, &to);
            assert!(matches!(refused, Err(FormatError::Damaged)));
            file.write_all_at(&[7], PLACE + at).unwrap();
        }
        file.set_len(PLACE + 3 * PAGE as u64 - 1).unwrap();
        let refused = read_all(told(&image), &file, &to);
        assert!(matches!(refused, Err(FormatError::Truncated)));
        assert_eq!(to.read_obj::<u64>(GuestAddress(0)).unwrap(), 0);
        let up = AtomicBool::new(true);
        let given_up = image.write(&from, &pages, &file, &up, &written);
        assert!(matches!(given_up, Err(SaveMemoryError::GivenUp)));
    }

    #[test]
    fn records_that_make_no_sense_are_refused() {
        let record = |number: u32, place: u64, pieces: &[u64]| {
            let entries = pieces.iter();
            let entries = entries.flat_map(|piece| [&piece.to_le_bytes()[..], &[1; 64]].concat());
            let head = [&number.to_le_bytes()[..], &place.to_le_bytes()].concat();
            [head, entries.collect()].concat()
        };
        let mut images = vec![];
        let mut learn = |record: &[u8]| Image::learn(&mut images, record).is_ok();
        assert!(learn(&record(0, 4096, &[0, 3])));
        assert!(learn(&record(0, 4096, &[2])));
        assert!(learn(&record(1, 8192, &[0])));
        let cut = &record(1, 8192, &[5])[1..];
        let (twice, moved) = (record(0, 4096, &[3]), record(0, 8192, &[4]));
        for wrong in [&twice[..], &moved, &record(3, 0, &[]), cut, &[]] {
            assert!(!learn(wrong), "{wrong:?}");
        }
        let fits = |piece| {
            let mut images = vec![];
            Image::learn(&mut images, &record(0, 0, &[piece])).unwrap();
            images[0].fits(&memory())
        };
        let beyond = (8 << 20) / PIECE as u64;
        assert!(fits(beyond - 1));
        for piece in [beyond, u64::MAX, 1 << 48] {
            assert!(!fits(piece), "{piece}");
        }
    }

    #[test]
    fn holes_are_not_read_and_replace_what_an_earlier_round_saved() {
        let (from, file) = (memory(), tempfile::tempfile().unwrap());
        if !is_hole(&from, &(0..HUGE_PAGE)) {
            return eprintln!("SKIP: this kernel lacks cachestat");
        }
        let bytes_read = || -> u64 {
            let text = std::fs::read_to_string("/proc/thread-self/io").unwrap();
            text.split_whitespace().nth(1).unwrap().parse().unwrap()
        };
        let (keep, written) = (AtomicBool::new(false), Counter::default());
        let (mut image, pages, before) = (Image::at(PLACE), Pages::all(&from), bytes_read());
        from.write_slice(&[7], GuestAddress(0)).unwrap();
        image.write(&from, &pages, &file, &keep, &written).unwrap();
        assert_eq!(told(&image).next(), Some(0));
        crate::memory::give_back(&from, GuestAddress(0), HUGE_PAGE).unwrap();
        image.write(&from, &pages, &file, &keep, &written).unwrap();
        assert_eq!(told(&image).next(), None);
        assert!(bytes_read() - before < 2 * HUGE_PAGE);
    }
}
