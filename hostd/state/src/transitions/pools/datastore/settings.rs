//! Validates the settings of a shared-LUN pool, their updates, and LUN scans.

use api::pools::shared_lun::LUNS_MAX;
use api::pools::{Iscsi, LunScan, NvmeTcp, PoolKind, SharedLun};

use crate::records::pools::datastore::{Addition, Stage};
use crate::records::{PoolRecord, Refused, State};
use crate::transitions::pools::block::{self, require, word};
use crate::transitions::pools::{self, update};

const LIST_LUNS: &str = "list the LUNs with `lqx pool luns`";
const PORTALS_MAX: usize = 16;

/// Validates the settings of a new pool.
pub(crate) fn resolve(state: &State, settings: &mut SharedLun) -> Result<(), Refused> {
    resolve_transport(state, settings)?;
    check_luns(state, settings, 0)?;
    require(
        settings.attach || !settings.take_over,
        "`take_over` applies only together with `attach`",
        "specify both, or neither",
    )?;
    require(
        !settings.attach || settings.erase.is_empty(),
        "`attach` keeps the data on the LUNs, so it cannot be combined with `erase`",
        "specify one of them",
    )
}

/// Validates a list of LUNs, of which the first `known` are in the pool already.
fn check_luns(state: &State, settings: &SharedLun, known: usize) -> Result<(), Refused> {
    let luns = &settings.luns;
    require(
        (1..=LUNS_MAX).contains(&luns.len()),
        &format!("a shared-LUN pool needs 1 to {LUNS_MAX} LUNs"),
        LIST_LUNS,
    )?;
    for (index, lun) in luns.iter().enumerate().skip(known) {
        word("WWID", lun, "._-:")?;
        require(
            !luns[..index].iter().any(|it| it.eq_ignore_ascii_case(lun)),
            &format!("LUN `{lun}` is named twice"),
            "name each LUN once",
        )?;
        if let Some(other) = state.pool_of_lun(lun) {
            return Err(Refused::in_use(
                format!("pool `{}` already uses LUN `{lun}`", other.name),
                "choose another LUN",
            ));
        }
    }
    require(
        (settings.erase.iter()).all(|it| luns[known..].contains(it)),
        "a LUN to erase is not one of the new LUNs",
        LIST_LUNS,
    )
}

fn resolve_transport(state: &State, settings: &mut SharedLun) -> Result<(), Refused> {
    require(
        settings.iscsi.is_none() || settings.nvme_tcp.is_none(),
        "`iscsi` and `nvme_tcp` cannot be combined",
        "specify one of them",
    )?;
    if let Some(iscsi) = &mut settings.iscsi {
        resolve_iscsi(state, iscsi)?;
    }
    settings.nvme_tcp.iter().try_for_each(check_nvme)
}

fn resolve_iscsi(state: &State, iscsi: &mut Iscsi) -> Result<(), Refused> {
    require(
        iscsi.state_pool.is_none(),
        "a shared-LUN pool stores the state of its VMs itself",
        "omit `state_pool`",
    )?;
    word("portal address", &iscsi.portal, ".-_:[]")?;
    word("target name", &iscsi.target, ".-_:")?;
    block::resolve_portals(state, iscsi)?;
    block::check_chap(iscsi)
}

fn check_nvme(nvme: &NvmeTcp) -> Result<(), Refused> {
    require(
        (1..=PORTALS_MAX).contains(&nvme.portals.len()),
        &format!("an NVMe/TCP subsystem needs 1 to {PORTALS_MAX} portals"),
        "name one portal for each path",
    )?;
    for (index, portal) in nvme.portals.iter().enumerate() {
        word("portal address", portal, ".-_:[]")?;
        require(
            !nvme.portals[..index].contains(portal),
            &format!("portal `{portal}` is named twice"),
            "list each portal once",
        )?;
    }
    word("subsystem name", &nvme.subsystem, ".-_:")
}

/// Applies new connection settings, and begins to add the LUNs that `new` appends.
pub(crate) fn update(state: &State, pool: &mut PoolRecord, new: &SharedLun) -> Result<(), Refused> {
    let name = &pool.name;
    let (PoolKind::SharedLun(old), Some(store)) = (&mut pool.kind, &mut pool.datastore) else {
        return Err(update::other_storage(name));
    };
    if !pool.founded || store.addition.as_ref().is_some_and(|it| it.is_checked) {
        return Err(Refused::wrong_phase(
            format!("pool `{name}` is being created, or is adding LUNs"),
            "wait until that has finished",
        ));
    }
    let mut new = new.clone();
    if let (Some(old), Some(new)) = (&old.iscsi, &mut new.iscsi) {
        update::complete_iscsi(old, new);
    }
    resolve_transport(state, &mut new)?;
    let target = |it: &SharedLun| {
        let iscsi = it.iscsi.as_ref();
        let iscsi = iscsi.map(|it| (it.portal.clone(), it.target.clone()));
        (iscsi, it.nvme_tcp.as_ref().map(|it| it.subsystem.clone()))
    };
    if target(old) != target(&new) {
        return Err(update::other_storage(name));
    }
    require(
        new.luns.starts_with(&old.luns),
        "LUNs can only be appended to a shared-LUN pool",
        "keep the present LUNs in their order; to shrink, move the volumes to another pool",
    )?;
    require(
        !new.attach && !new.take_over,
        "`attach` and `take_over` apply only to a new pool",
        "omit them",
    )?;
    let luns = new.luns[old.luns.len()..].to_vec();
    if store.addition.is_some() && !luns.is_empty() {
        return Err(Refused::wrong_phase(
            format!("pool `{name}` is adding LUNs"),
            "wait until that has finished",
        ));
    }
    check_luns(state, &new, old.luns.len())?;
    (old.iscsi, old.nvme_tcp) = (new.iscsi, new.nvme_tcp);
    store.add_failure = None;
    if store.stage == Stage::Reclaiming {
        // The former cluster has added these LUNs since the recovered state was stored.
        old.luns = new.luns;
    } else if !luns.is_empty() {
        store.checked.clear();
        store.addition = Some(Addition {
            number: state.revision(),
            luns,
            erase: new.erase,
            is_checked: false,
        });
    }
    Ok(())
}

/// Validates a scan, and returns its transport as the settings of a pool without LUNs.
///
/// # Errors
/// The request is invalid, or names no shared-LUN pool.
pub fn scan_settings(state: &State, scan: &LunScan) -> Result<SharedLun, Refused> {
    let (mut iscsi, mut nvme_tcp) = (scan.iscsi.clone(), scan.nvme_tcp.clone());
    if let Some(reference) = &scan.pool {
        require(
            iscsi.is_none() && nvme_tcp.is_none(),
            "`pool` cannot be combined with `iscsi` or `nvme_tcp`",
            "specify one of them",
        )?;
        let pool = pools::open(state, reference)?;
        let settings = pool.shared_lun().ok_or_else(|| {
            Refused::invalid(
                format!("pool `{}` is not a shared-LUN pool", pool.name),
                "choose a shared-LUN pool, or specify the target",
            )
        })?;
        (iscsi, nvme_tcp) = (settings.iscsi.clone(), settings.nvme_tcp.clone());
    }
    let mut settings = SharedLun {
        iscsi,
        nvme_tcp,
        ..SharedLun::default()
    };
    resolve_transport(state, &mut settings)?;
    Ok(settings)
}
