//! Registers this host's key on every path, and preempts the keys of other hosts.
//!
//! A path carries writes after a registration only if the host was admitted with the same key both
//! before and after it. Any fence then comes later, and removes that registration too.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use api::pools::PathState;

use super::commands::{CommandError, Commands, Reply};
use super::contents::{self, Contents};
use super::{Joined, San};
use crate::driver::multipath::{self, Checker, Gate, LunPath, Map};
use crate::driver::program::write_private;
use crate::driver::shared_lun::cluster::Standing;
use crate::driver::{DriverError, Result};
use crate::locked;

/// The upper 16 bits of the keys that a cluster issues for a datastore.
const KEY_PREFIX: u64 = 0x6c73;

/// The key that this host may register at this moment.
fn own_key(san: &San) -> Result<u64> {
    match san.membership.standing() {
        Standing::Admitted(key) if !san.is_dropping.load(Ordering::SeqCst) => Ok(key),
        _ => Err(DriverError::Fenced),
    }
}

fn confirm_key(san: &San, key: u64) -> Result<()> {
    match own_key(san)? == key {
        true => Ok(()),
        false => Err(DriverError::Fenced),
    }
}

/// Whether this cluster has withdrawn `other`. Only the lowest 24 bits of its keys differ. Keys of
/// other clusters must stay, so that two clusters that attach a datastore at once see each other.
fn is_former_key(san: &San, own: u64, other: u64) -> bool {
    other >> 24 == own >> 24 && !san.membership.may_write(other)
}

fn failure(action: &str, path: &LunPath, error: &CommandError) -> DriverError {
    let (wwid, device) = (&path.wwid, path.device.display());
    let cause = format!("could not {action} LUN `{wwid}` through {device}: {error}");
    match error {
        CommandError::Unsupported => DriverError::Unusable(cause),
        _ => DriverError::Unreachable(cause),
    }
}

/// See [`multipath::on_every_path`].
fn on_every_path(
    san: &San,
    wwid: &str,
    action: &str,
    run: &dyn Fn(&Commands) -> Reply<()>,
) -> Result<()> {
    let step = |path: &LunPath| {
        let reply = Commands::open(path).and_then(|it| run(&it));
        reply.map_err(|error| failure(action, path, &error))
    };
    multipath::on_every_path(&san.transport.paths_of(wwid), &LunPath::responds, &step)
}

/// `None` if the LUN has no persistent reservations.
pub(super) fn keys(san: &San, wwid: &str) -> Result<Option<BTreeSet<u64>>> {
    let mut last = super::no_path(wwid);
    for path in san.transport.paths_of(wwid) {
        match Commands::open(&path).and_then(|it| it.read()) {
            Ok(found) => return Ok(Some(found.keys)),
            Err(CommandError::Unsupported) => return Ok(None),
            Err(error) => last = failure("read the reservation of", &path, &error),
        }
    }
    Err(last)
}

fn refuse_other_systems(wwid: &str, keys: &BTreeSet<u64>) -> Result<()> {
    match keys.iter().find(|key| **key >> 48 != KEY_PREFIX) {
        Some(key) => Err(DriverError::Unusable(format!(
            "another system uses LUN `{wwid}` (reservation key {key:#x})"
        ))),
        None => Ok(()),
    }
}

/// Preempts the keys that `is_victim` selects, and verifies the result.
fn preempt(san: &San, wwid: &str, key: u64, is_victim: &dyn Fn(u64) -> bool) -> Result<()> {
    let run = |commands: &Commands| -> Reply<()> {
        let mut refusal = String::new();
        for victim in commands.read()?.keys {
            // A host that has stalled must not fence its successor.
            if victim != key && is_victim(victim) && confirm_key(san, key).is_ok() {
                tracing::info!(wwid, key = format!("{victim:#x}"), "preempting a key");
                // Another host may have been faster, so only the result counts.
                if let Err(error) = commands.preempt(key, victim) {
                    refusal = format!(" ({error})");
                }
            }
        }
        commands.reserve(key)?;
        let keys = commands.read()?.keys;
        let cause = if !keys.contains(&key) {
            "this host's key is not registered".to_owned()
        } else if let Some(left) = keys.iter().find(|it| **it != key && is_victim(**it)) {
            format!("the key {left:#x} is still registered{refusal}")
        } else {
            return Ok(());
        };
        Err(io::Error::other(cause).into())
    };
    on_every_path(san, wwid, "reserve", &run)
}

