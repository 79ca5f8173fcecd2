//! On-demand copies on real files: by the daemon, by the VM, and across restarts of the daemon.

mod refresh;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use api::FaultCode;
use api::ids::ImportPlanId;
use futures_util::future::BoxFuture;
use hostd::on_demand::{BlockSource, Copies, SourceError, Sources, Urgency};
use hostd::storage::file::FileVolumes;
use hostd::vms::fault;
use hostd_state::records::volumes::on_demand::{OnDemand, Origin};
use tokio_util::task::AbortOnDropHandle;

use super::*;

pub(super) const MIB: usize = 1 << 20;
/// While the source is broken, it serves only what lies before this offset.
const REACHABLE_BYTES: u64 = 32 << 20;

/// A disk that is smaller than the volume, and ends within a block.
struct Disk {
    content: Vec<u8>,
    is_broken: AtomicBool,
    has_changed: AtomicBool,
    served_bytes: AtomicU64,
}

impl BlockSource for Disk {
    fn size_bytes(&self) -> u64 {
        self.content.len() as u64
    }

    fn read(&self, at: u64, len: usize, _: Urgency) -> BoxFuture<'_, Result<Vec<u8>, SourceError>> {
        Box::pin(async move {
            if at >= REACHABLE_BYTES && self.is_broken.load(SeqCst) {
                let away = fault(FaultCode::SourceUnreachable, "no route", "wait");
                return Err(SourceError::Temporary(away));
            }
            self.served_bytes.fetch_add(len as u64, SeqCst);
            Ok(self.content[at as usize..][..len].to_vec())
        })
    }

    fn zeroes_at(&self, _: u64, _: u64) -> BoxFuture<'_, Result<u64, SourceError>> {
        Box::pin(async { Ok(0) })
    }

    fn verify(&self) -> BoxFuture<'_, Result<(), SourceError>> {
        let changed =
            SourceError::Permanent(fault(FaultCode::SourceChanged, "it ran", "roll back"));
        let has_changed = self.has_changed.load(SeqCst);
        Box::pin(async move { if has_changed { Err(changed) } else { Ok(()) } })
    }
}

struct OneDisk(Arc<Disk>);

impl Sources for OneDisk {
    fn open<'a>(
        &'a self,
        _: &'a OnDemand,
    ) -> BoxFuture<'a, Result<Arc<dyn BlockSource>, SourceError>> {
        let disk: Arc<dyn BlockSource> = self.0.clone();
        Box::pin(async move { Ok(disk) })
    }
}

/// The VM of [`World`], with its volume in real local storage and a broken source.
struct Bench {
    world: World,
    backends: Arc<FakeBackends>,
    disk: Arc<Disk>,
    data: tempfile::TempDir,
}

