//! [`Migrator`] for real VM processes. The process is the authority on its migration's state: it
//! reports every change, and greets a restarted daemon with the current one.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use api::FaultCode;
use api::ids::VmId;
use api::vms::VmExit;
use hostd_state::Fault;
use hostd_sys::report::chain;
use hostd_sys::tasks::spawn;
use tracing::{info, warn};
use vmm::control::{Answer, Operation, RefusalCode};
use vmm::migration::{MigrationState, SendConfig, SendPhase};

use super::{Activity, Entry, Shared, Supervisors};
use crate::control::{ASK_TIMEOUT, Control, ControlError, ask, ask_on, ask_with};
use crate::launch::VmFolder;
use crate::migration::{MigrationStatus, Migrator, Progress, RunChannel, SendOptions};
use crate::plan::disk_id;
use crate::refusals::shortened;
use crate::{OpenedVm, Phase, VmPlan, fault};

/// Bounds what a VM process can have written to the log.
const STEPS_MAX: usize = 64;

/// The daemon's part of the pause on a destination.
#[derive(Debug, Clone, Copy)]
pub(super) struct Decision {
    /// From learning that the state has arrived until the switch-over is applied on this host.
    commit: Duration,
    /// From then until the process has answered the order to run.
    order: Duration,
}

impl Entry {
    pub(super) fn is_migrating(&self) -> bool {
        self.migration
            .as_ref()
            .is_some_and(MigrationStatus::is_in_progress)
    }
}

impl Shared {
    /// Records the state that a VM process has reported.
    pub(super) fn note_migration(&self, vm: VmId, folder: &VmFolder, state: MigrationState) {
        // Progress is polled. Signalling it would run the reconcilers twice a second, and as the
        // guest pauses. Only the start of the copy is signalled, for the VM's CPU limit.
        if let MigrationState::Sending(new) = &state
            && let Some(entry) = self.vms().get_mut(&vm)
            && let Some(MigrationStatus::Sending { progress }) = &mut entry.migration
            && progress.phase != SendPhase::Connecting
        {
            *progress = *new;
            return;
        }
        let status = match state {
            MigrationState::Sending(progress) => MigrationStatus::Sending { progress },
            MigrationState::Sent => MigrationStatus::Sent,
            MigrationState::Failed { aborted: true, .. } => MigrationStatus::aborted(),
            MigrationState::Failed { cause, .. } => MigrationStatus::failed(shortened(&cause)),
            MigrationState::Receiving => MigrationStatus::Receiving,
            MigrationState::Received => MigrationStatus::Received,
            MigrationState::Resumed(stats) => {
                match std::fs::remove_file(folder.incoming()) {
                    Ok(()) => info!(%vm, ?stats, "migrated VM resumed"),
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                    Err(error) => warn!(%vm, %error, "could not remove the migration marker"),
                }
                MigrationStatus::Resumed { stats }
            }
        };
        self.update(vm, |entry| {
            entry.migration = Some(status);
            entry.awaits_source = false;
        });
    }
}

impl Supervisors {
    /// Adds the daemon's steps of the latest switch-over to the counters of a VM's process.
    pub(crate) fn with_decision(
        &self,
        vm: VmId,
        mut counters: BTreeMap<String, u64>,
    ) -> BTreeMap<String, u64> {
        let decision = self.shared.vms().get(&vm).and_then(|entry| entry.decision);
        if let Some(Decision { commit, order }) = decision {
            let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
            let waited = counters.get("migration.await_decision_us").copied();
            // What the process waited for besides the commit: its event, and the order's way to it.
            let messages = waited.unwrap_or(0).saturating_sub(micros(commit));
            for (step, value) in [
                ("commit", micros(commit)),
                ("messages", messages),
                ("order", micros(order)),
            ] {
                counters.insert(format!("migration.daemon_{step}_us"), value);
            }
        }
        counters
    }

    /// The order to run, with the latest lease that is known for the process.
    fn run_order(&self, vm: VmId, lease_until_ms: Option<u64>) -> Operation {
        let latest = self.shared.with(vm, |entry| {
            if !entry.process.leased {
                return None;
            }
            entry.lease_until_ms = entry.lease_until_ms.max(lease_until_ms);
            entry.lease_until_ms
        });
        let lease_until_ms = latest.flatten().or(lease_until_ms);
        Operation::RunMigrated { lease_until_ms }
    }

