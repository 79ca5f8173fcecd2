//! Performs this host's phase of the update, and reports the result.
//!
//! Every pass starts from the state and the boot status. Time limits use the monotonic clock and
//! begin again with the daemon, so an outage does not use them up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::boot::HostBoot;
use api::cluster_update::{ClusterUpdateHost, HostUpdatePhase as Phase};
use api::ids::{HostId, TaskId};
use api::system::PowerAction;
use api::units::Millis;
use api::{ApiError, ErrorCode, FaultCode};
use hostd_state::jobs::cluster_update::{Turn, UpdateChange, UpdateReport};
use hostd_state::{Command, Fault, Meta, State};
use hostd_sys::background;
use hostd_sys::tasks::spawn_blocking;
use hostd_sys::timers;
use tracing::info;

use super::UpdateStore;
use crate::errors::internal;
use crate::host::SystemApi;
use crate::keys::Keys;
use crate::loops::Pacer;
use crate::replicated::{Replicator, StopRequest};

const SWEEP_EVERY: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Long enough for the only host that has the image to reboot.
const FETCH_WITHIN: Duration = Duration::from_secs(900);
/// Long enough for three boots of an unhealthy version and one of the previous version.
const RETURN_WITHIN: Duration = Duration::from_secs(2700);
/// A starting daemon reads its boot slots within this time.
const SLOTS_WITHIN: Duration = Duration::from_secs(120);
const STAYS_STAGED: &str = "; the host may start the update at its next boot";

pub(crate) struct UpdateAgent {
    pub(crate) store: Arc<UpdateStore>,
    /// Shuts the guests down before a reboot.
    pub(crate) system: Arc<dyn SystemApi>,
    pub(crate) replicator: Arc<Replicator>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) boot_id: String,
    pub(crate) version: String,
}

/// Measures how long a value has stayed the same.
#[derive(Default)]
struct Stopwatch<T>(Option<(T, Instant)>);

impl<T: PartialEq> Stopwatch<T> {
    /// `None` if the value has just changed.
    fn observe(&mut self, value: T) -> Option<Duration> {
        if let Some((known, since)) = &self.0
            && *known == value
        {
            return Some(since.elapsed());
        }
        self.0 = Some((value, Instant::now()));
        None
    }
}

#[derive(Default)]
struct Memory {
    fetching: Stopwatch<Option<String>>,
    awaited: Stopwatch<Option<(TaskId, HostId)>>,
    phase: Stopwatch<Option<(TaskId, Phase)>>,
    /// The start of each current wait.
    waits: BTreeMap<&'static str, Instant>,
    /// Whether this daemon has performed the action of the current phase.
    has_acted: bool,
    /// The update whose checks this daemon has run. The daemon that replaces a failed live trial
    /// has run none, and must not activate the image again.
    checked: Option<TaskId>,
}

impl UpdateAgent {
    pub(crate) async fn run(self, mut pacer: Pacer) {
        let (mut memory, mut swept) = (Memory::default(), Stopwatch(None));
        loop {
            pacer.next().await;
            let image = self.store.cluster.read(State::update_image);
            match swept.observe(image) {
                Some(time) if time >= SWEEP_EVERY => swept = Stopwatch(None),
                Some(_) => {}
                None => {
                    if let Err(error) = self.store.sweep().await {
                        background::failed(&error);
                    }
                }
            }
            if let Err(error) = self.pass(&mut memory).await {
                background::failed(&error);
            }
        }
    }

    async fn pass(&self, memory: &mut Memory) -> Result<(), ApiError> {
        let (cluster, host) = (&self.store.cluster, self.store.host);
        let is_registered = cluster.read(|state| {
            state.host(host).is_some_and(|it| {
                it.version == self.version && it.boot_id.as_ref() == Some(&self.boot_id)
            })
        });
        if !is_registered {
            return Ok(());
        }
        self.watch_hosts(memory).await?;
        self.fetch(memory).await?;
        let turn = cluster.read(|state| state.update_turn(host));
        let phase = turn.as_ref().map(|it| (it.task, it.host.phase));
        if memory.phase.observe(phase).is_none() {
            memory.has_acted = false;
            // VMs that have used up their time to leave do not get it again after staging.
            memory.waits.retain(|key, _| {
                *key == "unmovable" && matches!(phase, Some((_, Phase::Staging | Phase::Staged)))
            });
        }
        let Some(turn) = turn else {
            return Ok(());
        };
        // An outdated state may show an update that has been cancelled.
        cluster.linearizable().await?;
        if cluster.read(|state| state.update_turn(host)).as_ref() != Some(&turn) {
            return Ok(());
        }
        let report = match self.act(&turn, memory).await {
            Ok(UpdateReport::Waiting { cause }) if turn.host.note.as_ref() == Some(&cause) => {
                return Ok(());
            }
            Ok(report) => report,
            Err(error) => UpdateReport::Failed {
                fault: fault(error),
            },
        };
        self.report(turn.task, &turn.host, report).await
    }

