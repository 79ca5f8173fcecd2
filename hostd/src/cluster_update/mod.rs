//! This host's part in a rolling update. `hostd_state::jobs::cluster_update` decides the phases.

mod agent;
mod store;

pub(crate) use self::agent::UpdateAgent;
pub use self::store::UpdateStore;
