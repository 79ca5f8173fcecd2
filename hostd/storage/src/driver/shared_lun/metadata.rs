//! The text of LVM's metadata, as far as a datastore uses it: linear volumes and tags.

use std::collections::{BTreeMap, BTreeSet};

use crate::driver::{DriverError, Result};

/// The unit of LVM's metadata and of the device mapper, whatever the sector size of a LUN.
pub(super) const SECTOR: u64 = 512;
const DEPTH_MAX: usize = 8;
/// Bounds the parser's memory. Enough for about 100,000 logical volumes.
const TOKENS_MAX: usize = 1 << 23;
// The limits of LVM.
const NAME_MAX: usize = 127;
const TAG_MAX: usize = 1024;
/// No physical volume, and no logical volume, is larger. Sums of sizes therefore do not overflow.
const BYTES_MAX: u64 = 1 << 56;

/// A volume group.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) name: String,
    pub(super) id: String,
    /// Rises with every change.
    pub(super) sequence: u64,
    pub(super) tags: Vec<String>,
    pub(super) extent_bytes: u64,
    pub(super) pvs: Vec<Pv>,
    pub(super) lvs: BTreeMap<String, Lv>,
    pub(super) text_bytes: u64,
}

/// A physical volume.
#[derive(Debug)]
pub(super) struct Pv {
    /// Without hyphens, as in its label.
    pub(super) id: String,
    /// LVM has changed the group while it could not read this physical volume.
    pub(super) is_marked_missing: bool,
    /// The position of the first extent.
    pub(super) start_bytes: u64,
    pub(super) bytes: u64,
}

impl Pv {
    /// The end of the last extent. `dev_size` is no measure of growth, because `pvresize` stores it
    /// without the metadata area.
    pub(super) fn end_bytes(&self) -> u64 {
        self.start_bytes + self.bytes
    }
}

/// A logical volume.
#[derive(Debug)]
pub(super) struct Lv {
    pub(super) id: String,
    pub(super) tags: Vec<String>,
    pub(super) bytes: u64,
    pub(super) segments: Vec<Segment>,
}

/// A contiguous part of a logical volume.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Segment {
    /// An index into [`Group::pvs`].
    pub(super) pv: usize,
    /// From the start of the device.
    pub(super) offset: u64,
    pub(super) bytes: u64,
}

impl Group {
    pub(super) fn parse(text: &str) -> Result<Self> {
        let unusable = |cause: &str| DriverError::Unusable(format!("the LVM metadata {cause}"));
        if text.len() > TOKENS_MAX && Tokens(text).nth(TOKENS_MAX).is_some() {
            return Err(unusable("has too many entries"));
        }
        let root = section(&mut Tokens(text), 0);
        let group = root.and_then(|root| group(&root, text.len() as u64));
        let Some(group) = group else {
            return Err(unusable(
                "is invalid, or has a logical volume that is not linear",
            ));
        };
        if !group.has_valid_words() {
            return Err(unusable("has a name, ID or tag that LVM does not allow"));
        }
        if group.total_bytes() > BYTES_MAX {
            return Err(unusable("has an impossible capacity"));
        }
        if group.has_shared_extents() {
            return Err(unusable("uses an extent or a physical volume twice"));
        }
        Ok(group)
    }

    /// Names and tags become arguments of `lvm`, and names and IDs identify mapped devices.
    fn has_valid_words(&self) -> bool {
        let is_valid = |name: &str, id: &str, tags: &[String]| {
            is_word(name, "+_.-", NAME_MAX)
                && !name.starts_with('-')
                && !matches!(name, "." | "..")
                && is_word(id, "!#-", NAME_MAX)
                && tags.iter().all(|it| is_word(it, "+_.-/=!:&#", TAG_MAX))
        };
        is_valid(&self.name, &self.id, &self.tags)
            && self.pvs.iter().all(|it| is_word(&it.id, "!#", NAME_MAX))
            && self
                .lvs
                .iter()
                .all(|(name, lv)| is_valid(name, &lv.id, &lv.tags))
    }

    /// A shared extent would let one guest read and overwrite the disk of another.
    fn has_shared_extents(&self) -> bool {
        let ids: BTreeSet<&str> = self.pvs.iter().map(|it| it.id.as_str()).collect();
        let mut all: Vec<&Segment> = self.lvs.values().flat_map(|it| &it.segments).collect();
        all.sort_unstable_by_key(|it| (it.pv, it.offset));
        let mut pairs = all.windows(2);
        ids.len() < self.pvs.len()
            || pairs.any(|it| it[0].pv == it[1].pv && it[0].offset + it[0].bytes > it[1].offset)
    }

