//! Writes the files of an ESXi disk with snapshots, for tests of this and other crates.

use std::collections::BTreeMap;

const SECTOR: usize = 512;
const SE_GRAIN: usize = 4096;
const TABLE_ENTRIES: usize = 4096;

/// The format of a snapshot's delta.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeltaFormat {
    /// `-delta.vmdk`, as on VMFS 5 and NFS.
    VmfsSparse,
    /// `-sesparse.vmdk`, as on VMFS 6.
    SeSparse,
}

type Writes = Vec<(usize, Vec<u8>)>;

/// A flat base disk, whose content the caller supplies, and its snapshots.
#[derive(Debug, Clone)]
pub struct EsxiDisk {
    name: String,
    size: usize,
    deltas: Vec<(DeltaFormat, Writes)>,
}

impl EsxiDisk {
    /// A disk without snapshots. `size_bytes` is a multiple of 512.
    pub fn new(name: &str, size_bytes: u64) -> Self {
        Self {
            name: name.to_owned(),
            size: size_bytes as usize,
            deltas: Vec::new(),
        }
    }

    /// Takes a snapshot and then writes to the disk. Offsets and lengths are multiples of the
    /// grain size: 512 bytes for VMFS sparse, and 4,096 for SEsparse.
    pub fn snapshot(&mut self, format: DeltaFormat, writes: &[(u64, &[u8])]) {
        let writes = writes.iter().map(|it| (it.0 as usize, it.1.to_vec()));
        self.deltas.push((format, writes.collect()));
    }

    /// The name of the file that has to hold the raw base disk.
    pub fn flat_name(&self) -> String {
        format!("{}-flat.vmdk", self.name)
    }

    /// The name of the newest descriptor.
    pub fn top(&self) -> String {
        format!("{}.vmdk", self.stem(self.deltas.len()))
    }

    /// Turns a copy of the base disk into the current content.
    pub fn apply(&self, raw: &mut [u8]) {
        for (at, bytes) in self.deltas.iter().flat_map(|(_, writes)| writes) {
            put(raw, *at, bytes);
        }
    }

    /// The names and contents of all files except [`Self::flat_name`].
    pub fn files(&self) -> Vec<(String, Vec<u8>)> {
        let mut files = vec![self.descriptor(0, "vmfs", "VMFS", &self.flat_name())];
        for (number, (format, writes)) in (1..).zip(&self.deltas) {
            let (kind, suffix, content) = match format {
                DeltaFormat::VmfsSparse => ("vmfsSparse", "delta", vmfs_sparse(self.size, writes)),
                DeltaFormat::SeSparse => ("seSparse", "sesparse", se_sparse(self.size, writes)),
            };
            let extent = format!("{}-{suffix}.vmdk", self.stem(number));
            files.push(self.descriptor(number, kind, &kind.to_uppercase(), &extent));
            files.push((extent, content));
        }
        files
    }

    fn stem(&self, number: usize) -> String {
        match number {
            0 => self.name.clone(),
            _ => format!("{}-{number:06}", self.name),
        }
    }

    fn descriptor(&self, number: usize, kind: &str, format: &str, file: &str) -> (String, Vec<u8>) {
        let cid = |number: usize| 0x0a0a_0a00 + number;
        let parent = match number.checked_sub(1) {
            None => "parentCID=ffffffff".to_owned(),
            Some(parent) => format!(
                "parentCID={:08x}\nparentFileNameHint=\"{}.vmdk\"",
                cid(parent),
                self.stem(parent)
            ),
        };
        let text = format!(
            "# Disk DescriptorFile\nversion=1\nencoding=\"UTF-8\"\nCID={:08x}\n{parent}\n\
             createType=\"{kind}\"\n\n# Extent description\nRW {} {format} \"{file}\"\n\n\
             # The Disk Data Base\n#DDB\n\nddb.adapterType = \"lsilogic\"\n",
            cid(number),
            self.size / SECTOR
        );
        (format!("{}.vmdk", self.stem(number)), text.into_bytes())
    }
}

fn put(file: &mut [u8], at: usize, bytes: &[u8]) {
    file[at..][..bytes.len()].copy_from_slice(bytes);
}

