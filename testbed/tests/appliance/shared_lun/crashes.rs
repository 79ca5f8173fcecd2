//! The metadata owner loses power in the middle of an operation.
//!
//! LVM writes the header of its metadata area twice for each change. The test watches that header
//! in the LUN's file, and stops the SAN after the write that `LQX_FIRST_SEED` selects.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::ids::TaskId;
use api::tasks::TaskPhase;
use api::volumes::{Volume, VolumePhase};
use sha2::{Digest, Sha256};
use testbed::cluster::leader;

use super::failover::{before_outage, has_failed_over, has_rejoined, is_fenced};
use super::fixture::{Fixture, MAIN_LUN, POOL, SLOW, VM, empty_volume, poll, snapshot};
use super::guest::{Guest, OVERFLOW};
use super::metadata::position;

/// The volume that is created or deleted.
const VICTIM: &str = "victim";
/// The volume that is created after the crash.
const PROBE: &str = "probe";
const SNAPSHOT: &str = "interrupted";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Create,
    Extend,
    Snapshot,
    Delete,
}

impl Operation {
    /// How often it changes the metadata at least.
    fn changes(self) -> u64 {
        match self {
            Self::Create | Self::Snapshot => 2,
            Self::Extend | Self::Delete => 1,
        }
    }

    async fn begin(self, fixture: &Fixture<'_>, guest: &Guest) -> Result<Option<TaskId>> {
        let api = fixture.api();
        Ok(match self {
            Self::Create => Some(api.volume_create(&empty_volume(VICTIM, 64)?).await?.task),
            Self::Extend => guest.begin(&api, OVERFLOW).await.map(|()| None)?,
            Self::Snapshot => Some(api.vm_snapshot_take(VM, &snapshot(SNAPSHOT)?).await?.task),
            Self::Delete => {
                let removal = api.call(
                    &api::endpoints::volume_delete,
                    &[&VICTIM],
                    &[("purge", 1)],
                    &(),
                );
                Some(removal.await?.task)
            }
        })
    }
}

pub async fn crash(fixture: &mut Fixture<'_>, operation: Operation) -> Result<()> {
    let seed = std::env::var("LQX_FIRST_SEED").unwrap_or_else(|_| "1".to_owned());
    let random = Sha256::digest(format!("{seed} {operation:?}"))[0];
    let point = 1 + u64::from(random) % (2 * operation.changes());
    let mut guest = fixture.take_guest().await?;
    if operation == Operation::Delete {
        fixture.create_volume(VICTIM, 64).await?;
    }
    let before = before_outage(fixture, &mut guest).await?;
    let layers = fixture.metadata()?.of(guest.volume).len();
    // A follower may not know the present owner yet.
    let leads = leader(fixture.lab.appliances()).await?;
    let leader_api = fixture.lab.appliances()[leads].api.clone();

    let lun = fixture.san.file(MAIN_LUN).to_owned();
    // An interrupted precommit stays in the header until the next commit.
    let start = position(&lun)?;
    let goal = (start - start % 2 + point).max(start + 1);
    let task = operation.begin(fixture, &guest).await?;
    let started = Instant::now();
    while position(&lun)? < goal {
        ensure!(started.elapsed() < SLOW, "write {point} never happened");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    fixture.san.freeze(true)?;
    let datastore = leader_api.pool_get(POOL).await?.datastore;
    let owner = datastore.and_then(|it| it.metadata_owner);
    let lost = fixture.index(owner.context("the metadata changed without an owner")?)?;
    fixture.lab.appliances()[lost].machine.cut_power()?;
    fixture.absent = Some(lost);
    fixture.san.freeze(false)?;
    let reached = position(&lun)? - start;
    fixture.say(&format!(
        "seed {seed}, write {point}: cut the power of host {lost} after write {reached}"
    ));

    // A silent host is fenced only if another host needs something from it.
    let api = fixture.api();
    poll("another change is requested", async || {
        if api.volume_get(PROBE).await.is_err() {
            api.volume_create(&empty_volume(PROBE, 8)?).await?;
        }
        Ok(())
    })
    .await?;
    is_fenced(fixture, lost, &before).await?;
    fixture.lab.appliances()[lost].switch_on()?;
    // The lost host needs longer to boot, so another one must take the metadata over.
    poll("the change is complete", async || {
        let volume = api.volume_get(PROBE).await?;
        ensure!(volume.phase == VolumePhase::Ready, "{volume:?}");
        Ok(())
    })
    .await?;
    fixture.say("another host has changed the metadata");
    if fixture.index(before.host)? == lost {
        has_failed_over(fixture, &mut guest, &before).await?;
    }
    if operation == Operation::Extend {
        guest.write_past(fixture, 1).await?;
    }
    has_rejoined(fixture, &mut guest).await?;
    if let Some(task) = task {
        is_complete_or_undone(fixture, &guest, operation, task, layers).await?;
    }
    for prefix in [VICTIM, PROBE] {
        fixture.delete_volumes(prefix).await?;
    }
    fixture.has_no_stray_lvs().await?;
    fixture.guest = Some(guest);
    Ok(())
}

/// The task must end, and the state and the LUN must agree with its result.
async fn is_complete_or_undone(
    fixture: &Fixture<'_>,
    guest: &Guest,
    operation: Operation,
    task: TaskId,
    layers: usize,
) -> Result<()> {
    let api = fixture.api();
    let phase = poll("the task ends", async || {
        let phase = api.task_get(task, None).await?.phase;
        ensure!(phase != TaskPhase::Running);
        Ok(phase)
    })
    .await?;
    fixture.say(&format!("the interrupted task: {phase:?}"));
    let has_succeeded = phase == TaskPhase::Succeeded;
    poll("the result is consistent", async || {
        let metadata = fixture.metadata()?;
        let unfinished = metadata.volumes.iter().find(|it| it.is_unfinished());
        ensure!(unfinished.is_none(), "{unfinished:?} is unfinished");
        let mut volumes = api.volume_list().await?.items.into_iter();
        let victim = volumes.find(|it| it.name.as_str() == VICTIM);
        let is_ready =
            |it: &Volume| it.phase == VolumePhase::Ready && metadata.of(it.id).len() == 1;
        let exists = victim.as_ref().is_some_and(is_ready);
        let snapshots = api.vm_snapshot_list(VM).await?.items;
        let has_snapshot = snapshots.iter().any(|it| it.name.as_str() == SNAPSHOT);
        let found = metadata.of(guest.volume);
        let is_consistent = match operation {
            Operation::Create => exists == has_succeeded,
            Operation::Delete => has_succeeded && victim.is_none(),
            Operation::Snapshot | Operation::Extend => {
                has_snapshot == has_succeeded && found.len() == layers + usize::from(has_snapshot)
            }
        };
        ensure!(is_consistent, "{victim:?}, {snapshots:?}, {found:?}");
        Ok(())
    })
    .await
}
