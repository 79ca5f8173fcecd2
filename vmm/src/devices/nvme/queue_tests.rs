//! Doorbells in memory, queues in any rhythm, and the controller with its thread.

use std::sync::Arc;
use std::time::{Duration, Instant};

use proptest::prelude::*;
use vm_memory::{Bytes, GuestAddress};

use super::device::{Nvme, NvmeConfig, Wiring};
use super::stepping::{ADDRESS, Bench, DATA, QUEUES, Wanted, transfer};
use crate::config::RateLimits;
use crate::disk::Access;
use crate::interrupt::Interrupts;
use crate::interrupt::fake::FakeLinks;
use crate::pci::PciFunction;
use crate::pci::express::BusKind;

const FLUSH: u8 = 0;
const READ: u8 = 2;
const INVALID_FIELD: u16 = 2;

/// Gives the controller a doorbell buffer, as Linux does.
fn buffered(bench: &mut Bench) {
    let values = 0x6_0000_u64;
    bench
        .mem
        .write_slice(&[0x77; 0x2000], GuestAddress(values))
        .unwrap();
    let done = bench.admin(0x7c, |command| {
        command[6] = values as u32;
        command[8] = values as u32 + 0x1000;
    });
    assert_eq!(done.status, 0);
    bench.buffer = Some(values);
}

fn event(bench: &Bench, doorbell: u64) -> u32 {
    let at = GuestAddress(0x6_1000 + doorbell * 4);
    bench.mem.read_obj(at).unwrap()
}

#[test]
fn with_a_doorbell_buffer_numbers_are_in_memory_and_doorbells_in_the_kernel() {
    let mut bench = Bench::new(&Wanted::default());
    bench.blocks(READ, 0, 1);
    assert_eq!(bench.outcomes().len(), 1);
    assert_eq!(bench.counter("slow_doorbells_total"), 2);
    buffered(&mut bench);
    // What the queues had come to is what the driver finds.
    assert_eq!(bench.bytes(0x6_0008, 8), [1, 0, 0, 0, 1, 0, 0, 0]);
    assert_eq!((event(&bench, 2), event(&bench, 3)), (1, 0xffff));
    assert_eq!(bench.links.doorbells(), [] as [u64; 0]);
    bench.set(0x1008, 1);
    let linked = bench.links.doorbells();
    assert_eq!(linked.len(), 16);
    assert_eq!(linked[0], ADDRESS + 0x1008);
    let id = bench.blocks(READ, 0, 1);
    assert_eq!(bench.outcomes(), [(id, 0)]);
    assert_eq!(event(&bench, 2), 2, "ring for the next one");
    // A queue made now has its numbers there too, from zero.
    bench.create_pair(2);
    assert_eq!(bench.bytes(0x6_0010, 8), [0; 8]);
    let id = bench.ask(2, READ, |command| transfer(command, 0, 1));
    bench.step();
    assert_eq!(bench.answers(2)[0].id, id);
    // A full completion queue asks to be told.
    for _ in 0..15 {
        bench.blocks(FLUSH, 0, 1);
    }
    bench.step();
    let late = bench.blocks(FLUSH, 0, 1);
    bench.step();
    assert_ne!(event(&bench, 3), 0xffff);
    assert_eq!(bench.answers(1).len(), 15);
    assert_eq!(bench.outcomes(), [(late, 0)]);
    // The BAR moves, the driver goes: nothing stays linked where it was.
    bench.nvme.config_write(4, &[0, 0]);
    assert_eq!(bench.links.doorbells(), [] as [u64; 0]);
    bench.nvme.config_write(4, &[0b110, 0]);
    bench.set(0x1008, 1);
    assert_eq!(bench.links.doorbells().len(), 16);
    bench.set(0x14, 0);
    assert_eq!(bench.links.doorbells(), [] as [u64; 0]);
    bench.step();
    bench.enable();
    bench.create_pair(1);
    let id = bench.blocks(READ, 0, 1);
    assert_eq!(bench.outcomes(), [(id, 0)]);
    // Where there is no memory there is no buffer.
    for (values, events) in [(0x20_0000, 0x1000), (0x1000, 0x1008), (0x1000, 0xffff_f000)] {
        let done = bench.admin(0x7c, |command| (command[6], command[8]) = (values, events));
        assert_eq!(done.status, INVALID_FIELD);
    }
}

fn until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(Instant::now() < deadline, "waited in vain");
        std::thread::yield_now();
    }
}

