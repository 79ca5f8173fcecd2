//! What of its host a VM runs on: which processors, which kind of memory.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;
use crate::units::Mib;

/// The highest number of a logical CPU that a VM can be bound to.
pub const CPU_MAX: u16 = 1023;

/// CPU pinning and memory backing. The VM starts only if its host can provide them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Backing {
    /// Host logical CPUs that the vCPUs are pinned to, not exclusively. Memory is allocated from
    /// their NUMA nodes where possible. Default: all CPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpus: Option<CpuList>,
    /// Size of the huge pages preallocated for guest memory at start. Disables ballooning and
    /// memory hot-add. Default: transparent 2 MiB pages where available.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub huge_pages: Option<HugePages>,
}

/// Huge page size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub enum HugePages {
    /// 2 MiB.
    #[serde(rename = "2MiB")]
    Mib2,
    /// 1 GiB. Suits large, randomly accessed memory. A host with a long uptime may be too
    /// fragmented to provide these pages.
    #[serde(rename = "1GiB")]
    Gib1,
}

impl HugePages {
    /// One of them.
    pub fn size(self) -> Mib {
        match self {
            Self::Mib2 => Mib(2),
            Self::Gib1 => Mib(1024),
        }
    }
}

impl Backing {
    /// Nothing is asked for.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// A non-empty list of host logical CPUs in Linux format, such as `0-3,8`. The highest allowed
/// number is 1023.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "String", into = "String")]
#[schema(value_type = String, pattern = "^[0-9]+(-[0-9]+)?(,[0-9]+(-[0-9]+)?)*$")]
pub struct CpuList(
    /// Sorted, non-adjacent ranges.
    Vec<(u16, u16)>,
);

/// A text is no list of CPUs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected CPU numbers up to {CPU_MAX} or ranges, such as `0-3,8`")]
pub struct NoCpuList;

impl CpuList {
    /// Each of them.
    pub fn iter(&self) -> impl Iterator<Item = u16> + '_ {
        self.0.iter().flat_map(|(first, last)| *first..=*last)
    }

    /// The highest of them.
    pub fn last(&self) -> u16 {
        self.0.last().map_or(0, |(_, last)| *last)
    }
}

impl FromStr for CpuList {
    type Err = NoCpuList;

    fn from_str(text: &str) -> Result<Self, NoCpuList> {
        let number = |text: &str| {
            let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
            let number = text.parse::<u16>().ok().filter(|_| is_number);
            number.filter(|number| *number <= CPU_MAX).ok_or(NoCpuList)
        };
        let range = |text: &str| match text.split_once('-') {
            Some((first, last)) => Ok((number(first)?, number(last)?)),
            None => number(text).map(|only| (only, only)),
        };
        let ranges = text.split(',').map(range);
        let mut ranges = ranges.collect::<Result<Vec<_>, _>>()?;
        if ranges.iter().any(|(first, last)| first > last) {
            return Err(NoCpuList);
        }
        ranges.sort_unstable();
        let mut merged: Vec<(u16, u16)> = Vec::new();
        for (first, last) in ranges {
            match merged.last_mut() {
                Some((_, end)) if first <= *end + 1 => *end = last.max(*end),
                _ => merged.push((first, last)),
            }
        }
        Ok(Self(merged))
    }
}

impl TryFrom<String> for CpuList {
    type Error = NoCpuList;
    fn try_from(text: String) -> Result<Self, NoCpuList> {
        text.parse()
    }
}

impl From<CpuList> for String {
    fn from(list: CpuList) -> Self {
        list.to_string()
    }
}

impl fmt::Display for CpuList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.0.iter().enumerate() {
            let comma = if at > 0 { "," } else { "" };
            match first == last {
                true => write!(f, "{comma}{first}")?,
                false => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpus_are_read_in_any_order_and_written_in_one() {
        for (text, written) in [
            ("0", "0"),
            ("8,0-3", "0-3,8"),
            ("1,2,3,1-2", "1-3"),
            ("0-1023", "0-1023"),
            ("5,0-9,7", "0-9"),
        ] {
            let list: CpuList = text.parse().unwrap();
            assert_eq!(list.to_string(), written);
            assert_eq!(list.iter().last(), Some(list.last()));
        }
        let list: CpuList = "0-1,4".parse().unwrap();
        assert_eq!(list.iter().collect::<Vec<_>>(), [0, 1, 4]);
        for text in [
            "", ",", "1,", "3-1", "1024", "-1", "+1", "1-2-3", "a", " 1", "99999",
        ] {
            assert_eq!(text.parse::<CpuList>(), Err(NoCpuList), "{text}");
        }
    }
}
