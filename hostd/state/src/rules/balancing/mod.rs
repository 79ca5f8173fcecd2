//! Load balancing: which live migrations would relieve overloaded hosts.
//!
//! Only the mode is replicated. The leader feeds the hosts' [`Counters`] into a [`History`] in its
//! own memory and calls [`plan`]. Both are pure, and `apply` never uses them, so their
//! floating-point arithmetic cannot make replicas diverge.

mod history;
mod planner;

pub use self::history::{Counters, History, VmCounters};
pub use self::planner::{automatic_move, plan};
