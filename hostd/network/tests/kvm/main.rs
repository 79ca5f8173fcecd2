//! Real packets through bridges, bonds, NAT and WireGuard. Needs root and the product's kernel.
#![allow(clippy::unwrap_used, clippy::panic)]

mod edits;
mod exposure;
mod frames;
mod host;
mod lab;
mod lease;
mod routing;
mod sdn;
mod switches;
mod tracking;
mod vlans;
