//! From bytes to a typed, authenticated call, and back.
//!
//! A connection comes in at `server`, a request goes through `dispatch` (who, may they, is it well formed), a handler
//! in `routes` turns it into a question to the state or a command, and the reply goes out. No meaning of its own lives
//! here: what may be done is decided in `hostd-state`, who may do it in `auth`, and nothing here touches the machine
//! but through the backends in its `Context`.

pub mod server;
pub use hostd_cluster::tls;

mod admission;
pub mod assets;
mod body;
mod browser;
pub mod call;
pub mod context;
mod dispatch;
pub mod error;
mod forwarding;
mod kept_volumes;
mod listing;
mod noun;
mod peer_images;
mod purging;
mod retries;
mod revocation;
mod routes;
mod site_peers;
mod subject;
mod transient;
mod visibility;

mod agent;
mod crash;
mod events;
mod floor;
pub(crate) mod going_down;
mod screenshot;
mod stream;

pub use context::{Context, DaemonMode, Services};
pub use routes::router;
pub use server::{Limits, ServerConfig, serve};
pub use tls::{HostNames, TlsIdentity};
