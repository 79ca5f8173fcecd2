//! Seeded mutation tests for the parsers of what LUNs and storage servers send.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

/// The number of rounds unless `LQX_FUZZ_SECONDS` is set.
const ROUNDS: u64 = 300;

pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 32) as usize % limit.max(1)
    }

    /// Overwrites up to three bytes or 64-bit fields, mostly with extreme values.
    pub(crate) fn mutate(&mut self, bytes: &mut [u8]) {
        for _ in 0..self.below(4) {
            let (at, count) = (self.below(bytes.len()), 1 + self.below(2) * 7);
            let values = [0, 0xff, 0x7f, self.below(256) as u8];
            let end = bytes.len().min(at + count);
            bytes[at..end].fill(values[self.below(4)]);
        }
    }
}

/// Runs a target that reports whether its input was accepted. Some inputs must be, and some not.
pub(crate) fn run(target: impl Fn(&mut Random) -> bool) {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
    let first = number("LQX_FUZZ_SEED").unwrap_or(0);
    let deadline = number("LQX_FUZZ_SECONDS").map(|it| Instant::now() + Duration::from_secs(it));
    let (mut rounds, mut accepted) = (0_u64, 0_u64);
    while deadline.map_or(rounds < ROUNDS, |deadline| Instant::now() < deadline) {
        let seed = first + rounds;
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let result = catch_unwind(AssertUnwindSafe(|| target(&mut random)));
        assert!(result.is_ok(), "LQX_FUZZ_SEED={seed}");
        accepted += u64::from(matches!(result, Ok(true)));
        rounds += 1;
    }
    println!("{accepted} of {rounds} accepted");
    assert!(accepted > rounds / 20 && accepted < rounds);
}
