//! The groups of `make prove`, which `.config/prove.toml` defines.

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use super::Stage;
use super::listing::Test;
use super::resume::Group;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Proof {
    group: Vec<NamedGroup>,
    variants: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NamedGroup {
    name: String,
    tests: Vec<String>,
}

/// The groups of appliance tests that follow the short tier. The last one is the variant that
/// `seed` selects.
pub(super) fn groups(definition: &str, tests: &[Test], seed: u64) -> Result<Vec<Group>> {
    let proof: Proof = toml::from_str(definition)?;
    let mut named = Vec::new();
    let mut find = |name: &String| {
        let mut appliance = tests.iter().filter(|test| test.stage == Stage::Testbed);
        let test = appliance.find(|test| test.name == *name);
        let test = test.with_context(|| format!("no test `{name}`"))?;
        let is_new = !test.is_in_tier && !named.contains(&test);
        ensure!(is_new, "`{name}` would run twice");
        named.push(test);
        Ok(test.clone())
    };
    let mut groups = Vec::new();
    for group in proof.group {
        groups.push(Group {
            name: group.name,
            tests: group.tests.iter().map(&mut find).collect::<Result<_>>()?,
        });
    }
    let mut variants: Vec<Test> = proof.variants.iter().map(find).collect::<Result<_>>()?;
    let index = seed.checked_rem(variants.len() as u64);
    groups.push(Group {
        name: "variant".to_owned(),
        tests: vec![variants.swap_remove(index.context("no variants")? as usize)],
    });
    Ok(groups)
}

#[cfg(test)]
mod tests {
    use super::super::resume::tests::test;
    use super::*;

    fn names(grouped: &str, variants: &str, seed: u64) -> Result<String, String> {
        let mut tests = ["short", "a", "b", "c"].map(test);
        tests[1..].iter_mut().for_each(|it| it.is_in_tier = false);
        let text = format!("variants = [{variants}]\n[[group]]\nname = 'one'\ntests = [{grouped}]");
        let groups = groups(&text, &tests, seed).map_err(|error| error.to_string())?;
        let show = |it: &Group| format!("{} {};", it.name, it.tests[0].name);
        Ok(groups.iter().map(show).collect())
    }

    #[test]
    fn the_seed_selects_one_variant() {
        assert_eq!(names("'a'", "'b', 'c'", 4).unwrap(), "one a;variant b;");
        assert_eq!(names("'a'", "'b', 'c'", 5).unwrap(), "one a;variant c;");
    }

    #[test]
    fn a_renamed_or_repeated_test_is_an_error() {
        for (grouped, variants, error) in [
            ("'gone'", "'b'", "no test `gone`"),
            ("'a'", "'b', 'gone'", "no test `gone`"),
            ("'short'", "'b'", "`short` would run twice"),
            ("'a'", "'a'", "`a` would run twice"),
            ("'a'", "", "no variants"),
        ] {
            assert_eq!(names(grouped, variants, 0).unwrap_err(), error);
        }
    }
}
