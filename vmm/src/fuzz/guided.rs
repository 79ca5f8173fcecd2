//! Inputs that reach what no other does, found by changing those that did.
//!
//! A program that was compiled to count what it does (`make fuzz`) shows what is new. The fewest inputs that reach all of it are kept in `corpus/`, a line
//! of hexadecimal digits each, and every run of the tests begins with them.
#![allow(unsafe_code)] // UNSAFETY: the counters are memory that the compiler's own code tells of by two pointers.

use std::fs;
use std::path::PathBuf;
use std::ptr;
use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};
use std::time::Instant;

use super::{Random, bytes_of};
use crate::save::bytes;

/// The longest input that is made.
const LENGTH_MAX: usize = 4096;

static FIRST: AtomicPtr<u8> = AtomicPtr::new(ptr::null_mut());
static COUNT: AtomicUsize = AtomicUsize::new(0);

/// Where the counters are: one for each piece of code without branches. LLVM's SanitizerCoverage ("inline 8-bit counters") has this called before `main`.
#[unsafe(no_mangle)]
extern "C" fn __sanitizer_cov_8bit_counters_init(start: *mut u8, stop: *mut u8) {
    FIRST.store(start, Ordering::Relaxed);
    COUNT.store(stop.addr() - start.addr(), Ordering::Relaxed);
}

/// Copies the counters, as many as there is room for, and has them begin anew. All at once: a loop of ours would be counted too, and take longer than most targets.
fn take_counts(into: &mut [u8]) {
    let (first, count) = (
        FIRST.load(Ordering::Relaxed),
        COUNT.load(Ordering::Relaxed).min(into.len()),
    );
    // SAFETY: so many bytes are there from the start of the program to its end, and no reference to them exists. A count that another thread makes
    // meanwhile may be lost, as it may among the threads themselves.
    unsafe {
        first.copy_to_nonoverlapping(into.as_mut_ptr(), count);
        first.write_bytes(0, count);
    }
}

/// Whether this program counts what it does.
pub(super) fn is_possible() -> bool {
    COUNT.load(Ordering::Relaxed) > 0
}

/// What was reached; and if that matters roughly how often: a bit for each of once, twice, three times, then up to 8, 16, 32, 128 and more.
struct Reached {
    seen: Vec<u8>,
    /// The counters of the last run.
    last: Vec<u8>,
    counts: bool,
}

impl Reached {
    fn new(counts: bool) -> Self {
        let seen = vec![0; COUNT.load(Ordering::Relaxed)];
        Self {
            last: seen.clone(),
            seen,
            counts,
        }
    }

    /// Runs a target; how much of what it did is new here.
    fn add(&mut self, target: impl Fn(&[u8]), input: &[u8]) -> usize {
        take_counts(&mut self.last);
        let shown = Shown(input);
        target(input);
        drop(shown);
        let mut new = 0;
        take_counts(&mut self.last);
        // A target reaches little of the program.
        let pieces = self.seen.chunks_mut(256).zip(self.last.chunks(256));
        let reached = pieces.filter(|(_, counts)| **counts != [0; 256]);
        for (seen, count) in reached.flat_map(|(seen, counts)| seen.iter_mut().zip(counts)) {
            let class = match count {
                0 => continue,
                _ if !self.counts => 1,
                1 => 1,
                2 => 2,
                3 => 4,
                4..8 => 8,
                8..16 => 16,
                16..32 => 32,
                32..128 => 64,
                128.. => 128,
            };
            new += usize::from(*seen & class == 0);
            *seen |= class;
        }
        new
    }
}

/// Says which input it was when a target panics.
struct Shown<'a>(&'a [u8]);

impl Drop for Shown<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "to have this failure again, add a line to the target's corpus:\n{}",
                bytes::text(self.0)
            );
        }
    }
}

fn file(name: &str) -> PathBuf {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src/fuzz/corpus");
    folder.join(name)
}

fn kept(name: &str) -> Vec<Vec<u8>> {
    let text = fs::read_to_string(file(name)).unwrap_or_default();
    let line = |line| bytes::read(line).expect("lines of digits");
    text.lines().map(line).collect()
}

/// Runs a target with what is kept for it; how many that are.
pub(super) fn run_kept(name: &str, target: impl Fn(&[u8])) -> usize {
    let kept = kept(name);
    for input in &kept {
        let _shown = Shown(input);
        target(input);
    }
    kept.len()
}

/// Looks for more until then, and keeps what it takes to reach all that was reached.
pub(super) fn explore(name: &str, target: impl Fn(&[u8]) + Copy, seed: u64, until: Instant) {
    let mut random = Random::new(seed);
    let mut reached = Reached::new(true);
    let mut inputs: Vec<Vec<u8>> = Vec::new();
    for input in kept(name)
        .into_iter()
        .chain((seed..seed + 100).map(bytes_of))
    {
        if reached.add(target, &input) > 0 {
            inputs.push(input);
        }
    }
    let mut tried = 0u64;
    while Instant::now() < until {
        // Half of the time one of the last, which others have not been made of yet.
        let recent = inputs.len().saturating_sub(16);
        let from = if random.below(2) == 0 { recent } else { 0 };
        let chosen = from + random.below(inputs.len() - from);
        let other = random.below(inputs.len());
        let input = changed(&inputs[chosen], &inputs[other], &mut random);
        tried += 1;
        if reached.add(target, &input) > 0 {
            inputs.push(input);
        }
    }
    inputs.sort_by_key(Vec::len);
    let mut reached = Reached::new(false);
    inputs.retain(|input| reached.add(target, input) > 0);
    println!("{tried} tried, {} kept", inputs.len());
    let lines: String = inputs
        .iter()
        .map(|input| bytes::text(input) + "\n")
        .collect();
    fs::write(file(name), lines).expect("the corpus can be written");
}

/// An input with up to eight changes, some of them pieces of another one.
fn changed(input: &[u8], other: &[u8], random: &mut Random) -> Vec<u8> {
    let mut input = input.to_vec();
    for _ in 0..1 + random.below(8) {
        let at = random.below(input.len() + 1);
        let end = (at + 1 + random.below(16)).min(input.len());
        match random.below(8) {
            0 | 1 if at < input.len() => input[at] = random.next() as u8,
            2 if at < input.len() => input[at] ^= 1 << random.below(8),
            3 if at < input.len() => input[at] = [0, 1, 2, 0x7f, 0x80, 0xff][random.below(6)],
            4 => drop(input.drain(at.min(end)..end)),
            5 => {
                let piece = input[at.min(end)..end].to_vec();
                let to = random.below(input.len() + 1);
                input.splice(to..to, piece);
            }
            6 if !other.is_empty() => {
                let from = random.below(other.len());
                let to = (from + 1 + random.below(64)).min(other.len());
                input.splice(at..at, other[from..to].iter().copied());
            }
            _ => input.insert(at, random.next() as u8),
        }
    }
    input.truncate(LENGTH_MAX);
    input
}