    /// Stops the update if a host stays away. Every host watches, so no leader is involved.
    async fn watch_hosts(&self, memory: &mut Memory) -> Result<(), ApiError> {
        let awaited = self.store.cluster.read(State::update_awaited);
        let time = memory
            .awaited
            .observe(awaited.as_ref().map(|(task, it)| (*task, it.id)));
        let Some((task, host)) = awaited.filter(|_| time >= Some(RETURN_WITHIN)) else {
            return Ok(());
        };
        let minutes = RETURN_WITHIN.as_secs() / 60;
        let fault = fault(ApiError::new(
            ErrorCode::Timeout,
            format!("host {} is not back after {minutes} minutes", host.name),
            "check its console and `lqx host show`, and end its maintenance mode when it is back",
        ));
        self.report(task, &host, UpdateReport::Failed { fault })
            .await
    }

    async fn fetch(&self, memory: &mut Memory) -> Result<(), ApiError> {
        let host = self.store.host;
        let wanted = self.store.cluster.read(|state| state.update_to_fetch(host));
        let may_retry = memory.fetching.observe(wanted.clone()) < Some(FETCH_WITHIN);
        let Some(sha256) = wanted else {
            return Ok(());
        };
        let (reboot_reason, fault) = match self.store.fetch(&sha256).await {
            Ok(image) => (image.reboot_reason, None),
            Err(error) if error.code == ErrorCode::Unavailable && may_retry => {
                timers::pause(RETRY_AFTER).await;
                return Err(error);
            }
            Err(error) => (None, Some(fault(error))),
        };
        self.propose(UpdateChange::Fetched {
            host,
            sha256,
            reboot_reason,
            fault,
        })
        .await
    }

