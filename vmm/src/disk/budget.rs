//! The most threads that a disk can need, and the most memory by its size.
//!
//! Every allocation that grows with a disk has a term here. The format does not matter, because a
//! move or a snapshot can turn any disk into a qcow2 chain while the guest runs.

use super::bitmap::BLOCK_BYTES;
use super::checkpoints::{CONSUMERS_MAX, FINE_BYTES_MAX};
use super::qcow2;

/// The most io_uring workers that the kernel starts for one thread. They count as tasks of the VM.
pub const WORKERS_MAX: u32 = 15;

/// A merge opens two images beside the guest's chain. A move or a live upgrade opens one chain.
const CHAINS: u64 = 3;
/// The part of a disk that one L2 table maps, with 64 KiB clusters.
const L2_SPAN_BYTES: u64 = 512 << 20;
/// A layer's memory for each L2 table: the L1 entry, its share of the refcount table, and both
/// offsets in a B-tree.
const L2_INDEX_BYTES: u64 = 64;

/// An upper bound for a disk of `size` bytes, under any combination of operations.
pub fn memory_bytes(size: u64) -> u64 {
    let bitmap = |size: u64| size / BLOCK_BYTES / 8;
    let layers = qcow2::CHAIN_MAX as u64 * (size / L2_SPAN_BYTES) * L2_INDEX_BYTES;
    let chains = CHAINS * (qcow2::memory_bytes(size) + layers);
    // The holes and the data of a raw file, and the dirty blocks of a move or a migration.
    let mirror = 3 * bitmap(size);
    // Three bitmaps, a copy of one for the reader, and the index of the scratch file.
    let point_in_time = 5 * bitmap(size);
    // Two checkpoints for each consumer and two temporary ones, in both processes of an upgrade.
    let change_logs = 2 * (2 * CONSUMERS_MAX as u64 + 2) * bitmap(size.min(FINE_BYTES_MAX));
    // The bits, and a copy for reading or saving them.
    let presence_map = 2 * bitmap(size);
    chains + mirror + point_in_time + change_logs + presence_map
}
