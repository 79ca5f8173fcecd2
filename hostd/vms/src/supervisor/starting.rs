//! Starts VM processes, adopts those of an earlier daemon, and gives each its task.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use api::FaultCode;
use hostd_state::Fault;
use hostd_sys::tasks::{spawn, spawn_blocking};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::handover::Handover;
use super::listening::listen;
use super::task::{self, Supervisor, Termination, exit};
use super::{Activity, Entry, Guest, Health, Shared, StartError, Supervisors};
use crate::adopt::{self, Found, Process};
use crate::cgroup::Cgroups;
use crate::launch::{LaunchConfig, LaunchError, UID_FIRST, launch};
use crate::migration::MigrationStatus;
use crate::tpm::Keeper;
use crate::{OpenedVm, Phase, VmPlan, fault, folders};

/// The stop requests that may wait for one VM. More are dropped, and their senders repeat them.
const STOP_REQUESTS_MAX: usize = 8;

impl Supervisors {
    /// Prepares the host and adopts what an earlier daemon left. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// The host lacks what VMs need.
    pub fn start(config: LaunchConfig) -> Result<Self, StartError> {
        std::fs::create_dir_all(&config.run).map_err(StartError::Folder)?;
        let cgroups = config
            .cgroup_root
            .as_deref()
            .map(Cgroups::prepare)
            .transpose()?;
        let found = adopt::scan(&config.run).map_err(StartError::Folder)?;
        let processes = found
            .iter()
            .flat_map(|it| it.process.iter().chain(&it.other));
        let shared = Shared {
            adopted: processes.map(|it| it.identity).collect(),
            config,
            cgroups,
            vms: Mutex::default(),
            last_screens: Mutex::default(),
            changed: watch::Sender::new(0),
            starting: tokio::sync::Mutex::default(),
        };
        let supervisors = Self {
            shared: Arc::new(shared),
        };
        for vm in found {
            let living = vm.process.is_some();
            info!(vm = %vm.record.vm, generation = vm.record.generation, living, "VM adopted");
            supervisors.add(vm);
        }
        Ok(supervisors)
    }

    /// Starts a VM process, which receives its machine over the `incoming` sockets if there are any.
    pub(super) async fn start_process(
        &self,
        plan: VmPlan,
        opened: OpenedVm,
        incoming: Option<Vec<OwnedFd>>,
    ) -> Result<(), Fault> {
        let _starting = self.shared.starting.lock().await;
        if self.shared.vms().contains_key(&plan.vm) {
            return Err(fault(
                FaultCode::StillThere,
                "the VM's previous process has not been cleaned up yet",
                "the host retries automatically",
            ));
        }
        let shared = Arc::clone(&self.shared);
        let uid = self.free_uid();
        let (vm, generation) = (plan.vm, plan.generation);
        // An incoming VM gets its lease with the order to run.
        let lease_until_ms = plan.lease_until_ms.filter(|_| incoming.is_none());
        let launched = spawn_blocking(move || {
            launch(
                &shared.config,
                shared.cgroups.as_ref(),
                &plan,
                opened,
                uid,
                incoming.as_deref(),
            )
        })
        .await
        .map_err(|error| LaunchError::Host {
            step: "start the VMM process",
            source: io::Error::other(error),
        })??;
        info!(%vm, generation, pid = launched.process.pid, "VM process started");
        for process in launched.folders {
            folders::look_after(vm, process);
        }
        // A process whose exit could not be seen counts as ended, and is killed with its cgroup.
        let process = Process::watch(launched.process.identity(), launched.pidfd)
            .inspect_err(|error| warn!(%vm, %error, "could not monitor a VMM process"));
        self.add(Found {
            record: launched.process,
            folder: self.shared.folder(vm),
            process: process.ok(),
            other: None,
            tpm: launched.tpm,
        });
        self.shared.update(vm, |entry| {
            entry.lease_until_ms = entry.lease_until_ms.max(lease_until_ms);
        });
        Ok(())
    }

    fn add(&self, found: Found) {
        let (mut process, folder, tpm) = (found.record, found.folder, found.tpm);
        let (stop_requests, receiver) = mpsc::channel(STOP_REQUESTS_MAX);
        let (upgrades, events) = mpsc::channel(1);
        let handover = (found.process)
            .map(|first| Handover::new(&process, (first, found.other), folder.control(), events))
            .inspect(|handover| handover.describe(&mut process));
        let vm = process.vm;
        let is_incoming = folder.incoming().exists();
        let mut entry = Entry {
            process,
            phase: Phase::Starting,
            since: Instant::now(),
            activity: match handover.as_ref().is_some_and(Handover::is_active) {
                true => Activity::Upgrading,
                false => Activity::Idle,
            },
            health: Health::default(),
            guest: Guest::default(),
            plugs: BTreeMap::new(),
            limits: BTreeMap::new(),
            migration: is_incoming.then_some(MigrationStatus::Receiving),
            decision: None,
            awaits_source: is_incoming,
            lease_until_ms: None,
            guestinfo: watch::Sender::new(None),
            upgrades,
            stop_requests,
            background: JoinSet::new(),
            task: None,
        };
        // The lock is held while the task is made, so its first report finds the entry.
        let mut vms = self.shared.vms();
        match handover {
            Some(handover) => {
                let listening = listen(Arc::clone(&self.shared), vm, folder.clone());
                entry.spawn(listening);
                if folder.tools().exists() {
                    let (shared, wanted) = (Arc::clone(&self.shared), entry.guestinfo.subscribe());
                    let serving = super::guestinfo::serve(shared, vm, folder.clone(), wanted);
                    entry.spawn(serving);
                }
                let supervisor = Supervisor {
                    shared: Arc::clone(&self.shared),
                    vm,
                    tpm: Keeper::new(vm, tpm, folder.tpm_log()),
                    folder,
                    handover,
                    control: None,
                    screen: None,
                    stop_requests: receiver,
                    phase: Phase::Starting,
                    termination: Termination::NotRequested,
                    agent_was_asked: false,
                };
                entry.task = Some(spawn(supervisor.run()));
            }
            None => {
                self.shared.keep_dump(vm, &folder);
                let cgroups = self.shared.cgroups.as_ref();
                entry.guest.rtc.finish(task::last_rtc_offset(&folder));
                entry.health.incidents.crash = task::last_crash(&folder);
                entry.phase = Phase::Ended(exit(vm, &folder, cgroups, None, false));
            }
        }
        vms.insert(vm, entry);
        drop(vms);
        self.shared.signal_change();
    }

    /// The smallest id that no VM here has.
    fn free_uid(&self) -> u32 {
        let vms = self.shared.vms();
        let used: std::collections::BTreeSet<u32> = vms.values().map(|it| it.process.uid).collect();
        (UID_FIRST..)
            .find(|uid| !used.contains(uid))
            .unwrap_or(UID_FIRST)
    }
}
