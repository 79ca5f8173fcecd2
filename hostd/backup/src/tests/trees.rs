//! The chunk lists of thin disks.

use super::*;
use crate::crypto::{hash, zero_chunk};
use crate::index::{BlobKind, Index};
use crate::tree::{Chunks, Tree, condense};

#[test]
fn a_tree_keeps_its_text_through_condensing_and_encoding() {
    let (data, zero) = (Id::random(), zero_chunk());
    // The long runs cross the reader's buffer at different positions.
    let lists = [
        vec![],
        vec![zero],
        vec![data, data, zero, data],
        [vec![zero; 5000], vec![data], vec![zero; 2001]].concat(),
    ];
    let nodes = lists.each_ref().map(|list| {
        let content = serde_json::to_string(list).unwrap();
        let head = r#""name":"a,\"content\":[","type":"file","mode":0,"mtime":"","atime":"""#;
        format!(r#"{{{head},"size":0,"content":{content}}}"#)
    });
    let text = format!("{{\"nodes\":[{}]}}\n", nodes.join(",")).into_bytes();
    let (id, condensed) = condense(&text[..]).unwrap();
    assert_eq!(id, hash(&text));
    assert!(condensed.len() < 2000, "{}", condensed.len());
    let tree: Tree = serde_json::from_slice(&condensed).unwrap();
    let runs = Vec::from_iter(tree.nodes[3].content.runs());
    assert_eq!(runs, [(zero, 5000), (data, 1), (zero, 2001)]);
    let (encoded_id, compressed, length) = tree.encode().unwrap();
    assert_eq!((encoded_id, length as usize), (id, text.len()));
    // Released versions decompress a tree in one call.
    assert!(zstd::bulk::decompress(&compressed, text.len()).unwrap() == text);
}

#[test]
fn a_chunk_list_may_be_null_and_cannot_claim_a_run() {
    let length = |json: &str| serde_json::from_str::<Chunks>(json).ok().map(|it| it.len());
    assert_eq!(length("null"), Some(0));
    for invalid in [r#"[""]"#, r#"["*1"]"#, "[1]"] {
        assert_eq!(length(invalid), None, "{invalid}");
    }
}

#[test]
fn the_tree_of_a_thin_disk_takes_memory_only_for_its_data() {
    const SIZE: u64 = (256 << 30) + 512;
    const CHANGED: u64 = (100 << 30) + 4096;
    use std::os::unix::fs::FileExt;
    let (fixture, progress) = (Fixture::new(), Progress::default());
    let (repository, disk) = (&fixture.repository, tempfile::tempfile().unwrap());
    disk.set_len(SIZE).unwrap();
    disk.write_all_at(&[1], 0).unwrap();
    let mut full = request(&disk, SIZE as usize);
    full.disks[0].zero.push(1..SIZE);
    let parent = repository.backup(&full, &progress).unwrap().id;

    // Like a block volume, the disk now reports only its changes.
    disk.write_all_at(&[2], CHANGED).unwrap();
    let mut next = request(&disk, SIZE as usize);
    let extents = Vec::from_iter(Some(CHANGED..CHANGED + 1));
    next.disks[0].changes = Some(Changes { parent, extents });
    let backup = repository.backup(&next, &progress).unwrap();
    assert_eq!(backup.stats.reused_bytes, SIZE - CHUNK_BYTES);

    let tree = repository.snapshot_file(backup.id).unwrap().tree;
    let index = Index::load(repository, &progress).unwrap();
    let text = repository.read_blob(&index, BlobKind::Tree, &tree).unwrap();
    assert!(text.len() < 64 << 10, "{} bytes", text.len());
    let (reader, mut found) = (repository.reader(backup.id, &progress).unwrap(), Vec::new());
    let mut write = |offset: u64, data: &[u8]| {
        found.extend((offset..).zip(data.iter().copied()).filter(|it| it.1 != 0));
        Ok(())
    };
    assert_eq!(reader.restore(DISK, &mut write, &progress).unwrap(), SIZE);
    assert_eq!(found, [(0, 1), (CHANGED, 2)]);
}
