//! Supplies the blocks of a source VM's disk to an on-demand copy.
//!
//! While the import's snapshot freezes the files, the source VM may run or be unregistered. Only
//! the files' content IDs are compared, every few seconds.
//!
//! Without a snapshot, a block is delivered only after a check of the source VM that began after
//! the block had arrived. Concurrent reads share such a check. It sees only the power state and the
//! change version, so a write by another VM or by a tool on the host shows only in the content IDs,
//! which `verify` compares.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use api::FaultCode;
use api::ids::VmId;
use api::import_sources::ImportSourceVm;
use futures_util::future::BoxFuture;
use hostd_state::records::imports::DiskIdentity;
use hostd_state::records::volumes::on_demand::{OnDemand, Origin};
use hostd_vsphere::Disk;
use tokio::sync::Mutex;

use super::faults::{Problem, Remedy, changed, plan_removed};
use super::files::{self, Watched};
use super::{Imports, Session, identity, lineage, pass_reader};
use crate::cluster::Cluster;
use crate::on_demand::{
    BlockSource, PassError, PassReader, PassRequest, SourceError, Sources, Urgency,
};
use crate::storage::remote::{Chain, Priority};

/// The greatest age of the last comparison of frozen files when a block is delivered. The
/// background copy renews it early, so that a guest rarely waits for it.
const BACKGROUND_CHECK_AGE: Duration = Duration::from_secs(5);
const DEMAND_CHECK_AGE: Duration = Duration::from_secs(15);

/// A disk as the import's entry described it when it was opened.
struct ImportedDisk {
    cluster: Cluster,
    session: Session,
    owner: VmId,
    vm: ImportSourceVm,
    index: usize,
    recorded: DiskIdentity,
}

struct SourceDisk {
    disk: ImportedDisk,
    chain: Chain,
    files: Watched,
    checked: Mutex<Check>,
    /// A call has failed for another reason than an outage or a lock.
    must_reopen: AtomicBool,
}

/// The latest successful check of the source VM.
struct Check {
    began: Instant,
    /// `None` if the disk was opened under a snapshot.
    change_version: Option<String>,
}

impl Sources for Imports {
    fn open<'a>(
        &'a self,
        copy: &'a OnDemand,
    ) -> BoxFuture<'a, Result<Arc<dyn BlockSource>, SourceError>> {
        Box::pin(async move {
            let Origin::Import { plan, disk } = copy.origin else {
                return Err(plan_removed().into());
            };
            let index = disk as usize;
            let found = self.cluster.read(|state| {
                let (plan, _, entry) = state.import_of(copy.vm)?;
                let recorded = entry.identity.as_ref()?.disks.get(index)?;
                Some((plan.source, entry.source.clone(), recorded.clone()))
            });
            let (source, vm, recorded) = found.ok_or_else(plan_removed)?;
            let mut session = self.session(source)?;
            session.limiter = Some(self.limiter(plan));
            let disk = ImportedDisk {
                cluster: self.cluster.clone(),
                session,
                owner: copy.vm,
                vm,
                index,
                recorded,
            };
            let disk: Arc<dyn BlockSource> = Arc::new(disk.open().await?);
            Ok(disk)
        })
    }

    fn open_pass<'a>(
        &'a self,
        request: &'a PassRequest,
    ) -> BoxFuture<'a, Result<Box<dyn PassReader>, PassError>> {
        Box::pin(async move {
            pass_reader::open(self, request)
                .await
                .map_err(PassError::from)
        })
    }
}

impl ImportedDisk {
    /// The name of the snapshot that protects the files now.
    fn snapshot(&self) -> Option<String> {
        self.cluster.read(|state| {
            let (_, _, entry) = state.import_of(self.owner)?;
            entry
                .snapshots
                .last()
                .filter(|_| entry.is_protected(state))
                .cloned()
        })
    }

