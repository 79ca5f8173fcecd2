//! Migration between fake processes. Each socket carries the VM's ID and an acknowledgement, so a
//! broken or miswired relay fails the migration. No disk contents are copied.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use api::FaultCode;
use api::ids::VmId;
use api::vms::VmExit;
use hostd_state::Fault;
use hostd_vms::migration::{MigrationStatus, Migrator, Progress, SendOptions, SendPhase, Stats};
use hostd_vms::{OpenedVm, Phase, VmPlan, fault};

use super::{FakeLauncher, Process, Shared};
use crate::lock;

const POLL: Duration = Duration::from_millis(5);
const SYNCED: &[u8] = b"synced";
const COMPLETE: &[u8] = b"complete";

/// A point at which a test can hold fake migrations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MigrationHold {
    /// On the source: the status stays `Sending`.
    Sending,
    /// On the destination: the status stays `Receiving` while the source is `Sent`.
    Receiving,
    /// On the destination: the status stays `Received` after `run`.
    Resuming,
}

#[derive(Debug)]
pub(super) struct Migration {
    status: MigrationStatus,
    /// Also distinguishes this migration from later ones.
    started: Instant,
    ordered_to_run: bool,
}

impl Migration {
    fn new(status: MigrationStatus) -> Self {
        Self {
            status,
            started: Instant::now(),
            ordered_to_run: false,
        }
    }
}

impl Process {
    fn migration_status(&self) -> Option<MigrationStatus> {
        let status = &self.migration.as_ref()?.status;
        Some(match self.phase {
            Phase::Ended(_) if status.is_in_progress() => {
                MigrationStatus::failed("the VM stopped during the migration")
            }
            _ => status.clone(),
        })
    }

    fn is_migrating(&self) -> bool {
        self.migration_status()
            .is_some_and(|status| status.is_in_progress())
    }

    fn set_migration_status(&mut self, status: MigrationStatus) {
        if let Some(migration) = &mut self.migration {
            migration.status = status;
        }
    }
}

impl FakeLauncher {
    /// Holds this host's migrations at a point from now on, or releases them.
    pub fn hold_migrations(&self, hold: Option<MigrationHold>) {
        lock(&self.shared.table).migration_hold = hold;
    }

    /// Whether the guest executes here. A source that is `Sent` is still listed as running.
    pub fn executes(&self, vm: VmId) -> bool {
        lock(&self.shared.table)
            .vms
            .get(&vm)
            .is_some_and(|process| {
                process.phase == Phase::Running
                    && process.migration_status() != Some(MigrationStatus::Sent)
            })
    }

    fn spawn(
        &self,
        vm: VmId,
        started: Instant,
        sockets: Vec<OwnedFd>,
        work: impl FnOnce(&Transfer, &UnixStream) -> io::Result<()> + Send + 'static,
    ) {
        let transfer = Transfer {
            shared: Arc::downgrade(&self.shared),
            vm,
            started,
            sockets: sockets.into_iter().map(UnixStream::from).collect(),
        };
        std::thread::spawn(move || {
            let Err(error) = transfer
                .control()
                .and_then(|control| work(&transfer, control))
            else {
                return;
            };
            let message = format!("the migration stream failed: {error}");
            // An aborted or killed process has its final status already.
            let _ = transfer.update(|process| {
                process.set_migration_status(MigrationStatus::failed(&message));
                if process.phase == Phase::Starting {
                    process.phase = Phase::Ended(VmExit::VmmError { message });
                }
            });
        });
        self.signal_change();
    }
}

/// One side of one migration, on a thread that outlives the daemon as a process would.
struct Transfer {
    shared: Weak<Shared>,
    vm: VmId,
    started: Instant,
    sockets: Vec<UnixStream>,
}

impl Transfer {
    fn control(&self) -> io::Result<&UnixStream> {
        for socket in &self.sockets {
            socket.set_nonblocking(false)?;
            socket.set_read_timeout(Some(POLL))?;
        }
        Ok(self.sockets.first().ok_or(ErrorKind::NotConnected)?)
    }

