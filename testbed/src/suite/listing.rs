//! The built tests, from the output of `cargo nextest list`.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::rc::Rc;

use anyhow::{Context, Result};
use serde::Deserialize;

use super::Stage;
use super::prerequisites::HOST_KERNEL;
use super::table::{Declaration, Table};

/// A test binary.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Binary {
    /// nextest's name for it, such as `vmm::kvm`.
    pub(super) id: String,
    /// The directory of its package.
    pub(super) directory: PathBuf,
    /// The binary itself, and the programs that its tests can start.
    pub(super) programs: Vec<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Test {
    pub(super) stage: Stage,
    pub(super) binary: Rc<Binary>,
    pub(super) name: String,
    /// Whether the tier selects it.
    pub(super) is_in_tier: bool,
    pub(super) declared: Declaration,
}

impl Test {
    /// The nextest filter that selects only this test.
    pub(super) fn filter(&self) -> String {
        format!("binary_id(={}) & test(={})", self.binary.id, self.name)
    }
}

/// The name in reports and in the ledger.
impl fmt::Display for Test {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.binary.id, self.name)
    }
}

pub(super) fn parse(json: &[u8], table: &Table) -> Result<Vec<Test>> {
    let listing: Listing = serde_json::from_slice(json).context("parsing nextest's list")?;
    let meta = listing.rust_build_meta;
    let mut tests = Vec::new();
    for (id, suite) in listing.rust_suites {
        let mut programs = vec![suite.binary_path];
        // Only integration tests can name their package's programs.
        if suite.kind == "test" {
            let built = meta.non_test_binaries.get(&suite.package_id).into_iter();
            programs.extend(
                built
                    .flatten()
                    .map(|it| meta.target_directory.join(&it.path)),
            );
        }
        let binary = Rc::new(Binary {
            id,
            directory: suite.cwd,
            programs,
        });
        for (name, case) in suite.testcases {
            let declared = table.declaration(&binary.id, &name);
            tests.push(Test {
                stage: match declared.needs.contains(HOST_KERNEL) {
                    true => Stage::Kvm,
                    false => Stage::of_binary(&suite.binary_name),
                },
                binary: binary.clone(),
                name,
                is_in_tier: case["filter-match"]["status"] == "matches",
                declared,
            });
        }
    }
    Ok(tests)
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Listing {
    rust_build_meta: BuildMeta,
    rust_suites: BTreeMap<String, Suite>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct BuildMeta {
    target_directory: PathBuf,
    /// By package ID.
    non_test_binaries: BTreeMap<String, Vec<Program>>,
}

#[derive(Deserialize)]
struct Program {
    path: PathBuf,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Suite {
    binary_name: String,
    binary_path: PathBuf,
    package_id: String,
    kind: String,
    cwd: PathBuf,
    testcases: BTreeMap<String, serde_json::Value>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_binarys_name_selects_the_stage_and_its_kind_the_programs() {
        let suite = |name: &str, kind: &str, status: &str| {
            json!({
                "binary-name": name, "binary-path": name, "package-id": "p", "kind": kind,
                "cwd": "/p", "testcases": {"test": {"filter-match": {"status": status}}},
            })
        };
        let listing = json!({
            "rust-build-meta": {
                "target-directory": "/target", "non-test-binaries": {"p": [{"path": "hostd"}]},
            },
            "rust-suites": {
                "p::appliance": suite("appliance", "test", "mismatch"),
                "p::bin/kvm-runner": suite("kvm-runner", "bin", "matches"),
                "p::kvm": suite("kvm", "test", "matches"),
            },
        });
        let tests = parse(listing.to_string().as_bytes(), &Table::parse("").unwrap()).unwrap();
        let summary = |it: &Test| (it.stage, it.is_in_tier, it.binary.programs.len());
        let expected = [
            (Stage::Testbed, false, 2),
            (Stage::Unit, true, 1),
            (Stage::Kvm, true, 2),
        ];
        assert_eq!(Vec::from_iter(tests.iter().map(summary)), expected);
        assert_eq!(tests[2].to_string(), "p::kvm test");
    }
}