    pub(super) fn lv(&self, name: &str) -> Result<&Lv> {
        let missing = || DriverError::Unusable(format!("logical volume `{name}` is missing"));
        self.lvs.get(name).ok_or_else(missing)
    }

    pub(super) fn total_bytes(&self) -> u64 {
        let sizes = self.pvs.iter().map(|it| it.bytes);
        sizes.fold(0, u64::saturating_add)
    }

    pub(super) fn free_bytes(&self) -> u64 {
        let sizes = self.lvs.values().map(|it| it.bytes);
        sizes.fold(self.total_bytes(), u64::saturating_sub)
    }
}

fn is_word(text: &str, punctuation: &str, length_max: usize) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || punctuation.contains(c);
    (1..=length_max).contains(&text.len()) && text.chars().all(is_allowed)
}

enum Value<'a> {
    Word(&'a str),
    List(Vec<&'a str>),
    Section(Vec<(&'a str, Value<'a>)>),
}

impl<'a> Value<'a> {
    fn entries(&self) -> &[(&'a str, Value<'a>)] {
        match self {
            Self::Section(entries) => entries,
            _ => &[],
        }
    }

    fn sections(&self) -> impl Iterator<Item = &(&'a str, Value<'a>)> {
        let entries = self.entries().iter();
        entries.filter(|it| matches!(it.1, Self::Section(_)))
    }

    fn get(&self, key: &str) -> Option<&Value<'a>> {
        self.entries().iter().find(|it| it.0 == key).map(|it| &it.1)
    }

    fn word(&self, key: &str) -> Option<&'a str> {
        match self.get(key)? {
            Self::Word(word) => Some(*word),
            _ => None,
        }
    }

    fn number(&self, key: &str) -> Option<u64> {
        self.word(key)?.parse().ok()
    }

    fn bytes(&self, key: &str, unit: u64) -> Option<u64> {
        let bytes = self.number(key)?.checked_mul(unit)?;
        (bytes <= BYTES_MAX).then_some(bytes)
    }

    fn list(&self, key: &str) -> &[&'a str] {
        match self.get(key) {
            Some(Self::List(words)) => words,
            _ => &[],
        }
    }

    fn tags(&self) -> Vec<String> {
        let tags = self.list("tags").iter();
        tags.map(|it| (*it).to_owned()).collect()
    }
}

/// Yields punctuation, words, and strings with their quotes. Commas count as white space.
struct Tokens<'a>(&'a str);

impl<'a> Iterator for Tokens<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        let is_space = |byte: u8| byte <= b' ' || byte == b',';
        let is_punctuation = |byte: u8| matches!(byte, b'{' | b'}' | b'[' | b']' | b'=');
        let (text, mut start) = (self.0, 0);
        let bytes = text.as_bytes();
        loop {
            match *bytes.get(start)? {
                b'#' => start += bytes[start..].iter().position(|it| *it == b'\n')?,
                byte if is_space(byte) => start += 1,
                _ => break,
            }
        }
        let mut end = start + 1;
        if bytes[start] == b'"' {
            while *bytes.get(end)? != b'"' {
                end += if bytes[end] == b'\\' { 2 } else { 1 };
            }
            end += 1;
        } else if !is_punctuation(bytes[start]) {
            while end < bytes.len() && !is_space(bytes[end]) && !is_punctuation(bytes[end]) {
                end += 1;
            }
        }
        self.0 = text.get(end..)?;
        text.get(start..end)
    }
}

fn section<'a>(tokens: &mut Tokens<'a>, depth: usize) -> Option<Value<'a>> {
    let mut entries = Vec::new();
    loop {
        let key = match tokens.next() {
            None if depth == 0 => break,
            Some("}") if depth > 0 => break,
            other => other?,
        };
        let value = match tokens.next()? {
            "{" if depth < DEPTH_MAX => section(tokens, depth + 1)?,
            "=" => match tokens.next()? {
                "[" => {
                    let words = tokens.by_ref().take_while(|it| *it != "]");
                    Value::List(words.map(|it| it.trim_matches('"')).collect())
                }
                word => Value::Word(word.trim_matches('"')),
            },
            _ => return None,
        };
        entries.push((key, value));
    }
    Some(Value::Section(entries))
}

