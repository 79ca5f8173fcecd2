//! The passes of a warm import, from VMDK files in memory into a real volume.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Mutex;

use api::FaultCode;
use api::appliances::ApplianceController;
use api::ids::{ImportPlanId, ImportSourceId};
use api::import_plans::{ImportMode, ImportPlanCreate, ImportPlanCutover, ImportSelection};
use api::import_sources::{
    ImportSourceCreate, ImportSourceDisk, ImportSourcePower, ImportSourceVm,
};
use api::users::Secret;
use futures_util::future::BoxFuture;
use hostd::fake::{DeltaFormat, EsxiDisk, FakeLauncher, MemoryFiles, OpenConverter};
use hostd::on_demand::{
    BlockSource, Copies, PassError, PassReader, PassRequest, SourceError, Sources,
};
use hostd::storage::file::FileVolumes;
use hostd::storage::pools::HostVolumes;
use hostd::storage::remote::{Batch, Depth, Reader, RemoteDisk, Runs};
use hostd::vms::fault;
use hostd_state::jobs::imports::{CopyWork, ImportChange, ImportIds, ImportReport};
use hostd_state::records::volumes::on_demand::OnDemand;
use tokio_util::task::AbortOnDropHandle;

use super::on_demand::MIB;
use super::*;

const SIZE: usize = 16 * MIB;

struct Model {
    base: Vec<u8>,
    disk: EsxiDisk,
    layout: u64,
    /// Reads beyond this cursor fail.
    failure: Option<(u64, PassError)>,
    /// The result of each check of the files.
    check: Result<(), PassError>,
    /// The cursor of each opening, and whether it had to avoid locked files.
    openings: Vec<(u64, bool)>,
}

struct Source(Mutex<Model>);

impl Sources for Source {
    fn open<'a>(
        &'a self,
        _: &'a OnDemand,
    ) -> BoxFuture<'a, Result<Arc<dyn BlockSource>, SourceError>> {
        unreachable!("a warm import reads nothing on demand")
    }

    fn open_pass<'a>(
        &'a self,
        request: &'a PassRequest,
    ) -> BoxFuture<'a, Result<Box<dyn PassReader>, PassError>> {
        let mut model = self.0.lock().unwrap();
        let (layout, cursor) = (model.layout, request.cursor(model.layout));
        model.openings.push((cursor, request.is_locked));
        let failure = model.failure.clone().filter(|_| !request.is_locked);
        let check = model.check.clone();
        let mut files = model.disk.files();
        files.push((model.disk.flat_name(), model.base.clone()));
        let descriptors = files.iter().rev().filter(|it| it.1.starts_with(b"# Disk"));
        let remote = RemoteDisk {
            reader: Reader::new(Arc::new(OpenConverter), "unused".into()),
            descriptors: descriptors.map(|it| it.0.clone()).collect(),
            files: Arc::new(MemoryFiles::new(files)),
        };
        let depth = request
            .order
            .base
            .as_ref()
            .map_or(Depth::All, |_| Depth::Top(1));
        Box::pin(async move {
            let runs = remote.layers(depth).await.unwrap().runs(cursor);
            let reader: Box<dyn PassReader> = Box::new(Reading {
                layout,
                runs,
                check,
                failure,
            });
            Ok(reader)
        })
    }
}

struct Reading {
    layout: u64,
    runs: Runs,
    check: Result<(), PassError>,
    failure: Option<(u64, PassError)>,
}

impl PassReader for Reading {
    fn layout(&self) -> u64 {
        self.layout
    }

    fn total_bytes(&self) -> u64 {
        self.runs.total_bytes()
    }

    fn scanned_bytes(&self) -> u64 {
        self.runs.scanned_bytes()
    }

    fn next_batch(&mut self) -> BoxFuture<'_, Result<Option<Batch>, PassError>> {
        Box::pin(async move {
            match (self.runs.next().await.unwrap(), &self.failure) {
                (Some(batch), Some((at, error))) if batch.cursor > *at => Err(error.clone()),
                (batch, _) => Ok(batch),
            }
        })
    }

    fn check(&self) -> BoxFuture<'_, Result<(), PassError>> {
        Box::pin(async move { self.check.clone() })
    }

    fn verify(&self) -> BoxFuture<'_, Result<(), PassError>> {
        self.check()
    }
}

/// A warm import that awaits its first snapshot. The test takes the part of the leader's runner.
struct Bench {
    agreed: Alone,
    host: HostId,
    plan: ImportPlanId,
    vm: VmId,
    volume: VolumeId,
    volumes: HostVolumes,
    source: Arc<Source>,
    data: tempfile::TempDir,
}

