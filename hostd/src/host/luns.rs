//! Lists the LUNs that this machine sees, for a shared-LUN pool.

use api::ids::HostId;
use api::pools::{SharedLun, VisibleLun};
use api::{ApiError, ErrorCode};
use hostd_state::Fault;

use crate::storage::driver::san::{self, Contents, FoundLun};
use crate::storage::driver::{DriverError, shared_lun};

/// Blocks while it logs in and reads from the LUNs.
pub(super) fn scan(host: HostId, settings: &SharedLun) -> Result<Vec<VisibleLun>, ApiError> {
    let found = san::discover(host, settings).map_err(|error| {
        let code = match error {
            DriverError::Unreachable(_) => ErrorCode::NotReady,
            DriverError::Denied(_) | DriverError::Unusable(_) => ErrorCode::Invalid,
            _ => ErrorCode::Internal,
        };
        let Fault { cause, next, .. } = error.into();
        ApiError::new(code, cause, next)
    })?;
    Ok(found.into_iter().map(describe).collect())
}

fn describe(lun: FoundLun) -> VisibleLun {
    let datastore = match &lun.contents {
        Contents::Lvm(Some(group)) => shared_lun::datastore_name(&group.tags),
        _ => None,
    };
    let contents = match datastore {
        Some(name) => Some(format!("limiquantix datastore {name}")),
        None => (lun.contents != Contents::Blank).then(|| lun.contents.to_string()),
    };
    VisibleLun {
        vendor: format!("{} {}", lun.vendor, lun.model).trim().to_owned(),
        wwid: lun.wwid,
        size_bytes: lun.size_bytes,
        paths: lun.paths,
        contents,
        pool: None,
    }
}
