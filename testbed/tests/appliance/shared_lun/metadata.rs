//! Reads LVM's metadata from the file of a LUN, independently of the hosts.

use std::fmt;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};

/// Where the first metadata area begins with its header.
const AREA: u64 = 4096;
const HEADER_LEN: u64 = 512;
/// Offsets in the header. A location is the text's offset, length and checksum.
const AREA_LENGTH: usize = 32;
const COMMITTED: usize = 40;
const PRECOMMITTED: usize = 64;

#[derive(Default)]
pub struct Metadata {
    /// Where the extents of the first physical volume begin, in bytes.
    start: Option<u64>,
    pub extent_mib: u64,
    /// The extents of all physical volumes.
    pub extents: u64,
    pub volumes: Vec<LogicalVolume>,
    pub text: String,
}

pub struct LogicalVolume {
    pub name: String,
    /// The physical volume, first extent and number of extents of each segment.
    pub segments: Vec<(String, u64, u64)>,
    /// Its section of the metadata.
    lines: Vec<String>,
}

impl fmt::Debug for LogicalVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tags = self.lines.iter().find(|it| it.starts_with("tags = "));
        let tags = tags.map_or("", String::as_str);
        write!(f, "{} {:?} {tags}", self.name, self.segments)
    }
}

impl LogicalVolume {
    /// The section of a copy that begins at this extent, if the volume has one segment. Copies with
    /// different numbers have different UUIDs.
    pub fn copy_at(&self, extent: u64, number: usize) -> String {
        let copy = |line: &String| {
            if line.starts_with("id = ") {
                format!("id = \"{number:06}-0000-0000-0000-0000-0000-000000\"\n")
            } else if line.starts_with('"') {
                format!("\"pv0\", {extent}\n")
            } else {
                format!("{line}\n")
            }
        };
        self.lines.iter().map(copy).collect()
    }

    /// The rest of the metadata can name the tag too, because LVM records its last command line.
    pub fn is_unfinished(&self) -> bool {
        self.lines.iter().any(|it| it.contains("lqx.new="))
    }

    pub fn extents(&self) -> u64 {
        self.segments.iter().map(|(_, _, count)| count).sum()
    }
}

impl Metadata {
    pub fn read(lun: &Path) -> Result<Self> {
        let file = File::open(lun)?;
        Self::parse(committed_text(&file, &header(&file)?)?)
    }

    fn parse(text: String) -> Result<Self> {
        let mut metadata = Self::default();
        let (mut sections, mut count) = (Vec::<&str>::new(), 0_u64);
        for line in text.lines().map(str::trim) {
            if let Some(name) = line.strip_suffix(" {") {
                sections.push(name);
                if let [_, "logical_volumes", _] = sections[..] {
                    metadata.volumes.push(LogicalVolume {
                        name: name.to_owned(),
                        segments: Vec::new(),
                        lines: Vec::new(),
                    });
                }
            }
            if let [_, "logical_volumes", _, ..] = sections[..]
                && let Some(volume) = metadata.volumes.last_mut()
            {
                volume.lines.push(line.to_owned());
            }
            if line == "}" {
                sections.pop();
            } else if let Some(sectors) = line.strip_prefix("pe_start = ") {
                metadata.start.get_or_insert(sectors.parse::<u64>()? * 512);
            } else if let Some(sectors) = line.strip_prefix("extent_size = ") {
                metadata.extent_mib = sectors.parse::<u64>()? / 2048;
            } else if let Some(extents) = line.strip_prefix("pe_count = ") {
                metadata.extents += extents.parse::<u64>()?;
            } else if let Some(extents) = line.strip_prefix("extent_count = ") {
                count = extents.parse()?;
            } else if let Some(stripe) = line.strip_prefix('"') {
                let (pv, first) = stripe.split_once("\", ").context("invalid stripe")?;
                let volume = metadata.volumes.last_mut().context("stray stripe")?;
                volume.segments.push((pv.to_owned(), first.parse()?, count));
            }
        }
        metadata.text = text;
        Ok(metadata)
    }

    /// Where an extent of the first physical volume begins, in bytes.
    pub fn offset(&self, extent: u64) -> u64 {
        self.start.unwrap_or(0) + ((extent * self.extent_mib) << 20)
    }

    /// The text of the next version, which has these sections of logical volumes too.
    pub fn text_with(&self, sections: &str) -> Result<String> {
        let (list, seqno) = ("logical_volumes {\n", seqno(&self.text)?);
        let (old, new) = (format!("seqno = {seqno}"), format!("seqno = {}", seqno + 1));
        let text = self.text.replacen(&old, &new, 1);
        Ok(text.replacen(list, &format!("{list}{sections}"), 1))
    }