    /// Fails once this migration is over.
    fn with<T>(
        &self,
        access: impl FnOnce(&mut Process, Option<MigrationHold>) -> T,
    ) -> io::Result<T> {
        let shared = self.shared.upgrade().ok_or(ErrorKind::ConnectionAborted)?;
        let mut table = lock(&shared.table);
        let hold = table.migration_hold;
        let process = table.vms.get_mut(&self.vm).filter(|process| {
            process.is_migrating()
                && process
                    .migration
                    .as_ref()
                    .is_some_and(|it| it.started == self.started)
        });
        Ok(access(process.ok_or(ErrorKind::ConnectionAborted)?, hold))
    }

    fn update(&self, change: impl FnOnce(&mut Process)) -> io::Result<()> {
        self.with(|process, _| change(process))?;
        if let Some(shared) = self.shared.upgrade() {
            FakeLauncher { shared }.signal_change();
        }
        Ok(())
    }

    fn wait(&self, until: impl Fn(&mut Process, Option<MigrationHold>) -> bool) -> io::Result<()> {
        while !self.with(&until)? {
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Reads one byte, if one arrives within the polling interval.
    fn poll(&self, mut socket: &UnixStream) -> io::Result<Option<u8>> {
        let mut byte = [0];
        match socket.read_exact(&mut byte) {
            Ok(()) => Ok(Some(byte[0])),
            Err(error) if error.kind() == ErrorKind::WouldBlock => self.with(|_, _| None),
            Err(error) => Err(error),
        }
    }

    fn expect(&self, socket: &UnixStream, mut expected: &[u8]) -> io::Result<()> {
        while !expected.is_empty() {
            if let Some(byte) = self.poll(socket)? {
                expected = expected
                    .strip_prefix(&[byte])
                    .ok_or(ErrorKind::InvalidData)?;
            }
        }
        Ok(())
    }

    /// Page streams may be connected in any order, but not to the control stream.
    fn greeting(&self, index: usize) -> Vec<u8> {
        format!("{} {}", self.vm, index.min(1)).into_bytes()
    }

    fn greeting_bytes(&self) -> u64 {
        (self.greeting(0).len() * self.sockets.len()) as u64
    }

    /// Takes as long as copying the VM's memory at this rate would.
    fn pace(&self, control: &UnixStream, bytes_per_second: u64) -> io::Result<()> {
        let total = self.with(|process, _| process.memory_mib << 20)?;
        loop {
            let bytes_sent =
                (bytes_per_second as f64 * self.started.elapsed().as_secs_f64()) as u64;
            let Some(bytes_left) = total.checked_sub(bytes_sent) else {
                return Ok(());
            };
            let progress = Progress {
                phase: SendPhase::Memory,
                rounds: 1,
                bytes_sent,
                bytes_left,
                bytes_per_second,
                throttle_percent: 0,
            };
            self.update(|process| {
                process.set_migration_status(MigrationStatus::Sending { progress })
            })?;
            self.poll(control)?;
            std::thread::sleep(20 * POLL);
        }
    }

    fn send(&self, mut control: &UnixStream, limit: Option<u64>) -> io::Result<()> {
        for (index, mut socket) in self.sockets.iter().enumerate() {
            socket.write_all(&self.greeting(index))?;
        }
        self.sockets
            .iter()
            .try_for_each(|socket| self.expect(socket, SYNCED))?;
        limit.map_or(Ok(()), |limit| self.pace(control, limit))?;
        let progress = Progress {
            phase: SendPhase::Memory,
            rounds: 1,
            bytes_sent: self.greeting_bytes(),
            bytes_left: COMPLETE.len() as u64,
            bytes_per_second: (self.greeting_bytes() as f64 / self.started.elapsed().as_secs_f64())
                as u64,
            throttle_percent: 0,
        };
        self.update(|process| process.set_migration_status(MigrationStatus::Sending { progress }))?;
        while self.with(|_, hold| hold == Some(MigrationHold::Sending))? {
            self.poll(control)?;
        }
        self.update(|process| process.set_migration_status(MigrationStatus::Sent))?;
        control.write_all(COMPLETE)?;
        // Keeps the sockets open until the process is aborted or killed.
        self.wait(|_, _| false)
    }

    fn receive(&self, control: &UnixStream) -> io::Result<()> {
        for (index, mut socket) in self.sockets.iter().enumerate() {
            self.expect(socket, &self.greeting(index))?;
            socket.write_all(SYNCED)?;
        }
        self.expect(control, COMPLETE)?;
        let paused = Instant::now();
        self.wait(|_, hold| hold != Some(MigrationHold::Receiving))?;
        self.update(|process| process.set_migration_status(MigrationStatus::Received))?;
        self.wait(|process, hold| {
            hold != Some(MigrationHold::Resuming)
                && process
                    .migration
                    .as_ref()
                    .is_some_and(|it| it.ordered_to_run)
        })?;
        let stats = Stats {
            forwarding_ms: 0,
            rounds: 1,
            bytes: self.greeting_bytes() + COMPLETE.len() as u64,
            total_ms: self.started.elapsed().as_millis() as u64,
            downtime_us: paused.elapsed().as_micros() as u64,
            throttle_percent: 0,
        };
        self.update(|process| {
            process.phase = Phase::Running;
            process.set_migration_status(MigrationStatus::Resumed { stats });
        })
    }
}

fn refused(cause: &str) -> Fault {
    fault(
        FaultCode::MigrationRefused,
        cause,
        "remove the cause, then retry",
    )
}

impl Migrator for FakeLauncher {
    async fn send(
        &self,
        vm: VmId,
        sockets: Vec<OwnedFd>,
        options: SendOptions,
    ) -> Result<(), Fault> {
        let mut table = lock(&self.shared.table);
        table.failing.clone().map_or(Ok(()), Err)?;
        let process = table.vms.get_mut(&vm);
        let process = process
            .filter(|it| matches!(it.phase, Phase::Running | Phase::Paused) && !it.is_migrating());
        let process = process.ok_or_else(|| refused("the VM is not running, or is migrating"))?;
        let migration = Migration::new(MigrationStatus::Sending {
            progress: Progress::default(),
        });
        let started = process.migration.insert(migration).started;
        drop(table);
        self.spawn(vm, started, sockets, move |transfer, control| {
            transfer.send(control, options.bytes_per_second)
        });
        Ok(())
    }

    async fn receive(
        &self,
        plan: VmPlan,
        opened: OpenedVm,
        sockets: Vec<OwnedFd>,
    ) -> Result<(), Fault> {
        let migration = Migration::new(MigrationStatus::Receiving);
        let (vm, started) = (plan.vm, migration.started);
        self.start_process(plan, opened, Some(migration))?;
        self.spawn(vm, started, sockets, Transfer::receive);
        Ok(())
    }

    fn status(&self, vm: VmId) -> Option<MigrationStatus> {
        lock(&self.shared.table).vms.get(&vm)?.migration_status()
    }

    async fn abort(&self, vm: VmId) -> Result<(), Fault> {
        if let Some(process) = lock(&self.shared.table)
            .vms
            .get_mut(&vm)
            .filter(|it| it.is_migrating())
        {
            if process.phase == Phase::Starting {
                return Err(refused("stop the process to cancel an incoming migration"));
            }
            process.set_migration_status(MigrationStatus::aborted());
        }
        self.signal_change();
        Ok(())
    }

    async fn run(&self, vm: VmId, lease_until_ms: Option<u64>) -> Result<(), Fault> {
        let mut table = lock(&self.shared.table);
        let process = table.vms.get_mut(&vm).filter(|process| {
            matches!(
                process.migration_status(),
                Some(MigrationStatus::Received | MigrationStatus::Resumed { .. })
            )
        });
        let process =
            process.ok_or_else(|| refused("no migration has been received completely"))?;
        if lease_until_ms.is_some() && process.lease_until_ms.is_none() {
            return Err(refused("the VM has no lease"));
        }
        process.lease_until_ms = process.lease_until_ms.max(lease_until_ms);
        if let Some(migration) = &mut process.migration {
            migration.ordered_to_run = true;
        }
        Ok(())
    }
}
