//! Walking what a driver has put into a queue (virtio 1.3 §2.7), trusting none of it.
//!
//! `virtio-queue` bounds every walk, but ends a broken chain as if it were a short one. Here a chain is taken apart into
//! its readable and its writable part, whole or not at all, into vectors that are used again for the next one.

use std::sync::atomic::{Ordering, fence};

use virtio_queue::{DescriptorChain, Queue, QueueOwnedT, QueueT};
use vm_memory::{Address, Bytes, GuestAddress, GuestMemoryBackend};

use crate::devices::common::segments::RegionCache;
use crate::devices::common::segments::{Segment, Segments};
use crate::memory::GuestMemory;

/// The driver has made a queue unusable: the device stops it and asks to be reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BrokenQueue {
    /// The available index is further ahead than the ring is long, or the ring cannot be read.
    #[error("the available ring is invalid")]
    Available,
    /// The used ring cannot be written.
    #[error("the used ring cannot be written")]
    Used,
    /// No descriptor, a loop, or a link or an indirect table that leads nowhere.
    #[error("a descriptor chain is not terminated")]
    Endless,
    /// Readable descriptors behind writable ones (virtio 1.3 §2.7.4.2).
    #[error("a descriptor chain has readable buffers after writable ones")]
    Order,
    /// More descriptors than the device allows.
    #[error("a descriptor chain has too many buffers")]
    TooLong,
    /// No room for a request's header or its status.
    #[error("a descriptor chain is too short for a request")]
    Short,
    /// A buffer is not in guest memory.
    #[error("a descriptor points outside of guest memory")]
    Outside,
    /// One of the above, by the judgement of the host's kernel that served it.
    #[error("vhost reported an invalid queue")]
    Kernel,
}

/// The most descriptors of a request that a device executes, which is also Linux's `IOV_MAX`.
/// Windows' drivers exceed the queue size with indirect chains of up to 515.
pub(super) const CHAIN_MAX: usize = 1024;
/// A chain that does not end within this many descriptors is treated as a loop.
const WALK_MAX: usize = 8 * CHAIN_MAX;

/// The result of [`Buffers::gather_prefix`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Gathered {
    Whole,
    /// The chain is valid but too long, so its request must fail. The buffers hold its first
    /// descriptors, and at least the first two writable ones.
    Truncated {
        /// The last writable buffer, if the others omit it.
        last: Option<Segment>,
    },
}

/// Flag in the available ring: the driver is looking already (virtio 1.3 §2.7.7).
const NO_INTERRUPT: u16 = 1;

/// Takes the next chain that the driver has made available.
pub fn pop<'m>(
    queue: &mut Queue,
    mem: &'m GuestMemory,
) -> Result<Option<DescriptorChain<&'m GuestMemory>>, BrokenQueue> {
    let mut available = queue.iter(mem).map_err(|_| BrokenQueue::Available)?;
    Ok(available.next())
}

/// Leaves the chain that was taken last in the ring after all: it is the next one again.
pub fn put_back(queue: &mut Queue) {
    queue.set_next_avail(queue.next_avail().wrapping_sub(1));
}

/// Gives a chain back to the driver, with the number of bytes written to it.
pub fn push_used(
    queue: &mut Queue,
    mem: &GuestMemory,
    head: u16,
    len: u32,
) -> Result<(), BrokenQueue> {
    queue
        .add_used(mem, head, len)
        .map_err(|_| BrokenQueue::Used)
}

/// Gives several chains back at once: the driver sees all of them or none.
pub fn push_used_together(
    queue: &mut Queue,
    mem: &GuestMemory,
    entries: &[(u16, u32)],
) -> Result<(), BrokenQueue> {
    let size = queue.size();
    if entries.len() > usize::from(size) || entries.iter().any(|(head, _)| *head >= size) {
        return Err(BrokenQueue::Used);
    }
    let used = GuestAddress(queue.used_ring());
    let mut index = queue.next_used();
    for (head, len) in entries {
        // The whole ring was found in guest memory when the queue was enabled, so no sum overflows.
        let at = used.unchecked_add(4 + 8 * u64::from(index % size));
        let entry = u64::from(*head) | u64::from(*len) << 32;
        mem.write_obj(entry.to_le_bytes(), at)
            .map_err(|_| BrokenQueue::Used)?;
        index = index.wrapping_add(1);
    }
    // The entries before the index that says that they are there.
    mem.store(index.to_le(), used.unchecked_add(2), Ordering::Release)
        .map_err(|_| BrokenQueue::Used)?;
    queue.set_next_used(index);
    Ok(())
}

