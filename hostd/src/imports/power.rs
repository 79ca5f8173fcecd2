//! Stops a source VM for its cutover, and starts it for a rollback.

use std::time::Duration;

use api::FaultCode;
use api::ids::{TaskId, VmId, VolumeId};
use api::import_plans::ImportMethod;
use api::import_sources::ImportSourceVm;
use api::vms::DEVICES_MAX;
use hostd_state::jobs::imports::{ImportIds, ImportReport};
use hostd_state::records::imports::{Entry, SourceIdentity};
use hostd_sys::fault;
use hostd_vsphere::{Client, Error, PowerState, Vm};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::faults::{Problem, Remedy};
use super::task::Task;
use super::{Session, describe, identity};

/// How often a guest that shuts down is looked at. Half of it adds to the downtime, on average.
const POLL: Duration = Duration::from_millis(250);
/// The pause before a refused shutdown is requested again.
const REPEAT: Duration = Duration::from_secs(5);

/// The timer of a guest's shutdown. It starts at the server's first answer to this task, and again
/// when the server first accepts the request. An outage or a new leader can thus delay a forced
/// power-off, but never hasten it.
pub(super) struct Shutdown {
    /// `None` if the plan shuts nothing down.
    timeout: Option<Duration>,
    since: Option<Instant>,
    is_accepted: bool,
    /// An earlier task may have requested the shutdown.
    is_inherited: bool,
}

impl Shutdown {
    pub(super) fn new(timeout: Option<Duration>, entry: &Entry) -> Self {
        Self {
            timeout,
            since: None,
            is_accepted: false,
            is_inherited: entry.condition.is_some(),
        }
    }

    pub(super) fn has_begun(&self) -> bool {
        self.since.is_some()
    }

    fn accept(&mut self) {
        // After a long outage, this can be a guest that somebody has started again.
        if !self.is_accepted || self.deadline() <= Instant::now() {
            (self.is_accepted, self.since) = (true, None);
        }
    }

    /// Starts the timer if necessary.
    fn deadline(&mut self) -> Instant {
        *self.since.get_or_insert_with(Instant::now) + self.timeout.unwrap_or_default()
    }
}

impl Task {
    pub(super) async fn stop_source(
        &mut self,
        may_shut_down: bool,
        may_power_off: bool,
    ) -> Result<ImportReport, Problem> {
        let session = self.session()?;
        let is_warm = self.method == ImportMethod::Warm;
        let mut vm = self.locate(&session).await?;
        if vm.state.power == PowerState::On && may_shut_down {
            if !self.shutdown.has_begun() {
                Box::pin(self.check_before_shutdown(&session, &vm)).await?;
            }
            // The next attempt searches for a VM that has vanished meanwhile.
            let stopped = self.shut_down(&session.client, may_power_off).await;
            stopped.map_err(Problem::unless_missing)?;
            vm = self.locate(&session).await?;
        }
        match vm.state.power {
            PowerState::Off => {}
            PowerState::On => {
                let next = match self.entry.vm {
                    None => "shut it down or let the plan do so, then retry",
                    Some(_) if is_warm => "shut it down or let the plan do so, then cut over again",
                    Some(_) => "shut it down, then retry with `discard_changes`, or roll back",
                };
                let cause = "the source VM is running";
                return Err(Problem::permanent(FaultCode::SourceRunning, cause, next));
            }
            PowerState::Suspended => {
                let next = "resume it and shut it down, then retry";
                let cause = "the source VM is suspended, so its disks are not consistent";
                return Err(Problem::permanent(FaultCode::SourceRunning, cause, next));
            }
        }
        if is_warm {
            return Ok(ImportReport::SourceStopped);
        }
        let recorded = Box::pin(self.record(&session, &vm)).await;
        let (described, identity) = match recorded {
            Ok(found) => found,
            Err(problem) if self.entry.vm.is_some() => return Err(problem),
            Err(problem) if problem.remedy == Remedy::Wait && self.may_retry() => {
                return Err(problem);
            }
            // For example, a running linked clone locks a shared file.
            Err(problem) => return Ok(ImportReport::Aborted(problem.fault)),
        };
        info!(disks = identity.disks.len(), "the source VM is off");
        let described = (self.imports.cluster).read(|state| state.known_part(described));
        Ok(ImportReport::SourceOff {
            ids: mint_ids(&described)?,
            vm: Box::new(described),
            identity,
        })
    }

