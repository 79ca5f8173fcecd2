//! Rules that keep storage behind one interface.

use super::{files, text};

/// The lines of the Rust files below `folders` that contain one of `words`.
fn lines_with(folders: &[&str], words: &[&str]) -> Vec<String> {
    let mut sources = files();
    sources.retain(|path| {
        path.extension().is_some_and(|extension| extension == "rs")
            && folders.iter().any(|folder| path.starts_with(folder))
    });
    assert!(!sources.is_empty(), "no Rust files in {folders:?}");
    let mut found = Vec::new();
    for path in sources {
        for line in text(&path).unwrap_or_default().lines() {
            if words.iter().any(|word| line.contains(word)) {
                found.push(format!("{}: {}", path.display(), line.trim()));
            }
        }
    }
    found
}

#[test]
fn drivers_do_not_import_the_code_that_calls_them() {
    let callers = [
        "crate::pools",
        "crate::transfer",
        "crate::moves",
        "HostVolumes",
    ];
    let found = lines_with(&["hostd/storage/src/driver"], &callers);
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn conversion_knows_no_pools() {
    let words = ["hostd_storage", "::pools", "PoolId"];
    let found = lines_with(&["hostd/convert"], &words);
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn a_slow_nfs_server_cannot_block_the_runtime_in_the_start_of_a_process() {
    let words = ["tokio::process::Command", "tokio::process::{"];
    let mut found = lines_with(&["hostd"], &words);
    found.retain(|line| {
        let path = line.split(':').next().unwrap_or_default();
        !path.starts_with("hostd/sys/") && !path.contains("tests")
    });
    assert!(found.is_empty(), "use `hostd_sys::process` in {found:#?}");
}
