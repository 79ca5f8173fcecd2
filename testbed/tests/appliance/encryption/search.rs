//! Searches disks and directories, as someone would who has stolen them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use regex::bytes::Regex;
use testbed::media;

/// For each byte string that matches, its files and offsets.
pub type Matches = BTreeMap<Vec<u8>, Vec<(PathBuf, u64)>>;

/// Searches files and whole directories for a regular expression.
pub fn find(paths: &[PathBuf], pattern: &str) -> Result<Matches> {
    ensure!(paths.iter().all(|it| it.exists()), "missing: {paths:?}");
    let pattern = Regex::new(&format!("(?-u){pattern}"))?;
    let (mut left, mut found) = (paths.to_vec(), Matches::new());
    while let Some(path) = left.pop() {
        if path.is_dir() {
            for entry in fs::read_dir(&path)? {
                left.push(entry?.path());
            }
            continue;
        }
        let file = match File::open(&path) {
            // The hosts are running, and delete files.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            opened => opened.with_context(|| format!("opening {}", path.display()))?,
        };
        for (offset, bytes) in media::find(&file, &pattern)? {
            found.entry(bytes).or_default().push((path.clone(), offset));
        }
    }
    Ok(found)
}

/// Like [`find`], for any of these byte strings.
pub fn find_any<T: AsRef<[u8]>>(paths: &[PathBuf], wanted: &[T]) -> Result<Matches> {
    if wanted.is_empty() {
        return Ok(Matches::new());
    }
    let escape = |it: &T| String::from_iter(it.as_ref().iter().map(|it| format!(r"\x{it:02x}")));
    find(paths, &Vec::from_iter(wanted.iter().map(escape)).join("|"))
}

/// How often a marker occurs.
pub fn count(paths: &[PathBuf], marker: &str) -> Result<usize> {
    Ok(find_any(paths, &[marker])?.values().map(Vec::len).sum())
}

/// Names each file with its first offset.
pub fn describe(places: &[(PathBuf, u64)]) -> String {
    let first = BTreeMap::from_iter(places.iter().rev().cloned());
    format!("{} times, in {first:?}", places.len())
}
