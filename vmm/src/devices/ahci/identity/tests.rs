//! Compares the typed layout with the encoders of release 0.6.0. Linux disables a disk whose
//! identify data changes.

use super::{BYTES, CYLINDERS_MAX, identify};
use crate::config::DiskIdentity;
use crate::devices::ahci::ata::{DiskSettings, HEADS, MULTIPLE, SECTORS_PER_TRACK};
use crate::devices::ahci::ncq::DEPTH;
use crate::disk::Blocks;

const GENERAL: u16 = 2 << 14 | 5 << 8 | 1 << 7 | 2 << 5;
const CAPABILITIES: u16 = 1 << 8 | 1 << 9 | 1 << 11;
const VALID: u16 = 1 << 1 | 1 << 2;
const COMMANDS: u16 = 1 << 14 | 1 << 9 | 1 << 4;
const PRESENT: u16 = 1 << 14;

fn released_identify(number: usize) -> Vec<u8> {
    let mut words = [0u16; BYTES / 2];
    words[0] = GENERAL;
    text(&mut words[10..20], &format!("LQX-CD-{number}"));
    text(&mut words[23..27], "1.0");
    text(&mut words[27..47], "limiquantix CD-ROM");
    words[49] = CAPABILITIES;
    words[53] = VALID;
    (words[63], words[64]) = (7, 3);
    words[65..69].copy_from_slice(&[120; 4]);
    words[76] = 1 << 1;
    words[80] = 0xf0;
    (words[82], words[83], words[84]) = (COMMANDS, PRESENT, PRESENT);
    (words[85], words[87]) = (COMMANDS, PRESENT);
    words[88] = 0x3f | 1 << 13;
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn text(words: &mut [u16], text: &str) {
    let mut letters = text.bytes().chain(std::iter::repeat(b' '));
    for word in words {
        let (first, second) = (letters.next(), letters.next());
        *word = u16::from_be_bytes([first.unwrap_or(b' '), second.unwrap_or(b' ')]);
    }
}

impl DiskSettings {
    fn released_identify(
        &self,
        serial: &str,
        identity: &DiskIdentity,
        blocks: Blocks,
        ncq: bool,
    ) -> Vec<u8> {
        const VALID: u16 = 1 << 14;
        const FEATURES: u16 = 1 << 3 | 1 << 6 | 1 << 14;
        const WRITE_CACHE: u16 = 1 << 5;
        const COMMANDS: u16 = 1 << 10 | 1 << 12 | 1 << 13;
        const FUA: u16 = 1 << 6;
        const WWN: u16 = 1 << 8;

        let mut words = [0u16; 256];
        let mut number = |at: usize, len: usize, value: u64| {
            for (index, word) in words[at..at + len].iter_mut().enumerate() {
                *word = (value >> (16 * index)) as u16;
            }
        };
        let cylinders = (self.sectors / (HEADS * SECTORS_PER_TRACK)).clamp(1, CYLINDERS_MAX);
        for (default, current, value) in [(1, 54, cylinders), (3, 55, HEADS), (6, 56, 63)] {
            number(default, 1, value);
            number(current, 1, value);
        }
        number(57, 2, cylinders * HEADS * SECTORS_PER_TRACK);
        number(60, 2, self.sectors.min((1 << 28) - 1));
        number(100, 4, self.sectors.min((1 << 48) - 1));
        words[106] = VALID;
        if blocks.logical > 512 {
            words[106] |= 1 << 12;
            words[117] = (blocks.logical / 2) as u16;
        }
        if blocks.physical > blocks.logical {
            words[106] |= 1 << 13 | (blocks.physical / blocks.logical).ilog2().min(15) as u16;
        }
        words[0] = 1 << 6;
        text(&mut words[10..20], serial);
        text(&mut words[23..27], "1.0");
        text(&mut words[27..47], "limiquantix SATA disk");
        (words[47], words[59]) = (0x8000 | MULTIPLE, 0x100 | MULTIPLE);
        (words[49], words[50], words[53]) = (1 << 8 | 1 << 9 | 1 << 11, VALID, 0b111);
        (words[63], words[64], words[88]) = (7, 3, 0x3f | 1 << 13);
        words[65..69].fill(120);
        (words[76], words[80]) = (1 << 1, 0x1f0);
        let cache = if self.write_through { 0 } else { WRITE_CACHE };
        (words[82], words[85]) = (FEATURES | WRITE_CACHE, FEATURES | cache);
        (words[83], words[86]) = (VALID | COMMANDS, COMMANDS);
        (words[84], words[87]) = (VALID | FUA, VALID | FUA);
        (words[105], words[169]) = (1, 1);
        if ncq {
            words[75] = DEPTH as u16 - 1;
            words[76] |= 1 << 8;
            words[84] |= 1 << 5;
            words[87] |= 1 << 5;
        }
        for (field, own) in [(10..20, &identity.serial), (27..47, &identity.product)] {
            if !own.is_empty() {
                text(&mut words[field], own);
            }
        }
        if let [a, b, c, d, e, f, g, h] = identity.wwn[..] {
            words[108..112]
                .copy_from_slice(&[[a, b], [c, d], [e, f], [g, h]].map(u16::from_be_bytes));
            words[84] |= WWN;
            words[87] |= WWN;
        }
        words[255] = 0xa5;
        let mut bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        bytes[511] = bytes.iter().fold(0u8, |sum, byte| sum.wrapping_sub(*byte));
        bytes
    }
}

#[test]
fn a_drive_names_itself() {
    let bytes = identify(2);
    assert_eq!(bytes.len(), BYTES);
    assert_eq!(bytes[..2], [0xc0, 0x85]);
    let letters: Vec<u8> = bytes[54..94]
        .chunks(2)
        .flat_map(|it| [it[1], it[0]])
        .collect();
    assert_eq!(letters, *b"limiquantix CD-ROM                      ");
}

#[test]
fn a_drives_data_equals_that_of_the_released_encoder() {
    for number in 0..6 {
        assert_eq!(identify(number).to_vec(), released_identify(number));
    }
}

#[test]
fn a_disks_data_equals_that_of_the_released_encoder() {
    let cases = [
        (1, 512, 512, 0, ""),
        (0x0012_3456, 512, 4096, 8, "Model"),
        (0x0102_0304_0506, 4096, 4096, 16, "odd"),
        (1 << 50, 4096, 1 << 16, 8, ""),
    ];
    for (sectors, logical, physical, wwn_len, name) in cases {
        let blocks = Blocks {
            logical,
            physical,
            ..Blocks::default()
        };
        let identity = DiskIdentity {
            vendor: String::new(),
            product: name.repeat(9),
            serial: name.to_owned(),
            wwn: (1..=wwn_len).collect(),
        };
        for (write_through, ncq) in [(false, false), (false, true), (true, false), (true, true)] {
            let disk = DiskSettings {
                sectors,
                write_through,
            };
            let expected = disk.released_identify("vol-1", &identity, blocks, ncq);
            assert_eq!(
                disk.identify("vol-1", &identity, blocks, ncq).to_vec(),
                expected
            );
        }
    }
}