pub(super) fn fence(san: &San, victim: u64, wwids: &[String]) -> Result<()> {
    let key = own_key(san)?;
    if victim == key {
        let cause = "a host cannot fence its own key".to_owned();
        return Err(DriverError::Unusable(cause));
    }
    for wwid in wwids {
        if keys(san, wwid)?.is_none() {
            let feature = "fencing without persistent reservations";
            return Err(DriverError::Unsupported(feature));
        }
        check_reach(san, wwid)?;
        preempt(san, wwid, key, &|it| it == victim)?;
        check_reach(san, wwid)?;
    }
    Ok(())
}

/// Fails if a controller that this host cannot reach may have reservations of its own.
fn check_reach(san: &San, wwid: &str) -> Result<()> {
    let Some(problem) = san.separate_reservations(&[wwid.to_owned()]) else {
        return Ok(());
    };
    let are_connected = san
        .paths()
        .paths
        .iter()
        .all(|it| it.state == PathState::Active);
    match are_connected && san.transport.paths_of(wwid).iter().all(LunPath::responds) {
        true => Ok(()),
        false => Err(DriverError::Unreachable(problem)),
    }
}

pub(super) fn join(san: &San, wwids: &[String], take_over: bool) -> Result<()> {
    for wwid in wwids {
        let joined = locked(&san.joined).get(wwid).copied();
        match (joined, san.membership.standing()) {
            (None, _) => join_lun(san, wwid, take_over)?,
            (Some(joined), Standing::Admitted(key) | Standing::Unconfirmed(key))
                if joined.key == key && !san.is_dropping.load(Ordering::SeqCst) =>
            {
                if take_over {
                    join_lun(san, wwid, true)?;
                }
            }
            // Writes from an earlier admission may be queued until the host has left.
            (Some(_), _) => return Err(DriverError::Fenced),
        }
    }
    Ok(())
}

fn join_lun(san: &San, wwid: &str, take_over: bool) -> Result<()> {
    san.lun(wwid)?;
    let mut checks = locked(&san.checks);
    let check = checks.get_mut(wwid).ok_or(DriverError::Fenced)?;
    let key = own_key(san)?;
    let found = keys(san, wwid)?;
    let mut paths = san.transport.paths_of(wwid);
    if let Some(found) = &found {
        if !take_over {
            refuse_other_systems(wwid, found)?;
        }
        paths = register_all(san, wwid, key, paths)?;
        // Before this host has writers, because its own former key may be among them.
        let is_stale = |it: u64| take_over || is_former_key(san, key, it);
        preempt(san, wwid, key, &is_stale)?;
        paths.retain(|path| {
            let result = Commands::open(path).and_then(|it| repair(san, &it, key));
            let error = result.err().map(|it| failure("write to", path, &it));
            error
                .inspect(|error| tracing::warn!(%error, "could not register a path"))
                .is_none()
        });
    }
    // A reservation can hide the write cache from an unregistered path, so the kernel must read
    // the cache mode again, and the map needs a new table.
    let paths: Vec<_> = paths.iter().filter_map(LunPath::probe).collect();
    if paths.is_empty() {
        return Err(super::no_path(wwid));
    }
    confirm_key(san, key)?;
    Map::load(&check.map.name, &paths)?;
    check.restart(Checker::with(&paths));
    let has_reservations = found.is_some();
    let joined = Joined {
        key,
        has_reservations,
    };
    locked(&san.joined).insert(wwid.to_owned(), joined);
    let (key, paths) = (format!("{key:#x}"), paths.len());
    tracing::info!(wwid, key, paths, has_reservations, "joined a shared LUN");
    Ok(())
}

/// Linux's target can reject the writes of a registered path: after it has removed the registration
/// of an earlier session through the same port, and while such a session holds the reservation.
fn repair(san: &San, commands: &Commands, key: u64) -> Reply<()> {
    if !commands.rejects_writes() {
        return Ok(());
    }
    tracing::info!("a registered path rejects writes; registering the path again");
    let is_admitted = || confirm_key(san, key).map_err(|_| CommandError::Conflict);
    commands.register(0)?;
    is_admitted()?;
    commands.register(key)?;
    let holder = commands.scsi_holder()?;
    if commands.rejects_writes() && (holder == key || is_former_key(san, key, holder)) {
        is_admitted()?;
        commands.preempt(key, holder)?;
    }
    match commands.rejects_writes() {
        true => Err(CommandError::Conflict),
        false => commands.reserve(key),
    }
}

