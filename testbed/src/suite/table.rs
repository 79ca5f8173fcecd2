//! The table of tests, `.config/tests.toml`: each test's tier, group, load, needs and inputs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use super::listing::Test;
use crate::artifacts::repository;

pub(super) const FILE: &str = ".config/tests.toml";
/// The proof's group for the tests of its own tier.
const SLOW_GROUP: &str = "slow";

#[derive(Debug, Deserialize)]
pub(super) struct Table {
    /// The groups of the proof, in order.
    #[serde(default)]
    pub(super) groups: Vec<String>,
    /// By the ID of a binary, and then by the beginning of a test's name.
    #[serde(flatten)]
    sections: BTreeMap<String, BTreeMap<String, Declaration>>,
}

/// One row, or all rows that match a test. The table's header explains the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Declaration {
    pub(super) tier: Option<SmallestTier>,
    pub(super) group: Option<String>,
    pub(super) load: Option<Load>,
    pub(super) needs: BTreeSet<String>,
    pub(super) inputs: BTreeSet<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum SmallestTier {
    Short,
    Prove,
    Full,
    None,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Load {
    Alone,
    Cluster,
    Waiting,
    Long,
}

impl Table {
    pub(super) fn read() -> Result<Self> {
        let text = fs::read_to_string(repository().join(FILE));
        Self::parse(&text.with_context(|| format!("reading {FILE}"))?).context(FILE)
    }

    pub(super) fn parse(text: &str) -> Result<Self> {
        let table: Self = toml::from_str(text)?;
        for (binary, start, row) in table.rows() {
            if let Some(group) = &row.group {
                ensure!(table.groups.contains(group), "unknown group `{group}`");
            }
            ensure!(
                row.tier != Some(SmallestTier::None) || binary.starts_with(super::intel::PREFIX),
                "the tier of `{start}` must be short, prove or full"
            );
        }
        Ok(table)
    }

    pub(super) fn binaries(&self) -> impl Iterator<Item = &str> {
        self.sections.keys().map(String::as_str)
    }

    /// Merges the rows that match a test.
    pub(super) fn declaration(&self, binary: &str, name: &str) -> Declaration {
        let mut merged = Declaration::default();
        // A key sorts before every longer key that begins with it.
        let rows = self.sections.get(binary).into_iter().flatten();
        for (_, row) in rows.filter(|(start, _)| name.starts_with(*start)) {
            merged.tier = row.tier.or(merged.tier);
            merged.group = row.group.clone().or(merged.group);
            merged.load = row.load.or(merged.load);
            merged.needs.extend(row.needs.iter().cloned());
            merged.inputs.extend(row.inputs.iter().cloned());
        }
        if merged.tier == Some(SmallestTier::Prove) {
            merged.group.get_or_insert_with(|| SLOW_GROUP.to_owned());
        }
        merged
    }

    /// Fails if a row matches no test. Unless `is_complete`, the sections of binaries that are not
    /// among `tests` are ignored.
    pub(super) fn check(&self, tests: &[Test], is_complete: bool) -> Result<()> {
        let mut unmatched = Vec::new();
        for (section, start, _) in self.rows() {
            let binary = match section.starts_with(super::intel::PREFIX) {
                true => super::intel::BINARY,
                false => section,
            };
            let mut built = tests.iter().filter(|it| it.binary.id == binary).peekable();
            let is_checked = is_complete || built.peek().is_some();
            if is_checked && !built.any(|it| it.name.starts_with(start)) {
                unmatched.push(format!("[{section}] {start}"));
            }
        }
        let list = unmatched.join(", ");
        ensure!(list.is_empty(), "no test matches {list} in {FILE}");
        Ok(())
    }

    fn rows(&self) -> impl Iterator<Item = (&str, &str, &Declaration)> {
        self.sections.iter().flat_map(|(binary, rows)| {
            (rows.iter()).map(move |(start, row)| (binary.as_str(), start.as_str(), row))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::prerequisites::OF_THE_MACHINE;
    use super::super::resume::tests::test;
    use super::*;

    #[test]
    fn needs_add_up_and_the_longest_key_sets_the_tier() {
        let text = "[lab]
            'a::quick' = { tier = 'short', needs = ['root'] }
            '' = { tier = 'full', needs = ['nfs'] }";
        let table = Table::parse(text).unwrap();
        let [quick, other] = ["a::quick_one", "b::a::quick"].map(|it| table.declaration("lab", it));
        assert_eq!(quick.tier, Some(SmallestTier::Short));
        assert_eq!(Vec::from_iter(quick.needs), ["nfs", "root"]);
        assert_eq!(other.tier, Some(SmallestTier::Full));
        assert_eq!(Vec::from_iter(other.needs), ["nfs"]);
    }

    #[test]
    fn the_tier_of_the_proof_has_a_group_and_its_exceptions_have_none() {
        let table = Table::parse("lab.a.tier = 'prove'\nlab.ab.tier = 'short'").unwrap();
        let groups = ["a", "ab"].map(|it| table.declaration("lab", it).group);
        assert_eq!(groups, [Some(SLOW_GROUP.to_owned()), None]);
    }

    #[test]
    fn a_renamed_test_or_binary_is_an_error() {
        let check = |text, is_complete| {
            let table = Table::parse(text).unwrap();
            let checked = table.check(&[test("a::b")], is_complete);
            checked.map_err(|it| it.to_string())
        };
        assert_eq!(check("lab.a = {}", true), Ok(()));
        assert_eq!(check("unbuilt.a = {}", false), Ok(()));
        let error = |row| Err(format!("no test matches {row} in {FILE}"));
        assert_eq!(check("lab.b = {}", false), error("[lab] b"));
        assert_eq!(check("gone.a = {}", true), error("[gone] a"));
    }

    #[test]
    fn a_mistyped_row_is_an_error() {
        for row in ["group = 'gone'", "need = ['root']", "tier = 'none'"] {
            assert!(Table::parse(&format!("lab.a.{row}")).is_err(), "{row}");
        }
    }

    #[test]
    fn every_need_is_defined_and_every_input_exists() {
        let definitions = fs::read_to_string(repository().join("testbed/needs.mk")).unwrap();
        for (_, _, row) in Table::read().unwrap().rows() {
            for need in &row.needs {
                let is_defined = definitions.contains(&format!("\n{need}."));
                assert!(
                    is_defined || OF_THE_MACHINE.contains(&need.as_str()),
                    "{need}"
                );
            }
            for input in &row.inputs {
                assert!(repository().join(input).exists(), "{input}");
            }
        }
    }
}
