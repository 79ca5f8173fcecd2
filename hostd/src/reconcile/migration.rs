//! Carries out this host's part in live migrations, with one worker per VM.
//!
//! ```text
//!   source daemon ── tunnel 0: immutable local files, then READY back ── destination daemon
//!   source VMM ───── 1 to 9 more tunnels, as sockets (`peers::streams`) ── destination VMM
//! ```
//! The replicated state decides who runs the guest (`hostd_state::transitions::vms::migration`). The VM
//! reconciler kills whichever process is left over.

mod cold;
mod destination;
mod source;

use std::fmt::Display;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, TaskId, VmId};
use hostd_state::rules::vms::migration::Duty;
use hostd_state::transitions::vms::migration::MigrationReport;
use hostd_state::{Command, Fault, State};
use hostd_sys::background;
use tracing::{Instrument as _, warn};

use super::{Agreed, HostBackends};
use crate::cluster::Cluster;
use crate::loops::Pacer;
use crate::peers::Peers;
use crate::peers::streams::{Relay, Terms};
use crate::peers::tunnel::Tunnel;
use crate::storage::transfer::TransferPlan;
use crate::vms::MigratingBackends;
use crate::vms::migration::{MigrationStatus, Migrator};
use crate::vms::{Launcher, LocalVm, fault};
use crate::workers::Workers;

/// The destination sends this byte when its VM process exists.
const READY: u8 = b'R';
/// The pause before a failed step is retried.
const RETRY: Duration = Duration::from_secs(1);

/// Starts a worker for each VM that needs one.
pub(super) async fn run<B: MigratingBackends>(
    (cluster, peers, backends): (Cluster, Peers, Arc<HostBackends<B>>),
    mut pacer: Pacer,
) {
    let host = peers.host();
    let mut workers = Workers::<VmId>::new();
    pacer.wake_on(backends.launcher.changed());
    loop {
        tokio::select! {
            () = pacer.next() => {}
            Some(()) = workers.next_ended() => {}
        }
        workers.reap();
        let mut sending = backends.launcher.list();
        sending.retain(|process| is_sending(backends.launcher.status(process.vm)));
        for vm in cluster.read(|state| needing_work(state, host, &sending)) {
            let worker = Worker {
                vm,
                host,
                cluster: cluster.clone(),
                peers: peers.clone(),
                backends: Arc::clone(&backends),
            };
            let span = tracing::info_span!("migration", %vm);
            workers.spawn_with_back_off(vm, RETRY, worker.work().instrument(span));
        }
    }
}

/// The VMs that this host has a duty for, and the sources whose migration ended unnoticed.
fn needing_work(state: &State, host: HostId, sending: &[LocalVm]) -> Vec<VmId> {
    let migrating = state.migrating_vms().map(|vm| vm.id);
    let duties = migrating.filter(|vm| state.migration_duty(*vm, host).is_some());
    let orphans = sending
        .iter()
        .filter(|it| state.source_may_resume(it.vm, it.generation, None));
    duties.chain(orphans.map(|it| it.vm)).collect()
}

fn is_sending(status: Option<MigrationStatus>) -> bool {
    matches!(
        status,
        Some(MigrationStatus::Sending { .. } | MigrationStatus::Sent)
    )
}

fn failed(cause: impl Into<String>) -> Fault {
    fault(
        FaultCode::NotReady,
        cause,
        "check both hosts and the network between them, then migrate again",
    )
}

fn disconnected(error: impl Display) -> Fault {
    failed(format!("the migration connection failed: {error}"))
}

/// The connections of one migration. They stay open until its outcome is committed, so the other
/// host does not report a lost connection in place of the real cause of a failure.
#[derive(Default)]
struct Connections {
    files: Option<Tunnel>,
    relays: Vec<Relay>,
}

impl Connections {
    /// Returns the socket that a VM process uses for this tunnel.
    fn socket(&mut self, peers: &Peers, tunnel: Tunnel, terms: Terms) -> Result<OwnedFd, Fault> {
        let (socket, relay) = peers.tunnel_socket(tunnel, terms).map_err(disconnected)?;
        self.relays.extend(relay);
        Ok(socket)
    }
}

struct Worker<B: MigratingBackends> {
    vm: VmId,
    host: HostId,
    cluster: Cluster,
    peers: Peers,
    backends: Arc<HostBackends<B>>,
}

