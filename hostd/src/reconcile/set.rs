//! The reconcilers of a host as one list, which the daemon runs as loops and tests run once.

use std::sync::Arc;
use std::time::Duration;

use api::ids::HostId;
use futures_util::future::BoxFuture;
use hostd_sys::background::Loops;
use tokio::sync::watch;
use tracing::warn;

use super::{
    Agreed, BackendTypes, HostBackends, IDLE, MigratingBackends, Reconciler, RoundError,
    datastores, extension, images, key_labels, labels, leases, lost_locks, migration, moves,
    networks, nfs_locks, obsolete, pool_volumes, pools, scratch, snapshots, space, survey,
    templates, vm_keys, vms, volumes,
};
use crate::cluster::Cluster;
use crate::loops::table::{self, Place, Row};
use crate::loops::{Driver, Pacer};
use crate::peers::Peers;
use crate::vms::Launcher as _;

/// A reconciler without its type.
pub(super) trait Rounds: Send + Sync {
    fn once(&self) -> BoxFuture<'_, Result<Duration, RoundError>>;
    fn repeat(self: Box<Self>, pacer: Pacer) -> BoxFuture<'static, ()>;
}

impl<R: Reconciler> Rounds for R {
    fn once(&self) -> BoxFuture<'_, Result<Duration, RoundError>> {
        Box::pin(self.round())
    }

    fn repeat(self: Box<Self>, pacer: Pacer) -> BoxFuture<'static, ()> {
        Box::pin(repeat(self, R::NAME, pacer))
    }
}

async fn repeat(reconciler: Box<dyn Rounds>, name: &'static str, mut pacer: Pacer) {
    loop {
        pacer.next().await;
        match reconciler.once().await {
            Ok(pause) => pacer.pause(pause.min(IDLE)),
            Err(error) => {
                let retry_ms = pacer.back_off(&error).as_millis();
                warn!(reconciler = name, %error, retry_ms, "reconciliation failed");
            }
        }
    }
}

/// A reconciler, its row, and the event besides a commit that wakes it.
type Entry = (&'static Row, Box<dyn Rounds>, Option<watch::Receiver<u64>>);

/// All reconcilers that need no other host. Each comes after those whose results it uses.
#[rustfmt::skip]
fn all<A: Agreed, B: BackendTypes>(agreed: &A, host: HostId, backends: &Arc<HostBackends<B>>) -> Vec<Entry> {
    // The fields in brackets are the reconciler's memory, and start with their defaults.
    macro_rules! new {
        ($module:ident :: $name:ident $([$($memory:ident),*])?) => {
            Box::new($module::$name {
                agreed: agreed.clone(),
                host,
                backends: Arc::clone(backends),
                $($($memory: Default::default(),)*)?
            })
        };
    }
    let processes = || Some(backends.launcher.changed());
    let datastores = Some(backends.volumes.datastores_changed());
    let nfs_locks = nfs_locks::LockReconciler::new(agreed.clone(), host);
    vec![
        (&table::LEASES,          new!(leases::LeaseLoop), Some(agreed.lease())),
        (&table::IMAGES,          new!(images::ImageLoop[settled]), None),
        (&table::POOLS,           new!(pools::PoolLoop[alone, failing, settled]), None),
        (&table::DATASTORES,      new!(datastores::DatastoreReconciler), datastores),
        (&table::NFS_LOCKS,       Box::new(nfs_locks), None),
        (&table::LOST_LOCKS,      new!(lost_locks::LostLocks[checks]), None),
        (&table::SURVEY,          new!(survey::SurveyReconciler), None),
        (&table::POOL_VOLUMES,    new!(pool_volumes::PoolVolumes), None),
        (&table::VOLUMES,         new!(volumes::VolumeLoop[pool, settled]), None),
        (&table::LABELS,          new!(labels::LabelReconciler[recorded]), None),
        (&table::KEY_LABELS,      new!(key_labels::KeyLabels[checked]), None),
        (&table::NETWORKS,        new!(networks::NetworkLoop[settled, checked, connected]), None),
        (&table::MOVES,           new!(moves::MoveReconciler), None),
        (&table::SNAPSHOTS,       new!(snapshots::SnapshotLoop), None),
        (&table::TEMPLATES,       new!(templates::TemplateReconciler), None),
        (&table::VM_KEYS,         new!(vm_keys::VmKeyReconciler[checked]), None),
        (&table::VMS,             new!(vms::VmLoop[stops]), processes()),
        (&table::LAYER_EXTENSION, new!(extension::LayerExtension[watched]), processes()),
        (&table::OBSOLETE_DATA,   new!(obsolete::ObsoleteReconciler), None),
        (&table::SPACE,           new!(space::SpaceReconciler[measured]), None),
    ]
}

/// Runs one round of each reconciler that [`Reconcilers::spawn`] starts.
///
/// # Errors
/// The first round that failed. The later ones still run.
pub async fn once<A: Agreed, B: BackendTypes>(
    agreed: &A,
    host: HostId,
    backends: &Arc<HostBackends<B>>,
) -> Result<(), RoundError> {
    let mut result = Ok(());
    for (_, reconciler, _) in all(agreed, host, backends) {
        result = result.and(reconciler.once().await.map(drop));
    }
    result
}

/// The running reconcilers of this host.
#[derive(Debug)]
pub struct Reconcilers(Driver);

impl Reconcilers {
    /// Starts all of them.
    ///
    /// Call it after this daemon's own `HostBooted` has been applied here. The local state then has
    /// everything that was acknowledged earlier, so a VM that it lacks was really removed.
    pub fn spawn<A: Agreed, B: BackendTypes>(
        agreed: &A,
        host: HostId,
        backends: HostBackends<B>,
    ) -> Self {
        let mut driver = Driver::new(Place::ComputeHosts, agreed, host, Loops::current());
        start_local(&mut driver, agreed, host, &Arc::new(backends));
        Self(driver)
    }

    /// Stops them. VMs keep running.
    pub async fn shutdown(self) {
        self.0.shutdown().await;
    }
}

/// Starts the reconcilers of a cluster's compute host.
pub(crate) fn start_all<B: MigratingBackends>(
    driver: &mut Driver,
    cluster: &Cluster,
    peers: &Peers,
    backends: HostBackends<B>,
) {
    let (host, backends) = (peers.host(), Arc::new(backends));
    start_local(driver, cluster, host, &backends);
    let parts = (cluster.clone(), host, backends.clone());
    driver.start(&table::SCRATCH_CLONES, parts, scratch::sweep);
    let parts = (cluster.clone(), peers.clone(), backends);
    driver.start(&table::MIGRATIONS, parts, migration::run);
}

fn start_local<A: Agreed, B: BackendTypes>(
    driver: &mut Driver,
    agreed: &A,
    host: HostId,
    backends: &Arc<HostBackends<B>>,
) {
    agreed.read(|state| backends.launcher.update_allowances(state));
    for (row, reconciler, event) in all(agreed, host, backends) {
        driver.start(row, reconciler, |reconciler, mut pacer| {
            event.into_iter().for_each(|it| pacer.wake_on(it));
            reconciler.repeat(pacer)
        });
    }
}