fn lists_key(path: &LunPath, key: u64) -> Option<bool> {
    let found = Commands::open(path).and_then(|it| it.read()).ok()?;
    Some(found.keys.contains(&key))
}

/// Exists if a LUN's paths were seen to have separate reservations. Only the first registration of
/// a key shows that, and a key lasts until the host reboots.
pub(super) fn separation_mark(san: &San, wwid: &str) -> PathBuf {
    Path::new("/run/lqx/separate-reservations").join(san.map_name(wwid))
}

/// Returns the paths that have worked, which are at least one.
fn register_all(san: &San, wwid: &str, key: u64, paths: Vec<LunPath>) -> Result<Vec<LunPath>> {
    let (mut registered, mut last) = (Vec::new(), super::no_path(wwid));
    for path in paths {
        let commands = Commands::open(&path);
        if let Some(first) = registered.first()
            && lists_key(&path, key) == Some(false)
            && lists_key(first, key) == Some(true)
        {
            write_private(&separation_mark(san, wwid), "")?;
        }
        confirm_key(san, key)?;
        let result = commands.and_then(|it| it.register(key));
        if let Err(error) = confirm_key(san, key) {
            // The map of an earlier daemon may have writers.
            if let Some(map) = Map::find(&san.map_name(wwid)) {
                map.fail_path(&path)?;
            }
            return Err(error);
        }
        match result {
            Ok(()) => registered.push(path),
            Err(error) => {
                last = failure("register with", &path, &error);
                tracing::warn!(error = %last, "could not register a path");
            }
        }
    }
    match registered.is_empty() {
        true => Err(last),
        false => Ok(registered),
    }
}

pub(super) fn release(san: &San, select: &dyn Fn(&str) -> bool) -> Result<()> {
    // Keeps the background checks from restoring the reservation.
    let mut checks = locked(&san.checks);
    let all = locked(&san.joined).clone();
    for (wwid, joined) in all.into_iter().filter(|it| select(&it.0)) {
        let clear = |commands: &Commands| match commands.read()?.keys.contains(&joined.key) {
            true => commands.clear(joined.key),
            false => Ok(()),
        };
        if joined.has_reservations {
            on_every_path(san, &wwid, "release", &clear)?;
        }
        locked(&san.joined).remove(&wwid);
        // The mark rarely exists. The next registration decides again.
        let _ = std::fs::remove_file(separation_mark(san, &wwid));
        if let Some(check) = checks.get_mut(&wwid) {
            check.is_adopted = false;
        }
    }
    Ok(())
}

/// The fencing rules for one check of a map.
pub(super) struct Rules<'a> {
    san: &'a San,
    map: &'a Map,
    joined: Option<Joined>,
    is_adopted: bool,
    /// Whether a path has been failed behind the checker's back, which needs another check.
    pub(super) has_failed_path: Cell<bool>,
    /// Why a path is not registered.
    pub(super) problem: RefCell<Option<String>>,
}

impl<'a> Rules<'a> {
    pub(super) fn new(san: &'a San, wwid: &str, map: &'a Map, is_adopted: bool) -> Self {
        Self {
            san,
            map,
            joined: locked(&san.joined).get(wwid).copied(),
            is_adopted,
            has_failed_path: Cell::new(false),
            problem: RefCell::default(),
        }
    }

    fn key(&self) -> Result<u64> {
        let key = own_key(self.san)?;
        match self.joined.is_none_or(|it| it.key == key) {
            true => Ok(key),
            false => Err(DriverError::Fenced),
        }
    }

    /// Fails if the LUN has passed to another cluster or system.
    fn check_contents(&self, path: &LunPath) -> Result<()> {
        let contents = contents::examine(&path.device)?;
        let is_ours = match &contents {
            Contents::Lvm(Some(group)) => !self.san.membership.is_foreign(group),
            // The LUN is being added.
            Contents::Lvm(None) | Contents::Blank => self.joined.is_some(),
            Contents::Vmfs | Contents::Other(_) => false,
        };
        match is_ours {
            true => Ok(()),
            false => Err(DriverError::Unusable(format!(
                "LUN `{}` no longer belongs to this cluster; it holds: {contents}",
                path.wwid
            ))),
        }
    }

