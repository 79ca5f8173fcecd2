//! The steps that copy an encrypted VM: clones, templates, exports, imports and backups.

use std::fs;
use std::ops::Range;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use api::backups::VmBackup;
use serde_json::{from_value, json};
use testbed::verifier::{MIB, stamp};

use super::fixture::{Fixture, POOL, Storage};
use super::guest::{KeyChange, create_vm};
use super::keys::recover_data_key;
use super::search::count;
use crate::backup::{PASSPHRASE, add_nfs_target};
use crate::shared_lun::fixture::{SLOW, poll};

/// The part of a grown disk that makes a shared LUN extend it. At the lowest download limit, an
/// instant restore copies it in 20 s.
const BULK: Range<u64> = 8 * MIB..28 * MIB;

pub async fn clone(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_running().await?;
    let mut copy = guest.copy(fixture.name());
    fixture.ok(&format!("vm clone {} {}", guest.name, copy.name))?;
    copy.start(&fixture.api).await?;
    copy.mark(fixture).await?;
    fixture.power_off(&copy.name).await?;
    guest.has_no_snapshots(&fixture.api).await?;
    guest.check(&fixture.api).await?;
    fixture.guest = Some(guest);
    Ok(())
}

/// A deployed VM shares the template's key until it is rekeyed.
pub async fn template(fixture: &mut Fixture<'_>) -> Result<()> {
    let guest = fixture.take_stopped().await?;
    let mut copy = guest.copy(deploy(fixture, &guest.name)?);
    fixture.guest = Some(guest);
    copy.start(&fixture.api).await?;
    copy.mark(fixture).await?;
    fixture.search_for_secrets()?;
    copy.change_key(&fixture.api, KeyChange::Rekey).await?;
    fixture.power_off(&copy.name).await
}

/// Deploys a template of a stopped VM, and returns the new VM's name.
pub fn deploy(fixture: &mut Fixture<'_>, vm: &str) -> Result<String> {
    let (template, name) = (fixture.name(), fixture.name());
    fixture.ok(&format!("template create {template} --from-vm {vm}"))?;
    let options = format!("--template {template} --pool {POOL} --cloud-init=no");
    fixture.ok(&format!("vm create {name} {options}"))?;
    Ok(name)
}

pub async fn export(fixture: &mut Fixture<'_>) -> Result<()> {
    let guest = fixture.take_stopped().await?;
    fixture.guest = Some(guest.clone());
    let volume = guest.volume(&fixture.api).await?.name;
    let file = fixture.lab.file("export.raw");
    fixture.ok(&format!("volume export {volume} {}", file.display()))?;
    guest.check_image(&fs::read(file)?)
}

/// The pool's policy encrypts an imported OVA. The uploaded file stays plain on the host.
pub async fn import(fixture: &mut Fixture<'_>) -> Result<()> {
    let guest = fixture.take_stopped().await?;
    let ova = fixture.lab.file("export.ova").display().to_string();
    fixture.ok(&format!("vm export {} {ova}", guest.name))?;
    fixture.search_for_secrets()?;
    fixture.disclose(&guest.marker);
    let mut copy = guest.copy(fixture.name());
    fixture.guest = Some(guest);

    fixture.require_encryption(true).await?;
    let name = copy.name.clone();
    fixture.ok(&format!(
        "vm import {ova} {name} --pool {POOL} --memory 256M"
    ))?;
    // An OVA has no kernel for direct boot.
    let volume = copy.volume(&fixture.api).await?;
    fixture.ok(&format!("vm delete {name} --purge"))?;
    create_vm(fixture, &name, volume.name.as_str()).await?;
    copy.start(&fixture.api).await?;
    let found = count(&fixture.pool, &copy.marker)?;
    ensure!(
        volume.encrypted && found == 0,
        "{found} markers, {volume:?}"
    );
    fixture.power_off(&name).await
}

