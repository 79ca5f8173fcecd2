//! Compares the typed layouts with the encoder of release 0.6.0.

use super::{CHANGED, EFFECTS, ERRORS, FIRMWARE_SLOTS, HEALTH, LogInputs};
use crate::devices::common::disk_metrics::BlockCounters;
use crate::devices::nvme::identify::{BYTES, FIRMWARE, NAMESPACE, TEMPERATURE_KELVIN};
use crate::devices::nvme::{admin, io};

fn released_page(number: u8, inputs: &LogInputs<'_>, page: &mut [u8; BYTES]) -> Option<usize> {
    page.fill(0);
    match number {
        ERRORS => Some(64),
        HEALTH => {
            released_health(inputs, page);
            Some(512)
        }
        FIRMWARE_SLOTS => {
            page[0] = 1;
            page[8..16].copy_from_slice(FIRMWARE);
            Some(512)
        }
        CHANGED => {
            if inputs.changed {
                page[..4].copy_from_slice(&NAMESPACE.to_le_bytes());
            }
            Some(BYTES)
        }
        EFFECTS => {
            for opcode in admin::SUPPORTED {
                page[4 * usize::from(opcode)] = 1;
            }
            for (opcode, changes) in io::SUPPORTED {
                page[1024 + 4 * usize::from(opcode)] = 1 | u8::from(changes) << 1;
            }
            Some(BYTES)
        }
        _ => None,
    }
}

fn released_health(inputs: &LogInputs<'_>, page: &mut [u8; BYTES]) {
    page[0] = u8::from(inputs.warned) << 1;
    page[1..3].copy_from_slice(&TEMPERATURE_KELVIN.to_le_bytes());
    page[3..5].copy_from_slice(&[100, 10]);
    let counters = inputs.counters;
    let units = |bytes: u64| bytes.div_ceil(512_000);
    let counts = [
        units(counters.read_bytes.get()),
        units(counters.write_bytes.get()),
        counters.reads.get(),
        counters.writes.get(),
    ];
    for (at, count) in (32..).step_by(16).zip(counts) {
        page[at..at + 8].copy_from_slice(&count.to_le_bytes());
    }
    page[160..168].copy_from_slice(&counters.errors.get().to_le_bytes());
}

#[test]
fn log_pages_equal_those_of_the_released_encoder() {
    let counters = BlockCounters::new("root");
    counters.read_bytes.set(u64::MAX);
    counters.write_bytes.set(512_001);
    counters.reads.set(0x0102_0304_0506_0708);
    counters.writes.set(9);
    counters.errors.set(10);
    for (warned, changed) in [(false, true), (true, false)] {
        let inputs = LogInputs {
            counters: &counters,
            warned,
            changed,
        };
        for number in 0..=u8::MAX {
            let (mut actual, mut expected) = ([0xff; BYTES], [0xff; BYTES]);
            let len = released_page(number, &inputs, &mut expected);
            assert_eq!(super::page(number, &inputs, &mut actual), len);
            let len = len.unwrap_or(0);
            assert_eq!(actual[..len], expected[..len], "page {number}");
        }
    }
}