/// Whether the driver wants to be interrupted for what was pushed since the used index was `since`. For queues that are
/// given back to by [`push_used_together`], which [`wants_interrupt`] does not know of.
pub fn wants_interrupt_since(
    queue: &Queue,
    mem: &GuestMemory,
    since: u16,
) -> Result<bool, BrokenQueue> {
    let now = queue.next_used();
    if now == since {
        return Ok(false);
    }
    // What was pushed must be visible before we look at what the driver wants.
    fence(Ordering::SeqCst);
    let available = GuestAddress(queue.avail_ring());
    let load = |at| {
        mem.load::<u16>(at, Ordering::Relaxed)
            .map(u16::from_le)
            .map_err(|_| BrokenQueue::Available)
    };
    if queue.event_idx_enabled() {
        let event = load(available.unchecked_add(4 + 2 * u64::from(queue.size())))?;
        // virtio 1.3 §2.7.7.2, vring_need_event().
        Ok(now.wrapping_sub(event).wrapping_sub(1) < now.wrapping_sub(since))
    } else {
        Ok(load(available)? & NO_INTERRUPT == 0)
    }
}

/// Whether the driver wants to be interrupted for what was pushed since the last call.
pub fn wants_interrupt(queue: &mut Queue, mem: &GuestMemory) -> Result<bool, BrokenQueue> {
    queue.needs_notification(mem).map_err(|_| BrokenQueue::Used)
}

/// Asks the driver not to notify us: we are looking already.
pub fn hush(queue: &mut Queue, mem: &GuestMemory) -> Result<(), BrokenQueue> {
    queue
        .disable_notification(mem)
        .map_err(|_| BrokenQueue::Used)
}

/// Asks the driver to notify us again; true when there is something already.
pub fn listen(queue: &mut Queue, mem: &GuestMemory) -> Result<bool, BrokenQueue> {
    queue
        .enable_notification(mem)
        .map_err(|_| BrokenQueue::Used)
}

/// A chain, taken apart.
#[derive(Debug, Default)]
pub struct Buffers {
    /// What the driver has written for us.
    pub readable: Segments,
    /// What we may write.
    pub writable: Segments,
}

impl Buffers {
    /// With room for chains of `segments_max` descriptors.
    pub fn with_capacity(segments_max: usize) -> Self {
        Self {
            readable: Segments::with_capacity(segments_max),
            writable: Segments::with_capacity(segments_max),
        }
    }

    /// Takes `chain` apart. After an error the contents mean nothing.
    pub fn gather(
        &mut self,
        chain: DescriptorChain<&GuestMemory>,
        mem: &GuestMemory,
        segments_max: usize,
    ) -> Result<(), BrokenQueue> {
        match self.gather_prefix(chain, mem, segments_max)? {
            Gathered::Whole => Ok(()),
            Gathered::Truncated { .. } => Err(BrokenQueue::TooLong),
        }
    }