    /// Registers a path unless it is registered, and restores a lost reservation.
    fn register(&self, path: &LunPath) -> Result<()> {
        let failed = |error: CommandError| failure("register with", path, &error);
        let (key, commands) = (self.key()?, Commands::open(path).map_err(failed)?);
        let found = match commands.read() {
            Err(CommandError::Unsupported) => return Ok(()),
            result => result.map_err(failed)?,
        };
        let is_listed = found.keys.contains(&key);
        if !is_listed || !commands.is_registered(key).map_err(failed)? || commands.rejects_writes()
        {
            // Either the target has forgotten the key, or another cluster has preempted it.
            if !is_listed {
                refuse_other_systems(&path.wwid, &found.keys)?;
                self.check_contents(path)?;
            }
            self.has_failed_path.set(true);
            self.map.fail_path(path)?;
            confirm_key(self.san, key)?;
            commands.register(key).map_err(failed)?;
            repair(self.san, &commands, key).map_err(failed)?;
            confirm_key(self.san, key)?;
            let (wwid, device) = (path.wwid.as_str(), path.device.display());
            tracing::info!(wwid, %device, is_listed, "registered a path");
            // Reads the cache mode, which the reservation may have hidden.
            path.probe();
        }
        if !found.is_reserved {
            commands.reserve(key).map_err(failed)?;
            let wwid = path.wwid.as_str();
            tracing::warn!(wwid, "restored a reservation that the target had lost");
        }
        Ok(())
    }
}

impl Gate for Rules<'_> {
    fn is_open(&self) -> bool {
        // Only reads have been sent to a map that this daemon has created and not joined.
        let is_unwritten = self.joined.is_none() && !self.is_adopted;
        self.key().is_ok() || (is_unwritten && !self.san.is_dropping.load(Ordering::SeqCst))
    }

    fn is_still_registered(&self, path: &LunPath) -> bool {
        let standing = self.san.membership.standing();
        let Standing::Unconfirmed(key) = standing else {
            return false;
        };
        let accepts_writes = |commands: Commands| -> Reply<bool> {
            let found = commands.read()?;
            let is_listed = found.is_reserved && found.keys.contains(&key);
            Ok(is_listed && commands.is_registered(key)? && !commands.rejects_writes())
        };
        self.joined.is_none_or(|it| it.key == key)
            && !separation_mark(self.san, &path.wwid).exists()
            && path.probe().is_some()
            && matches!(Commands::open(path).and_then(accepts_writes), Ok(true))
            && self.san.membership.standing() == standing
            && !self.san.is_dropping.load(Ordering::SeqCst)
    }

    fn admit(&self, path: &LunPath) -> Option<(LunPath, bool)> {
        let path = path.probe()?;
        let needs_key = match self.joined {
            Some(joined) => joined.has_reservations,
            None => self.is_adopted && self.map.has_holders(),
        };
        if !needs_key {
            return Some((path, true));
        }
        match self.register(&path) {
            Ok(()) => Some((path.confirm()?, true)),
            // The next check with a confirmed standing admits the path.
            Err(DriverError::Fenced) => None,
            Err(error) => {
                *self.problem.borrow_mut() = Some(error.to_string());
                // Requests wait, unless the LUN is someone else's and its reservation rejects them.
                let is_foreign = matches!(error, DriverError::Unusable(_));
                let is_reserved = || {
                    let found = Commands::open(&path).and_then(|it| it.read());
                    found.is_ok_and(|it| it.is_reserved)
                };
                (is_foreign && is_reserved()).then_some(())?;
                Some((path.confirm()?, false))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keys_of_datastores_are_tolerated() {
        let mut keys = BTreeSet::from([(KEY_PREFIX << 48) | 1, (KEY_PREFIX << 48) | 2]);
        refuse_other_systems("naa.1", &keys).unwrap();
        keys.insert(0x6c71 << 48);
        let error = refuse_other_systems("naa.1", &keys).unwrap_err();
        assert!(error.to_string().contains("0x6c71000000000000"), "{error}");
    }
}