impl<B: MigratingBackends> Worker<B> {
    async fn work(self) -> Result<(), Fault> {
        let done = match self.duty() {
            Some(Duty::Send(migration)) if migration.cold => self.send_cold(migration).await,
            Some(Duty::Receive(migration)) if migration.cold => self.receive_cold(migration).await,
            Some(Duty::Send(migration)) => self.send(migration).await,
            Some(Duty::Receive(migration)) => self.receive(migration).await,
            Some(Duty::Run(migration)) => self.run(migration, Default::default()).await,
            Some(Duty::CleanUp(task)) => self.clean_up(task).await,
            None => self.resume_source(None).await,
        };
        if let Err(fault) = &done {
            warn!(
                code = fault.code.as_str(),
                cause = fault.cause,
                "migration step failed; retrying"
            );
        }
        done
    }

    async fn clean_up(&self, task: TaskId) -> Result<(), Fault> {
        // A failover may have made this host the owner since.
        let is_owner = || {
            self.cluster
                .read(|state| state.vm(self.vm).is_some_and(|vm| vm.host == self.host))
        };
        // The plan is taken early because the VM may be deleted while its process exits.
        let plan = self.transfer_plan()?;
        self.wait_until(|| is_owner() || self.process().is_none())
            .await;
        if !is_owner() {
            let plan = self.transfer_plan().unwrap_or(plan);
            self.backends.volumes.remove_files(&plan).await?;
        }
        self.commit(Duty::CleanUp(task), task, MigrationReport::CleanedUp)
            .await;
        Ok(())
    }

    /// Fails if this host has a copy of a volume that it is about to receive.
    async fn check_vacant(&self, task: TaskId) -> Result<(), Fault> {
        let unchecked = || self.cluster.read(|state| state.unchecked_copies(self.vm));
        while let Some(copies) = unchecked() {
            for (pool, stored) in copies {
                if self.backends.volumes.has_copy(pool, stored).await? {
                    return Err(super::moves::other_copy(FaultCode::InUse));
                }
            }
            self.report(task, MigrationReport::Vacant).await;
            let applied = self.wait_until(|| unchecked().is_none());
            let _elapsed = tokio::time::timeout(RETRY, applied).await;
        }
        match self.duty() {
            Some(Duty::Receive(migration)) if migration.task == task => Ok(()),
            _ => Err(failed("the migration has ended")),
        }
    }

    fn duty(&self) -> Option<Duty> {
        self.cluster
            .read(|state| state.migration_duty(self.vm, self.host))
    }

    fn status(&self) -> Option<MigrationStatus> {
        self.backends.launcher.status(self.vm)
    }

    fn process(&self) -> Option<LocalVm> {
        let mut processes = self.backends.launcher.list().into_iter();
        processes.find(|process| process.vm == self.vm)
    }

    fn transfer_plan(&self) -> Result<TransferPlan, Fault> {
        let plan = self.cluster.read(|state| TransferPlan::of(state, self.vm));
        plan.ok_or_else(|| failed("the VM was deleted"))
    }

    /// Waits until `look` finds something in the state or the VM's process.
    async fn wait_for<T>(&self, look: impl Fn() -> Option<T>) -> T {
        let mut state = self.cluster.watch_resources();
        let mut processes = self.backends.launcher.changed();
        loop {
            if let Some(found) = look() {
                return found;
            }
            tokio::select! {
                Ok(()) = state.changed() => {}
                Ok(()) = processes.changed() => {}
                else => std::future::pending().await,
            }
        }
    }

    async fn wait_until(&self, holds: impl Fn() -> bool) {
        self.wait_for(|| holds().then_some(())).await;
    }

    /// Runs `work`, and cancels it when `duty` ends.
    async fn during<T>(
        &self,
        duty: Duty,
        work: impl Future<Output = Result<T, Fault>>,
    ) -> Result<T, Fault> {
        tokio::select! {
            biased;
            () = self.wait_until(|| self.duty() != Some(duty)) => Err(failed("the migration has ended")),
            done = work => done,
        }
    }

    async fn report(&self, task: TaskId, report: MigrationReport) {
        if let MigrationReport::Failed(fault) = &report {
            background::failed(&fault.cause);
            warn!(%task, code = fault.code.as_str(), cause = fault.cause, "migration failed");
        }
        let command = Command::VmMigrationObserved {
            vm: self.vm,
            task,
            report,
        };
        if let Err(error) = self.cluster.report(command).await {
            warn!(%error, "migration report was not committed");
        }
    }

    /// Repeats a report that ends `duty`, until the duty has ended for this or any other reason.
    async fn commit(&self, duty: Duty, task: TaskId, report: MigrationReport) {
        let repeat = async {
            loop {
                self.report(task, report.clone()).await;
                tokio::time::sleep(RETRY).await;
            }
        };
        let _ended: Result<(), Fault> = self.during(duty, repeat).await;
    }
}
