//! Moves the records of kernel crashes from pstore to the state partition.
//!
//! The firmware's store (ACPI ERST or UEFI variables) holds only a few records, and deleting a file
//! frees its record: see Linux's `Documentation/ABI/testing/pstore`. A file's modification time is
//! the time of the crash. The log is split into records that start with a line such as
//! `Panic#1 Part2`, and part 1 is its end.

use std::cmp::Reverse;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use api::health::KernelMessage;
use api::units::Millis;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hostd_sys::durable;

use super::{Roots, kernel_log, text};

const FOLDER: &str = "crashes";
const KEPT: usize = 10;
/// The lines that best describe a crash, best first.
const HEADLINES: [&str; 3] = ["Kernel panic - ", "BUG: ", "Oops: "];

struct Record {
    path: PathBuf,
    at: u64,
    /// The number of the dump within its boot, and of the part.
    position: Option<(u32, Reverse<u32>)>,
    text: String,
}

/// Archives the records, and only then deletes them. Returns the crash, if there were any.
pub(crate) fn archive(roots: &Roots, state: &Path) -> io::Result<Option<KernelMessage>> {
    let paths = files(&roots.sys.join("fs/pstore"))?;
    let mut records = paths
        .into_iter()
        .map(read)
        .collect::<io::Result<Vec<_>>>()?;
    let Some(newest) = records.iter().map(|it| it.at).max() else {
        return Ok(None);
    };
    // The clock may have been wrong, and a date in the future would hide all later crashes.
    let at = newest.min(Millis::now().0);
    records.sort_by_key(|it| it.position);

    let folder = state.join(FOLDER);
    fs::create_dir_all(&folder)?;
    durable::sync_parent(&folder)?;
    let path = folder.join(format!("{at:015}.txt"));
    // The file exists if an earlier attempt did not delete all records.
    let mut content = match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        content => content?,
    };
    for record in &records {
        if !content.contains(&record.text) {
            content += &record.text;
        }
    }
    durable::write_private(&path, content.as_bytes())?;
    // The newest record goes last, so that a repeated attempt chooses the same file.
    records.sort_by_key(|it| it.at);
    for record in &records {
        fs::remove_file(&record.path)?;
    }
    let older = archived(state)?.into_iter().filter(|(_, it)| *it != path);
    for (_, old) in older.rev().skip(KEPT - 1) {
        fs::remove_file(old)?;
    }
    Ok(Some(describe(Millis(at), &content)))
}

/// The newest archived crash.
pub(crate) fn last(state: &Path) -> io::Result<Option<KernelMessage>> {
    let newest = archived(state)?.pop();
    Ok(newest.map(|(at, path)| describe(at, &text(path))))
}

/// The archived crashes with their times, oldest first.
pub(crate) fn archived(state: &Path) -> io::Result<Vec<(Millis, PathBuf)>> {
    let dated = |path: PathBuf| {
        let at = path.file_name()?.to_str()?.strip_suffix(".txt")?;
        Some((Millis(at.parse().ok()?), path))
    };
    let paths = files(&state.join(FOLDER))?;
    Ok(paths.into_iter().filter_map(dated).collect())
}

/// Sorted by name. A missing directory is empty.
fn files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut paths = Vec::new();
    for entry in entries {
        paths.push(entry?.path());
    }
    paths.sort();
    Ok(paths)
}

fn read(path: PathBuf) -> io::Result<Record> {
    let modified = fs::metadata(&path)?.modified()?;
    let since_epoch = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
    let (bytes, name) = (fs::read(&path)?, path.file_name().unwrap_or_default());
    let name = name.to_string_lossy().into_owned();
    // Machine checks are binary, and so is a log that the kernel could not decompress.
    let content = match name.starts_with("dmesg-") && !name.ends_with(".enc.z") {
        true => String::from_utf8_lossy(&bytes).into_owned(),
        false => format!("base64: {}", STANDARD.encode(&bytes)),
    };
    Ok(Record {
        path,
        at: since_epoch.as_secs().saturating_mul(1000),
        position: position(&content),
        text: format!("==> {name} <==\n{}\n", content.trim_end()),
    })
}

fn position(content: &str) -> Option<(u32, Reverse<u32>)> {
    let (_, numbers) = content.lines().next()?.split_once('#')?;
    let (dump, part) = numbers.split_once(" Part")?;
    Some((dump.parse().ok()?, Reverse(part.parse().ok()?)))
}

fn describe(at: Millis, content: &str) -> KernelMessage {
    let headline = HEADLINES.iter().find_map(|start| {
        let line = content[content.rfind(start)?..].lines().next()?;
        Some(kernel_log::shortened(line))
    });
    let message = headline.unwrap_or_else(|| "the record does not name a cause".to_owned());
    KernelMessage { at, message }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn record(roots: &Roots, name: &str, second: u64, content: &[u8]) -> PathBuf {
        let path = roots.sys.join("fs/pstore").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        let file = fs::File::open(&path).unwrap();
        let time = UNIX_EPOCH + Duration::from_secs(second);
        file.set_modified(time).unwrap();
        path
    }

    #[test]
    fn records_are_joined_in_order_and_deleted_once_they_are_safe() {
        let dir = tempfile::tempdir().unwrap();
        let (roots, state) = (Roots::below(dir.path()), dir.path().join("state"));
        assert_eq!(archive(&roots, &state).unwrap(), None);
        let end = b"Panic#1 Part1\n<0>[ 2.0] Kernel panic - not syncing: test\n<0>[ 2.1] end\n";
        let first = record(&roots, "dmesg-erst-1", 8, end);
        record(
            &roots,
            "dmesg-erst-2",
            7,
            b"Panic#1 Part2\n<6>[ 1.0] start\n",
        );
        record(&roots, "mce-erst-3", 7, &[0xff]);

        fs::write(&state, "not a directory").unwrap();
        assert!(archive(&roots, &state).is_err() && first.exists());
        fs::remove_file(&state).unwrap();

        let crash = archive(&roots, &state).unwrap().unwrap();
        assert_eq!(crash.message, "Kernel panic - not syncing: test");
        assert_eq!(crash.at, Millis(8000));
        assert_eq!(last(&state).unwrap(), Some(crash));
        assert!(files(first.parent().unwrap()).unwrap().is_empty());
        let path = archived(&state).unwrap().remove(0).1;
        let content = text(&path);
        assert!(content.find("] start").unwrap() < content.find("] end").unwrap());
        assert!(content.contains("base64: /w=="), "{content}");

        // The host lost power before it had deleted the last record.
        record(&roots, "dmesg-erst-1", 8, end);
        archive(&roots, &state).unwrap();
        assert_eq!(text(&path), content);
    }

    #[test]
    fn only_the_newest_crashes_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let roots = Roots::below(dir.path());
        for second in 1..=12 {
            record(&roots, "dmesg-efi_pstore-1", second, b"Panic#1 Part1\n");
            archive(&roots, dir.path()).unwrap();
        }
        let kept = archived(dir.path()).unwrap();
        assert_eq!((kept.len(), kept[0].0), (KEPT, Millis(3000)));
    }
}