/// The restored VM must be encrypted without a policy, and with a new key.
pub async fn backup(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_running().await?;
    let api = fixture.api.clone();
    fixture.require_encryption(false).await?;
    let volume = guest.volume(&api).await?.name;
    fixture.ok(&format!("volume resize {volume} --size 28M"))?;
    let mut verifier = guest.mark_disk(fixture).await?;
    let bulk = stamp(&guest.marker);
    poll("the guest sees the new size", async || {
        ensure!(verifier.size(0).await? == BULK.end);
        Ok(())
    })
    .await?;
    verifier.write(0, BULK, bulk).await?;
    drop(verifier);
    let (backup, old) = (
        back_up(fixture, &guest.name).await?,
        recover_data_key(fixture, &guest),
    );
    let mut copy = guest.clone();
    fixture.guest = Some(guest);
    copy.check_image(&restic_dump(fixture, &backup, "disk0.raw")?)?;
    let tpm = copy.tpm.as_deref().context("no marker in the TPM")?;
    check_plaintext(fixture, &backup, "tpm-state.bin", tpm)?;

    copy.name = fixture.name();
    fixture.ok("backup target set nas --download-limit 1M")?;
    let (id, name) = (backup.id, &copy.name);
    fixture.ok(&format!(
        "backup restore {id} --name {name} --instant --start"
    ))?;
    let end = BULK.end - 3..BULK.end;
    copy.open(&api).await?.expect(0, end, bulk).await?;
    let is_copying = copy.volume(&api).await?.copy.is_some();
    fixture.say(&format!("the guest read during the copy: {is_copying}"));
    // In an emulated block pool, the start can take as long as the copy.
    if !is_copying && fixture.storage == Storage::Nfs {
        fixture.fail("the copy ended before the guest's first read");
    }
    copy.has_booted(&api).await?;
    copy.mark(fixture).await?;
    fixture.ok("backup target set nas --download-limit 0")?;
    poll("the copy is complete", async || {
        let volume = copy.volume(&api).await?;
        ensure!(volume.copy.is_none(), "{volume:?}");
        Ok(())
    })
    .await?;
    copy.check(&api).await?;
    copy.open(&api).await?.expect(0, BULK, bulk).await?;
    ensure!(
        recover_data_key(fixture, &copy)? != old?,
        "the key is reused"
    );
    fixture.power_off(&copy.name).await
}

pub async fn back_up(fixture: &mut Fixture<'_>, vm: &str) -> Result<VmBackup> {
    let api = fixture.api.clone();
    if api.backup_target_list().await?.items.is_empty() {
        add_nfs_target(&api).await?;
    }
    let request = from_value(json!({"vm": vm, "target": "nas", "full": false}))?;
    let accepted = api.vm_backup_create(&request).await?;
    api.task_wait(accepted.task, SLOW).await.context("backup")?;
    Ok(api.vm_backup_get(accepted.object.id).await?)
}

/// Checks that a file of a backup has the marker.
pub fn check_plaintext(
    fixture: &mut Fixture<'_>,
    backup: &VmBackup,
    file: &str,
    marker: &str,
) -> Result<()> {
    if !String::from_utf8_lossy(&restic_dump(fixture, backup, file)?).contains(marker) {
        fixture.fail(&format!("the backup's {file} lacks {marker}"));
    }
    Ok(())
}

/// Reads a file with stock restic, which has only the repository's passphrase.
fn restic_dump(fixture: &mut Fixture<'_>, backup: &VmBackup, file: &str) -> Result<Vec<u8>> {
    let snapshot = backup.snapshot.as_deref().context("no snapshot")?;
    let output = Command::new("restic")
        .args(["--no-cache", "--no-lock", "-r"])
        .arg(fixture.lab.nfs_server()?.backups())
        .args(["dump", snapshot])
        .arg(format!("/{file}"))
        .env("RESTIC_PASSWORD", PASSPHRASE)
        .output()
        .context("starting restic")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "restic: {errors}");
    Ok(output.stdout)
}
