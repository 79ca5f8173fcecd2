//! Shuts down the whole cluster, and starts its VMs again after power-on.
//!
//! ```text
//!   StoppingVms ◄──► ReleasingStorage ──► PoweringOff ──a host has rebooted──► Starting ──► (none)
//!        └────────────────┴────────────every reachable host has rebooted──────────┘
//! ```
//! Every step follows from the state, so neither the client nor the leader has to survive. `ups`
//! begins the same shutdown in a power failure.

mod guests;
pub mod ups;
mod view;

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{HostId, VmId};
use api::shutdown::{
    GUEST_TIMEOUT_SECONDS_DEFAULT, GUEST_TIMEOUT_SECONDS_MAX, ShutdownPhase, ShutdownRequest,
};
use api::units::Millis;
use serde::{Deserialize, Serialize};

pub(crate) use self::guests::observe;
use crate::records::cluster::{Release, Shutdown};
use crate::records::{Feature, Gather, HostRecord, Outcome, Refused, State};
use crate::transitions::{Step, hosts};

/// A step of a cluster shutdown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The variants' descriptions cover their fields.
pub enum ShutdownChange {
    /// Begins a shutdown. During one, it can only turn on `skip_unreachable`.
    Begin { request: ShutdownRequest },
    /// Ends the shutdown, unless the hosts are powering off.
    Cancel,
    /// A host has released its shared storage, or has given up for the reason in `warning`.
    Released {
        host: HostId,
        boot_id: String,
        warning: Option<String>,
    },
    /// Resumes a VM that its host has suspended in order to go down. Unlike a start, this is
    /// allowed in maintenance mode.
    Resume { vm: VmId },
}

/// What a shutdown requires of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duty {
    /// Release shared storage, and report [`ShutdownChange::Released`].
    ReleaseStorage,
    /// Power off.
    PowerOff,
}

impl State {
    /// What a host must do now, during the boot with this ID.
    pub fn shutdown_duty(&self, host: HostId, boot_id: &str) -> Option<Duty> {
        let shutdown = self.shutdown.as_ref()?;
        let release = shutdown.released.get(&host);
        let is_released = release.is_some_and(|it| it.boot_id == boot_id);
        let is_registered = self.host(host)?.boot_id.as_deref() == Some(boot_id);
        match shutdown.phase {
            ShutdownPhase::ReleasingStorage if is_registered && !is_released => {
                Some(Duty::ReleaseStorage)
            }
            ShutdownPhase::PoweringOff if is_released => Some(Duty::PowerOff),
            _ => None,
        }
    }
}

impl Shutdown {
    fn new(state: &State, since: Millis, request: ShutdownRequest) -> Self {
        let reachable = state.hosts().filter(|host| host.is_up());
        Self {
            phase: ShutdownPhase::StoppingVms,
            since,
            request,
            vms: BTreeSet::new(),
            boots: reachable.map(|it| (it.id, it.boot_id.clone())).gather(),
            released: BTreeMap::new(),
            autostart: BTreeSet::new(),
            waiting_since: None,
            power_failure: None,
        }
    }

    fn guest_timeout_seconds(&self, state: &State) -> u32 {
        let planned = (self.request.guest_timeout_seconds).unwrap_or(GUEST_TIMEOUT_SECONDS_DEFAULT);
        match self.power_failure.is_some() && self.is_patient(state) {
            true => planned.min(state.ups.policy.guest_timeout_seconds),
            false => planned,
        }
    }

    /// Whether nobody has asked for a deadline.
    fn is_patient(&self, state: &State) -> bool {
        state.has(Feature::ShutdownSuspends) && self.request.guest_timeout_seconds.is_none()
    }

    /// Whether a guest that outlasts the timeout is suspended instead of powered off.
    fn suspends(&self, state: &State) -> bool {
        self.is_patient(state) && self.power_failure.is_none()
    }

    /// Whether the shutdown waits for this host.
    fn needs(&self, host: &HostRecord) -> bool {
        host.is_up() || !self.request.skip_unreachable
    }

    /// The hosts that take part, each with whether it has rebooted since.
    fn participants<'a>(
        &'a self,
        state: &'a State,
    ) -> impl Iterator<Item = (&'a HostRecord, bool)> {
        self.boots.iter().filter_map(move |(id, boot_id)| {
            let host = state.host(*id)?;
            Some((host, host.boot_id != *boot_id))
        })
    }

    /// Whether the outage is over. It may have begun early, with a power failure.
    fn is_after_outage(&self, state: &State, now: Option<Millis>) -> bool {
        let mut hosts = self.participants(state);
        match self.phase {
            ShutdownPhase::StoppingVms | ShutdownPhase::ReleasingStorage => {
                hosts.all(|(host, rebooted)| rebooted || !host.is_up())
            }
            ShutdownPhase::PoweringOff => {
                hosts.any(|(_, rebooted)| rebooted) || self.has_waited(now)
            }
            ShutdownPhase::Idle | ShutdownPhase::Starting => false,
        }
    }

    fn is_over(&self, state: &State, now: Option<Millis>) -> bool {
        let all_returned = || self.participants(state).all(|(_, rebooted)| rebooted);
        self.phase == ShutdownPhase::Idle
            || self.phase == ShutdownPhase::Starting && (all_returned() || self.has_waited(now))
    }

    /// Moves towards the power-off, or back if a skipped host has returned with running VMs.
    fn advance(&mut self, state: &State) {
        let is_needed = |host| state.host(host).is_some_and(|host| self.needs(host));
        if state.vms().any(|vm| vm.is_up() && is_needed(vm.host)) {
            self.phase = ShutdownPhase::StoppingVms;
            self.released.clear();
            return;
        }
        let is_awaited =
            |host: &HostRecord| self.needs(host) && !self.released.contains_key(&host.id);
        if state.hosts().any(is_awaited) {
            self.phase = ShutdownPhase::ReleasingStorage;
            return;
        }
        self.phase = ShutdownPhase::PoweringOff;
        let released = self.released.iter();
        self.boots = released
            .map(|(host, it)| (*host, Some(it.boot_id.clone())))
            .gather();
    }
}

