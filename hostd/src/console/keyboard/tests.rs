//! Tests of the layout table.

use super::*;

#[test]
fn every_layout_sets_all_keys_and_can_type_any_ascii_password() {
    for (name, rows) in (0..LAYOUTS.split("\n\n").count()).map(layout) {
        let entries = entries(rows);
        assert_eq!(entries.len(), 3 * 48, "{name}");
        for byte in b'!'..=b'~' {
            let types = |it: &[u8; 4]| it[2] == byte && matches!(it[3], 0 | 0xb);
            assert!(entries.iter().any(types), "{name}: {byte}");
        }
        if name == "German" {
            // KEY_Y types `z`, and AltGr with KEY_E the euro sign.
            assert!(entries.contains(&[0, 21, b'z', 0xb]));
            assert!(entries.contains(&[2, 18, 0xac, 0xd0]));
        }
    }
}
