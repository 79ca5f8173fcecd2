//! The presence map's file: a header sector, then sectors of bits, each with its own checksum.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use twox_hash::XxHash64;

use super::CopyId;
use super::bits::{Bits, Geometry, SECTOR_WORDS, Sector};

const MAGIC: &[u8; 8] = b"LQXPRMAP";
const VERSION: u64 = 1;
const SECTOR_BYTES: usize = 512;
/// The bytes of a sector that precede its checksum.
const CONTENT_BYTES: usize = SECTOR_WORDS * 8;
const DISK_BYTES_MAX: u64 = 1 << 48;
const BLOCK_BYTES_MAX: u64 = 1 << 20;
/// More than the map of the largest disk.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// A presence map cannot be created or used.
#[derive(Debug, thiserror::Error)]
pub enum MapError {
    /// The file could not be read or written.
    #[error("could not access the presence map")]
    Io(#[from] io::Error),
    /// The file's content is invalid.
    #[error("the presence map is damaged: {0}")]
    Damaged(&'static str),
    /// A later release wrote the file.
    #[error("the presence map has the unsupported version {0}")]
    Version(u64),
    /// The file has another copy ID.
    #[error("the presence map belongs to another copy")]
    Foreign,
    /// No map can describe a disk of this size.
    #[error("cannot copy a disk of {0} bytes: the size must be a multiple of 512, up to 256 TiB")]
    DiskSize(u64),
    /// The volume cannot hold the source.
    #[error("the volume has {volume} bytes, but its source has {disk}")]
    VolumeTooSmall {
        /// The volume's size in bytes.
        volume: u64,
        /// The source's size in bytes.
        disk: u64,
    },
}

/// Where a map is stored. Tests substitute storage that loses power.
pub(super) trait Storage: Send {
    fn put(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    fn sync(&mut self) -> io::Result<()>;
}

impl Storage for File {
    fn put(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.sync_data()
    }
}

/// Writes sectors of bits.
pub(super) struct Writer {
    storage: Box<dyn Storage>,
    header_checksum: u64,
}

impl Writer {
    /// Makes sectors durable. The data of their blocks must be durable already.
    pub(super) fn save(&mut self, sectors: &BTreeMap<usize, Sector>) -> io::Result<()> {
        for (index, words) in sectors {
            let bytes = seal(words, seed(self.header_checksum, *index));
            let offset = (index + 1) * SECTOR_BYTES;
            self.storage.put(offset as u64, &bytes)?;
        }
        self.storage.sync()
    }
}

/// Records which blocks of a volume no longer depend on the source.
pub struct PresenceMap {
    pub(super) id: CopyId,
    pub(super) bits: Bits,
    pub(super) writer: Writer,
}

impl PresenceMap {
    /// Durably writes a map with no block present into an empty file.
    pub fn create(file: &File, id: CopyId, disk_bytes: u64) -> Result<(), MapError> {
        if !is_disk_size(disk_bytes) {
            return Err(MapError::DiskSize(disk_bytes));
        }
        if file.metadata()?.len() != 0 {
            return Err(io::Error::from(io::ErrorKind::AlreadyExists).into());
        }
        // Larger blocks keep the map of a disk of up to 16 TiB at about 2 MiB.
        let block_bytes = disk_bytes.div_ceil(1 << 24).next_power_of_two();
        let geometry = Geometry {
            disk_bytes,
            block_bytes: block_bytes.clamp(64 << 10, BLOCK_BYTES_MAX),
        };
        file.write_all_at(&empty(id, geometry), 0)?;
        Ok(file.sync_all()?)
    }

    /// Like [`Self::create`], but only the blocks that overlap the byte ranges `absent` are absent.
    /// The ranges may overlap, and may exceed the disk.
    pub fn create_partial(
        file: &File,
        id: CopyId,
        disk_bytes: u64,
        mut absent: Vec<Range<u64>>,
    ) -> Result<(), MapError> {
        Self::create(file, id, disk_bytes)?;
        let mut map = Self::open(file.try_clone()?, id)?;
        let (geometry, mut at) = (map.bits.geometry, 0);
        absent.sort_unstable_by_key(|it| it.start);
        for blocks in absent.iter().map(|it| geometry.touched(it)) {
            map.bits.set(at..blocks.start);
            at = blocks.end.max(at);
        }
        map.bits.set(at..geometry.blocks());
        let sectors = BTreeMap::from_iter(map.bits.take_changes());
        Ok(map.writer.save(&sectors)?)
    }

    /// Reads and verifies the map of the copy `id`. To continue the copy, the file must be writable
    /// and the caller must already hold the volume's lock.
    pub fn open(file: File, id: CopyId) -> Result<Self, MapError> {
        let len = file.metadata()?.len();
        if len > FILE_BYTES_MAX {
            return Err(MapError::Damaged("the file is too long"));
        }
        let mut bytes = vec![0; len as usize];
        file.read_exact_at(&mut bytes, 0)?;
        // A killed process may have left bits in the page cache, which count as saved from now on.
        file.sync_data()?;
        Self::decode(&bytes, id, Box::new(file))
    }

    pub(super) fn decode(
        bytes: &[u8],
        id: CopyId,
        storage: Box<dyn Storage>,
    ) -> Result<Self, MapError> {
        let (sectors, rest) = bytes.as_chunks::<SECTOR_BYTES>();
        let split = sectors.split_first().filter(|it| it.0.starts_with(MAGIC));
        let (header, sectors) = split.ok_or(MapError::Damaged("the header is missing"))?;
        let fields =
            unseal(header, 0).ok_or(MapError::Damaged("the header's checksum is wrong"))?;
        let [_, version, disk_bytes, block_bytes, id_low, id_high, ..] = fields;
        if version != VERSION {
            return Err(MapError::Version(version));
        }
        if [id_low, id_high] != words_of(id) {
            return Err(MapError::Foreign);
        }
        let is_block_size =
            block_bytes.is_power_of_two() && (4096..=BLOCK_BYTES_MAX).contains(&block_bytes);
        if !is_block_size || !is_disk_size(disk_bytes) {
            return Err(MapError::Damaged("the disk or block size is invalid"));
        }
        let geometry = Geometry {
            disk_bytes,
            block_bytes,
        };
        if sectors.len() != geometry.sectors() || !rest.is_empty() {
            return Err(MapError::Damaged("the file has the wrong length"));
        }
        let header_checksum = checksum(header, 0);
        let mut words = Vec::with_capacity(sectors.len() * SECTOR_WORDS);
        for (index, sector) in sectors.iter().enumerate() {
            let sector = unseal(sector, seed(header_checksum, index));
            words.extend(sector.ok_or(MapError::Damaged("a sector's checksum is wrong"))?);
        }
        let bits = Bits::new(geometry, words);
        Ok(Self {
            id,
            bits: bits.ok_or(MapError::Damaged("a block lies beyond the disk"))?,
            writer: Writer {
                storage,
                header_checksum,
            },
        })
    }

    /// The source's size in bytes.
    pub fn disk_bytes(&self) -> u64 {
        self.bits.geometry.disk_bytes
    }

    /// How many bytes no longer depend on the source.
    pub fn present_bytes(&self) -> u64 {
        self.bits.present_bytes()
    }

    /// The byte ranges that still depend on the source, in order.
    pub fn absent(&self) -> Vec<Range<u64>> {
        let geometry = self.bits.geometry;
        let (mut ranges, mut at) = (Vec::new(), 0);
        while let Some(gap) = self.bits.gap(at..geometry.blocks(), geometry.blocks(), &[]) {
            ranges.push(geometry.bytes_of(&gap));
            at = gap.end;
        }
        ranges
    }

    /// Whether every block is present.
    pub fn is_complete(&self) -> bool {
        self.bits.is_complete()
    }
}

/// The file of a map with no block present.
pub(super) fn empty(id: CopyId, geometry: Geometry) -> Vec<u8> {
    let [id_low, id_high] = words_of(id);
    let mut fields = [0; SECTOR_WORDS];
    fields[..6].copy_from_slice(&[
        u64::from_le_bytes(*MAGIC),
        VERSION,
        geometry.disk_bytes,
        geometry.block_bytes,
        id_low,
        id_high,
    ]);
    let mut bytes = seal(&fields, 0).to_vec();
    let header_checksum = checksum(&bytes, 0);
    for index in 0..geometry.sectors() {
        bytes.extend_from_slice(&seal(&[0; SECTOR_WORDS], seed(header_checksum, index)));
    }
    bytes
}

fn is_disk_size(bytes: u64) -> bool {
    bytes.is_multiple_of(512) && bytes <= DISK_BYTES_MAX
}

fn words_of(id: CopyId) -> [u64; 2] {
    let id = u128::from_le_bytes(id);
    [id as u64, (id >> 64) as u64]
}

/// Ties a sector of bits to its map and its position.
fn seed(header_checksum: u64, index: usize) -> u64 {
    header_checksum.wrapping_add(index as u64)
}

fn checksum(sector: &[u8], seed: u64) -> u64 {
    XxHash64::oneshot(seed, &sector[..CONTENT_BYTES])
}

fn seal(words: &Sector, seed: u64) -> [u8; SECTOR_BYTES] {
    let mut bytes = [0; SECTOR_BYTES];
    for (place, word) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(words) {
        *place = word.to_le_bytes();
    }
    let checksum = checksum(&bytes, seed);
    bytes[CONTENT_BYTES..].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

fn unseal(bytes: &[u8; SECTOR_BYTES], seed: u64) -> Option<Sector> {
    let words = bytes.as_chunks::<8>().0;
    let is_intact = words[SECTOR_WORDS] == checksum(bytes, seed).to_le_bytes();
    is_intact.then(|| std::array::from_fn(|index| u64::from_le_bytes(words[index])))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: CopyId = [7; 16];

    fn decode(bytes: &[u8]) -> Result<PresenceMap, MapError> {
        PresenceMap::decode(bytes, ID, Box::new(tempfile::tempfile().unwrap()))
    }

    #[test]
    fn saved_bits_are_read_back() {
        let file = tempfile::tempfile().unwrap();
        let open = || PresenceMap::open(file.try_clone().unwrap(), ID).unwrap();
        // 16,385 blocks in five sectors. The last block has 512 bytes.
        PresenceMap::create(&file, ID, (1 << 30) + 512).unwrap();
        assert!(PresenceMap::create(&file, ID, 512).is_err());
        let mut map = open();
        assert_eq!(map.present_bytes(), 0);
        map.bits.set(4000..4100);
        map.bits.set(16_384..16_385);
        let changes = BTreeMap::from_iter(map.bits.take_changes());
        assert_eq!(Vec::from_iter(changes.keys().copied()), [0, 1, 4]);
        map.writer.save(&changes).unwrap();
        let mut map = open();
        assert_eq!(map.present_bytes(), (100 << 16) + 512);
        assert_eq!(map.bits.gap(3990..5000, 64, &[]), Some(3990..4000));
        let taken = [4100..4110, 4120..4121];
        assert_eq!(map.bits.gap(4000..5000, 64, &taken), Some(4110..4120));
        map.bits.set(0..16_385);
        assert!(map.is_complete() && map.present_bytes() == map.disk_bytes());
    }

    #[test]
    fn a_partial_map_lacks_every_block_that_a_range_touches() {
        const BLOCK: u64 = 64 << 10;
        let (file, size) = (tempfile::tempfile().unwrap(), 9000 * BLOCK + 512);
        let absent = vec![
            size - 1..u64::MAX,
            3 * BLOCK..4 * BLOCK,
            BLOCK + 1..5000 * BLOCK + 1,
            size..u64::MAX,
        ];
        PresenceMap::create_partial(&file, ID, size, absent).unwrap();
        let map = PresenceMap::open(file, ID).unwrap();
        assert_eq!(map.absent(), [BLOCK..5001 * BLOCK, 9000 * BLOCK..size]);
    }

    #[test]
    fn a_damaged_or_foreign_map_is_refused() {
        let geometry = Geometry {
            disk_bytes: 20 << 20,
            block_bytes: 4096,
        };
        let (good, other) = (empty(ID, geometry), empty([8; 16], geometry));
        assert_eq!(good.len(), 3 * SECTOR_BYTES);
        assert!(decode(&good).is_ok());
        assert!(matches!(decode(&other), Err(MapError::Foreign)));
        let is_damaged = |bytes: &[u8]| matches!(decode(bytes), Err(MapError::Damaged(_)));
        for at in 0..good.len() {
            let mut bytes = good.clone();
            bytes[at] ^= 1 << (at % 8);
            assert!(is_damaged(&bytes) && is_damaged(&good[..at]), "byte {at}");
        }
        for sector in [&[0; 512][..], &other[1024..], &good[512..1024]] {
            assert!(is_damaged(&[&good[..1024], sector].concat()));
        }
        let mut fields = unseal(good[..512].try_into().unwrap(), 0).unwrap();
        fields[1] = 2;
        let later = decode(&seal(&fields, 0));
        assert!(matches!(later, Err(MapError::Version(2))));
    }

    #[test]
    fn the_map_of_a_large_disk_is_small() {
        for (disk_bytes, file_bytes_max) in [(100 << 30, 210 << 10), (16 << 40, 2100 << 10)] {
            let file = tempfile::tempfile().unwrap();
            PresenceMap::create(&file, ID, disk_bytes).unwrap();
            assert!(file.metadata().unwrap().len() <= file_bytes_max);
            assert_eq!(
                PresenceMap::open(file, ID).unwrap().disk_bytes(),
                disk_bytes
            );
        }
        let odd = PresenceMap::create(&tempfile::tempfile().unwrap(), ID, 1000);
        assert!(matches!(odd, Err(MapError::DiskSize(1000))));
    }
}
