//! Runs the leader's workers: a task for each VM of a plan whose source needs attention, the
//! removals of snapshots, and the state's timers.
//!
//! A worker is dropped when its work is no longer wanted or the host stops leading. Each begins by
//! looking at the source VM, so it can follow one that was dropped at any point.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::units::Millis;
use hostd_state::jobs::imports::ImportChange;
use hostd_state::{Command, Meta, State};
use hostd_sys::background;
use tokio::time::sleep;
use tracing::{Instrument as _, info_span};

use super::task::{self, Job, Task};
use super::{Imports, cleanup};
use crate::cluster::ProposeError;
use crate::loops::Pacer;
use crate::workers::Workers;

/// How soon a change of the leader or a due timer is noticed.
const TICK: Duration = Duration::from_secs(1);
/// A larger step of the date cancels the scheduled cutovers.
const JUMP_MS: u64 = 300_000;

#[derive(Debug, Clone, PartialEq, Eq)]
enum Key {
    Entry(Job),
    Removal(String),
    Timer,
}

fn keys(state: &State, now: Millis) -> Vec<Key> {
    let mut keys: Vec<_> = task::jobs(state).into_iter().map(Key::Entry).collect();
    keys.extend(cleanup::due(state).into_iter().map(Key::Removal));
    if state.import_tick_at().is_some_and(|at| at <= now) {
        keys.push(Key::Timer);
    }
    keys
}

impl Imports {
    /// Runs until dropped. The local state must be current, as it is after the host's registration.
    pub(crate) async fn run(self: Arc<Self>, mut pacer: Pacer) {
        pacer.follow(self.cluster.watch());
        let mut workers = Workers::<Key>::new();
        let mut last = (self.cluster.now(), Instant::now());
        loop {
            pacer.next().await;
            self.prune();
            let now = (self.cluster.now(), Instant::now());
            let leads = self.cluster.coordinator() == Some(self.host);
            let mut wanted = match leads {
                true => self.cluster.read(|state| keys(state, now.0)),
                false => Vec::new(),
            };
            let expected = last.0.0 + (now.1 - last.1).as_millis() as u64;
            let has_timers = |it: &State| it.import_tick_at().is_some();
            if leads
                && now.0.0.abs_diff(expected) > JUMP_MS
                && self.cluster.read(has_timers)
                && let Err(error) = self.propose(ImportChange::ClockJumped).await
            {
                background::failed(&error);
                wanted.retain(|it| *it != Key::Timer);
            } else {
                last = now;
            }
            workers.abort_unless(|key| wanted.contains(key));
            workers.reap();
            for key in wanted {
                if !workers.contains(&key) {
                    self.spawn_worker(&mut workers, key);
                }
            }
        }
    }

    fn spawn_worker(self: &Arc<Self>, workers: &mut Workers<'_, Key>, key: Key) {
        let imports = self.clone();
        match key.clone() {
            Key::Entry(job) => {
                let Some(task) = Task::new(self, job) else {
                    return;
                };
                let span = info_span!("import", plan = %job.plan, vm = %task.entry.name);
                workers.spawn(key, task.run().instrument(span));
            }
            Key::Removal(name) => workers.spawn(key, cleanup::run(imports, name)),
            Key::Timer => workers.spawn(key, async move {
                if let Err(error) = imports.propose(ImportChange::Tick).await {
                    background::failed(&error);
                }
                sleep(TICK).await;
            }),
        }
    }

    pub(super) async fn propose(&self, change: ImportChange) -> Result<(), ProposeError> {
        let (meta, change) = (Meta::host(Millis::now()), Box::new(change));
        let proposed = self.cluster.propose(meta, Command::Import { change }).await;
        proposed.map(drop)
    }
}
