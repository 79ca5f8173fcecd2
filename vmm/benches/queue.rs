//! What a request of 4 KiB costs in its queue: taken from the ring, checked, understood, answered and given back, by the calls that a disk's worker makes. No
//! volume and no interrupt.
//!
//! `cargo bench --workspace --bench queue`. For instructions run the program under `valgrind --tool=callgrind` with `--test block` or
//! `--test scsi`, which is one batch, and take away what `--test none` counts.

use std::hint::black_box;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use virtio_queue::{Queue, QueueT};
use vm_memory::{Bytes, GuestAddress};
use vmm::devices::common::disk_limits::Limits;
use vmm::devices::virtio::block::protocol::{Protocol, Work};
use vmm::devices::virtio::block::request::Blk;
use vmm::devices::virtio::block::scsi::Scsi;
use vmm::devices::virtio::chain::{self, BrokenQueue, Buffers};
use vmm::disk::transfer::Ended;
use vmm::disk::{Access, Blocks, DiskOp, IoVec};
use vmm::machine::RamRange;
use vmm::memory::{self, GuestMemory};

const BATCH: u16 = 128;
const AVAILABLE: u32 = 0x1000;
const REQUEST: u64 = 0x4000;
const DISK: Limits = Limits {
    size: 1 << 30,
    access: Access::ReadWrite,
    block: 512,
};

fn serve<P: Protocol>(
    protocol: &P,
    queue: &mut Queue,
    (parts, buffers): &mut (Buffers, Vec<IoVec>),
    mem: &GuestMemory,
) -> Result<(), BrokenQueue> {
    for _ in 0..BATCH {
        let chain = chain::pop(queue, mem)?.ok_or(BrokenQueue::Available)?;
        parts.gather(chain, mem, 256)?;
        let (reply, work) = protocol.take(parts, mem, &DISK)?;
        assert_eq!(work, Work::Disk(DiskOp::Read { offset: 0 }));
        buffers.clear();
        black_box(parts.writable.host_buffers(mem, buffers));
        chain::push_used(queue, mem, 0, P::answer(reply, Ended::Done, mem)?)?;
    }
    Ok(())
}

/// Of a chain with this request and two buffers of these lengths for the device to write.
fn measure(
    criterion: &mut Criterion,
    name: &str,
    protocol: &impl Protocol,
    request: &[u8],
    [second, third]: [u64; 2],
) {
    let mem = memory::create(&[RamRange {
        start: 0,
        size: 2 << 20,
    }])
    .expect("there is memory");
    let put = |at, bytes: &[u8]| {
        mem.write_slice(bytes, GuestAddress(at))
            .expect("it is in memory")
    };
    let table = [
        REQUEST,
        request.len() as u64 | 1 << 32 | 1 << 48,
        0x5000,
        second | 3 << 32 | 2 << 48,
        0x6000,
        third | 2 << 32,
    ];
    put(0, table.map(u64::to_le_bytes).as_flattened());
    put(REQUEST, request);
    put(u64::from(AVAILABLE) + 2, &BATCH.to_le_bytes());
    let mut queue = Queue::new(256).expect("a power of two");
    queue.set_avail_ring_address(Some(AVAILABLE), None);
    queue.set_used_ring_address(Some(0x2000), None);
    queue.set_ready(true);
    let mut room = (Buffers::with_capacity(256), Vec::with_capacity(256));
    let mut group = criterion.benchmark_group("requests");
    group
        .throughput(Throughput::Elements(BATCH.into()))
        .bench_function(name, |bencher| {
            bencher.iter(|| {
                queue.set_next_avail(0);
                serve(protocol, &mut queue, &mut room, &mem).expect("the queue is in order");
            });
        });
}

fn requests(criterion: &mut Criterion) {
    measure(
        criterion,
        "block",
        &Blk { serial: [0; 20] },
        &[0; 16],
        [4096, 1],
    );
    let mut read = [0; 51];
    (read[0], read[19], read[27]) = (1, 0x28, 8);
    measure(
        criterion,
        "scsi",
        &Scsi::new("", Blocks::default()),
        &read,
        [108, 4096],
    );
}

criterion_group!(benches, requests);
criterion_main!(benches);