    /// An error stops the update.
    async fn act(&self, turn: &Turn, memory: &mut Memory) -> Result<UpdateReport, ApiError> {
        let level = self.store.cluster.read(State::level);
        let boot = self.store.boot(move |boot| boot.status(level)).await?;
        if boot.on_trial {
            return Ok(waiting("waiting for the health checks"));
        }
        if boot.pending_vm_upgrades > 0 {
            return Ok(waiting("live-upgrading the VMs"));
        }
        if self.version == turn.image.version {
            return Ok(self.finish(turn, &boot));
        }
        let (phase, next) = (turn.host.phase, &turn.image.version);
        let has_rebooted = turn.boot_id.as_ref() != Some(&self.boot_id);
        let prefix = format!("{next}: ");
        let rollback = boot
            .last_rollback
            .as_deref()
            .and_then(|it| it.strip_prefix(&prefix));
        let is_lost = match phase {
            Phase::Restarting if turn.host.live && memory.checked != Some(turn.task) => true,
            Phase::Staging => has_rebooted && rollback.is_some(),
            Phase::Staged | Phase::Restarting => has_rebooted || boot.staged.as_ref() != Some(next),
            _ => false,
        };
        if is_lost {
            let since = memory.waits.entry("slots").or_insert_with(Instant::now);
            if rollback.is_none() && since.elapsed() < SLOTS_WITHIN {
                return Ok(waiting("reading the boot status"));
            }
            let mut error = self.not_started(turn, rollback);
            if phase == Phase::Restarting && rollback.is_none() && boot.staged.is_some() {
                error.hint += STAYS_STAGED;
            }
            return Err(error);
        }
        if !matches!(phase, Phase::Staging | Phase::Restarting) {
            memory.checked = Some(turn.task);
            return self.check(turn, memory).await;
        }
        if !memory.has_acted {
            info!(version = %next, ?phase, live = turn.host.live, "updating this host");
            if phase == Phase::Staging {
                let file = self.store.open(&turn.image.sha256).await?;
                self.system.update(file).await?;
            } else if turn.host.live {
                if let Err(mut error) = self.store.boot(|boot| boot.activate()).await {
                    // Suspending the failover needs a leader.
                    if matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) {
                        timers::pause(RETRY_AFTER).await;
                        return Ok(waiting(&error.message));
                    }
                    error.hint += STAYS_STAGED;
                    return Err(error);
                }
            } else {
                self.system.power_safely(PowerAction::Reboot).await?;
            }
            memory.has_acted = true;
        }
        if phase == Phase::Restarting
            && !turn.host.live
            && let Some(why) = self.system.power_status()
            && why.code == FaultCode::PowerAbandoned
        {
            let message = format!("host {}: {}", turn.host.name, why.cause);
            let hint = why.next + STAYS_STAGED;
            return Err(ApiError::new(ErrorCode::UnsafeToStop, message, hint));
        }
        Ok(match phase {
            Phase::Staging => self.ready(),
            _ if turn.host.live => waiting("starting the new daemon"),
            _ => waiting("rebooting"),
        })
    }

    /// Waits out the obstacles, and then asks the key server and the replicated pool.
    async fn check(&self, turn: &Turn, memory: &mut Memory) -> Result<UpdateReport, ApiError> {
        let host = self.store.host;
        let state = self.store.cluster.read(State::clone);
        let is_in_service = state.host(host).is_some_and(|it| it.maintenance.is_none());
        let obstacles = spawn_blocking(move || state.update_obstacles()).await;
        let obstacles = obstacles.map_err(|error| internal("could not check the host", &error))?;
        memory
            .waits
            .retain(|key, _| obstacles.iter().any(|it| it.key == *key));
        for obstacle in obstacles {
            let since = memory
                .waits
                .entry(obstacle.key)
                .or_insert_with(Instant::now);
            let waited = since.elapsed().as_secs();
            if obstacle
                .seconds
                .is_none_or(|limit| waited < u64::from(limit))
            {
                return Ok(waiting(&obstacle.cause));
            }
            if let Some(refused) = obstacle.error {
                return Err(refused.into());
            }
        }
        let voters = self.replicator.voters();
        let pauses_vms = self.store.cluster.read(|state| {
            state.quorum_depends_on(host, &voters) && state.vms().any(|vm| vm.leased && vm.is_up())
        });
        if pauses_vms {
            return Ok(waiting(
                "waiting for the unreachable hosts, because protected VMs pause without quorum",
            ));
        }
        if let Err(error) = self.keys.check_server().await {
            timers::pause(RETRY_AFTER).await;
            let cause = format!(
                "waiting, because the host cannot fetch its keys: {}",
                error.message
            );
            return Ok(waiting(&cause));
        }
        let is_power_action = turn.host.phase == Phase::Staged;
        if !turn.host.live && (is_power_action || is_in_service) {
            let request = StopRequest {
                host,
                is_power_action,
                force: false,
            };
            if let Err(error) = self.replicator.permit_stop(request).await {
                timers::pause(RETRY_AFTER).await;
                return Ok(waiting(&format!(
                    "waiting until it is safe to stop: {error}"
                )));
            }
        }
        Ok(self.ready())
    }

    fn ready(&self) -> UpdateReport {
        UpdateReport::Ready {
            boot_id: self.boot_id.clone(),
            voters: self.replicator.voters().len() as u32,
        }
    }

    fn finish(&self, turn: &Turn, boot: &HostBoot) -> UpdateReport {
        let voters = self.replicator.voters();
        if !voters.contains(&self.store.host) && voters.len() < turn.voters as usize {
            return waiting("waiting for the host to vote again");
        }
        let count = boot.failed_vm_upgrades.len();
        let warning = format!("{count} VM(s) kept their old VMM; see `lqx host boot-status`");
        UpdateReport::Updated {
            warning: (count > 0).then_some(warning),
        }
    }

    fn not_started(&self, turn: &Turn, rollback: Option<&str>) -> ApiError {
        let (name, running, next) = (&turn.host.name, &self.version, &turn.image.version);
        let message = match rollback {
            Some(cause) => format!(
                "host {name} rolled back to {running} because {next} was not healthy there: {cause}"
            ),
            None => format!("host {name} did not start {next}, and still runs {running}"),
        };
        let hint = "no further hosts were updated; see `lqx host boot-status`";
        ApiError::new(ErrorCode::ImageUnusable, message, hint)
    }

    async fn report(
        &self,
        task: TaskId,
        host: &ClusterUpdateHost,
        report: UpdateReport,
    ) -> Result<(), ApiError> {
        let (host, phase) = (host.id, host.phase);
        self.propose(UpdateChange::Report {
            task,
            host,
            phase,
            report,
        })
        .await
    }

    async fn propose(&self, change: UpdateChange) -> Result<(), ApiError> {
        let (meta, command) = (Meta::host(Millis::now()), Command::ClusterUpdate { change });
        self.store.cluster.propose(meta, command).await?;
        Ok(())
    }
}

fn waiting(cause: &str) -> UpdateReport {
    UpdateReport::Waiting {
        cause: cause.to_owned(),
    }
}

fn fault(error: ApiError) -> Fault {
    Fault::new(error.code.into(), error.message, error.hint)
}
