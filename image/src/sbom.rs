//! `dist/sbom.cdx.json`: the image's software bill of materials in CycloneDX 1.5 format.
//! It has no date or serial number, so the same inputs give the same file.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::base::buildroot::PACKAGE_PREFIX;
use crate::base::{BaseSystem, PackageRecord, seabios};
use crate::paths::Paths;
use crate::tool::{run, tool};
use crate::{addons, digest};

/// Writes the SBOM of the UKI `uki`, which every medium contains.
pub fn write(paths: &Paths, base: &BaseSystem, version: &str, uki: &Path) -> Result<()> {
    let mut components = crates(paths)?;
    let origin = if matches!(base.kind, "debian" | "buildroot") {
        "deb/debian"
    } else {
        "generic"
    };
    components.extend(base.packages.iter().map(|record| package(origin, record)));
    components.extend(
        addons::packages(paths)?
            .iter()
            .map(|record| package("deb/debian", record)),
    );
    components.push(package("deb/debian", &crate::test_guest::package(paths)?));
    let lock = paths.repo.join("dashboard/package-lock.json");
    if lock.exists() {
        let parsed = serde_json::from_slice(&fs::read(&lock)?);
        components.extend(npm_packages(
            &parsed.with_context(|| format!("in {}", lock.display()))?,
        ));
    }
    let distinct: BTreeMap<_, _> = components
        .iter()
        .map(|entry| (entry["purl"].as_str(), entry))
        .collect();
    let document = json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {
            "type": "operating-system",
            "name": "limiquantix",
            "version": version,
            "hashes": hashes(&digest::of_file(uki)?),
        }},
        "components": Vec::from_iter(distinct.values()),
    });
    let file = paths.dist.join("sbom.cdx.json");
    fs::write(&file, format!("{document:#}\n"))
        .with_context(|| format!("writing {}", file.display()))
}

fn hashes(sha256: &str) -> Value {
    json!([{"alg": "SHA-256", "content": sha256}])
}

fn component(origin: &str, name: &str, version: &str, licence: &str) -> Value {
    let escape = |text: &str| text.replace('@', "%40").replace('+', "%2B");
    let purl = format!("pkg:{origin}/{}@{}", escape(name), escape(version));
    let mut entry = json!({"type": "library", "name": name, "version": version, "purl": purl});
    if !licence.is_empty() {
        // Old crates write `MIT/Apache-2.0`.
        entry["licenses"] = json!([{"expression": licence.replace('/', " OR ")}]);
    }
    entry
}

fn package(origin: &str, record: &PackageRecord) -> Value {
    let (origin, name) = match record.name.strip_prefix(PACKAGE_PREFIX) {
        Some(name) => ("generic", name),
        None => (origin, record.name.as_str()),
    };
    let mut entry = component(origin, name, &record.version, "");
    if !record.sha256.is_empty() {
        entry["hashes"] = hashes(&record.sha256);
    }
    if name == "seabios" {
        entry["pedigree"] = json!({"notes": seabios::NOTICE});
    }
    entry
}

/// The third-party crates that are linked into the image's programs.
fn crates(paths: &Paths) -> Result<Vec<Value>> {
    let listed = run(tool("cargo")
        .current_dir(&paths.repo)
        .args(["tree", "--locked", "--color=never", "--prefix=none"])
        .args(["--edges=normal,no-proc-macro", "--format={p}|{l}|"])
        .args(["--no-default-features", "-p", "hostd", "-p", "init"]))?;
    let parse = |line: &str| {
        let mut fields = line.split('|');
        let (name, version) = fields.next()?.split_once(" v")?;
        let licence = fields.next()?;
        // A path follows the version of a workspace member.
        (!version.contains(" (/")).then(|| component("cargo", name, version, licence))
    };
    Ok(String::from_utf8(listed)?
        .lines()
        .filter_map(parse)
        .collect())
}

/// The runtime dependencies in a `package-lock.json`.
fn npm_packages(lock: &Value) -> impl Iterator<Item = Value> {
    let entries = lock["packages"].as_object().into_iter().flatten();
    entries
        .filter(|(_, entry)| entry["dev"] != true)
        .filter_map(|(path, entry)| {
            let (_, name) = path.rsplit_once("node_modules/")?;
            let licence = entry["license"].as_str().unwrap_or_default();
            Some(component("npm", name, entry["version"].as_str()?, licence))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shipped_dependencies_are_listed() {
        let repo = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let crates = crates(&Paths::new(repo)).unwrap();
        let has = |name: &str| crates.iter().any(|entry| entry["name"] == name);
        assert!(has("openraft") && !has("proptest") && !has("hostd"));

        let lock = json!({"packages": {
            "": {"version": "1.0.0"},
            "node_modules/@a/b": {"version": "2.0.0"},
            "node_modules/linter": {"version": "3.0.0", "dev": true},
        }});
        let urls: Vec<_> = npm_packages(&lock)
            .map(|entry| entry["purl"].clone())
            .collect();
        assert_eq!(urls, ["pkg:npm/%40a/b@2.0.0"]);
    }
}