impl Bench {
    async fn new() -> Self {
        let (world, data) = (World::new(), tempfile::tempdir().unwrap());
        let plan = ImportPlanId::mint();
        let copy = OnDemand::new(world.vm, Origin::Import { plan, disk: 0 });
        let record = format!(r#""id":"{}","name":"root","host":"#, world.volume);
        let incomplete = format!(r#""on_demand":{},{record}"#, serde_json::json!(copy));
        world.agreed.edit(&record, &incomplete);

        let own = FileVolumes::open_pool(data.path()).unwrap();
        let backends = Arc::new(fake::backends(own.standalone()));
        backends.images.store(world.kernel, 7);
        let mut content = vec![0; 48 * MIB + 1536];
        for (index, sector) in content.chunks_mut(512).enumerate() {
            sector.fill((index % 251) as u8);
        }
        let disk = Arc::new(Disk {
            content,
            is_broken: true.into(),
            has_changed: false.into(),
            served_bytes: 0.into(),
        });
        let bench = Self {
            world,
            backends,
            disk,
            data,
        };
        let volume = bench.world.volume;
        bench
            .reconcile_until(|state| state.volume(volume).unwrap().phase == VolumePhase::Ready)
            .await;
        bench
    }

    /// The daemon's part. Dropping it is the daemon's exit.
    fn daemon(&self) -> AbortOnDropHandle<()> {
        self.daemon_with(Arc::new(OneDisk(self.disk.clone())))
    }

    fn daemon_with(&self, sources: Arc<dyn Sources>) -> AbortOnDropHandle<()> {
        let copies = Copies {
            agreed: self.world.agreed.clone(),
            host: self.world.host,
            launcher: self.backends.launcher.clone(),
            volumes: self.backends.volumes.clone(),
            sources,
        };
        AbortOnDropHandle::new(tokio::spawn(copies.run()))
    }

    async fn reconcile_until(&self, is_done: impl Fn(&State) -> bool) {
        let World { agreed, host, .. } = &self.world;
        let rounds = async {
            loop {
                once(agreed, *host, &self.backends).await.unwrap();
                if agreed.read(&is_done) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(PATIENCE, rounds).await.unwrap();
    }

    async fn vm_becomes(&self, phase: VmPhase) {
        let vm = self.world.vm;
        self.reconcile_until(|state| state.vm(vm).unwrap().phase == phase)
            .await;
    }

    fn copy(&self, state: &State) -> Option<OnDemand> {
        state.volume(self.world.volume).unwrap().on_demand.clone()
    }

    async fn has_problem(&self, code: &str) {
        let problem = |state: &State| self.copy(state).unwrap().problem;
        let has_it = |state: &State| problem(state).is_some_and(|it| it.code.as_str() == code);
        self.world.agreed.until(has_it, PATIENCE).await;
    }

    fn map(&self) -> PathBuf {
        let World { vm, volume, .. } = &self.world;
        self.data.path().join(format!("firmware/{vm}.{volume}.map"))
    }

    /// Waits for the end of the copy, and compares the volume with `expected` and zeroes.
    async fn completes_as(&self, mut expected: Vec<u8>) {
        let is_complete = |state: &State| self.copy(state).is_none();
        self.world.agreed.until(is_complete, PATIENCE).await;
        let size = |state: &State| state.volume(self.world.volume).unwrap().size.0 as usize;
        expected.resize(self.world.agreed.read(size) * MIB, 0);
        let path = format!("volumes/{}.raw", self.world.volume);
        assert!(fs::read(self.data.path().join(path)).unwrap() == expected);
        let files = fs::read_dir(self.data.path().join("firmware")).unwrap();
        let maps = files
            .flatten()
            .filter(|it| it.path().extension().is_some_and(|it| it == "map"));
        assert_eq!(maps.count(), 2, "only the latest map and its mark stay");
    }
}

#[tokio::test]
async fn the_copy_of_a_stopped_vm_continues_after_a_restart_of_the_daemon() {
    let bench = Bench::new().await;
    let daemon = bench.daemon();
    bench.has_problem("source_unreachable").await;
    drop(daemon);

    bench.disk.is_broken.store(false, SeqCst);
    bench.disk.served_bytes.store(0, SeqCst);
    let _daemon = bench.daemon();
    bench.completes_as(bench.disk.content.clone()).await;
    let served = bench.disk.served_bytes.load(SeqCst);
    assert!(served < 36 << 20, "{served} bytes were fetched again");
}

#[tokio::test]
async fn a_vm_takes_the_copy_over_and_its_writes_survive_the_rest_of_it() {
    let bench = Bench::new().await;
    let World { vm, volume, .. } = bench.world;
    let daemon = bench.daemon();
    bench.has_problem("source_unreachable").await;
    bench.world.start();
    bench.vm_becomes(VmPhase::Running).await;

    // Whole blocks, which need nothing from the broken source.
    let mut expected = bench.disk.content.clone();
    expected[40 * MIB..44 * MIB].fill(0xfe);
    let launcher = bench.backends.launcher.clone();
    let write = move || launcher.write(vm, volume, 40 << 20, &vec![0xfe; 4 * MIB]);
    tokio::task::spawn_blocking(write).await.unwrap().unwrap();

    drop(daemon);
    bench.disk.is_broken.store(false, SeqCst);
    let _daemon = bench.daemon();
    bench.completes_as(expected).await;
    assert_eq!(bench.world.phase(), VmPhase::Running);
}

#[tokio::test]
async fn a_finished_copy_completes_without_its_source_in_a_restored_state() {
    let bench = Bench::new().await;
    let daemon = bench.daemon();
    bench.has_problem("source_unreachable").await;
    let backed_up = bench.world.agreed.read(|state| bench.copy(state)).unwrap();
    bench.disk.is_broken.store(false, SeqCst);
    bench.completes_as(bench.disk.content.clone()).await;
    drop(daemon);

    bench.disk.is_broken.store(true, SeqCst);
    bench.disk.has_changed.store(true, SeqCst);
    for is_halted in [false, true] {
        let copy = OnDemand {
            is_halted,
            ..backed_up.clone()
        };
        let record = format!(r#""id":"{}","name":"root","host":"#, bench.world.volume);
        let restored = format!(r#""on_demand":{},{record}"#, serde_json::json!(copy));
        bench.world.agreed.edit(&record, &restored);
        assert!(bench.world.agreed.read(|it| bench.copy(it)).is_some());
        let _daemon = bench.daemon();
        bench.completes_as(bench.disk.content.clone()).await;
    }
}

#[tokio::test]
async fn a_lost_map_halts_the_copy_and_keeps_the_vm_from_starting() {
    let bench = Bench::new().await;
    let daemon = bench.daemon();
    bench.has_problem("source_unreachable").await;
    drop(daemon);
    fs::remove_file(bench.map()).unwrap();

    let _daemon = bench.daemon();
    bench.has_problem("copy_map_lost").await;
    bench.world.start();
    bench.vm_becomes(VmPhase::Failed).await;
    assert_eq!(bench.backends.launcher.launches(), 0);
    assert!(!bench.map().exists());
}

#[tokio::test]
async fn a_copy_whose_source_has_changed_is_not_reported_complete() {
    let bench = Bench::new().await;
    bench.disk.is_broken.store(false, SeqCst);
    bench.disk.has_changed.store(true, SeqCst);
    let _daemon = bench.daemon();
    bench.has_problem("source_changed").await;
    let copy = bench.world.agreed.read(|state| bench.copy(state));
    assert!(copy.unwrap().is_halted);
}

#[tokio::test]
async fn the_daemon_does_not_write_while_a_removed_host_may_run_the_vm() {
    let bench = Bench::new().await;
    bench.disk.is_broken.store(false, SeqCst);
    let condition = api::condition::Condition {
        code: FaultCode::HostRemoved,
        cause: "its host may only be isolated".to_owned(),
        since: Millis::now(),
        next: "start the VM".to_owned(),
        reason: None,
    };
    let field = r#""last_exit":null,"condition":"#;
    let removed = format!("{field}{}", serde_json::json!(condition));
    bench.world.agreed.edit(&format!("{field}null"), &removed);
    let _daemon = bench.daemon();
    bench.has_problem("host_removed").await;
    assert_eq!(bench.disk.served_bytes.load(SeqCst), 0);

    bench.world.start();
    bench.vm_becomes(VmPhase::Running).await;
    bench.completes_as(bench.disk.content.clone()).await;
}
