//! Changes cluster keys, data keys and encryption policies.

mod change;
mod cluster_keys;
mod data_keys;
mod escrow;
mod policy;

pub(crate) use self::change::apply;
pub use self::change::{EncryptionChange, LabelChange};
pub(crate) use self::data_keys::volume_found;
