//! Whether a backup target would be lost together with a pool.

use api::backup_targets::BackupLocation;
use api::pools::PoolKind;

use crate::records::backups::TargetRecord;
use crate::records::{Feature, Refused, State};

impl State {
    /// Says which pool a backup target would be lost with. Servers are compared by name or address
    /// as written, so two names of one server are not recognized.
    pub fn target_shares_server(&self, target: &TargetRecord) -> Option<String> {
        let (name, location) = (&target.name, &target.access.location);
        if let Some(pool) = self.pools().find(|it| is_inside(location, &it.kind)) {
            return Some(format!(
                "backup target `{name}` is inside the export of pool `{}`: whatever damages, fills \
                 or reverts that export also affects the backups",
                pool.name
            ));
        }
        let server = match location {
            BackupLocation::Nfs { server, .. } => server.as_str(),
            BackupLocation::S3(s3) => host_of(s3.endpoint.split('/').nth(2)?),
        };
        let pool = self.pools().find(|it| is_on(server, &it.kind))?;
        Some(format!(
            "backup target `{name}` is on the same server as pool `{}`, and would be lost with it",
            pool.name
        ))
    }
}

/// Refuses a pool's new address if a backup target is inside that export.
pub(crate) fn check_outside(state: &State, kind: &PoolKind) -> Result<(), Refused> {
    let mut targets = state.backup_targets();
    match targets.find(|it| is_inside(&it.access.location, kind)) {
        Some(target) if state.has(Feature::PoolChecks) => Err(Refused::in_use(
            format!(
                "backup target `{}` is inside this export, and would be lost together with the pool",
                target.name
            ),
            "choose another server, or at least another export",
        )),
        _ => Ok(()),
    }
}

pub(crate) fn is_inside(location: &BackupLocation, pool: &PoolKind) -> bool {
    let (BackupLocation::Nfs { server, export }, PoolKind::Nfs { export: root, .. }) =
        (location, pool)
    else {
        return false;
    };
    is_on(server, pool) && std::path::Path::new(export).starts_with(root)
}

fn is_on(server: &str, pool: &PoolKind) -> bool {
    let is_same = |other: &str| other.eq_ignore_ascii_case(server);
    match pool {
        PoolKind::Nfs { server, .. } => is_same(server),
        PoolKind::Iscsi(iscsi) => is_same(host_of(&iscsi.portal)),
        PoolKind::SharedLun(lun) => lun.iscsi.iter().any(|it| is_same(host_of(&it.portal))),
        _ => false,
    }
}

/// The host of `HOST`, `HOST:PORT` or `[IPV6]:PORT`.
fn host_of(address: &str) -> &str {
    match (address.strip_prefix('['), address.split_once(':')) {
        (Some(rest), _) => rest.split(']').next().unwrap_or(rest),
        (None, Some((host, port))) if !port.contains(':') => host,
        _ => address,
    }
}
