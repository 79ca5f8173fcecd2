//! RAM whose contents follow from a counter, so that a lost or stale page is noticed.

use heapless::Vec;

use crate::Failure;
use crate::format::{self, SECTOR};
use crate::machine;

/// These blocks are rewritten in turn.
const BLOCKS: u64 = 128;
const BLOCK_BYTES: usize = 16 << 10;

pub struct Memory {
    ring: &'static mut [u8],
    /// The stamp of the latest write. Block `n % BLOCKS` holds stamp `n`.
    latest: u64,
    ballast: Vec<&'static [u8], 8>,
}

impl Memory {
    pub fn new() -> Self {
        let mut memory = Self {
            ring: machine::reserve(BLOCKS as usize * BLOCK_BYTES),
            latest: BLOCKS,
            ballast: Vec::new(),
        };
        (1..=BLOCKS).for_each(|stamp| fill(memory.block(stamp), stamp));
        memory
    }

    /// Fills further RAM, which makes a migration longer.
    pub fn add_ballast(&mut self, mib: u64) {
        let ballast = machine::reserve((mib << 20) as usize);
        fill(ballast, 1);
        assert!(self.ballast.push(ballast).is_ok(), "too much ballast");
    }

    /// Rewrites the oldest block. It is checked first, because overwriting would hide a lost write.
    pub fn step(&mut self) -> Result<(), Failure> {
        self.latest += 1;
        let stamp = self.latest;
        check(self.block(stamp), stamp - BLOCKS)?;
        fill(self.block(stamp), stamp);
        Ok(())
    }

    pub fn verify(&mut self) -> Result<(), Failure> {
        for stamp in self.latest + 1 - BLOCKS..=self.latest {
            check(self.block(stamp), stamp)?;
        }
        self.ballast.iter().try_for_each(|bytes| check(bytes, 1))
    }

    fn block(&mut self, stamp: u64) -> &mut [u8] {
        &mut self.ring[(stamp % BLOCKS) as usize * BLOCK_BYTES..][..BLOCK_BYTES]
    }
}

fn position(bytes: &[u8]) -> u64 {
    (bytes.as_ptr().addr() / SECTOR) as u64
}

fn fill(bytes: &mut [u8], stamp: u64) {
    format::fill(bytes, position(bytes), stamp);
}

fn check(bytes: &[u8], expected: u64) -> Result<(), Failure> {
    // The compiler must not assume that RAM still holds what was written.
    let position = match format::stamp(core::hint::black_box(bytes), position(bytes)) {
        Ok(stamp) if stamp == expected => return Ok(()),
        Ok(_) => position(bytes),
        Err(position) => position,
    };
    Err(Failure::Memory {
        address: position * SECTOR as u64,
    })
}