    async fn open(mut self) -> Result<SourceDisk, Problem> {
        let began = Instant::now();
        let found = identity::find(&self.session.client, &self.vm).await;
        match found {
            Ok(vm) => {
                self.session.client = self.session.client.via_host(vm.state.host.as_deref());
                self.vm.datacenter = vm.datacenter;
            }
            Err(_) if self.snapshot().is_some() => {}
            Err(problem) => return Err(self.classify(problem).await),
        }
        let opened = match self.snapshot() {
            Some(name) => self.open_frozen(name).await.map(|chain| (chain, None)),
            None => self
                .reopen()
                .await
                .map(|(chain, version)| (chain, Some(version))),
        };
        let (chain, change_version) = match opened {
            Ok(opened) => opened,
            Err(problem) => return Err(self.classify(problem).await),
        };
        let paths = chain.links().iter().map(|it| it.path.clone()).collect();
        let remote = files::at(&self.session, &self.vm.datacenter, paths);
        Ok(SourceDisk {
            disk: self,
            files: Watched::new(remote, chain.links()),
            chain,
            checked: Mutex::new(Check {
                began,
                change_version,
            }),
            must_reopen: AtomicBool::new(false),
        })
    }

    async fn reopen(&self) -> Result<(Chain, String), Problem> {
        Box::pin(identity::reopen(&self.session, &self.vm, &self.recorded)).await
    }

    async fn open_frozen(&self, snapshot: String) -> Result<Chain, Problem> {
        let remote = files::at(
            &self.session,
            &self.vm.datacenter,
            descriptors(&self.recorded),
        );
        let missing = match remote.open().await.map_err(Problem::from) {
            Ok(chain) if identity::is_unchanged(&identity::of_chain(&chain), &self.recorded) => {
                return Ok(chain);
            }
            Err(problem) if problem.remedy != Remedy::None => return Err(problem),
            other => other.err().filter(|it| it.is(FaultCode::SourceMissing)),
        };
        // The removal of an older snapshot merges the files, but ours keeps its content.
        let names = std::slice::from_ref(&snapshot);
        let found = lineage::resolve(&self.session.client, &self.vm, names).await;
        let found = match found {
            Ok(mut found) => Ok(found.frozen[0].disks.swap_remove(self.index)),
            Err(problem) if problem.is(FaultCode::SourceChanged) => {
                let moved = Box::pin(self.find_by_content(&snapshot)).await;
                moved.map_err(Problem::into_temporary)?.ok_or(problem)
            }
            Err(problem) => Err(problem),
        };
        // A missing file may return, whatever else has happened to the VM.
        let found = found.map_err(|problem| missing.unwrap_or(problem))?;
        let chain = files::open_chain(&self.session, &found).await?;
        let (top, cid) = (
            &chain.links()[0],
            self.recorded.files.first().and_then(|it| it.cid),
        );
        if top.cid != cid || chain.size() != self.vm.disks[self.index].size_bytes {
            return Err(changed(&format!(
                "the disk {} was modified",
                top.path.escape_debug()
            )));
        }
        Ok(chain)
    }

    /// The only disk of our snapshot that has the recorded content ID and size. The snapshot
    /// outlasts a move of the files, and any change to the disks that the VM runs from.
    async fn find_by_content(&self, name: &str) -> Result<Option<Disk>, Problem> {
        let client = &self.session.client;
        let vm = identity::find(client, &self.vm).await?;
        let Some(snapshot) = vm.snapshots.iter().find(|it| it.name == name) else {
            return Ok(None);
        };
        let cid = self.recorded.files.first().and_then(|it| it.cid);
        let wanted = (cid, self.vm.disks[self.index].size_bytes);
        let mut found = Vec::new();
        for disk in client.snapshot_disks(&vm, &snapshot.id).await? {
            let links = files::of(&self.session, &disk)?.inspect().await?;
            if cid.is_some() && links.first().map(|it| (it.cid, it.size_bytes)) == Some(wanted) {
                found.push(disk);
            }
        }
        Ok(found.pop().filter(|_| found.is_empty()))
    }

    /// A VM or datacenter that is missing may only have moved, and the leader searches for it.
    async fn classify(&self, problem: Problem) -> Problem {
        if !problem.is(FaultCode::SourceMissing) {
            return problem;
        }
        if self.snapshot().is_some() {
            return problem.into_temporary();
        }
        match Box::pin(identity::find(&self.session.client, &self.vm)).await {
            Ok(vm) if vm.datacenter == self.vm.datacenter => problem,
            _ => problem.into_temporary(),
        }
    }
}

fn descriptors(recorded: &DiskIdentity) -> Vec<String> {
    let descriptors = recorded.files.iter().filter(|it| it.cid.is_some());
    descriptors.map(|it| it.path.clone()).collect()
}