fn group(root: &Value<'_>, text_bytes: u64) -> Option<Group> {
    let (name, body) = root.sections().next()?;
    let extent_bytes = body.bytes("extent_size", SECTOR).filter(|it| *it > 0)?;
    let (mut pvs, mut pv_names) = (Vec::new(), BTreeMap::<&str, usize>::new());
    for (name, pv) in body.get("physical_volumes")?.sections() {
        if pv_names.insert(*name, pvs.len()).is_some() {
            return None;
        }
        pvs.push(Pv {
            id: pv.word("id")?.replace('-', ""),
            is_marked_missing: pv.list("flags").contains(&"MISSING"),
            start_bytes: pv.bytes("pe_start", SECTOR)?,
            bytes: pv.bytes("pe_count", extent_bytes)?,
        });
    }
    let mut lvs = BTreeMap::new();
    let listed = body.get("logical_volumes");
    for (name, lv) in listed.map(Value::entries).unwrap_or_default() {
        let (mut segments, mut total) = (Vec::new(), 0);
        for (_, segment) in lv.sections() {
            let &[pv, first] = segment.list("stripes") else {
                return None;
            };
            let pv = *pv_names.get(pv)?;
            let first = first.parse::<u64>().ok()?.checked_mul(extent_bytes)?;
            let bytes = segment.bytes("extent_count", extent_bytes)?;
            if bytes == 0
                || segment.bytes("start_extent", extent_bytes)? != total
                || first.checked_add(bytes)? > pvs[pv].bytes
            {
                return None;
            }
            let offset = pvs[pv].start_bytes + first;
            segments.push(Segment { pv, offset, bytes });
            total += bytes;
        }
        let lv = Lv {
            id: lv.word("id")?.to_owned(),
            tags: lv.tags(),
            bytes: total,
            segments,
        };
        if lvs.insert((*name).to_owned(), lv).is_some() {
            return None;
        }
    }
    Some(Group {
        name: (*name).to_owned(),
        id: body.word("id")?.to_owned(),
        sequence: body.number("seqno")?,
        tags: body.tags(),
        extent_bytes,
        pvs,
        lvs,
        text_bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::MIB;

    const TEXT: &str = r#"san {
id = "g-1"
seqno = 7
tags = ["lqx.datastore=san", "a#b"]
extent_size = 8192 # 4 Megabytes
physical_volumes {
pv0 {
id = "p-0"
dev_size = 262144
pe_start = 8192
pe_count = 31
}
pv1 { id = "p-1" dev_size = 262144 pe_start = 2048 pe_count = 31 }
}
logical_volumes {
0a-b.1 {
id = "l-1"
flags = []
segment_count = 2
segment1 { start_extent = 0 extent_count = 2 stripes = [
"pv0", 29
] }
segment2 { start_extent = 2 extent_count = 1 stripes = ["pv1", 0] }
}
}
}
# Generated by LVM2
description = "Write from lvcreate --config a=\"{\"."
"#;

    #[test]
    fn segments_are_located_on_their_devices() {
        let group = Group::parse(&format!("{TEXT}\0")).unwrap();
        assert_eq!((group.name.as_str(), group.sequence), ("san", 7));
        assert_eq!(group.tags, ["lqx.datastore=san", "a#b"]);
        assert_eq!(group.pvs[1].id, "p1");
        assert_eq!(group.free_bytes(), 59 * 4 * MIB);
        let expected = [(0, 120 * MIB, 8 * MIB), (1, MIB, 4 * MIB)];
        let expected = expected.map(|(pv, offset, bytes)| Segment { pv, offset, bytes });
        assert_eq!(group.lv("0a-b.1").unwrap().segments, expected);
    }

    /// Written by LVM 2.03.31 for LUNs of 128 MiB (then resized to 256 MiB), 1 GiB and 8 GiB.
    const REAL: &str = include_str!("lvm-metadata.txt");

    #[test]
    fn the_text_of_lvm_is_understood() {
        let group = Group::parse(&format!("{REAL}\n\0")).unwrap();
        assert_eq!((group.sequence, group.lvs.len()), (14, 4));
        assert_eq!(group.tags, ["lqx.datastore=san:20a", "lqx.cluster=c.d"]);
        assert_eq!(group.pvs[0].id, "AD1oYu4ejwe1xKpqO5j5BNq7TDU4wS2d");
        let ends: Vec<u64> = group.pvs.iter().map(|it| it.end_bytes() / MIB).collect();
        assert_eq!(ends, [256, 1024, 8192]);
        assert_eq!(group.free_bytes(), (2362 - 313) * 4 * MIB);
        let expected = [(0, 12, 8), (0, 64, 64), (2, 16, 1128)];
        let expected = expected.map(|(pv, offset, bytes)| Segment {
            pv,
            offset: offset * MIB,
            bytes: bytes * MIB,
        });
        let overlay = group.lv("0a1b2c3d-0000-4000-8000-000000000001.1").unwrap();
        assert_eq!(overlay.segments, expected);
    }

    #[test]
    fn a_physical_volume_can_be_marked_as_missing() {
        let text = REAL.replacen("flags = []", "flags = [\"MISSING\"]", 1);
        let pvs = Group::parse(&text).unwrap().pvs;
        let marks: Vec<bool> = pvs.iter().map(|it| it.is_marked_missing).collect();
        assert_eq!(marks, [true, false, false]);
    }

    #[test]
    fn metadata_that_would_map_the_wrong_extents_is_refused() {
        for (good, bad) in [
            ("\"pv0\", 29", "\"pv0\", 30"),
            ("\"pv1\", 0", "\"pv2\", 0"),
            ("\"pv1\", 0", "\"pv1\", 0, \"pv0\", 0"),
            ("start_extent = 2", "start_extent = 3"),
            ("extent_size = 8192", "extent_size = 0"),
            ("extent_count = 1", "extent_count = 0"),
            ("\"pv1\", 0", "\"pv0\", 30"),
            ("\"p-1\"", "\"p-0\""),
            (
                "logical_volumes {",
                "logical_volumes { 0a-b.1 { id = \"l\" }",
            ),
        ] {
            assert!(Group::parse(&TEXT.replace(good, bad)).is_err(), "{bad}");
        }
        assert!(Group::parse(&TEXT[..300]).is_err());
        assert!(Group::parse(&"a {".repeat(100_000)).is_err());
    }

    #[test]
    fn words_that_would_change_a_command_are_refused() {
        for (good, bad) in [
            ("san {", "--force {"),
            ("san {", "@tag {"),
            ("san {", "\"a b\" {"),
            ("0a-b.1 {", "../other {"),
            ("a#b", "lqx.cluster=a --config b"),
            ("l-1", "l\0"),
        ] {
            let error = Group::parse(&TEXT.replace(good, bad)).unwrap_err();
            assert!(error.to_string().contains("does not allow"), "{bad}");
        }
    }

    mod fuzz {
        use super::*;
        use hostd_testing::fuzz;

        /// Replaces whole tokens, so that many texts reach the checks and the readers of tags.
        #[test]
        fn fuzz_lvm_metadata() {
            const VALUES: [&str; 10] = [
                "0",
                "3",
                "-f",
                "17179869184",
                "18446744073709551615",
                "{",
                "\"\\ü",
                "\"lqx.size=1 -f\"",
                "\"lqx.name=:f\"",
                "\"lqx.chain=4294967295..0\"",
            ];
            let original: Vec<&str> = Tokens(REAL).collect();
            fuzz(300, |random| {
                let mut tokens = original.clone();
                for _ in 0..random.below(4) {
                    let at = random.below(tokens.len());
                    tokens[at] = match random.below(3) {
                        0 => original[random.below(original.len())],
                        _ => VALUES[random.below(VALUES.len())],
                    };
                }
                let mut text = tokens.join("\n").into_bytes();
                if random.below(4) == 0 {
                    random.mutate(&mut text);
                }
                let Ok(group) = Group::parse(&String::from_utf8_lossy(&text)) else {
                    return false;
                };
                let mut used = 0;
                for (name, lv) in &group.lvs {
                    let mut words = lv.tags.iter().chain([name, &group.name]);
                    assert!(words.all(|it| it.bytes().all(|byte| byte.is_ascii_graphic())));
                    for segment in &lv.segments {
                        let pv = &group.pvs[segment.pv];
                        assert!(segment.offset >= pv.start_bytes);
                        assert!(segment.offset + segment.bytes <= pv.end_bytes());
                        used += segment.bytes;
                    }
                }
                assert_eq!(group.free_bytes() + used, group.total_bytes());
                assert!(group.recover().len() <= group.lvs.len());
                true
            });
        }
    }
}
