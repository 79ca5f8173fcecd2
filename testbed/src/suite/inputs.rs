//! What each test depends on, as one digest. A result counts for as long as that digest holds.
//!
//! | Stage | Depends on |
//! |---|---|
//! | Native | its binary, its package's programs and data files, [`SHARED_DATA`], its `inputs` |
//! | KVM, Intel | the same, and the emulator, the kernels and the source of `kvm-runner` |
//! | Browser | `dashboard/`, `hostd-dev` and `lqx` |
//! | Appliance | the images, QEMU, `lqx`, and the source of the modules that the test reaches |
//!
//! Markdown files count only for the few checks that read them.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use sha2::{Digest, Sha256};

use super::listing::Test;
use super::{Stage, intel, modules};

/// Read by the tests of several packages.
const SHARED_DATA: [&str; 2] = ["compat", "image/base"];
/// The environment variables that change what a test does contain one of these.
const VARIABLES: [&str; 6] = [
    "_STEPS",
    "_SEED",
    "LQX_MIXED_",
    "LQX_WALK_",
    "LQX_ACCEL",
    "PROPTEST_",
];

/// Where the things under test are.
pub(super) struct Locations {
    pub(super) repository: PathBuf,
    pub(super) dist: PathBuf,
    /// The release builds of `lqx` and `image`.
    pub(super) programs: PathBuf,
    /// The patched QEMU's directory is named after its source and patches.
    pub(super) qemu: PathBuf,
    pub(super) verifier: Option<PathBuf>,
    /// The `dist/` of a release.
    pub(super) older: Option<PathBuf>,
    /// Selects the pools in an update from that release.
    pub(super) proof_seed: Option<String>,
}

/// Reads each file once, so its digests describe the moment of their first use.
pub(super) struct Inputs {
    at: Locations,
    /// The files that git tracks or would track, relative to the repository.
    sources: Vec<PathBuf>,
    variables: String,
    files: BTreeMap<PathBuf, String>,
    /// By a test's binary, or by an appliance test's module.
    shared: BTreeMap<String, String>,
}

impl Inputs {
    pub(super) fn new(at: Locations) -> Result<Self> {
        let mut git = Command::new("git");
        git.args([
            "ls-files",
            "-z",
            "--cached",
            "--others",
            "--exclude-standard",
        ]);
        let output = (git.current_dir(&at.repository).output()).context("starting git")?;
        ensure!(output.status.success(), "git ls-files: {output:?}");
        let names = String::from_utf8(output.stdout)?;
        let mut sources = Vec::from_iter(names.split_terminator('\0').map(PathBuf::from));
        sources.sort();
        let mut variables = BTreeMap::from_iter(std::env::vars());
        variables.retain(|name, _| VARIABLES.iter().any(|part| name.contains(part)));
        Ok(Self {
            at,
            sources,
            variables: format!("{variables:?}"),
            files: BTreeMap::new(),
            shared: BTreeMap::new(),
        })
    }

    /// The digest of everything that a test depends on.
    pub(super) fn of(&mut self, test: &Test) -> Result<String> {
        let owner = match test.stage {
            Stage::Testbed => test.name.split("::").next().unwrap_or_default(),
            _ => &test.binary.id,
        };
        let owner_key = format!("{:?} {owner}", test.stage);
        let mut parts = vec![self.variables.clone()];
        parts.push(match self.shared.get(&owner_key) {
            Some(digest) => digest.clone(),
            None => {
                let digest = self.of_owner(test, owner)?;
                self.shared.entry(owner_key).or_insert(digest).clone()
            }
        });
        for path in &test.declared.inputs {
            let path = if path == "." { "" } else { path };
            let reads_documents =
                path.is_empty() || path.ends_with(".md") || path.starts_with("docs/");
            let except: &[&str] = if reads_documents { &[] } else { &["md"] };
            parts.push(self.of_files(self.sources_in(path, except))?);
        }
        if let (Stage::Testbed, Some(older)) = (test.stage, &self.at.older)
            && test.declared.needs.contains("last-release")
        {
            parts.push(of_manifest(older, "")?);
            parts.extend(self.at.proof_seed.clone());
        }
        Ok(combine(&parts))
    }

    /// The digest of the images whose names begin with `prefix`.
    pub(super) fn of_images(&self, prefix: &str) -> Result<String> {
        of_manifest(&self.at.dist, prefix)
    }

