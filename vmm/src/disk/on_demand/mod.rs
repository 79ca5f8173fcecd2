//! A disk that is in use while its content is still being copied from a source.
//!
//! ```text
//!   device ─► error policy ─► `gate` ─► lease ─► disk
//!                               │                 ▲
//!                        `state` (bits, claims)   │
//!                               │                 │
//!   source socket ◄─► `wire` ◄─► `copier` ────────┴─► presence `map`
//! ```
//! The gate holds a guest request until the blocks that it needs are present. The copier has a
//! thread of its own. It fetches those blocks first and then all others, and it performs the
//! guest's flushes. Without a guest, the copier runs alone. `docs/decisions/on-demand-copy.md` has
//! the rules and the map's format.

mod bits;
mod copier;
mod gate;
mod machine;
mod map;
#[cfg(test)]
mod model_tests;
mod state;
#[cfg(test)]
pub(crate) mod tests;
pub mod wire;

pub use self::copier::Copier;
pub use self::machine::{Copies, bind};
pub use self::map::{MapError, PresenceMap};
pub use self::state::{CopyHandle, Progress};

/// Identifies one copy into one volume.
pub type CopyId = [u8; 16];