impl SourceDisk {
    /// Checks that the source had not changed when this call began or, if its files are frozen, at
    /// most `age` before.
    async fn confirm(&self, age: Duration) -> Result<(), Problem> {
        if self.disk.snapshot().is_none() {
            let confirmed = self.confirm_stopped().await;
            // The snapshot may have been taken during the check.
            if confirmed.is_ok() || self.disk.snapshot().is_none() {
                return confirmed;
            }
        }
        self.files.check_if_older(age).await
    }

    async fn confirm_stopped(&self) -> Result<(), Problem> {
        let called = Instant::now();
        let mut checked = self.checked.lock().await;
        if checked.began > called {
            return Ok(());
        }
        let (client, began) = (&self.disk.session.client, Instant::now());
        let state = client.vm_state(&self.disk.vm.id).await?;
        identity::is_still_off(&state)?;
        if checked.change_version.as_ref() != Some(&state.change_version) {
            checked.change_version = Some(self.disk.reopen().await?.1);
        }
        checked.began = began;
        Ok(())
    }

    async fn compare_files(&self) -> Result<(), Problem> {
        if self.disk.snapshot().is_none() {
            return self.disk.reopen().await.map(drop);
        }
        // A running merge may not have changed the content IDs yet.
        match lineage::settled(&self.disk.session.client, &self.disk.vm.id).await {
            Err(problem) if !problem.is(FaultCode::SourceMissing) => Err(problem),
            _ => self.files.check().await,
        }
    }

    /// A file that has vanished or is damaged may be the result of a change, which is the better
    /// explanation. After other problems, the disk is checked before the next block.
    async fn explain(&self, problem: Problem) -> Problem {
        match problem.remedy {
            Remedy::None => self.confirm(Duration::ZERO).await.err().unwrap_or(problem),
            Remedy::Wait | Remedy::Repair => problem,
        }
    }

    async fn conclude(&self, outcome: Result<(), Problem>) -> Result<(), SourceError> {
        let Err(problem) = outcome else { return Ok(()) };
        if problem.remedy != Remedy::Wait || problem.is(FaultCode::FilesChanged) {
            self.must_reopen.store(true, Relaxed);
        }
        Err(self.disk.classify(problem).await.into())
    }
}

impl BlockSource for SourceDisk {
    fn size_bytes(&self) -> u64 {
        self.chain.size()
    }

    fn read(
        &self,
        offset: u64,
        length: usize,
        urgency: Urgency,
    ) -> BoxFuture<'_, Result<Vec<u8>, SourceError>> {
        Box::pin(async move {
            let (priority, age) = match urgency {
                Urgency::Demand => (Priority::Demand, DEMAND_CHECK_AGE),
                Urgency::Background => (Priority::Background, BACKGROUND_CHECK_AGE),
            };
            let (bytes, outcome) = match self.chain.read_at(offset, length, priority).await {
                Ok(bytes) => (bytes, self.confirm(age).await),
                Err(error) => (Vec::new(), Err(self.explain(error.into()).await)),
            };
            self.conclude(outcome).await.map(|()| bytes)
        })
    }

    fn zeroes_at(&self, offset: u64, length: u64) -> BoxFuture<'_, Result<u64, SourceError>> {
        Box::pin(async move {
            let zeroes = self.chain.known_zeroes(offset, length);
            if zeroes > 0 {
                self.conclude(self.confirm(DEMAND_CHECK_AGE).await).await?;
            }
            Ok(zeroes)
        })
    }

    fn verify(&self) -> BoxFuture<'_, Result<(), SourceError>> {
        Box::pin(async move { self.conclude(self.compare_files().await).await })
    }

    /// A new chain would download its cached deltas again.
    fn is_reusable(&self) -> bool {
        let disk = &self.disk;
        let is_current = disk.cluster.read(|state| {
            let (plan, _, entry) = state.import_of(disk.owner)?;
            let is_same = state.import_source(plan.source)?.revision == disk.session.revision;
            Some(is_same && entry.source.id == disk.vm.id && entry.is_protected(state))
        });
        is_current == Some(true) && self.chain.links().len() > 1 && !self.must_reopen.load(Relaxed)
    }
}