    /// Keeps the recorded identity while the disks are unchanged, so that renaming, annotating or
    /// snapshotting the source VM does not keep its copy from resuming.
    async fn record(
        &self,
        session: &Session,
        vm: &Vm,
    ) -> Result<(ImportSourceVm, SourceIdentity), Problem> {
        let old = self.entry.identity.clone();
        if self.method == ImportMethod::Export {
            // The server's content IDs can date from before the shutdown.
            let vm = session.client.refreshed_vm(&vm.id).await?;
            let found = identity::of_export(&vm)?;
            let source = &self.entry.source;
            let old = old.filter(|old| identity::compare_export(&vm, source, old).is_ok());
            return Ok((describe::vm(&vm), old.unwrap_or(found)));
        }
        let (described, found) = identity::record(session, vm).await?;
        let old = old.filter(|old| {
            let mut pairs = found.disks.iter().zip(&old.disks);
            found.disks.len() == old.disks.len()
                && pairs.all(|(found, old)| identity::is_unchanged(found, old))
        });
        Ok((described, old.unwrap_or(found)))
    }

    async fn shut_down(&mut self, client: &Client, may_power_off: bool) -> Result<(), Problem> {
        let id = self.entry.source.id.clone();
        let seconds = self.shutdown.timeout.unwrap_or_default().as_secs();
        self.show_shutdown().await?;
        info!("shutting the source VM down");
        let cause = loop {
            // Tools stop early in a shutdown, which an earlier request may have begun.
            let may_be_stopping = self.shutdown.is_inherited || self.has_requested;
            self.confirm_wanted().await?;
            self.has_requested = true;
            let mut refusal = None;
            match client.shutdown_guest(&id).await {
                Ok(()) => self.shutdown.accept(),
                Err(Error::ToolsUnavailable) if may_be_stopping => {}
                Err(error @ Error::ToolsUnavailable) => break error.to_string(),
                Err(error @ (Error::ShutdownRefused(_) | Error::Busy(_))) => refusal = Some(error),
                Err(error) => return Err(error.into()),
            }
            let deadline = self.shutdown.deadline();
            let (until, why) = match refusal {
                Some(error) => (deadline.min(Instant::now() + REPEAT), format!(": {error}")),
                None => (deadline, String::new()),
            };
            if wait_until_off(client, &id, until).await? {
                return Ok(());
            }
            if until == deadline {
                break format!("the source VM did not shut down within {seconds} seconds{why}");
            }
        };
        if !may_power_off {
            let next = "shut it down yourself or set `force_power_off` on the plan, then retry";
            return Err(Problem::permanent(FaultCode::SourceRunning, cause, next));
        }
        self.confirm_wanted().await?;
        warn!("the source VM did not shut down; powering it off");
        Ok(client.power_off(&id).await?)
    }

    async fn show_shutdown(&mut self) -> Result<(), Problem> {
        let cause = "waiting for the source VM's guest to shut down";
        let next = "if this persists, check the VM's console in vSphere";
        Ok(self
            .show(fault(FaultCode::ShuttingDown, cause, next))
            .await?)
    }

    pub(super) async fn start_source(&mut self) -> Result<ImportReport, Problem> {
        let session = self.session()?;
        let vm = self.locate(&session).await?;
        // A shutdown cannot be cancelled, and would end after the rollback with both VMs off.
        let may_be_stopping = self.entry.interrupts_shutdown() && self.shutdown.timeout.is_some();
        if may_be_stopping && vm.state.power == PowerState::On {
            self.show_shutdown().await?;
            let waited = wait_until_off(&session.client, &vm.id, self.shutdown.deadline()).await;
            waited.map_err(Problem::unless_missing)?;
        }
        self.confirm_wanted().await?;
        session.client.power_on(&vm.id).await?;
        info!("the source VM runs again");
        Ok(ImportReport::SourceStarted)
    }
}

/// Returns false if the VM still runs at `deadline`.
async fn wait_until_off(client: &Client, id: &str, deadline: Instant) -> Result<bool, Problem> {
    loop {
        let state = client.vm_state(id).await?;
        identity::is_connected(&state)?;
        if state.power != PowerState::On {
            return Ok(true);
        }
        if Instant::now() >= deadline {
            return Ok(false);
        }
        sleep(POLL).await;
    }
}

pub(super) fn mint_ids(vm: &ImportSourceVm) -> Result<ImportIds, Problem> {
    let mac = |_| {
        let [a, b, c] = crate::auth::token::random::<3>().map_err(|error| {
            let cause = format!("the random number generator failed: {error}");
            Problem::temporary(FaultCode::Internal, cause, "check the host's log")
        })?;
        Ok(format!("52:4c:51:{a:02x}:{b:02x}:{c:02x}"))
    };
    let macs: Result<_, Problem> = (0..vm.nics.len().min(DEVICES_MAX)).map(mac).collect();
    let volumes = vm.disks.iter().map(|_| (VolumeId::mint(), TaskId::mint()));
    Ok(ImportIds {
        vm: VmId::mint(),
        volumes: volumes.collect(),
        macs: macs?,
    })
}
