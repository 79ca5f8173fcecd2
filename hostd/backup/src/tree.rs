//! The files of a snapshot and their lists of chunks.
//!
//! restic's format spells out every chunk, which is 67 MiB of JSON per TiB even for an empty disk.
//! That text is only streamed. In memory, a run of zero chunks is one entry.

use std::fmt;
use std::io::{self, BufRead, BufWriter, Write};
use std::sync::LazyLock;

use aws_lc_rs::digest::{Context, SHA256};
use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::crypto::{random, zero_chunk};
use crate::id::Id;
use crate::snapshot::null_as_empty;

const BUFFER_BYTES: usize = 128 << 10;
/// In condensed text, a string of this prefix and a number stands for so many zero chunks. It is
/// random, so that stored text cannot contain it.
static RUN_PREFIX: LazyLock<String> = LazyLock::new(|| hex::encode(random(8)) + "*");

#[derive(Serialize, Deserialize)]
pub(crate) struct Tree {
    /// Sorted by name.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub(crate) nodes: Vec<Node>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) name: String,
    #[serde(rename = "type")]
    pub(crate) kind: String,
    #[serde(default)]
    pub(crate) mode: u32,
    #[serde(default)]
    pub(crate) mtime: String,
    #[serde(default)]
    pub(crate) atime: String,
    #[serde(default)]
    pub(crate) size: u64,
    #[serde(default, serialize_with = "placeholder")]
    pub(crate) content: Chunks,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) subtree: Option<Id>,
}

/// The chunks of a file, as runs. Only zero chunks form runs longer than one.
#[derive(Default)]
pub(crate) struct Chunks {
    ids: Vec<Id>,
    /// The number of the first chunk after each run.
    ends: Vec<usize>,
}

impl Chunks {
    pub(crate) fn len(&self) -> usize {
        self.ends.last().copied().unwrap_or(0)
    }

    /// The ID of each run.
    pub(crate) fn ids(&self) -> &[Id] {
        &self.ids
    }

    /// The ID and the length of each run.
    pub(crate) fn runs(&self) -> impl Iterator<Item = (Id, usize)> {
        let starts = [0].iter().chain(&self.ends);
        let lengths = self.ends.iter().zip(starts).map(|(end, start)| end - start);
        self.ids.iter().copied().zip(lengths)
    }

    /// The ID of a chunk, and the number of the first chunk after its run.
    pub(crate) fn run_at(&self, number: usize) -> Option<(Id, usize)> {
        let run = self.ends.partition_point(|end| *end <= number);
        Some((*self.ids.get(run)?, self.ends[run]))
    }

    pub(crate) fn get(&self, number: usize) -> Option<Id> {
        self.run_at(number).map(|(id, _)| id)
    }

    /// Replaces a chunk that was not pushed as a zero chunk.
    pub(crate) fn set(&mut self, number: usize, id: Id) {
        self.ids[self.ends.partition_point(|end| *end <= number)] = id;
    }

    pub(crate) fn push(&mut self, id: Id, count: usize) {
        let end = self.len() + count;
        if id == zero_chunk() && self.ids.last() == Some(&id) {
            self.ends.pop();
        } else {
            self.ids.push(id);
        }
        self.ends.push(end);
    }
}

impl Tree {
    /// Returns the ID of the tree's text, the compressed text, and its uncompressed length.
    pub(crate) fn encode(&self) -> io::Result<(Id, Vec<u8>, u32)> {
        let hashing = Hashing::new(zstd::Encoder::new(Vec::new(), 0)?);
        let mut text = BufWriter::with_capacity(BUFFER_BYTES, hashing);
        let (outline, mut nodes) = (serde_json::to_string(self)? + "\n", self.nodes.iter());
        // A string cannot contain this separator, because its quotes would be escaped.
        for part in outline.split_inclusive(r#""content":["#) {
            text.write_all(part.as_bytes())?;
            let runs = nodes.next().into_iter().flat_map(|it| it.content.runs());
            for (run, (id, count)) in runs.enumerate() {
                let entry = format!(",\"{}\"", id.to_hex()).into_bytes();
                text.write_all(if run == 0 { &entry[1..] } else { &entry[..] })?;
                (1..count).try_for_each(|_| text.write_all(&entry))?;
            }
        }
        let hashing = text.into_inner()?;
        let length = u32::try_from(hashing.bytes).map_err(io::Error::other)?;
        Ok((hashing.id(), hashing.inner.finish()?, length))
    }
}

/// Returns the ID of a tree's text, and that text with its runs of zero chunks abbreviated.
pub(crate) fn condense(text: impl io::Read) -> io::Result<(Id, Vec<u8>)> {
    let mut text = io::BufReader::with_capacity(BUFFER_BYTES, Hashing::new(text));
    let zero = format!("\"{}\",", zero_chunk().to_hex()).into_bytes();
    let mut condensed = Vec::new();
    while text.read_until(b',', &mut condensed)? > 0 {
        let entries = text.fill_buf()?.chunks(zero.len());
        let count = entries.take_while(|it| **it == zero[..]).count();
        if count > 0 {
            text.consume(count * zero.len());
            write!(condensed, "\"{}{count}\",", *RUN_PREFIX)?;
        }
    }
    Ok((text.get_ref().id(), condensed))
}

/// Hashes the bytes that pass through, and counts those that are written.
struct Hashing<T> {
    inner: T,
    hash: Context,
    bytes: usize,
}

impl<T> Hashing<T> {
    fn new(inner: T) -> Self {
        let (hash, bytes) = (Context::new(&SHA256), 0);
        Self { inner, hash, bytes }
    }

    fn id(&self) -> Id {
        let digest = self.hash.clone().finish();
        Id::new(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

impl<T: io::Read> io::Read for Hashing<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hash.update(&buffer[..count]);
        Ok(count)
    }
}

impl<T: Write> Write for Hashing<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.hash.update(bytes);
        self.bytes += bytes.len();
        self.inner.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// An empty list, which [`Tree::encode`] fills.
fn placeholder<S: Serializer>(_: &Chunks, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(std::iter::empty::<Id>())
}

impl<'de> Deserialize<'de> for Chunks {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self::default())
    }
}

impl<'de> Visitor<'de> for Chunks {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a list of chunk IDs")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<Self, A::Error> {
        while let Some(text) = list.next_element::<&'de str>()? {
            match text
                .strip_prefix(RUN_PREFIX.as_str())
                .map(str::parse::<usize>)
            {
                Some(Ok(count)) => self.push(zero_chunk(), count),
                _ => self.push(text.parse().map_err(<A::Error as de::Error>::custom)?, 1),
            }
        }
        Ok(self)
    }
}
