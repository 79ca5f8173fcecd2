//! Decides which paths of a map carry requests.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::Map;
use super::path::LunPath;
use super::table::{self, Action, Status};
use crate::driver::Result;

/// The fencing rules of a map's user.
pub(in crate::driver) trait Gate {
    /// Whether the map's queued requests may still reach the LUN.
    fn is_open(&self) -> bool;
    /// Prepares a path for writes. `None` if it does not respond; otherwise the path as it is now,
    /// and whether it is registered with the LUN or needs no registration.
    fn admit(&self, path: &LunPath) -> Option<(LunPath, bool)>;
    /// While the gate is closed: whether the target itself shows that this path has not been
    /// fenced, and would enforce a later fence. Registers nothing.
    fn is_still_registered(&self, _path: &LunPath) -> bool {
        false
    }
}

/// What the last check of a map has found.
#[derive(Default)]
pub(in crate::driver) struct Checker {
    /// The error counter of each active path when it was last registered, by the path's number.
    registered: BTreeMap<String, String>,
    /// The sysfs directories of the connected paths that the map cannot use.
    pub(in crate::driver) failed: Vec<PathBuf>,
    /// Whether the map has no path, and so queues its requests.
    pub(in crate::driver) is_queueing: bool,
    /// Whether a path has returned while the gate was closed. Only a reload makes the kernel
    /// prefer the best paths again.
    awaits_reload: bool,
}

impl Checker {
    /// For a map that has just been loaded with these registered paths.
    pub(in crate::driver) fn with(paths: &[LunPath]) -> Self {
        let counters = paths
            .iter()
            .map(|it| (it.number.clone(), it.errors.clone()));
        Self {
            registered: counters.collect(),
            ..Self::default()
        }
    }

    /// Fails, reinstates and adds paths, and follows the LUN's size. `connected` are the LUN's
    /// paths whose transport is up.
    pub(in crate::driver) fn check(
        &mut self,
        map: &Map,
        connected: &[LunPath],
        gate: &dyn Gate,
    ) -> Result<()> {
        for action in self.decide(&map.status()?, connected, gate) {
            // Probing takes time, in which the host may have lost the LUN.
            let is_allowed = match &action {
                Action::Fail(_) => true,
                _ if gate.is_open() => true,
                Action::Reinstate(number) => (connected.iter())
                    .any(|it| it.number == *number && gate.is_still_registered(it)),
                Action::Reload(_) => false,
            };
            if is_allowed {
                map.apply(&action)?;
            }
        }
        Ok(())
    }