    fn of_owner(&mut self, test: &Test, module: &str) -> Result<String> {
        let testbed = self.at.repository.join("testbed");
        let library = testbed.join("src");
        let (mut parts, mut files) = (Vec::new(), Vec::new());
        if matches!(test.stage, Stage::Kvm | Stage::Testbed) {
            parts.push(self.at.qemu.display().to_string());
            files.extend(modules::reachable(&library, &library, "bin/lab-agent")?);
        }
        if intel::is_appliance(test) {
            parts.push(self.of_images("")?);
        }
        // The source of `kvm-runner` includes the recipe of Bochs.
        if matches!(test.stage, Stage::Kvm | Stage::Intel) {
            parts.extend([self.of_images("vmlinu")?, self.of_images("guest/")?]);
            files.extend(modules::reachable(&library, &library, "bin/kvm-runner")?);
            files.extend(self.sources_in("image/src/base/seabios.rs", &[]));
        }
        match test.stage {
            Stage::Unit | Stage::Kvm | Stage::Intel => {
                let package = test.binary.directory.strip_prefix(&self.at.repository)?;
                for directory in SHARED_DATA.iter().map(Path::new).chain([package]) {
                    files.extend(self.sources_in(directory, &["md", "rs"]));
                }
                files.extend_from_slice(&test.binary.programs);
            }
            Stage::Browser => {
                files.extend(self.sources_in("dashboard", &["md"]));
                files.extend_from_slice(&test.binary.programs);
            }
            Stage::Testbed => {
                let tests = testbed.join("tests/appliance");
                let reached = modules::reachable(&library, &tests, module)?;
                let uses = |text: &str| {
                    let own = reached.iter().filter(|file| file.starts_with(&tests));
                    let mut sources = own.filter_map(|file| fs::read_to_string(file).ok());
                    sources.any(|source| source.contains(text))
                };
                if uses("verifier") {
                    files.extend(self.at.verifier.clone());
                }
                if uses("browser") {
                    files.extend(self.sources_in("dashboard", &["md"]));
                }
                parts.push(self.of_images("")?);
                // These two programs also stand for the libraries `api` and `image`.
                files.extend(["lqx", "image"].map(|name| self.at.programs.join(name)));
                files.extend(reached);
            }
        }
        parts.push(self.of_files(files)?);
        Ok(combine(&parts))
    }

    fn sources_in(&self, path: impl AsRef<Path>, except: &[&str]) -> Vec<PathBuf> {
        let is_left_out = |file: &Path| {
            let extension = file.extension().and_then(|it| it.to_str());
            extension.is_some_and(|it| except.contains(&it))
        };
        let files = self.sources.iter();
        let files = files.filter(|file| file.starts_with(&path) && !is_left_out(file));
        files.map(|file| self.at.repository.join(file)).collect()
    }

    fn of_files(&mut self, files: Vec<PathBuf>) -> Result<String> {
        let mut parts = Vec::new();
        // Git also lists a file that has been deleted.
        for file in files.into_iter().filter(|file| file.is_file()) {
            if !self.files.contains_key(&file) {
                let digest = image::digest::of_file(&file)?;
                self.files.insert(file.clone(), digest);
            }
            parts.push(self.files[&file].clone());
        }
        Ok(combine(&parts))
    }
}

fn of_manifest(dist: &Path, prefix: &str) -> Result<String> {
    let file = dist.join("manifest.json");
    let bytes = fs::read(&file).with_context(|| format!("reading {file:?}: run `make images`"))?;
    let manifest: serde_json::Value = serde_json::from_slice(&bytes)?;
    let artifacts = manifest["artifacts"].as_object().context("no artifacts")?;
    // No test boots these, and `make images` lists them only if they were packed earlier.
    let is_packed = |name: &str| name.starts_with("integrations/") || name.starts_with("release/");
    let mut artifacts = Vec::from_iter(artifacts);
    artifacts.retain(|(name, _)| name.starts_with(prefix) && !is_packed(name));
    Ok(combine(&[format!("{artifacts:?}")]))
}