    async fn ask_migration(
        &self,
        vm: VmId,
        operation: Operation,
        fds: &[BorrowedFd<'_>],
    ) -> Result<(), Fault> {
        let path = VmFolder::of(&self.shared.config.run, vm).control();
        match ask_with(&path, operation, fds, ASK_TIMEOUT).await {
            Ok(_) => Ok(()),
            Err(ControlError::Refused(refusal)) => Err(match refusal.code {
                RefusalCode::Unsavable => fault(
                    FaultCode::NotMigratable,
                    shortened(&refusal.message),
                    "detach the device, then retry",
                ),
                _ => fault(
                    FaultCode::MigrationRefused,
                    shortened(&refusal.message),
                    "remove the cause, then retry",
                ),
            }),
            Err(error) => Err(fault(
                FaultCode::VmSilent,
                chain(&error),
                "retry the operation",
            )),
        }
    }
}

impl Migrator for Supervisors {
    async fn send(
        &self,
        vm: VmId,
        sockets: Vec<OwnedFd>,
        options: SendOptions,
    ) -> Result<(), Fault> {
        self.handle(vm).await_extension().await;
        let starting = MigrationStatus::Sending {
            progress: Progress::default(),
        };
        let is_idle = |entry: &&mut Entry| {
            let is_busy = entry.is_migrating()
                || entry.guest.in_snapshot
                || matches!(entry.activity, Activity::Saving | Activity::Upgrading);
            matches!(entry.phase, Phase::Running | Phase::Paused) && !is_busy
        };
        // Set before the request, because the process's events can overtake its reply.
        let earlier = match self.shared.vms().get_mut(&vm).filter(is_idle) {
            Some(entry) => entry.migration.replace(starting.clone()),
            None => {
                let cause = "the VM is not running, or another operation is in progress";
                return Err(fault(
                    FaultCode::MigrationRefused,
                    cause,
                    "retry when the VM is running and idle",
                ));
            }
        };
        let config = SendConfig {
            streams: u8::try_from(sockets.len()).unwrap_or(u8::MAX),
            downtime_ms: u32::try_from(options.downtime.as_millis()).unwrap_or(u32::MAX),
            bytes_per_second: options.bytes_per_second,
            mirror: options.mirror.into_iter().map(disk_id).collect(),
        };
        // A task of its own, so that a cancelled caller cannot leave the provisional status behind.
        let supervisors = self.clone();
        let request = spawn(async move {
            let fds: Vec<_> = sockets.iter().map(AsFd::as_fd).collect();
            let result = supervisors
                .ask_migration(vm, Operation::Migrate(config), &fds)
                .await;
            supervisors.shared.update(vm, |entry| {
                if result.is_err() && entry.migration == Some(starting) {
                    entry.migration = earlier;
                }
            });
            result
        });
        request
            .await
            .map_err(|error| fault(FaultCode::VmSilent, chain(&error), "retry the operation"))?
    }

    async fn receive(
        &self,
        plan: VmPlan,
        opened: OpenedVm,
        sockets: Vec<OwnedFd>,
    ) -> Result<(), Fault> {
        self.start_process(plan, opened, Some(sockets)).await
    }

    fn status(&self, vm: VmId) -> Option<MigrationStatus> {
        let vms = self.shared.vms();
        let entry = vms.get(&vm)?;
        match &entry.phase {
            Phase::Ended(exit) if entry.is_migrating() => {
                Some(MigrationStatus::failed(match exit {
                    VmExit::VmmError { message } => message.clone(),
                    VmExit::ProcessDied { status } => format!("the VM process died: {status}"),
                    _ => "the VM stopped during the migration".to_owned(),
                }))
            }
            _ => entry.migration.clone(),
        }
    }

    async fn abort(&self, vm: VmId) -> Result<(), Fault> {
        if self.pid(vm).is_none() {
            return Ok(());
        }
        self.ask_migration(vm, Operation::AbortMigration, &[]).await
    }

    async fn run(&self, vm: VmId, lease_until_ms: Option<u64>) -> Result<(), Fault> {
        self.ask_migration(vm, self.run_order(vm, lease_until_ms), &[])
            .await
    }

    async fn open_run_channel(&self, vm: VmId) -> RunChannel {
        let path = VmFolder::of(&self.shared.config.run, vm).control();
        RunChannel(Control::connect(&path).await.ok())
    }

    async fn run_over(
        &self,
        channel: RunChannel,
        vm: VmId,
        lease_until_ms: Option<u64>,
        commit: Duration,
    ) -> Result<(), Fault> {
        let (started, order) = (Instant::now(), self.run_order(vm, lease_until_ms));
        let is_done = match channel.0 {
            Some(control) => ask_on(control, order, &[], ASK_TIMEOUT).await.is_ok(),
            None => false,
        };
        // The order is idempotent, and a second attempt reports why it fails.
        if !is_done {
            self.run(vm, lease_until_ms).await?;
        }
        if let Some(entry) = self.shared.vms().get_mut(&vm) {
            let order = started.elapsed();
            entry.decision = Some(Decision { commit, order });
        }
        Ok(())
    }

    async fn steps(&self, vm: VmId) -> BTreeMap<String, u64> {
        let path = VmFolder::of(&self.shared.config.run, vm).control();
        let Ok(Answer::Metrics { counters }) = ask(&path, Operation::Metrics).await else {
            return BTreeMap::new();
        };
        let step = |(name, value): (String, u64)| {
            Some((name.strip_prefix("migration.")?.to_owned(), value))
        };
        let counters = self.with_decision(vm, counters).into_iter();
        counters.filter_map(step).take(STEPS_MAX).collect()
    }
}