/// The number and content of each grain, in the order of the writes.
fn grains(writes: &Writes, grain: usize) -> impl Iterator<Item = (usize, &[u8])> {
    writes.iter().flat_map(move |(at, bytes)| {
        assert!(at.is_multiple_of(grain) && bytes.len().is_multiple_of(grain));
        (at / grain..).zip(bytes.chunks(grain))
    })
}

fn vmfs_sparse(size: usize, writes: &Writes) -> Vec<u8> {
    const DIRECTORY: usize = 4;
    let word = |value: usize| (value as u32).to_le_bytes();
    let entries = (size / SECTOR).div_ceil(TABLE_ENTRIES);
    let mut file = vec![0; DIRECTORY * SECTOR + (4 * entries).next_multiple_of(SECTOR)];
    let mut tables = BTreeMap::new();
    for (number, bytes) in grains(writes, SECTOR) {
        let index = number / TABLE_ENTRIES;
        let table = *tables.entry(index).or_insert_with(|| {
            let at = file.len();
            file.resize(at + 4 * TABLE_ENTRIES, 0);
            put(
                &mut file,
                DIRECTORY * SECTOR + 4 * index,
                &word(at / SECTOR),
            );
            at
        });
        let entry = word(file.len() / SECTOR);
        put(&mut file, table + 4 * (number % TABLE_ENTRIES), &entry);
        file.extend_from_slice(bytes);
    }
    // Version, flags, capacity, grain size, directory offset and entries, first free sector.
    let header = [
        1,
        3,
        size / SECTOR,
        1,
        DIRECTORY,
        entries,
        file.len() / SECTOR,
    ];
    put(&mut file, 0, b"COWD");
    put(&mut file, 4, header.map(word).as_flattened());
    file
}

fn se_sparse(size: usize, writes: &Writes) -> Vec<u8> {
    const DIRECTORY: usize = 8;
    const TABLE_SECTORS: usize = 64;
    let word = |value: usize| (value as u64).to_le_bytes();
    let mut tables = BTreeMap::new();
    for (number, _) in grains(writes, SE_GRAIN) {
        let next = tables.len();
        tables.entry(number / TABLE_ENTRIES).or_insert(next);
    }
    let directory_sectors = (8 * size.div_ceil(SE_GRAIN * TABLE_ENTRIES)).div_ceil(SECTOR);
    let tables_at = DIRECTORY + directory_sectors;
    let grains_at = tables_at + tables.len() * TABLE_SECTORS;
    let mut file = vec![0; grains_at * SECTOR];
    for (index, table) in &tables {
        let entry = word((1 << 60) | *table);
        put(&mut file, DIRECTORY * SECTOR + 8 * index, &entry);
    }
    for (number, bytes) in grains(writes, SE_GRAIN) {
        let entry = if bytes.iter().all(|byte| *byte == 0) {
            // Alternately unmapped and zeroed.
            (1 + number % 2) << 60
        } else {
            let index = (file.len() - grains_at * SECTOR) / SE_GRAIN;
            file.extend_from_slice(bytes);
            (3 << 60) | ((index & 0xfff) << 48) | (index >> 12)
        };
        let table = (tables_at + tables[&(number / TABLE_ENTRIES)] * TABLE_SECTORS) * SECTOR;
        put(
            &mut file,
            table + 8 * (number % TABLE_ENTRIES),
            &word(entry),
        );
    }
    let geometry = [0xcafe_babe, 0x2_0000_0001, size / SECTOR, 8, TABLE_SECTORS];
    // The offset and length of the volatile header, journal header, journal, directory, tables,
    // free bitmap, back map and grains. Readers need neither the bitmap nor the back map.
    let regions = [
        [1, 1],
        [2, 2],
        [4, 4],
        [DIRECTORY, directory_sectors],
        [tables_at, grains_at - tables_at],
        [grains_at, 0],
        [grains_at, 0],
        [grains_at, file.len() / SECTOR - grains_at],
    ];
    put(&mut file, 0, geometry.map(word).as_flattened());
    for (index, region) in regions.into_iter().enumerate() {
        put(&mut file, 80 + 16 * index, region.map(word).as_flattened());
    }
    let volatile = [0xcafe_cafe, tables.len(), 1];
    put(&mut file, SECTOR, volatile.map(word).as_flattened());
    file
}
