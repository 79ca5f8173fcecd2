//! Checks the selections that CI does not run: the other tiers, and the manual's benchmarks.
//! It lists the binaries that the runner has built, and so compiles nothing.

use std::fs;
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use regex::Regex;

use super::listing::Test;
use super::table::Table;
use super::{BUILD_VARIABLE, Selection, Stage, Tier};
use crate::artifacts::repository;

fn read(path: &str) -> String {
    fs::read_to_string(repository().join(path)).unwrap()
}

fn pages(folder: &Path) -> String {
    let mut text = String::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            text += &pages(&path);
        } else if path.extension().is_some_and(|it| it == "md") {
            text += &fs::read_to_string(path).unwrap();
        }
    }
    text
}

/// Asserts that the manual has such commands, and that `selects` accepts each one's last group.
fn assert_each_selects(manual: &str, pattern: &str, selects: &dyn Fn(&str) -> bool) {
    let pattern = Regex::new(pattern).unwrap();
    assert!(pattern.is_match(manual), "the manual has no `{pattern}`");
    for command in pattern.captures_iter(manual) {
        let is_placeholder = |name: &str| name == "text" || name.starts_with(char::is_uppercase);
        let is_valid = |name: &str| is_placeholder(name) || selects(name);
        let mut names = command[command.len() - 1].split(',');
        assert!(names.all(is_valid), "`{}` selects nothing", &command[0]);
    }
}

#[test]
fn every_tier_lists_tests_and_every_benchmark_in_the_manual_selects_one() {
    let Some(build) = std::env::var_os(BUILD_VARIABLE).map(PathBuf::from) else {
        println!("SKIP: needs the build of all tests that `make quick` makes");
        return;
    };
    let table = Table::read().unwrap();
    let manual = pages(&repository().join("docs"));
    let check = |pattern: &str, selects: &dyn Fn(&str) -> bool| {
        assert_each_selects(&manual, pattern, selects);
    };
    for &tier in Tier::value_variants() {
        let selection = Selection {
            stages: &[Stage::Unit],
            tier: Some(tier),
            only: None,
            package: None,
        };
        let listed = selection.list(&table, &build);
        let tests = listed.map_err(|it| format!("{tier:?}: {it:#}")).unwrap();
        let has = |name: &str, fits: fn(&Test) -> bool| {
            tests.iter().any(|it| fits(it) && it.name.contains(name))
        };
        let is_in_tier = |name: &str| has(name, |it| it.is_in_tier && it.stage != Stage::Browser);
        assert!(is_in_tier(""), "{tier:?} has no tests");
        match tier {
            Tier::Check | Tier::Short => {}
            Tier::Prove => {
                let intel = super::intel::tests(&table, &tests, true).unwrap();
                super::proof::groups(&table.groups, &[&tests[..], &intel].concat(), 0).unwrap();
            }
            Tier::Full => {
                check(r"\b(figures_\w+)", &|name| has(name, |_| true));
                check(r"make (?:test|quick)\s+ONLY=([\w:]+)", &|name| {
                    has(name, |_| true)
                });
                check(r"make testbed\s+ONLY=([\w:]+)", &|name| {
                    has(name, |it| it.stage == Stage::Testbed)
                });
            }
            Tier::Soak => check(r"make soak\s+ONLY=([\w:]+)", &is_in_tier),
            Tier::Measurements => check(r"make bench\s+ONLY=([\w:]+)", &is_in_tier),
        }
    }

    let metadata = fs::read(format!("{}cargo.json", build.display())).unwrap();
    let metadata: serde_json::Value = serde_json::from_slice(&metadata).unwrap();
    check(r"--bench\s+([\w-]+)", &|name| {
        let packages = metadata["packages"].as_array().unwrap().iter();
        let mut targets = packages.flat_map(|it| it["targets"].as_array().unwrap());
        targets.any(|it| it["kind"][0] == "bench" && it["name"] == name)
    });
    let suites = read("vmm/benches/compare/job.py");
    check(r"\bSUITES=([\w,]+)", &|name| {
        suites.contains(&format!("\"{name}\""))
    });
    let devices = read("vmm/benches/compare/devices.py");
    check(r"\bDEVICES=([\w,-]+)", &|name| {
        name == "all" || devices.contains(&format!("\"{name}\": Device("))
    });
}
