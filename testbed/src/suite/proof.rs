//! The groups of `make prove`.

use anyhow::{Result, ensure};

use super::listing::Test;
use super::resume::Group;

/// Tells the tests the proof's seed.
pub(super) const SEED_VARIABLE: &str = "LQX_PROOF_SEED";
/// The group of which a run has only one test.
const VARIANT: &str = "variant";

/// The groups that follow the short tier, with the variant that `seed` selects.
pub(super) fn groups(names: &[String], tests: &[Test], seed: u64) -> Result<Vec<Group>> {
    let group = |name: &String| {
        let is_member = |test: &&Test| test.declared.group.as_ref() == Some(name);
        let mut tests = Vec::from_iter(tests.iter().filter(is_member).cloned());
        ensure!(!tests.is_empty(), "the group `{name}` has no test");
        for test in &tests {
            ensure!(!test.is_in_tier, "`{}` would run twice", test.name);
        }
        if name == VARIANT {
            tests = vec![tests.swap_remove((seed % tests.len() as u64) as usize)];
            println!("== SEED={seed} selects the variant {}", tests[0].name);
        }
        let name = name.clone();
        Ok(Group { name, tests })
    };
    names.iter().map(group).collect()
}

#[cfg(test)]
mod tests {
    use super::super::resume::tests::test;
    use super::*;

    fn names(declared: [&str; 4], seed: u64) -> Result<String, String> {
        let mut tests = ["short", "a", "b", "c"].map(test);
        for (test, group) in tests.iter_mut().zip(declared) {
            test.is_in_tier = test.name == "short";
            test.declared.group = Some(group.to_owned());
        }
        let groups = groups(&["one", VARIANT].map(str::to_owned), &tests, seed);
        let groups = groups.map_err(|error| error.to_string())?;
        let tests = groups.iter().flat_map(|it| &it.tests);
        Ok(tests.map(|it| it.name.as_str()).collect())
    }

    #[test]
    fn the_seed_selects_one_variant() {
        assert_eq!(names(["", "one", VARIANT, VARIANT], 4).unwrap(), "ab");
        assert_eq!(names(["", "one", VARIANT, VARIANT], 5).unwrap(), "ac");
    }

    #[test]
    fn an_empty_group_or_a_repeated_test_is_an_error() {
        for (declared, error) in [
            (["one", "one", VARIANT, ""], "`short` would run twice"),
            (["", "one", "", ""], "the group `variant` has no test"),
        ] {
            assert_eq!(names(declared, 0).unwrap_err(), error);
        }
    }
}
