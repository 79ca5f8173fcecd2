//! Files whose size is not known beforehand.

use std::io;

use super::*;

const STREAM: &str = "folder0.tar";

fn back_up_parts(repository: &Repository, parts: &[Vec<u8>]) -> Result<SnapshotInfo> {
    let stream = Stream {
        name: STREAM.into(),
        write: Box::new(|output| {
            parts.iter().try_for_each(|part| match part.is_empty() {
                true => Err(io::Error::other("unreadable")),
                false => output.write_all(part).and_then(|()| output.flush()),
            })
        }),
    };
    let disk = noise(1, 100);
    repository.backup_with_streams(&request(&disk, 100), &[stream], &Progress::default())
}

#[test]
fn a_stream_is_deduplicated_after_a_flush_and_stock_restic_reads_it() {
    let (fixture, progress) = (Fixture::new(), Progress::default());
    let repository = &fixture.repository;
    let mut parts = [noise(2, 700), noise(3, 3 * MIB + 5), vec![0; 2 * MIB + 9]];
    let first = back_up_parts(repository, &parts).unwrap();
    parts[0] = noise(4, 900);
    let second = back_up_parts(repository, &parts).unwrap();
    assert!(second.stats.stored_bytes < 10_000, "{:?}", second.stats);
    repository.forget(first.id).unwrap();
    prune(repository).unwrap();
    repository.verify(second.id, &progress).unwrap();

    let (reader, mut read) = (repository.reader(second.id, &progress).unwrap(), Vec::new());
    (reader.read_stream(STREAM, |it| it.read_to_end(&mut read).map(drop), &progress)).unwrap();
    assert!(read == parts.concat());
    let refused = reader.read_stream(STREAM, |_| Err(io::Error::other("no space")), &progress);
    assert!(refused.unwrap_err().to_string().contains("no space"));
    drop(reader);

    if let Some(restic) = restic(fixture.root()) {
        stdout(restic(&["check", "--read-data"]));
        let dumped = restic(&["dump", "latest", STREAM]).output().unwrap();
        assert!(dumped.stdout == read);
    }
}

#[test]
fn a_stream_that_fails_leaves_no_snapshot() {
    let fixture = Fixture::new();
    let failed = back_up_parts(&fixture.repository, &[noise(2, 700), Vec::new()]);
    assert!(matches!(failed, Err(Error::Source { .. })));
    assert!(fixture.repository.snapshots().unwrap().snapshots.is_empty());
}