impl Bench {
    async fn new(failure: Option<(u64, PassError)>) -> Self {
        let (agreed, data) = (Alone::default(), tempfile::tempdir().unwrap());
        let host = host(&agreed);
        let own = FileVolumes::open_pool(data.path()).unwrap();
        let mut base = vec![0; SIZE];
        base[..MIB].fill(1);
        base[9 * MIB..10 * MIB].fill(2);
        let model = Model {
            base,
            disk: EsxiDisk::new("web", SIZE as u64),
            layout: 7,
            failure,
            check: Ok(()),
            openings: Vec::new(),
        };
        let bench = Self {
            agreed,
            host,
            plan: ImportPlanId::mint(),
            vm: VmId::mint(),
            volume: VolumeId::mint(),
            volumes: own.standalone(),
            source: Arc::new(Source(Mutex::new(model))),
            data,
        };
        bench.start_plan();
        let backends = Arc::new(fake::backends(bench.volumes.clone()));
        let is_ready =
            |state: &State| state.volume(bench.volume).unwrap().phase == VolumePhase::Ready;
        let rounds = async {
            while !bench.agreed.read(is_ready) {
                once(&bench.agreed, host, &backends).await.unwrap();
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(PATIENCE, rounds).await.unwrap();
        bench
    }

    fn start_plan(&self) {
        let (source, plan) = (ImportSourceId::mint(), self.plan);
        let spec = ImportSourceCreate {
            name: name("vc"),
            url: "https://vc.example.org".into(),
            user: "admin".into(),
            password: Secret("secret".into()),
            fingerprint: ["AB"; 32].join(":"),
        };
        self.apply(ImportChange::SourceCreate {
            source,
            spec,
            product: "vCenter".into(),
        });
        let vm = ImportSourceVm {
            id: "vm-1".into(),
            name: "web".into(),
            power: ImportSourcePower::Off,
            vcpus: 1,
            memory: Mib(256),
            disks: vec![ImportSourceDisk {
                size_bytes: SIZE as u64,
                controller: Some(ApplianceController::Scsi),
                ..Default::default()
            }],
            ..Default::default()
        };
        let selection = ImportSelection {
            patterns: vec!["*".into()],
            ..Default::default()
        };
        let spec = ImportPlanCreate {
            mode: ImportMode::Warm,
            shut_down_sources: true,
            ..ImportPlanCreate::new(name("move"), Ref::Id(source.0), selection)
        };
        let spec = Box::new(spec);
        let vms = vec![vm.clone()];
        self.apply(ImportChange::PlanCreate {
            plan,
            spec,
            vms,
            zone: None,
        });
        let spec = Default::default();
        self.apply(ImportChange::Start { plan, spec });
        let ids = ImportIds {
            vm: self.vm,
            volumes: vec![(self.volume, TaskId::mint())],
            macs: Vec::new(),
        };
        let vm = Box::new(vm);
        self.report(ImportReport::Inspected { vm, ids });
    }

    fn apply(&self, change: ImportChange) {
        let change = Box::new(change);
        self.agreed.apply(Command::Import { change });
    }

    fn report(&self, report: ImportReport) {
        let (plan, host) = (self.plan, self.host);
        let entry = || {
            self.agreed
                .read(|it| it.import_plan(plan).unwrap().entries[0].clone())
        };
        self.apply(ImportChange::Report {
            plan,
            entry: 0,
            attempt: entry().attempt,
            host,
            report,
        });
        assert!(entry().vm.is_some(), "{:?}", entry().condition);
    }

    fn daemon(&self) -> AbortOnDropHandle<()> {
        let copies = Copies {
            agreed: self.agreed.clone(),
            host: self.host,
            launcher: FakeLauncher::default(),
            volumes: self.volumes.clone(),
            sources: self.source.clone(),
        };
        AbortOnDropHandle::new(tokio::spawn(copies.run()))
    }

    fn model(&self) -> std::sync::MutexGuard<'_, Model> {
        self.source.0.lock().unwrap()
    }

    /// Freezes a delta with these writes, which begins a pass.
    fn snapshot(&self, writes: &[(u64, &[u8])]) {
        self.model().disk.snapshot(DeltaFormat::VmfsSparse, writes);
        self.report(ImportReport::SnapshotTaken);
    }

    /// Waits for the end of the pass, and returns whether the volume equals the source.
    async fn is_current_after_pass(&self) -> bool {
        let has_ended = |state: &State| state.copy_work(self.volume) == CopyWork::Wait;
        self.agreed.until(has_ended, PATIENCE).await;
        let mut expected = self.model().base.clone();
        self.model().disk.apply(&mut expected);
        fs::read(self.file()).unwrap() == expected
    }

    fn file(&self) -> PathBuf {
        self.data
            .path()
            .join(format!("volumes/{}.raw", self.volume))
    }

    async fn until(&self, is_met: impl Fn(Option<&OnDemand>) -> bool) {
        let is_met = |state: &State| is_met(state.volume(self.volume).unwrap().on_demand.as_ref());
        self.agreed.until(is_met, PATIENCE).await;
    }
}

#[tokio::test]
async fn passes_and_a_cutover_leave_a_sparse_and_sealed_copy() {
    let bench = Bench::new(None).await;
    let _daemon = bench.daemon();
    bench.snapshot(&[(512, &[3; 1024][..])]);
    assert!(bench.is_current_after_pass().await);
    bench.snapshot(&[(1024, &vec![0; MIB / 2][..]), (15 << 20, &[4; 512][..])]);
    assert!(bench.is_current_after_pass().await);

    let released = bench.agreed.read(|state| {
        let released = state.import_snapshots().find(|it| it.released_at.is_some());
        released.unwrap().name.clone()
    });
    bench.apply(ImportChange::snapshot_removal(released, None));
    let spec = ImportPlanCutover {
        vms: vec!["web".into()],
        at: None,
        window_seconds: None,
    };
    bench.apply(ImportChange::Cutover {
        plan: bench.plan,
        spec,
    });
    bench.report(ImportReport::SourceStopped);
    bench.snapshot(&[(0, &[5; 2048][..])]);
    assert!(bench.is_current_after_pass().await);
    let is_sealed = || bench.volumes.is_verified(bench.vm, bench.volume.into());
    assert_eq!(is_sealed().await, Ok(false));
    bench.report(ImportReport::Confirmed);
    bench.until(|copy| copy.is_none()).await;
    assert_eq!(is_sealed().await, Ok(true));
    assert!(fs::metadata(bench.file()).unwrap().blocks() * 512 < 4 << 20);
}

#[tokio::test]
async fn a_restarted_daemon_resumes_a_pass_only_if_its_files_are_the_same() {
    for (layout, cursor) in [(7, 8 << 20), (8, 0)] {
        // A permanent error that does not last halts nothing.
        let error = PassError::Permanent(fault(FaultCode::SourceDisk, "CID mismatch", "retry"));
        let bench = Bench::new(Some((8 << 20, error))).await;
        let daemon = bench.daemon();
        bench.snapshot(&[(512, &[3; 512][..])]);
        bench.until(|copy| copy.unwrap().problem.is_some()).await;
        drop(daemon);

        bench.model().failure = None;
        bench.model().layout = layout;
        if cursor == 0 {
            bench.model().base[..MIB].fill(0);
        }
        let _daemon = bench.daemon();
        assert!(bench.is_current_after_pass().await);
        assert_eq!(bench.model().openings.last(), Some(&(cursor, false)));
        bench.until(|copy| copy.unwrap().problem.is_none()).await;
    }
}

#[tokio::test]
async fn the_tables_of_a_replaced_delta_cause_no_write() {
    let bench = Bench::new(None).await;
    let _daemon = bench.daemon();
    bench.snapshot(&[]);
    assert!(bench.is_current_after_pass().await);
    let before = fs::read(bench.file()).unwrap();
    let error = PassError::Temporary(fault(FaultCode::FilesChanged, "merged", "wait"));
    bench.model().check = Err(error);
    bench.snapshot(&[(512, &[3; 512][..])]);
    bench.until(|copy| copy.unwrap().problem.is_some()).await;
    assert!(fs::read(bench.file()).unwrap() == before);
    bench.model().check = Ok(());
    assert!(bench.is_current_after_pass().await);
}

#[tokio::test]
async fn a_locked_disk_is_exported_and_a_locked_delta_is_postponed() {
    let error = PassError::Locked(fault(FaultCode::SourceLocked, "the VM runs", "wait"));
    let bench = Bench::new(Some((0, error))).await;
    let _daemon = bench.daemon();
    bench.snapshot(&[]);
    assert!(bench.is_current_after_pass().await);
    bench.snapshot(&[(0, &[3; 512][..])]);
    assert!(!bench.is_current_after_pass().await);
    assert_eq!(bench.model().openings, [(0, false), (0, true), (0, false)]);
    bench.until(|copy| !copy.unwrap().is_halted).await;
}

#[tokio::test]
async fn a_restored_state_cannot_overwrite_a_sealed_volume() {
    let bench = Bench::new(None).await;
    bench.snapshot(&[]);
    let sealed = bench.volumes.mark_verified(bench.vm, bench.volume.into());
    sealed.await.unwrap();
    let _daemon = bench.daemon();
    bench.until(|copy| copy.is_none()).await;
    assert!(bench.model().openings.is_empty());
}
