//! Seeded random numbers, and a fuzzer that uses them.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

/// SplitMix64. It is not from a library, so that no update changes what a reported seed reproduces.
#[derive(Debug, Clone, Default)]
pub struct Random(pub u64);

impl Random {
    /// The next number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// An index below `limit`, or 0 if that is 0.
    pub fn below(&mut self, limit: usize) -> usize {
        self.below_u64(limit as u64) as usize
    }

    /// A number below `limit`, or 0 if that is 0.
    pub fn below_u64(&mut self, limit: u64) -> u64 {
        self.next_u64() % limit.max(1)
    }

    /// A number from 0 to 1.
    pub fn fraction(&mut self) -> f64 {
        (self.next_u64() >> 40) as f64 / f64::from(1 << 24)
    }

    /// True once in `times` calls, on average.
    pub fn once_in(&mut self, times: u64) -> bool {
        self.below_u64(times) == 0
    }

    /// One of `items`, which must not be empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len())]
    }

    /// One of `items`, if there are any.
    pub fn take<T>(&mut self, items: Vec<T>) -> Option<T> {
        let index = self.below(items.len());
        items.into_iter().nth(index)
    }

    /// `items` in a random order.
    pub fn shuffled<T>(&mut self, mut items: Vec<T>) -> Vec<T> {
        for last in 1..items.len() {
            items.swap(last, self.below(last + 1));
        }
        items
    }

    /// A second generator, whose use does not change this one's sequence.
    pub fn fork(&mut self) -> Self {
        Self(self.next_u64())
    }

    /// Bytes that neither compress nor repeat.
    pub fn bytes(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length.next_multiple_of(8)];
        for word in bytes.as_chunks_mut().0 {
            *word = self.next_u64().to_le_bytes();
        }
        bytes.truncate(length);
        bytes
    }

    /// Overwrites up to three bytes or 64-bit fields, mostly with extreme values.
    pub fn mutate(&mut self, bytes: &mut [u8]) {
        for _ in 0..self.below(4) {
            let (at, count) = (self.below(bytes.len()), 1 + self.below(2) * 7);
            let values = [0, 0xff, 0x7f, self.below(256) as u8];
            let end = bytes.len().min(at + count);
            bytes[at..end].fill(values[self.below(4)]);
        }
    }
}

/// Runs `target` for `rounds` seeds, or for `LQX_FUZZ_SECONDS`, beginning with `LQX_FUZZ_SEED`.
/// The target returns whether its input was accepted. Some inputs must be, and some not.
pub fn fuzz(rounds: u64, mut target: impl FnMut(&mut Random) -> bool) {
    let number = |name| Some(std::env::var(name).ok()?.parse::<u64>().expect(name));
    let first = number("LQX_FUZZ_SEED").unwrap_or(0);
    let deadline = number("LQX_FUZZ_SECONDS").map(|it| Instant::now() + Duration::from_secs(it));
    let (mut done, mut accepted) = (0, 0);
    while deadline.map_or(done < rounds, |deadline| Instant::now() < deadline) {
        let seed = first + done;
        let result = catch_unwind(AssertUnwindSafe(|| target(&mut Random(seed))));
        accepted += u64::from(result.unwrap_or_else(|_| panic!("LQX_FUZZ_SEED={seed}")));
        done += 1;
    }
    println!("{accepted} of {done} accepted");
    assert!(accepted > done / 20 && accepted < done);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sequence_is_that_of_the_reference_implementation() {
        let mut random = Random(0);
        let expected = [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4];
        assert_eq!([random.next_u64(), random.next_u64()], expected);
        assert_eq!(Random(0).bytes(3), [0xaf, 0xcd, 0x1d]);
    }

    #[test]
    #[should_panic = "LQX_FUZZ_SEED="]
    fn a_failing_target_reports_its_seed() {
        fuzz(100, |random| [false, true][random.below(3)]);
    }
}
