//! What the guest writes to memory and disks. The testbed includes this file, so that it can check
//! a disk without the guest.

/// The size of a sector in bytes.
pub const SECTOR: usize = 512;
/// The first sector of the journal, at 2 MiB.
pub const JOURNAL_SECTOR: u64 = 4096;
/// The journal is a ring of this many records, each in a sector of its own.
pub const RECORDS: u64 = 2048;
/// The size of the journal in bytes.
pub const JOURNAL_BYTES: usize = RECORDS as usize * SECTOR;

/// The words of a sector: `head`, and then noise that depends on `head` and on `position`.
fn words(head: [u64; 3], position: u64) -> impl Iterator<Item = u64> {
    let mix = |state: u64, word: u64| {
        let product = (state ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        product ^ product >> 29
    };
    let mut state = head.into_iter().fold(position, mix);
    head.into_iter().chain((1..).map(move |index| {
        state = mix(state, index);
        state
    }))
}

fn write(sector: &mut [u8], head: [u64; 3], position: u64) {
    for (bytes, word) in sector
        .as_chunks_mut()
        .0
        .iter_mut()
        .zip(words(head, position))
    {
        *bytes = word.to_le_bytes();
    }
}

/// The head of an intact sector, which is all zeroes if the sector is blank.
fn read(sector: &[u8], position: u64) -> Option<[u64; 3]> {
    let chunks = sector.as_chunks().0;
    let mut found = chunks.iter().map(|bytes| u64::from_le_bytes(*bytes));
    let head = [0, 1, 2].map(|index| u64::from_le_bytes(chunks[index]));
    let is_intact = match head {
        [0, ..] => found.all(|word| word == 0),
        _ => found.zip(words(head, position)).all(|(a, b)| a == b),
    };
    is_intact.then_some(head)
}

/// Fills whole sectors with the pattern of `stamp`, which must not be 0. The pattern does not
/// compress, and differs for every sector.
pub fn fill(bytes: &mut [u8], first_sector: u64, stamp: u64) {
    for (sector, position) in bytes.chunks_exact_mut(SECTOR).zip(first_sector..) {
        write(sector, [stamp, 0, 0], position);
    }
}

/// The stamp that all these sectors hold, or 0 if they are blank.
///
/// # Errors
/// The number of the first sector that is damaged, misplaced or has another stamp.
pub fn stamp(bytes: &[u8], first_sector: u64) -> Result<u64, u64> {
    let mut common = None;
    for (sector, position) in bytes.chunks_exact(SECTOR).zip(first_sector..) {
        match read(sector, position) {
            Some([stamp, 0, 0]) if *common.get_or_insert(stamp) == stamp => {}
            _ => return Err(position),
        }
    }
    common.ok_or(first_sector)
}

/// A record of the journal. The default stands for an empty journal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Record {
    /// Counts from 1, and continues across boots.
    pub number: u64,
    /// The ID of the boot that wrote the record.
    pub boot: u64,
    /// The number of that boot's first record.
    pub first: u64,
}

impl Record {
    /// The record that `boot` writes next.
    #[must_use]
    pub fn next(self, boot: u64) -> Self {
        let number = self.number + 1;
        Self {
            number,
            boot,
            first: if boot == self.boot {
                self.first
            } else {
                number
            },
        }
    }

    /// The sector of the disk that holds the record.
    pub fn sector(self) -> u64 {
        JOURNAL_SECTOR + self.number % RECORDS
    }

    /// Writes the record into a buffer of one sector.
    pub fn encode(self, sector: &mut [u8]) {
        write(sector, [self.number, self.boot, self.first], self.sector());
    }
}

/// What is wrong with a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// This sector of the disk is neither blank nor a record.
    Sector(u64),
    /// This record is missing, although a later one exists.
    Lost(u64),
    /// This record does not continue the one before it, so two guests have written at once.
    TwoWriters(u64),
}

/// Checks a whole journal, and returns its last record.
///
/// # Errors
/// The first damage that is found.
pub fn last_record(journal: &[u8]) -> Result<Record, Damage> {
    let record = |number: u64| {
        let (index, position) = (
            (number % RECORDS) as usize,
            JOURNAL_SECTOR + number % RECORDS,
        );
        let head = read(&journal[index * SECTOR..][..SECTOR], position);
        let [number, boot, first] = head.ok_or(Damage::Sector(position))?;
        Ok(Record {
            number,
            boot,
            first,
        })
    };
    let mut last = 0;
    for slot in 0..RECORDS {
        last = last.max(record(slot)?.number);
    }
    let mut previous = None;
    for number in last.saturating_sub(RECORDS) + 1..=last {
        let found = record(number)?;
        if found.number != number {
            return Err(Damage::Lost(number));
        }
        if previous.is_some_and(|it: Record| it.next(found.boot) != found) {
            return Err(Damage::TwoWriters(number));
        }
        previous = Some(found);
    }
    Ok(previous.unwrap_or_default())
}
