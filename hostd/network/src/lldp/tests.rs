//! Tests of the LLDP parser.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// A frame with a MAC address as its chassis ID, a lifetime of 120 s, and `more`.
fn frame(more: &[(u16, &[u8])]) -> Vec<u8> {
    let mut frame = NEAREST_BRIDGE.to_vec();
    frame.extend(b"source\x88\xcc\x02\x07\x04\x02\0\0\0\0\x01\x06\x02\0\x78");
    for (kind, value) in more {
        frame.extend(((kind << 9) | value.len() as u16).to_be_bytes());
        frame.extend(*value);
    }
    frame
}

#[test]
fn names_are_preferred_to_addresses() {
    let text = |more: &[(u16, &[u8])]| parse(&frame(more)).unwrap().0;
    assert_eq!(text(&[(2, b"\x05Eth1/7"), (5, b"tor")]), "Eth1/7 on tor");
    assert_eq!(
        text(&[(2, b"\x03abcdef"), (4, b"swp1")]),
        "swp1 on 020000000001"
    );
    assert_eq!(
        text(&[(2, b"\x077"), (127, &[9; 300]), (5, b"\x1b[2J")]),
        r"7 on \x1b[2J"
    );
}

#[test]
fn incomplete_and_forwardable_frames_are_ignored() {
    let mut frame = frame(&[(2, b"\x05Eth1/7")]);
    assert_eq!(parse(&frame).unwrap().1, Duration::from_secs(120));
    assert!((0..frame.len()).all(|len| parse(&frame[..len]).is_none()));
    frame[..6].fill(0xff);
    assert_eq!(parse(&frame), None);
}

proptest! {
    #[test]
    fn any_frame_gives_short_printable_text_or_nothing(
        values in vec((0..7_u16, vec(any::<u8>(), 0..512)), 0..8),
        noise in vec(any::<u8>(), 0..4),
    ) {
        let values: Vec<_> = values.iter().map(|(kind, it)| (*kind, &it[..])).collect();
        if let Some((text, _)) = parse(&[frame(&values), noise].concat()) {
            prop_assert!(text.len() <= 2 * TEXT_LEN_MAX + 4);
            prop_assert!(text.bytes().all(|byte| (b' '..=b'~').contains(&byte)));
        }
    }
}
