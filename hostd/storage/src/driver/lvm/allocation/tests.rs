//! The output of `thin_dump`.

use super::*;

const DUMP: &str = r#"<superblock uuid="" time="1" data_block_size="512" nr_data_blocks="0">
  <device dev_id="2" mapped_blocks="5" transaction="1" creation_time="0" snap_time="1">
    <range_mapping origin_begin="0" data_begin="7" length="3" time="0"/>
    <single_mapping origin_block="3" data_block="20" time="1"/>
    <single_mapping origin_block="41943039" data_block="11" time="0"/>
  </device>
</superblock>"#;

#[test]
fn only_a_complete_dump_gives_ranges() {
    let end = 10_u64 << 40;
    assert_eq!(
        parse(DUMP.as_bytes()),
        Some(vec![0..1 << 20, end - (256 << 10)..end])
    );
    for omitted in 0..5 {
        let mut lines = Vec::from_iter(DUMP.lines());
        lines.remove(omitted);
        assert_eq!(parse(lines.concat().as_bytes()), None, "line {omitted}");
    }
}

#[test]
fn a_damaged_dump_gives_sorted_ranges_or_none() {
    hostd_testing::fuzz(300, |random| {
        let mut bytes = DUMP.as_bytes().to_vec();
        random.mutate(&mut bytes);
        let ranges = parse(&bytes[..]);
        assert!(ranges.iter().flatten().is_sorted_by(|a, b| a.end < b.start));
        ranges.is_some()
    });
}
