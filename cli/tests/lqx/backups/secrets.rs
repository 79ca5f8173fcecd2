//! Secrets in files that Windows tools have written.

use std::io::Write;

use super::*;

#[test]
fn a_passphrase_is_the_same_with_a_byte_order_mark_and_in_utf16() {
    let lab = Lab::start(1);
    // The mark is removed before the request is validated.
    assert!(add_target(&lab, "\u{feff}", 1).contains("must be 1 to 1024 bytes"));
    let marked = format!("\u{feff}{PASSPHRASE}\r");
    add_target(&lab, &marked, 0);
    lab.ok("backup target delete vault");
    add_target(&lab, PASSPHRASE, 0);

    let line = marked + "\n";
    let utf16 = Vec::from_iter(line.encode_utf16().flat_map(u16::to_le_bytes));
    let mut lqx = lab.spawn("backup target set vault --passphrase-stdin");
    lqx.child.stdin.take().unwrap().write_all(&utf16).unwrap();
    lqx.exits(0);
}
