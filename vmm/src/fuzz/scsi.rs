//! The SCSI host: commands, their buffers, and its own two queues.

use super::targets::{Input, offer};
use crate::devices::virtio::block::scsi::tests::{DATA, Host, REQUEST, RESPONSE};

/// Commands that a driver gives, besides nonsense.
const CODES: [u8; 16] = [
    0x08, 0x0a, 0x28, 0x2a, 0x88, 0x8a, 0x12, 0x1a, 0x5a, 0x25, 0x9e, 0x35, 0x41, 0x93, 0x42, 0xa0,
];

pub(super) fn commands(data: &[u8]) {
    outcome(data);
}

/// How many commands were carried out, how many refused, and whether a queue broke.
pub(super) fn outcome(data: &[u8]) -> [u64; 3] {
    let mut input = Input(data);
    let mode = input.u8();
    let mut host = Host::new(mode & 1 != 0);
    host.disk.script(mode & 2 != 0, mode & 4 != 0);
    let mut broken = false;
    while !input.is_empty() && !broken {
        let mut command = [0; 16];
        command[0] = CODES[usize::from(input.u8() % 16)];
        command[[4, 8, 13][usize::from(input.u8() % 3)]] = input.u8() % 32;
        for _ in 0..input.u8() % 4 {
            command[usize::from(input.u8() % 16)] = input.u8();
        }
        host.put(&command);
        let place = [DATA, DATA, DATA, REQUEST][usize::from(input.u8() % 4)];
        host.rings[2].write(place + u64::from(input.u8() % 24), &[input.u8()]);
        let split = u32::from(input.u8() % 109);
        let buffers = [
            (REQUEST, 51, false),
            (DATA, input.u16().into(), false),
            (RESPONSE, split, true),
            (RESPONSE + 256, 108 - split, true),
            (DATA, input.u16().into(), true),
        ];
        let ring = match input.u8() % 8 {
            5 => 0,
            6 => 1,
            _ => 2,
        };
        offer(&mut input, &mut host.rings[ring], &buffers);
        broken = host.disk.turn().is_err();
    }
    host.disk.finish();
    assert!(
        mode & 1 == 0 || host.disk.is_untouched(),
        "a read-only disk was changed"
    );
    assert_eq!(host.disk.in_flight(), 0);
    let [reads, writes, refused] = ["reads_total", "writes_total", "refused_requests_total"]
        .map(|name| host.disk.counter(name));
    [reads + writes, refused, broken.into()]
}
