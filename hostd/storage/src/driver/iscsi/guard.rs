//! Keeps the queued writes of a failed-over VM from reaching a target that has restarted.
//!
//! Requests wait in the kernel for as long as a session is down, even after their process has been
//! killed. A target that restarts may forget its reservations, and would then accept them.
//!
//! So while this host has a writer that may have been replaced, `iscsid` is stopped. Established
//! sessions continue, because the kernel runs them, but none reconnects. Once the host learns that
//! it has lost the volume, it deletes the device, which fails the requests. An outage without a
//! failover therefore causes no I/O error.
//!
//! Requests also wait in a multipath map. No path of such a writer's map is reinstated, and the map
//! of a lost volume stops queueing.
//!
//! Only `iscsid` resets a failed connection. Without the reset, a write could still arrive through
//! that connection after a map has repeated it on another path. So while `iscsid` is stopped,
//! requests wait for their own path.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use rustix::process::{Signal, kill_process};

use super::names::Names;
use super::units::{Locks, Session, Unit};
use super::{daemon, discard};
use crate::driver::multipath::{Map, map_name};
use crate::driver::{Claim, Ownership};
use crate::locked;

/// Far shorter than the time between the end of a lease and a failover.
const INTERVAL: Duration = Duration::from_millis(250);

/// The targets that must not reconnect. One `iscsid` serves all pools.
static HELD: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Guards a target until `owner` is dropped.
pub(super) fn spawn(
    target: String,
    names: Arc<Names>,
    owner: &Arc<dyn Ownership>,
) -> io::Result<()> {
    let owner: Weak<_> = Arc::downgrade(owner);
    let thread = std::thread::Builder::new().name("iscsi-guard".to_owned());
    let guard = move || {
        // An earlier daemon may have left `iscsid` stopped.
        let mut holding = true;
        while let Some(owner) = owner.upgrade() {
            holding = check(&target, &names, &*owner, holding).unwrap_or_else(|error| {
                tracing::warn!(target, %error, "could not check for stale writers");
                // The check may have stopped `iscsid` before it failed.
                true
            });
            std::thread::sleep(INTERVAL);
        }
        hold(&target, false);
    };
    thread.spawn(guard).map(drop)
}

/// Returns whether the target must not reconnect.
fn check(target: &str, names: &Names, owner: &dyn Ownership, holding: bool) -> io::Result<bool> {
    let sessions = names.sessions(owner);
    // A volume is lost only while the lease has lapsed.
    if !holding && owner.has_lease() && sessions.iter().all(Session::is_logged_in) {
        return Ok(false);
    }
    let locks = Locks::read()?;
    let mut maps = Map::all(target);
    maps.retain(|map| locks.has_writer(&map.device));
    let is_map_of = |map: &Map, wwid: &str| map.name == map_name(target, wwid);
    let mut suspects: Vec<(Claim, Unit, &Session)> = Vec::new();
    for session in &sessions {
        let writers = session.units().filter(|unit| {
            locks.has_writer(&unit.device) || maps.iter().any(|map| is_map_of(map, &unit.wwid))
        });
        suspects.extend(writers.map(|unit| (owner.claim(&unit.wwid), unit, session)));
    }
    suspects.retain(|it| it.0 != Claim::Valid);
    // A map keeps its queue when all its paths are gone.
    let bindings = owner.luns();
    let claim_of = |map: &Map| {
        let mut wwids = bindings.iter().map(|it| it.0.wwid.as_str());
        // No volume has the empty WWID.
        owner.claim(wwids.find(|it| is_map_of(map, it)).unwrap_or_default())
    };
    let claims: Vec<_> = maps.iter().map(claim_of).collect();
    let must_hold = !suspects.is_empty() || claims.iter().any(|it| *it != Claim::Valid);
    hold(target, must_hold);
    for (claim, unit, session) in &suspects {
        // Within the old session, the reservation rejects the writes.
        if *claim == Claim::Lost && !session.is_logged_in() {
            tracing::warn!(
                target,
                lun = unit.number,
                "discarding the queued writes of a reassigned volume"
            );
            discard::queued_requests(unit, session)?;
        }
    }
    for (map, claim) in maps.iter().zip(claims) {
        if claim == Claim::Lost && !sessions.iter().all(Session::is_logged_in) {
            let result = map.stop_queueing();
            result.map_err(|error| io::Error::other(error.to_string()))?;
        }
    }
    Ok(must_hold)
}

/// Calls [`Session::set_fail_fast`], but keeps requests waiting while `iscsid` is stopped.
pub(super) fn set_fail_fast(session: &Session, fail_fast: bool) -> io::Result<()> {
    let held = locked(&HELD);
    session.set_fail_fast(fail_fast && held.is_empty())
}

fn hold(target: &str, hold: bool) {
    let mut held = locked(&HELD);
    if !hold {
        held.remove(target);
    } else if held.insert(target.to_owned()) {
        tracing::info!(
            target,
            "iSCSI reconnects wait until this host has confirmed its volumes"
        );
    }
    let signal = if held.is_empty() {
        if let Err(error) = daemon::replace_if_retired() {
            tracing::warn!(%error, "could not restart iscsid");
        }
        Signal::CONT
    } else {
        for session in Session::of_all_targets() {
            if let Err(error) = session.set_fail_fast(false) {
                tracing::warn!(%error, "could not suspend the failover of an iSCSI path");
            }
        }
        Signal::STOP
    };
    if let Some(Err(error)) = daemon::pid().map(|pid| kill_process(pid, signal)) {
        tracing::warn!(%error, "could not signal iscsid");
    }
}
