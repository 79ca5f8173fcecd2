//! The console on the screen and on each serial port, at 80×25 or larger.
//!
//! It is an API client on the daemon's local socket. Only the keyboard and USB sticks, which belong
//! to the person at the machine, are accessed directly. Read `event`, `state`, then the screens.

pub mod action;
pub mod event;
pub mod keeper;
mod keyboard;
pub mod keys;
mod lock;
pub mod screens;
pub mod state;
mod stick;
pub mod terminal;
pub mod uarts;

pub use terminal::run;

#[cfg(test)]
mod tests;
