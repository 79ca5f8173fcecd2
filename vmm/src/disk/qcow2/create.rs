//! An image that holds nothing yet.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt};

use super::Format;
use super::header::{MAGIC, OFFSET_MAX, TABLE_MAX, V3_HEADER_LENGTH};

/// Of its clusters: 64 KiB.
const CLUSTER_BITS: u32 = 16;
const CLUSTER: u64 = 1 << CLUSTER_BITS;
/// A header extension: the format of the backing file.
const BACKING_FORMAT: u32 = 0xe279_2aca;
/// Longest name of a backing file.
const NAME_MAX: usize = 1023;

/// What lies below a new image, for whoever reads it by its name. We never do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Below<'a> {
    /// Its name, relative to the image's own folder.
    pub name: &'a str,
    /// Its format.
    pub format: Format,
}

/// Creates an image of a disk of `size` bytes in an empty file, or on a block device that may hold
/// anything. A file becomes as long as the tables. Nothing is durable yet.
///
/// # Errors
/// A size or a name that no image has, or what the file system said.
pub fn create(file: &File, size: u64, below: Option<Below<'_>>) -> io::Result<()> {
    let l1_entries = size.div_ceil(CLUSTER * CLUSTER / 8);
    let name = below.map_or("", |below| below.name);
    if size > OFFSET_MAX || l1_entries * 8 > TABLE_MAX || name.len() > NAME_MAX {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // Header, refcount table, one block of counts, L1 table.
    let clusters = 3 + (l1_entries * 8).div_ceil(CLUSTER).max(1);
    let extension = below.map_or(vec![], |below| {
        let format: &[u8] = match below.format {
            Format::Raw => b"raw",
            Format::Qcow2 => b"qcow2",
        };
        let length = format.len() as u32;
        let mut bytes = [BACKING_FORMAT.to_be_bytes(), length.to_be_bytes()].concat();
        bytes.extend(format);
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        bytes
    });
    // A last extension of no kind and no length ends them.
    let name_at = u64::from(V3_HEADER_LENGTH) + extension.len() as u64 + 8;
    let mut header = Vec::new();
    let mut put = |field: &[u8]| header.extend_from_slice(field);
    put(&MAGIC.to_be_bytes());
    put(&3_u32.to_be_bytes());
    put(&if name.is_empty() { 0 } else { name_at }.to_be_bytes());
    put(&(name.len() as u32).to_be_bytes());
    put(&CLUSTER_BITS.to_be_bytes());
    put(&size.to_be_bytes());
    // No encryption.
    put(&0_u32.to_be_bytes());
    put(&(l1_entries as u32).to_be_bytes());
    put(&(3 * CLUSTER).to_be_bytes());
    put(&CLUSTER.to_be_bytes());
    put(&1_u32.to_be_bytes());
    // No snapshots, no features of three kinds.
    put(&[0; 4 + 8 + 3 * 8]);
    // Refcounts of 16 bits.
    put(&4_u32.to_be_bytes());
    put(&V3_HEADER_LENGTH.to_be_bytes());
    put(&extension);
    put(&[0; 8]);
    put(name.as_bytes());

    let counts: Vec<u8> = (0..clusters).flat_map(|_| 1_u16.to_be_bytes()).collect();
    if file.metadata()?.file_type().is_block_device() {
        file.write_all_at(&vec![0; (clusters * CLUSTER) as usize], 0)?;
    } else {
        file.set_len(clusters * CLUSTER)?;
    }
    file.write_all_at(&counts, 2 * CLUSTER)?;
    file.write_all_at(&(2 * CLUSTER).to_be_bytes(), CLUSTER)?;
    file.write_all_at(&header, 0)
}
