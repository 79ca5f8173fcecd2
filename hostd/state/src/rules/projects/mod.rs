//! The rules of projects: ownership, quotas and restrictions.

pub(crate) mod ownership;
mod quota;
pub(crate) mod restrictions;

pub use self::ownership::OwnedObject;
pub(crate) use self::ownership::{check_references, label_changes};
pub(crate) use self::quota::{check as check_quota, check_room, check_trash_allowance};
