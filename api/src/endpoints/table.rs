//! The endpoint table: one row per endpoint, in one file per group of nouns.
//!
//! ```text
//! /// Summary for the OpenAPI document.
//! name(parameters): tag Method "/path", [rule], host, modes, request => status reply, QUERY [secret];
//! ```
//!
//! | Column | Meaning |
//! |---|---|
//! | `name` | Names the operation, the client method, `hostd`'s handler and the audited action |
//! | `parameters` | The client method's path parameters. With `(..)`, no method is generated |
//! | `rule` | `Public`, `Authenticated` or `Action on Target`: see [`Rule`](super::Rule) |
//! | `host` | The host that serves the request: see [`ServedBy`](super::ServedBy) |
//! | `modes` | See [`Modes`](super::Modes) |
//! | `QUERY` | Any number of query parameters |
//! | `[secret]` | Optional: see [`Info::secret`] |
//!
//! A rule's target is `Cluster`, `Project`, `Project from Kind`, `Filtered`, `FloatingIp` or the
//! kind of the object in the path, such as `Vm`: see [`Target`](super::Target).

mod access;
mod encryption;
mod hosts;
mod imports;
mod networks;
mod operations;
mod sites;
mod storage;
mod trash;
mod vms;

use super::Info;

macro_rules! groups {
    ($($group:ident: $names:ident,)+) => {
        $(pub use self::$group::*;)+

        /// All rows, in reading order.
        pub fn all() -> Vec<&'static Info> {
            [$($group::ROWS),+].concat()
        }

        /// Expands to an array with one `callback! { name name … }` per group of endpoints. `hostd`
        /// builds its routes from it, so a row without a handler does not compile.
        #[macro_export]
        macro_rules! endpoint_names {
            ($callback:ident) => {
                [$($crate::$names!($callback)),+]
            };
        }
    };
}

groups! {
    access: access_endpoint_names,
    hosts: hosts_endpoint_names,
    storage: storage_endpoint_names,
    encryption: encryption_endpoint_names,
    networks: networks_endpoint_names,
    vms: vms_endpoint_names,
    trash: trash_endpoint_names,
    imports: imports_endpoint_names,
    sites: sites_endpoint_names,
    operations: operations_endpoint_names,
}