fn combine(parts: &[String]) -> String {
    format!("{:.16x}", Sha256::digest(parts.join("\n")))
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use expect_test::expect;

    use super::super::listing::Binary;
    use super::super::table::Table;
    use super::*;

    const FILES: [(&str, &str); 18] = [
        ("docs/cli.md", ""),
        ("docs/cli/vm.md", ""),
        ("vmm/README.md", ""),
        ("vmm/src/corpus", ""),
        ("compat/saved-vm", ""),
        ("dashboard/app.ts", ""),
        ("target/native", ""),
        ("target/kvm", ""),
        ("target/lqx", ""),
        ("target/verifier", ""),
        ("testbed/src/bin/kvm-runner.rs", "testbed::runner::run()"),
        ("testbed/src/runner.rs", ""),
        ("testbed/src/nfs.rs", "include_str!(\"nfs.conf\")"),
        ("testbed/src/nfs.conf", ""),
        ("testbed/src/suite.rs", "use crate::nfs;"),
        ("testbed/tests/appliance/a.rs", "// verifier"),
        (
            "testbed/tests/appliance/a/b.rs",
            "use testbed::{\nlab, nfs};",
        ),
        ("testbed/tests/appliance/c.rs", "use crate::{a, steps};"),
    ];

    fn digests(root: &Path) -> [(&'static str, String); 7] {
        let mut inputs = Inputs::new(Locations {
            repository: root.to_owned(),
            dist: root.join("dist"),
            programs: root.join("target"),
            qemu: "qemu".into(),
            verifier: Some(root.join("target/verifier")),
            older: None,
            proof_seed: None,
        })
        .unwrap();
        let table = Table::parse("cli.checks.inputs = ['docs/cli.md', 'docs/cli']").unwrap();
        [
            ("native", Stage::Unit, "vmm", "disk::reads"),
            ("reference", Stage::Unit, "cli", "checks::reference::page"),
            ("kvm", Stage::Kvm, "vmm::kvm", "boots"),
            ("browser", Stage::Browser, "dashboard", "browser"),
            ("a", Stage::Testbed, "testbed::appliance", "a::b::test"),
            ("c", Stage::Testbed, "testbed::appliance", "c::test"),
            ("d", Stage::Testbed, "testbed::appliance", "d::test"),
        ]
        .map(|(label, stage, id, name)| {
            let binary = Binary {
                id: id.to_owned(),
                directory: root.join(id.trim_end_matches("::kvm")),
                programs: vec![root.join("target").join(label)],
            };
            let test = Test {
                stage,
                binary: Rc::new(binary),
                name: name.to_owned(),
                is_in_tier: true,
                declared: table.declaration(id, name),
            };
            (label, inputs.of(&test).unwrap())
        })
    }

    #[test]
    fn a_change_discards_only_the_results_that_depend_on_it() {
        let directory = tempfile::tempdir().unwrap();
        let root = &directory.path().canonicalize().unwrap();
        let write = |name: &str, text: &str| {
            fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
            fs::write(root.join(name), text).unwrap();
        };
        let manifest = |name: &str| format!(r#"{{"artifacts": {{"{name}": 1}}}}"#);
        write("dist/manifest.json", r#"{"artifacts": {}}"#);
        FILES.iter().for_each(|(name, text)| write(name, text));
        let mut git = Command::new("git");
        assert!(git.arg("init").arg(root).output().unwrap().status.success());

        let original = digests(root);
        let mut report = String::new();
        let mut change = |label: &str, name: &str, text: &str| {
            let before = fs::read_to_string(root.join(name)).unwrap();
            write(name, text);
            let changed = digests(root)
                .into_iter()
                .filter(|it| !original.contains(it));
            report += &format!("{label}: {:?}\n", Vec::from_iter(changed.map(|it| it.0)));
            write(name, &before);
        };
        for (name, text) in FILES {
            change(name, name, &format!("{text} "));
        }
        for image in ["limiquantix.iso", "vmlinux", "integrations/provider.zip"] {
            change(image, "dist/manifest.json", &manifest(image));
        }
        expect![[r#"
            docs/cli.md: ["reference"]
            docs/cli/vm.md: ["reference"]
            vmm/README.md: []
            vmm/src/corpus: ["native", "kvm"]
            compat/saved-vm: ["native", "reference", "kvm"]
            dashboard/app.ts: ["browser"]
            target/native: ["native"]
            target/kvm: ["kvm"]
            target/lqx: ["a", "c", "d"]
            target/verifier: ["a", "c"]
            testbed/src/bin/kvm-runner.rs: ["kvm"]
            testbed/src/runner.rs: ["kvm"]
            testbed/src/nfs.rs: ["a", "c"]
            testbed/src/nfs.conf: ["a", "c"]
            testbed/src/suite.rs: []
            testbed/tests/appliance/a.rs: ["a", "c"]
            testbed/tests/appliance/a/b.rs: ["a", "c"]
            testbed/tests/appliance/c.rs: ["c"]
            limiquantix.iso: ["a", "c", "d"]
            vmlinux: ["kvm", "a", "c", "d"]
            integrations/provider.zip: []
        "#]]
        .assert_eq(&report);
    }
}