    /// The logical volumes whose names contain this ID.
    pub fn of(&self, id: impl ToString) -> Vec<&LogicalVolume> {
        let id = id.to_string();
        let volumes = self.volumes.iter();
        volumes.filter(|it| it.name.contains(&id)).collect()
    }

    pub fn allocated_mib(&self, id: impl ToString) -> u64 {
        self.of(id).iter().map(|it| it.extents()).sum::<u64>() * self.extent_mib
    }

    pub fn free_mib(&self) -> u64 {
        let used: u64 = self.volumes.iter().map(LogicalVolume::extents).sum();
        (self.extents - used) * self.extent_mib
    }
}

/// A number that rises twice with each change: when LVM precommits it, and when LVM commits it.
pub fn position(lun: &Path) -> Result<u64> {
    let file = File::open(lun)?;
    let header = header(&file)?;
    let seqno = seqno(&committed_text(&file, &header)?)?;
    Ok(2 * seqno + u64::from(number(&header, PRECOMMITTED) != 0))
}

fn seqno(text: &str) -> Result<u64> {
    let mut lines = text.lines().map(str::trim);
    let seqno = lines.find_map(|line| line.strip_prefix("seqno = "));
    Ok(seqno.context("no sequence number")?.parse()?)
}

/// Replaces the metadata of a volume group with one LUN, which no host may be using.
pub fn replace(lun: &Path, text: &str) -> Result<()> {
    let file = File::options().read(true).write(true).open(lun)?;
    let mut header = header(&file)?;
    let bytes = [text.as_bytes(), &[0]].concat();
    let length = bytes.len() as u64;
    let fits = 2 * length < number(&header, AREA_LENGTH);
    ensure!(fits, "the metadata area is too small for {length} bytes");
    file.write_all_at(&bytes, AREA + HEADER_LEN)?;
    header[COMMITTED..][..8].copy_from_slice(&HEADER_LEN.to_le_bytes());
    header[COMMITTED + 8..][..8].copy_from_slice(&length.to_le_bytes());
    header[COMMITTED + 16..][..4].copy_from_slice(&checksum(&bytes));
    let own = checksum(&header[4..]);
    header[..4].copy_from_slice(&own);
    Ok(file.write_all_at(&header, AREA)?)
}

/// CRC-32 with LVM's initial value and no final inversion.
fn checksum(bytes: &[u8]) -> [u8; 4] {
    let mut crc = 0xf597_a6cf_u32;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = (crc >> 1) ^ ((crc & 1) * 0xedb8_8320);
        }
    }
    crc.to_le_bytes()
}

fn header(file: &File) -> Result<Vec<u8>> {
    let mut header = vec![0; HEADER_LEN as usize];
    file.read_exact_at(&mut header, AREA)?;
    ensure!(header[4..].starts_with(b" LVM2 "), "no LVM metadata area");
    Ok(header)
}

fn number(header: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|byte| header[at + byte]))
}

fn committed_text(file: &File, header: &[u8]) -> Result<String> {
    let (offset, length) = (number(header, COMMITTED), number(header, COMMITTED + 8));
    let mut text = vec![0; usize::try_from(length)?];
    // The area is a ring that continues after its header.
    let before_end = length.min(number(header, AREA_LENGTH) - offset);
    let (first, rest) = text.split_at_mut(usize::try_from(before_end)?);
    file.read_exact_at(first, AREA + offset)?;
    file.read_exact_at(rest, AREA + HEADER_LEN)?;
    Ok(String::from_utf8(text)?.trim_end_matches('\0').to_owned())
}

#[test]
fn the_extents_of_each_logical_volume_are_counted() -> Result<()> {
    let metadata = Metadata::parse(
        "san {\nseqno = 1\nextent_size = 8192\n\
         physical_volumes {\npv0 {\npe_start = 2048\npe_count = 9\n}\n}\n\
         logical_volumes {\nv-7 {\nsegment1 {\nextent_count = 2\nstripes = [\n\"pv0\", 0\n]\n}\n\
         segment2 {\nextent_count = 1\nstripes = [\n\"pv0\", 5\n]\n}\n}\n}\n}\n"
            .to_owned(),
    )?;
    ensure!(metadata.offset(1) == 5 << 20 && metadata.free_mib() == 24);
    ensure!(metadata.allocated_mib(7) == 12 && metadata.allocated_mib(8) == 0);
    let copy = metadata.volumes[0].copy_at(6, 1).replace("v-7", "v-8");
    let next = Metadata::parse(metadata.text_with(&copy)?)?;
    ensure!(next.allocated_mib(7) == 12 && next.allocated_mib(8) == 12);
    ensure!(seqno(&next.text)? == 2);
    Ok(())
}
