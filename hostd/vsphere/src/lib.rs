//! A client for VMware vCenter and standalone ESXi, 6.5 or later, for importing their VMs.
//!
//! It uses only the public SOAP API (`/sdk`) and datastore file access (`/folder`), and can change
//! nothing but the power state of a VM. Replies are untrusted: their size and duration are bounded.

mod client;
mod config;
mod error;
mod fault;
mod files;
mod inventory;
mod model;
mod power;
mod properties;
mod session;
#[cfg(any(test, feature = "simulator"))]
pub mod simulator;
#[cfg(test)]
mod tests;
mod tls;
mod transport;
mod vm;
mod xml;

pub use api::client::Fingerprint;

pub use self::client::Client;
pub use self::config::{AddressCheck, Config, Endpoint, Timeouts};
pub use self::error::Error;
pub use self::files::MAX_READ;
pub use self::model::*;
pub use self::tls::probe;