    fn decide(&mut self, status: &Status, connected: &[LunPath], gate: &dyn Gate) -> Vec<Action> {
        let sizes = connected.iter().map(|it| it.sectors);
        let largest = sizes.fold(status.sectors, u64::max);
        let known = std::mem::take(&mut self.registered);
        let (mut usable, mut unregistered) = (Vec::new(), Vec::new());
        for path in connected {
            let is_active = status.state(path) == Some(true);
            let is_unchanged =
                known.get(&path.number) == Some(&path.errors) && path.sectors == largest;
            let mut is_usable = is_active;
            let found = if is_active && is_unchanged {
                Some((path.clone(), true))
            } else if gate.is_open() {
                gate.admit(path)
            } else {
                is_usable |= status.state(path) == Some(false) && gate.is_still_registered(path);
                self.awaits_reload |= is_usable && !is_active;
                is_usable.then(|| (path.clone(), false))
            };
            match found.filter(|it| it.0.sectors >= status.sectors) {
                Some((path, true)) => {
                    self.registered
                        .insert(path.number.clone(), path.errors.clone());
                    usable.push(path);
                }
                Some((path, false)) if is_usable => usable.push(path),
                Some((path, false)) => unregistered.push(path),
                None => {}
            }
        }
        // The target may remember the registration. If not, a conflict pauses the guest.
        if usable.is_empty() {
            usable = unregistered;
        }
        self.is_queueing = usable.is_empty();
        let is_usable = |path: &LunPath| usable.iter().any(|it| it.number == path.number);
        let failed = connected.iter().filter(|it| !is_usable(it));
        self.failed = failed.map(|it| it.sysfs.clone()).collect();
        // A reservation can hide the write cache from an unregistered path. A table of such paths
        // would drop flushes.
        let may_reload = !self.registered.is_empty() && gate.is_open();
        let mut actions = status.plan(&usable, may_reload);
        if may_reload && std::mem::take(&mut self.awaits_reload) {
            actions.retain(|it| matches!(it, Action::Fail(_)));
            actions.push(Action::Reload(table::text(&usable)));
        }
        actions
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::super::path::Priority;
    use super::*;

    struct Rules {
        is_open: bool,
        /// The result of registering; `None` for paths that do not respond.
        registers: Option<bool>,
        admissions: Cell<usize>,
    }

    impl Gate for Rules {
        fn is_open(&self) -> bool {
            self.is_open
        }
        fn admit(&self, path: &LunPath) -> Option<(LunPath, bool)> {
            self.admissions.set(self.admissions.get() + 1);
            Some((path.clone(), self.registers?))
        }
    }

    /// The actions and the number of admissions for two connected paths in these states.
    fn decide(states: [&str; 2], is_open: bool, registers: Option<bool>) -> (Vec<Action>, usize) {
        let [first, second] = states;
        let line =
            format!("0 2048 multipath 2 0 0 0 1 1 A 0 2 2 8:16 {first} 0 0 1 8:32 {second} 0 0 1");
        let paths = ["8:16", "8:32"].map(|it| LunPath::example(it, Priority::Optimized));
        let rules = Rules {
            is_open,
            registers,
            admissions: Cell::new(0),
        };
        let status = Status::parse(&line).unwrap();
        let actions = Checker::with(&paths).decide(&status, &paths, &rules);
        (actions, rules.admissions.get())
    }

    fn reinstate(number: &str) -> Action {
        Action::Reinstate(number.to_owned())
    }

    #[test]
    fn a_returning_path_is_registered_before_it_is_reinstated() {
        assert_eq!(decide(["A", "A"], true, Some(true)), (vec![], 0));
        assert_eq!(
            decide(["A", "F"], true, Some(true)),
            (vec![reinstate("8:32")], 1)
        );
        assert_eq!(decide(["A", "F"], true, None), (vec![], 1));
    }

    #[test]
    fn a_host_that_may_have_lost_the_lun_neither_registers_nor_reinstates() {
        assert_eq!(decide(["F", "F"], false, Some(true)), (vec![], 0));
        assert_eq!(decide(["A", "F"], false, Some(true)), (vec![], 0));
    }

    #[test]
    fn without_a_lease_only_a_path_that_is_still_registered_returns() {
        struct Unconfirmed;
        impl Gate for Unconfirmed {
            fn is_open(&self) -> bool {
                false
            }
            fn admit(&self, _: &LunPath) -> Option<(LunPath, bool)> {
                panic!("a path was registered without a lease")
            }
            fn is_still_registered(&self, path: &LunPath) -> bool {
                path.number == "8:32"
            }
        }
        let paths = ["8:16", "8:32"].map(|it| LunPath::example(it, Priority::Optimized));
        for first in ["A", "F"] {
            let line =
                format!("0 2048 multipath 2 0 0 0 1 1 A 0 2 2 8:16 {first} 0 0 1 8:32 F 0 0 1");
            let status = Status::parse(&line).unwrap();
            let mut checker = Checker::with(&paths);
            let actions = checker.decide(&status, &paths, &Unconfirmed);
            assert_eq!(actions, [reinstate("8:32")]);

            let with_lease = Rules {
                is_open: true,
                registers: Some(true),
                admissions: Cell::new(0),
            };
            let status = Status::parse(&line.replace('F', "A")).unwrap();
            let actions = checker.decide(&status, &paths, &with_lease);
            assert_eq!(actions, [Action::Reload(table::text(&paths))]);
        }
    }

    #[test]
    fn an_unregistered_path_is_the_last_resort() {
        assert_eq!(decide(["A", "F"], true, Some(false)), (vec![], 1));
        assert_eq!(
            decide(["F", "F"], true, Some(false)),
            (vec![reinstate("8:16"), reinstate("8:32")], 2)
        );
    }

    #[test]
    fn an_active_path_is_registered_again_after_an_error() {
        let status = Status::parse("0 2048 multipath 2 0 0 0 1 1 A 0 1 2 8:16 A 0 0 1").unwrap();
        let mut paths = [LunPath::example("8:16", Priority::Optimized)];
        let mut checker = Checker::with(&paths);
        paths[0].errors = "0x1".to_owned();
        let rules = Rules {
            is_open: true,
            registers: Some(true),
            admissions: Cell::new(0),
        };
        for _ in 0..2 {
            assert!(checker.decide(&status, &paths, &rules).is_empty());
            assert_eq!(rules.admissions.get(), 1);
        }
    }
}
