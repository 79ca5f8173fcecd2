//! The steps that change a running VM's key or save its memory.

use anyhow::{Context, Result, ensure};
use api::vms::VmPhase;
use testbed::guest::phase;

use super::fixture::{Fixture, POOL};
use super::guest::{Guest, KeyChange};
use super::keys::recover_data_key;
use super::search::count;
use crate::shared_lun::fixture::SLOW;

pub async fn create(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_running().await?;
    guest.check(&fixture.api).await?;
    fixture.guest = Some(guest);
    Ok(())
}

/// With a snapshot, the daemon converts the lower layer and the VM process the upper one.
pub async fn rekey(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_running().await?;
    fixture.ok(&format!("vm snapshot create {} old", guest.name))?;
    let old = recover_data_key(fixture, &guest);
    guest.change_key(&fixture.api, KeyChange::Rekey).await?;
    guest.upgrade(&fixture.api).await?;
    guest.mark(fixture).await?;
    let new = recover_data_key(fixture, &guest);
    fixture.guest = Some(guest);
    ensure!(old? != new?, "the volume has kept its key");
    Ok(())
}

pub async fn snapshot(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_running().await?;
    let (api, name) = (fixture.api.clone(), guest.name.clone());
    let id = api.vm_get(&name).await?.id;
    fixture.ok(&format!("vm snapshot create {name} saved --memory"))?;
    phase(&api, id, VmPhase::Running, SLOW).await?;
    let mut later = guest.clone();
    later.check(&api).await.context("after the snapshot")?;
    later.mark(fixture).await?;
    fixture.search_for_secrets()?;

    fixture.ok(&format!("vm snapshot revert {name} saved --no-undo"))?;
    phase(&api, id, VmPhase::Running, SLOW).await?;
    guest.check(&api).await.context("after the revert")?;
    guest.mark(fixture).await?;
    fixture.ok(&format!("vm snapshot delete {name} saved"))?;
    guest.check(&api).await.context("after the merge")?;
    fixture.guest = Some(guest);
    Ok(())
}

pub async fn suspend(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_running().await?;
    suspend_and_resume(fixture, &mut guest).await?;
    fixture.guest = Some(guest);
    Ok(())
}

/// Searches the media while the VM is suspended, and returns how often its marker was on them.
async fn suspend_and_resume(fixture: &mut Fixture<'_>, guest: &mut Guest) -> Result<usize> {
    fixture.ok(&format!("vm suspend {}", guest.name))?;
    fixture.search_for_secrets()?;
    let found = count(&fixture.media()?, &guest.marker)?;
    fixture.ok(&format!("vm start {}", guest.name))?;
    guest.check(&fixture.api).await.context("after resuming")?;
    Ok(found)
}

/// Also shows that the search finds a marker in this kind of pool. The TPM's marker stays secret.
pub async fn decrypt(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_running().await?;
    fixture.require_encryption(false).await?;
    fixture.disclose(&guest.marker);
    guest.change_key(&fixture.api, KeyChange::Decrypt).await?;
    let found = count(&fixture.pool, &guest.marker)?;
    ensure!(found > 0, "the decrypted marker is not in the pool");
    fixture.power_off(&guest.name).await?;
    guest.start(&fixture.api).await?;
    fixture.power_off(&guest.name).await
}

/// First shows that the search finds the markers in a plain VM's TPM state and saved memory.
pub async fn encrypt(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.require_encryption(false).await?;
    let mut guest = Guest::create(fixture, Some(POOL), false).await?;
    let tpm = guest.tpm.clone().context("no marker in the TPM")?;
    fixture.disclose(&guest.marker);
    fixture.disclose(&tpm);
    let media = fixture.media()?;
    let (on_disk, in_tpm) = (count(&media, &guest.marker)?, count(&media, &tpm)?);
    let with_memory = suspend_and_resume(fixture, &mut guest).await?;
    let found = [on_disk, in_tpm, with_memory.saturating_sub(on_disk)];
    if found.contains(&0) {
        fixture.fail(&format!("plain markers of disk, TPM and memory: {found:?}"));
    }

    // The disk, saved memory and the TPM's state are encrypted at once.
    guest.change_key(&fixture.api, KeyChange::Encrypt).await?;
    guest.mark(fixture).await?;
    guest.upgrade(&fixture.api).await?;
    suspend_and_resume(fixture, &mut guest).await?;
    fixture.power_off(&guest.name).await?;
    guest.start(&fixture.api).await?;
    guest.mark(fixture).await?;
    fixture.power_off(&guest.name).await?;
    recover_data_key(fixture, &guest).map(drop)
}