pub(crate) fn apply(step: &mut Step<'_>, change: &ShutdownChange) -> Result<Outcome, Refused> {
    match change {
        ShutdownChange::Begin { request } => begin(step, *request)?,
        ShutdownChange::Cancel => cancel(step.state)?,
        ShutdownChange::Resume { vm } => guests::resume(step, *vm)?,
        ShutdownChange::Released {
            host,
            boot_id,
            warning,
        } => {
            hosts::known(step, *host)?;
            // A report that is no longer required has no effect.
            if step.state.shutdown_duty(*host, boot_id) == Some(Duty::ReleaseStorage)
                && let Some(shutdown) = &mut step.state.shutdown
            {
                let (boot_id, warning) = (boot_id.clone(), warning.clone());
                shutdown
                    .released
                    .insert(*host, Release { boot_id, warning });
            }
        }
    }
    Ok(Outcome::default())
}

fn begin(step: &mut Step<'_>, request: ShutdownRequest) -> Result<(), Refused> {
    let state = &mut *step.state;
    request
        .guest_timeout_seconds
        .map_or(Ok(()), check_timeout)?;
    if let Some(shutdown) = &mut state.shutdown {
        if shutdown.is_waiting() || !request.skip_unreachable {
            return Err(Refused::wrong_phase(
                "a cluster shutdown is already in progress",
                "run `lqx cluster shutdown --status` to see its progress",
            ));
        }
        shutdown.request.skip_unreachable = true;
        return Ok(());
    }
    if !request.skip_unreachable
        && let Some(host) = state.hosts().find(|host| !host.is_up())
    {
        return Err(Refused::not_ready(
            format!("host `{}` is unreachable", host.name),
            "bring the host online, or continue without it with `--skip-unreachable`",
        ));
    }
    let blockers = view::blockers(state);
    if let Some(first) = blockers.first() {
        let more = match blockers.len() - 1 {
            0 => String::new(),
            count => format!(", and {count} more"),
        };
        return Err(Refused::in_use(
            format!("a shutdown would interrupt a running operation: {first}{more}"),
            "wait for the operations to finish, or cancel them",
        ));
    }
    state.shutdown = Some(Shutdown::new(state, step.at, request));
    Ok(())
}

fn check_timeout(seconds: u32) -> Result<(), Refused> {
    if (1..=GUEST_TIMEOUT_SECONDS_MAX).contains(&seconds) {
        return Ok(());
    }
    Err(Refused::invalid(
        format!("the guest timeout cannot be {seconds} s"),
        format!("use 1 to {GUEST_TIMEOUT_SECONDS_MAX} s"),
    ))
}

fn cancel(state: &mut State) -> Result<(), Refused> {
    state.not_power_failing()?;
    guests::check_none_suspending(state)?;
    let Some(shutdown) = &mut state.shutdown else {
        return Err(Refused::wrong_phase(
            "no cluster shutdown is in progress",
            "no action is needed",
        ));
    };
    if shutdown.phase == ShutdownPhase::PoweringOff {
        return Err(Refused::wrong_phase(
            "the hosts are already powering off",
            "wait until they are off, then power them on",
        ));
    }
    // The option concerns the power-on, which a cancelled shutdown never reaches.
    shutdown.request.leave_stopped &= shutdown.phase == ShutdownPhase::Starting;
    shutdown.phase = ShutdownPhase::Idle;
    Ok(())
}

/// Takes the steps that have become possible. Runs after every command. `now` is the leader's
/// time, if the command is the leader's.
pub(crate) fn proceed(step: &mut Step<'_>, now: Option<Millis>) {
    let Some(mut shutdown) = step.state.shutdown.take() else {
        return;
    };
    if shutdown.is_after_outage(step.state, now) {
        (shutdown.phase, shutdown.waiting_since) = (ShutdownPhase::Starting, None);
        shutdown.power_failure = None;
    }
    if let Some(failure) = &mut shutdown.power_failure
        && now.is_some_and(|now| failure.ends_order(now))
    {
        failure.ordered_ms = None;
    }
    if shutdown.is_over(step.state, now) {
        return guests::restart(step, &shutdown);
    }
    if shutdown.phase != ShutdownPhase::Starting {
        guests::stop(step, &mut shutdown);
    }
    if !shutdown.is_waiting() {
        shutdown.advance(step.state);
    }
    if shutdown.is_waiting() {
        shutdown.waiting_since = shutdown.waiting_since.or(now);
    }
    step.state.shutdown = Some(shutdown);
}

/// A host has rebooted, perhaps because all hosts lost power. Each must therefore report again:
/// old reports could power off a cluster that has just been started.
pub(crate) fn host_booted(state: &mut State) {
    if let Some(shutdown) = state.shutdown.as_mut().filter(|it| !it.is_waiting()) {
        shutdown.released.clear();
    }
}

/// Keeps the end of a shutdown in progress from starting this VM again.
pub(crate) fn leave_stopped(state: &mut State, vm: VmId) {
    if let Some(shutdown) = &mut state.shutdown {
        shutdown.vms.remove(&vm);
    }
}
