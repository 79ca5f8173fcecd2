//! Refreshes of a real volume from one backup to another.

use api::ids::BackupId;
use hostd::on_demand::Difference;
use hostd_state::records::volumes::on_demand::{BackupDisk, RefreshId};

use super::*;

/// The disks of one backup, which stand for points in time.
struct Points {
    backup: BackupId,
    disks: [Arc<Disk>; 2],
    is_base_gone: AtomicBool,
}

impl Sources for Points {
    fn open<'a>(
        &'a self,
        copy: &'a OnDemand,
    ) -> BoxFuture<'a, Result<Arc<dyn BlockSource>, SourceError>> {
        let (Origin::Backup { disk, .. } | Origin::Import { disk, .. }) = copy.origin;
        let disk: Arc<dyn BlockSource> = self.disks[disk as usize].clone();
        Box::pin(async move { Ok(disk) })
    }

    fn compare(
        &self,
        base: BackupDisk,
        new: BackupDisk,
    ) -> BoxFuture<'_, Result<Difference, hostd_state::Fault>> {
        let chunk = |of: BackupDisk, index: u64| {
            self.disks[of.disk as usize]
                .content
                .chunks(MIB)
                .nth(index as usize)
        };
        let changed = (0..66_u64).filter(|it| chunk(base, *it) != chunk(new, *it));
        let difference = match self.is_base_gone.load(SeqCst) {
            true => Difference::Unknown("pruned".to_owned()),
            false => Difference::Ranges(changed.map(|it| (it << 20)..((it + 1) << 20)).collect()),
        };
        Box::pin(async move { Ok(difference) })
    }
}

struct Standby {
    bench: Bench,
    points: Arc<Points>,
    _daemon: AbortOnDropHandle<()>,
}

impl Standby {
    /// Begins to copy point 0. Point 1 has a zeroed, a changed and two additional MiB.
    async fn new() -> Self {
        let mut later = vec![1; 66 * MIB];
        later[MIB..2 * MIB].fill(0);
        later[40 * MIB..41 * MIB].fill(2);
        let disks = [vec![1; 64 * MIB], later].map(|content| {
            Arc::new(Disk {
                content,
                is_broken: false.into(),
                has_changed: false.into(),
                served_bytes: 0.into(),
            })
        });
        let points = Arc::new(Points {
            backup: BackupId::mint(),
            disks,
            is_base_gone: false.into(),
        });
        let bench = Bench::new().await;
        let _daemon = bench.daemon_with(points.clone());
        let standby = Self {
            bench,
            points,
            _daemon,
        };
        standby.retarget(0);
        standby
    }

    fn retarget(&self, disk: u32) {
        let World {
            agreed, vm, volume, ..
        } = &self.bench.world;
        let (revision, old) =
            agreed.read(|it| (it.revision(), it.volume(*volume).unwrap().clone()));
        let (backup, at) = (self.points.backup, Millis(0));
        let size = Mib(self.points.disks[disk as usize].size_bytes() >> 20);
        let new = old.retargeted(
            *vm,
            BackupDisk { backup, disk },
            size,
            RefreshId { revision, at },
        );
        let [old, new] = [old, new.unwrap()].map(|it| serde_json::to_string(&it).unwrap());
        agreed.edit(&old, &new);
        // Any command advances the revision and wakes the daemon.
    }

    /// Waits until the volume equals a point. Returns the MiB that were fetched from it.
    async fn reaches(&self, disk: usize) -> u64 {
        let disk = &self.points.disks[disk];
        self.bench.completes_as(disk.content.clone()).await;
        disk.served_bytes.swap(0, SeqCst) >> 20
    }
}

#[tokio::test]
async fn a_refresh_fetches_only_differences_unless_its_base_is_gone() {
    let standby = Standby::new().await;
    assert_eq!(standby.reaches(0).await, 64);
    standby.retarget(1);
    assert_eq!(standby.reaches(1).await, 4);
    standby.retarget(0);
    assert_eq!(standby.reaches(0).await, 2);

    standby.points.is_base_gone.store(true, SeqCst);
    standby.retarget(1);
    assert_eq!(standby.reaches(1).await, 66);
    let World { agreed, volume, .. } = &standby.bench.world;
    let record = agreed.read(|it| it.volume(*volume).unwrap().clone());
    assert_eq!(record.full_copy_cause(), Some("pruned"));
}

#[tokio::test]
async fn a_vm_starts_on_a_refresh_that_has_replaced_an_unfinished_one() {
    let standby = Standby::new().await;
    let (bench, disks) = (&standby.bench, &standby.points.disks);
    for disk in disks {
        disk.is_broken.store(true, SeqCst);
    }
    bench.has_problem("source_unreachable").await;
    standby.retarget(1);
    bench.world.start();
    bench.vm_becomes(VmPhase::Running).await;
    disks[1].is_broken.store(false, SeqCst);
    let fetched = standby.reaches(1).await;
    assert!(fetched < 66, "{fetched} MiB were fetched");
}
