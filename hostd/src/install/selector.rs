//! Selects a disk by size or model, as in `size < 1TB, model = Samsung`, so that one seed can
//! install many servers. A selector must match exactly one disk.

use std::cmp::Ordering;

use super::consent::{Candidate, Refusal};
use crate::host::blocks::Block;
use crate::host::content::Content;
use crate::host::partitions::DISK_LEN_MIN;

/// Sizes within this fraction count as equal: a "480 GB" disk has 480.1 GB.
const SIZE_TOLERANCE: f64 = 0.01;
const OPERATOR_CHARS: [char; 3] = ['<', '=', '>'];

enum Condition {
    /// The accepted comparison results, and a size in bytes.
    Size(fn(Ordering) -> bool, f64),
    /// A normalized part of the model name.
    Model(String),
}

/// Whether `text` is a selector rather than a disk's name.
pub(super) fn is_selector(text: &str) -> bool {
    text.contains(OPERATOR_CHARS)
}

/// The only fixed, writable disk of sufficient size that meets all conditions in `text`.
pub(super) fn select<'a>(text: &str, disks: &'a [Candidate]) -> Result<&'a Candidate, Refusal> {
    let conditions: Result<Vec<_>, _> = text.split(',').map(Condition::parse).collect();
    let conditions = conditions.map_err(|why| Refusal::BadSelector(text.to_owned(), why))?;
    let (matching, others): (Vec<_>, Vec<_>) = disks
        .iter()
        .filter(|disk| !disk.block.removable && !disk.block.read_only)
        .filter(|disk| disk.block.len >= DISK_LEN_MIN)
        .filter(|disk| {
            // Other hosts may use a SAN LUN, so a first installation on one has to name it.
            let is_ours = matches!(disk.content, Content::Install(_) | Content::Interrupted(_));
            disk.block.san.is_none() || is_ours
        })
        .partition(|disk| conditions.iter().all(|wanted| wanted.matches(&disk.block)));
    match matching[..] {
        [only] => Ok(only),
        [] => Err(Refusal::NoMatch(text.to_owned(), list(&others))),
        _ => Err(Refusal::Ambiguous(text.to_owned(), list(&matching))),
    }
}

impl Condition {
    fn parse(text: &str) -> Result<Self, &'static str> {
        let (key, rest) = text.split_at(text.find(OPERATOR_CHARS).unwrap_or(0));
        let value = rest.trim_start_matches(OPERATOR_CHARS);
        let operator = &rest[..rest.len() - value.len()];
        let value = normalize(value);
        let accepts = match (normalize(key).as_str(), operator) {
            ("model", "=") if !value.is_empty() => return Ok(Self::Model(value)),
            ("size", "=") => Ordering::is_eq,
            ("size", "<") => Ordering::is_lt,
            ("size", "<=") => Ordering::is_le,
            ("size", ">") => Ordering::is_gt,
            ("size", ">=") => Ordering::is_ge,
            _ => return Err("expected `model = TEXT`, or `size` with =, <, <=, > or >="),
        };
        Ok(Self::Size(accepts, parse_size(&value)?))
    }

    fn matches(&self, disk: &Block) -> bool {
        let len = disk.len as f64;
        match self {
            Self::Model(part) => normalize(&disk.model).contains(part),
            Self::Size(accepts, size) if (len - size).abs() <= size * SIZE_TOLERANCE => {
                accepts(Ordering::Equal)
            }
            Self::Size(accepts, size) => accepts(len.total_cmp(size)),
        }
    }
}

fn parse_size(text: &str) -> Result<f64, &'static str> {
    const SYNTAX: &str = "a size is a number without commas, followed by GB, TB, GiB or TiB";
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let number: f64 = text[..text.len() - unit.len()]
        .parse()
        .map_err(|_| SYNTAX)?;
    let factor = match unit.trim() {
        "gb" => 1e9,
        "tb" => 1e12,
        "gib" => 1024_f64.powi(3),
        "tib" => 1024_f64.powi(4),
        _ => return Err(SYNTAX),
    };
    match number * factor {
        // This also rejects a point as the thousands separator, as in `1.920GB`.
        bytes if bytes < DISK_LEN_MIN as f64 => Err("the size is below the minimum for an install"),
        bytes if bytes > u64::MAX as f64 => Err("the size is too large"),
        bytes => Ok(bytes),
    }
}