/// The worker has its system call filter here, as in a machine.
#[test]
fn the_whole_controller_writes_to_a_file_and_is_reset() {
    let named = tempfile::NamedTempFile::new().unwrap();
    named.as_file().set_len(1 << 20).unwrap();
    let backend = crate::disk::open(named.reopen().unwrap().into(), Access::ReadWrite).unwrap();
    let links = Arc::new(FakeLinks::default());
    let mem = crate::devices::common::test_memory::memory();
    let wiring = Wiring {
        bus: BusKind::Express,
        mem: mem.clone(),
        links: links.clone(),
        interrupts: Arc::new(Interrupts::new(links.clone())),
        bar_address: ADDRESS,
    };
    let config = NvmeConfig {
        id: "whole".into(),
        serial: String::new(),
        access: Access::ReadWrite,
        limits: RateLimits::default(),
    };
    let mut nvme = Nvme::new(&config, &Default::default(), backend, wiring).unwrap();
    for round in 0..2 {
        nvme.config_write(4, &[0b110, 0]);
        mem.write_slice(&[0; 4 << 12], GuestAddress(QUEUES))
            .unwrap();
        let mut set = |at: u64, value: u32| nvme.bar_write(0, at, &value.to_le_bytes());
        set(0x24, 15 | 15 << 16);
        set(0x28, QUEUES as u32);
        set(0x30, QUEUES as u32 + 0x1000);
        set(0x14, 1 | 6 << 16 | 4 << 20);
        let mut status = [0; 4];
        until(|| {
            nvme.bar_read(0, 0x1c, &mut status);
            status[0] == 1
        });
        let put = |at: u64, words: &[(u64, u32)]| {
            for (word, value) in words {
                mem.write_obj(*value, GuestAddress(at + word * 4)).unwrap();
            }
        };
        let base = QUEUES as u32 + 0x2000;
        put(
            QUEUES,
            &[(0, 5), (6, base + 0x1000), (10, 1 | 15 << 16), (11, 1)],
        );
        put(
            QUEUES + 64,
            &[(0, 1), (6, base), (10, 1 | 15 << 16), (11, 1 | 1 << 16)],
        );
        nvme.bar_write(0, 0x1000, &2_u32.to_le_bytes());
        let phase = |at: u64| mem.read_obj::<u32>(GuestAddress(at + 12)).unwrap() >> 16;
        until(|| phase(QUEUES + 0x1010) == 1);
        mem.write_slice(&[0xab + round; 4096], GuestAddress(DATA))
            .unwrap();
        put(
            QUEUES + 0x2000,
            &[(0, 1), (1, 1), (6, DATA as u32), (10, 7), (12, 7)],
        );
        nvme.bar_write(0, 0x1008, &1_u32.to_le_bytes());
        until(|| phase(QUEUES + 0x3000) == 1);
        let written = std::fs::read(named.path()).unwrap();
        assert!(written[7 * 512..7 * 512 + 4096] == [0xab + round; 4096]);
        nvme.reset();
        nvme.bar_read(0, 0x1c, &mut status);
        assert_eq!(status, [0; 4]);
    }
}

proptest! {
    /// Queues of any size, filled and emptied in any rhythm, with or without a doorbell buffer: every command is answered
    /// once, and none is lost.
    #[test]
    fn every_command_is_answered_once(
        sizes in proptest::array::uniform2(2..16_u16), steps in proptest::collection::vec((0..2_u16, 0..9_u16, any::<bool>()), 1..60),
        in_memory in any::<bool>(), withhold in any::<bool>(),
    ) {
        let mut bench = Bench::idle(&Wanted::default());
        bench.enable();
        for (id, size) in (1..).zip(sizes) {
            bench.set_size(id, size);
            bench.create_pair(id);
        }
        if in_memory {
            buffered(&mut bench);
        }
        let mut asked = Vec::new();
        let mut answered = Vec::new();
        let mut under_way = [0_u16; 2];
        bench.script.lock().unwrap().withhold = withhold;
        for (queue, count, take) in steps {
            // A driver that counts what it may have under way.
            let at = usize::from(queue);
            let count = count.min(sizes[at] - 1 - under_way[at]);
            for _ in 0..count {
                asked.push(bench.ask(queue + 1, READ, |command| transfer(command, 0, 1)));
            }
            under_way[at] += count;
            if take {
                bench.step();
            }
            for (queue, under_way) in (1..).zip(&mut under_way) {
                let got = bench.answers(queue);
                *under_way -= got.len() as u16;
                answered.extend(got.iter().map(|it| (it.id, it.status)));
            }
        }
        for _ in 0..3 {
            bench.step();
            bench.worker.drain();
            for queue in [1, 2] {
                answered.extend(bench.answers(queue).iter().map(|it| (it.id, it.status)));
            }
        }
        answered.sort_unstable();
        prop_assert_eq!(answered, asked.into_iter().map(|id| (id, 0)).collect::<Vec<_>>());
        prop_assert_eq!(bench.counter("guest_errors_total"), 0);
    }
}
