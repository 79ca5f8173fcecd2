//! What the daemon's tests share: waiting, seeded random numbers, fuzzing and ports. Never shipped.
//!
//! This crate depends on none of ours, so that a test of `hostd-state` does not wait for `hostd` to
//! compile. The cluster fixture needs the daemon, and is `hostd_dev::DevCluster`.

// A helper of a test fails it by panicking.
#![allow(clippy::panic, clippy::unwrap_used)]

pub mod ports;
mod random;
mod wait;

pub use self::random::{Random, fuzz};
pub use self::wait::{TIMEOUT, eventually, retry, retry_within, until, wait_for, within};