/// Ignores case and spacing. `/dev/disk/by-id` spells a model's spaces as underscores.
fn normalize(text: &str) -> String {
    let text = text.to_lowercase().replace('_', " ");
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn list(disks: &[&Candidate]) -> String {
    if disks.is_empty() {
        return "none".to_owned();
    }
    let described = disks.iter().map(|Candidate { block, .. }| {
        let size = block.len as f64 / 1e9;
        format!("{} ({size:.1} GB, {})", block.name, block.model)
    });
    described.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::install::consent::choose;
    use crate::install::existing::Existing;
    use crate::install::seed::Seed;

    fn server() -> [Candidate; 4] {
        [
            ("sda", 480_103_981_056, "DELLBOSS VD"),
            ("sdb", 32_000_000_000, "Samsung Flash Drive"),
            ("nvme0n1", 1_920_383_410_176, "SAMSUNG MZQL21T9"),
            ("nvme1n1", 3_840_755_982_336, "SAMSUNG MZQL23T8"),
        ]
        .map(|(name, len, model)| Candidate {
            block: Block {
                name: name.into(),
                path: name.into(),
                len,
                sector: 512,
                read_only: false,
                removable: name == "sdb",
                model: model.into(),
                serial: String::new(),
                partition: None,
                used_by: None,
                san: None,
            },
            content: Content::Unknown,
        })
    }

    #[test]
    fn disks_are_selected_by_size_and_model() {
        for (text, expected) in [
            ("size=480GB", "sda"),
            ("Size = 447 GiB", "sda"),
            ("size <= 480gb", "sda"),
            ("size > 1.92TB", "nvme1n1"),
            ("model = dellboss_vd", "sda"),
            ("model = Samsung, size < 2TB", "nvme0n1"),
        ] {
            assert_eq!(
                select(text, &server()).unwrap().block.name,
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn a_san_lun_matches_conditions_only_if_it_holds_an_install() {
        let mut disks = server();
        disks[0].block.san = Some(hostd_sys::san::San::FibreChannel);
        disks[0].content = Content::Blank;
        let unmatched = select("size < 1TB", &disks);
        assert!(matches!(unmatched, Err(Refusal::NoMatch(..))));
        let seed = Seed::parse("install.disk = 'sda'", "test").unwrap();
        let mut request = seed.into_request();
        request.erase = Some("sda".to_owned());
        assert_eq!(choose(&request, &disks, &[]).unwrap().block.name, "sda");

        disks[0].content = Content::Install(uuid::Uuid::from_u128(7));
        request.disk = "size < 1TB".to_owned();
        assert!(Existing::find(&request, &disks).is_some());
        assert_eq!(choose(&request, &disks, &[]).unwrap().block.name, "sda");
    }

    #[test]
    fn unclear_selectors_are_rejected_with_the_cause() {
        for (text, expected) in [
            ("model = Samsung", "more than one disk: nvme0n1"),
            ("size = 500GB", "sda (480.1 GB, DELLBOSS VD)"),
            ("size = 480G", "GB, TB, GiB or TiB"),
            ("size = 1,92TB", "without commas"),
            ("size > 1.920GB", "below the minimum"),
            ("model =", "expected `model = TEXT`"),
            ("größe => 1TB", "expected `model = TEXT`"),
        ] {
            let error = select(text, &server()).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_selected_disk_needs_consent_and_a_finished_install_is_kept() {
        let mut disks = server();
        let seed = Seed::parse("install.disk = 'size < 1TB'", "test").unwrap();
        let mut request = seed.into_request();
        assert!(matches!(
            choose(&request, &disks, &[]),
            Err(Refusal::NotBlank(..))
        ));
        request.erase = Some(request.disk.clone());
        assert_eq!(choose(&request, &disks, &[]), Ok(&disks[0]));
        disks[0].content = Content::Install(uuid::Uuid::from_u128(1));
        assert!(Existing::find(&request, &disks).is_some());
    }
}