    /// Like [`Self::gather`], but keeps enough of a longer chain to report the request's failure.
    pub(super) fn gather_prefix(
        &mut self,
        chain: DescriptorChain<&GuestMemory>,
        mem: &GuestMemory,
        segments_max: usize,
    ) -> Result<Gathered, BrokenQueue> {
        self.readable.clear();
        self.writable.clear();
        let (mut ended, mut regions) = (false, RegionCache::default());
        let (mut count, mut last) = (0, None);
        for descriptor in chain {
            count += 1;
            if count > WALK_MAX {
                return Err(BrokenQueue::Endless);
            }
            // The walk ends early, without a word, where it cannot go on: then the last one seen has a successor.
            ended = !descriptor.has_next();
            let segment = Segment {
                addr: descriptor.addr(),
                len: descriptor.len(),
            };
            if segment.len == 0 {
                continue;
            }
            if regions.host_address(mem, segment).is_none()
                && !GuestMemoryBackend::check_range(mem, segment.addr, segment.len as usize)
            {
                return Err(BrokenQueue::Outside);
            }
            let fits = count <= segments_max;
            if descriptor.is_write_only() {
                match fits || self.writable.iter().count() < 2 {
                    true => self.writable.push(segment),
                    false => last = Some(segment),
                }
            } else if !self.writable.is_empty() {
                return Err(BrokenQueue::Order);
            } else if fits {
                self.readable.push(segment);
            }
        }
        match (ended, count <= segments_max) {
            (false, _) => Err(BrokenQueue::Endless),
            (true, true) => Ok(Gathered::Whole),
            (true, false) => Ok(Gathered::Truncated { last }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::harness::{DriverRing, INDIRECT, NEXT, WRITE, memory};
    use super::*;

    fn gather(ring: &mut DriverRing, segments_max: usize) -> Result<Buffers, BrokenQueue> {
        let mem = ring.mem.clone();
        let mut buffers = Buffers::default();
        let chain = pop(&mut ring.queue(), &mem)?.unwrap();
        buffers.gather(chain, &mem, segments_max).map(|()| buffers)
    }

    #[test]
    fn a_chain_is_taken_apart_in_order() {
        let mut ring = DriverRing::new(memory(), 8);
        ring.descriptor(0, 0x8000, 16, NEXT, 1);
        ring.descriptor(1, 0x9000, 0, NEXT, 2);
        ring.descriptor(2, 0xa000, 512, NEXT | WRITE, 3);
        ring.descriptor(3, 0xb000, 1, WRITE, 0);
        ring.offer(0);
        let mut buffers = gather(&mut ring, 8).unwrap();
        assert_eq!((buffers.readable.len(), buffers.writable.len()), (16, 513));
        assert_eq!(buffers.writable.pop_last_byte(), Some(GuestAddress(0xb000)));
        assert_eq!(buffers.writable.len(), 512);
        assert!(buffers.writable.advance(12));
        assert_eq!(
            buffers.writable.iter().collect::<Vec<_>>(),
            [Segment {
                addr: GuestAddress(0xa00c),
                len: 500
            }]
        );
        assert!(!buffers.writable.advance(501));
    }

    #[test]
    fn an_indirect_chain_is_followed() {
        let mut ring = DriverRing::new(memory(), 8);
        ring.descriptor(2, 0x8000, 32, INDIRECT, 0);
        ring.raw_descriptor(0x8000, 0x9000, 16, NEXT, 1);
        ring.raw_descriptor(0x8010, 0xa000, 64, WRITE, 0);
        ring.offer(2);
        let buffers = gather(&mut ring, 8).unwrap();
        assert_eq!((buffers.readable.len(), buffers.writable.len()), (16, 64));
    }

    #[test]
    fn broken_chains_are_told_from_short_ones() {
        let broken = |describe: &dyn Fn(&DriverRing), head: u16| {
            let mut ring = DriverRing::new(memory(), 8);
            describe(&ring);
            ring.offer(head);
            gather(&mut ring, 6).map(drop).unwrap_err()
        };
        let to_itself = |ring: &DriverRing| ring.descriptor(0, 0x8000, 16, NEXT, 0);
        assert_eq!(broken(&to_itself, 0), BrokenQueue::Endless);
        let nowhere = |ring: &DriverRing| ring.descriptor(0, 0x8000, 16, NEXT, 9);
        assert_eq!(broken(&nowhere, 0), BrokenQueue::Endless);
        assert_eq!(broken(&nowhere, 8), BrokenQueue::Endless);
        let bad_table = |ring: &DriverRing| ring.descriptor(0, 0x8000, 17, INDIRECT, 0);
        assert_eq!(broken(&bad_table, 0), BrokenQueue::Endless);
        let nested = |ring: &DriverRing| {
            ring.descriptor(0, 0x8000, 16, INDIRECT, 0);
            ring.raw_descriptor(0x8000, 0x8000, 16, INDIRECT, 0);
        };
        assert_eq!(broken(&nested, 0), BrokenQueue::Endless);
        let outside = |ring: &DriverRing| ring.descriptor(0, u64::MAX - 3, 16, 0, 0);
        assert_eq!(broken(&outside, 0), BrokenQueue::Outside);
        let across = |ring: &DriverRing| ring.descriptor(0, 0x1f_fff8, 16, 0, 0);
        assert_eq!(broken(&across, 0), BrokenQueue::Outside);
        let order = |ring: &DriverRing| {
            ring.descriptor(0, 0x8000, 16, NEXT | WRITE, 1);
            ring.descriptor(1, 0x8000, 16, 0, 0);
        };
        assert_eq!(broken(&order, 0), BrokenQueue::Order);
    }

    #[test]
    fn a_loop_as_long_as_the_ring_ends() {
        let mut ring = DriverRing::new(memory(), 4);
        for index in 0..4 {
            ring.descriptor(index, 0x8000, 16, NEXT, (index + 1) % 4);
        }
        ring.offer(0);
        assert_eq!(gather(&mut ring, 100).map(drop), Err(BrokenQueue::Endless));
    }

    #[test]
    fn the_walk_through_an_indirect_table_is_bounded() {
        for (count, error) in [
            (WALK_MAX, BrokenQueue::TooLong),
            (WALK_MAX + 1, BrokenQueue::Endless),
        ] {
            let mut ring = DriverRing::new(memory(), 4);
            ring.offer_indirect(&vec![(0x8000, 1, 0); count]);
            assert_eq!(gather(&mut ring, CHAIN_MAX).map(drop), Err(error));
        }
    }

    #[test]
    fn an_index_that_ran_away_breaks_the_queue() {
        let mut ring = DriverRing::new(memory(), 4);
        ring.set_available_index(5);
        let mem = ring.mem.clone();
        assert_eq!(
            pop(&mut ring.queue(), &mem).map(drop),
            Err(BrokenQueue::Available)
        );
    }

    #[test]
    fn chains_given_back_together_appear_together_and_interrupt_as_the_driver_asked() {
        let mut ring = DriverRing::new(memory(), 4);
        let mem = ring.mem.clone();
        let mut queue = ring.queue();
        push_used_together(&mut queue, &mem, &[(3, 7), (1, 8), (2, 9)]).unwrap();
        assert_eq!(ring.take_used(), [(3, 7), (1, 8), (2, 9)]);
        push_used_together(&mut queue, &mem, &[(0, 1), (1, 2)]).unwrap();
        assert_eq!(
            ring.take_used(),
            [(0, 1), (1, 2)],
            "around the end of the ring"
        );
        assert_eq!(
            push_used_together(&mut queue, &mem, &[(4, 0)]),
            Err(BrokenQueue::Used)
        );
        assert_eq!(
            push_used_together(&mut queue, &mem, &[(0, 0); 5]),
            Err(BrokenQueue::Used)
        );

        assert_eq!(wants_interrupt_since(&queue, &mem, 0), Ok(true));
        assert_eq!(
            wants_interrupt_since(&queue, &mem, 5),
            Ok(false),
            "nothing new"
        );
        ring.write(ring.available, &[1, 0]);
        assert_eq!(wants_interrupt_since(&queue, &mem, 0), Ok(false));
        queue.set_event_idx(true);
        for (event, wanted) in [(1_u16, false), (2, true), (4, true), (5, false)] {
            ring.write(ring.available + 4 + 8, &event.to_le_bytes());
            assert_eq!(
                wants_interrupt_since(&queue, &mem, 2),
                Ok(wanted),
                "after entry {event}"
            );
        }
    }

    #[test]
    fn bytes_are_copied_across_segments_and_never_beyond() {
        let mut ring = DriverRing::new(memory(), 8);
        ring.descriptor(0, 0x8000, 3, NEXT | WRITE, 1);
        ring.descriptor(1, 0x9000, 2, WRITE, 0);
        ring.offer(0);
        let buffers = gather(&mut ring, 8).unwrap();
        assert_eq!(buffers.writable.write(&ring.mem, b"abcdefgh"), 5);
        let mut back = [0; 5];
        assert!(buffers.writable.read(&ring.mem, &mut back));
        assert_eq!(&back, b"abcde");
        assert!(!buffers.writable.read(&ring.mem, &mut [0; 6]));
        assert_eq!(ring.bytes(0x8000, 4), b"abc\0");
        assert_eq!(ring.bytes(0x9000, 3), b"de\0");
    }
}
