//! Compares the contents of volumes, UEFI variables and TPMs with the model.
//!
//! The guest uses the files that its simulated process has received. It writes marks such as
//! `d1 step 3`, so that a difference shows where the data came from.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, Result, ensure};
use api::ids::{VmId, VolumeId};
use hostd_fake::FakeLauncher;
use hostd_testing::retry;
use serde_json::{Value, json};

use crate::lab::{Api, SITES, TIMEOUT};
use crate::model::{text, token};
use crate::run::Run;
use crate::steps::Step;

pub const BLOCK_BYTES: usize = 4096;
const BLOCKS_PER_MIB: usize = 256;

impl Run<'_> {
    /// Starts the VM. Its guest reads everything, and then writes to every disk and store.
    pub async fn check_guest(&mut self) -> Result<()> {
        self.start().await?;
        // A backup reuses only the chunks that no write has touched, and a disk has few chunks.
        let writes = self.repository.is_none()
            || !matches!(
                self.last_step(),
                Some(Step::Backup | Step::MoveRepository | Step::RollBack(_))
            );
        let (step, name, site) = (
            self.step(),
            SITES[self.active],
            &mut self.sites[self.active],
        );
        let vm = site.api.client.vm_get(site.api.id("@vm")).await?;
        let launcher = self.lab.launcher(self.active, vm.host).await?;
        for (label, disk) in site.state.attached().iter().zip(&vm.disks) {
            let expected = site.state.volume(label);
            let blocks = expected["size"].as_u64().context("no size")? as usize * BLOCKS_PER_MIB;
            let mark = format!("{} step {step}", &token(label)[1..]);
            let write = ([0, blocks / 2, blocks - 1][step % 3], block(&mark));
            let position = write.0.to_string();
            let write = writes.then_some(write);
            let found = use_disk(launcher.clone(), (vm.id, disk.volume), blocks, write).await?;
            let path = format!("{name} disk.{label}.content");
            self.outcome
                .compare_whole(&path, &expected["content"], &found);
            let mut volume = json!(disk.volume);
            site.api.label(&mut volume);
            if volume != *label {
                let message = format!("volume {volume} holds the disk of {label}");
                self.outcome.add(&format!("{name} wrong volume"), message);
            }
            expected["content"] = found;
            if writes {
                self.kept.remove(&text(&expected["content"][&position]));
                expected["content"][position] = json!(mark);
            }
        }
        for store in site.state.stores() {
            let mark = format!("{store} step {step}");
            let found = match store {
                "tpm" => use_tpm(&launcher, vm.id, &mark)?,
                _ => use_variables(&launcher, vm.id, &mark)?,
            };
            let (path, expected) = (
                format!("{name} firmware.{store}"),
                &mut site.state.firmware[store],
            );
            self.outcome.compare(&path, expected, &json!(found));
            self.kept.remove(&found);
            *expected = json!(mark);
        }
        Ok(())
    }

    /// Exports the volumes that no guest reads: detached ones, and those at the other site.
    pub async fn check_idle_volumes(&mut self) -> Result<()> {
        for (index, site) in self.sites.iter().enumerate() {
            for (label, expected) in &site.state.volumes {
                if index == self.active && site.state.attached().contains(label) {
                    continue;
                }
                let _permit = self.lab.exports.acquire().await?;
                let path = format!("{} volume.{label}.content", SITES[index]);
                match export(&site.api, label).await {
                    Ok(found) => self
                        .outcome
                        .compare_whole(&path, &expected["content"], &found),
                    Err(error) => {
                        (self.outcome).add(&format!("{path}.export"), format!("{error:#}"))
                    }
                }
            }
        }
        Ok(())
    }
}

pub async fn export(api: &Api, volume: &str) -> Result<Value> {
    let line = format!("volume_export {volume}");
    let export = api.send(&line, json!({"format": "raw"})).await?;
    let (host, id) = (text(&export["host"]), text(&export["id"]));
    retry(async || {
        let export = api.call(&format!("export_get {host} {id}")).await?;
        ensure!(export["phase"] != "preparing", "the export does not start");
        Ok(())
    })
    .await?;
    let (mut download, mut bytes) = (api.client.export_download(host, id).await?, Vec::new());
    while let Some(chunk) = download.next().await? {
        bytes.extend_from_slice(&chunk);
    }
    Ok(content(&bytes))
}

/// Reads a disk and writes one block, on a thread that may wait forever for a missing block.
async fn use_disk(
    guest: FakeLauncher,
    (vm, volume): (VmId, VolumeId),
    blocks: usize,
    write: Option<(usize, Vec<u8>)>,
) -> Result<Value> {
    let work = move || {
        let mut bytes = vec![0; blocks * BLOCK_BYTES];
        guest.read(vm, volume, 0, &mut bytes)?;
        if let Some((position, data)) = write {
            guest.write(vm, volume, (position * BLOCK_BYTES) as u64, &data)?;
        }
        anyhow::Ok(content(&bytes))
    };
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || drop(sender.send(work())));
    let result = tokio::time::timeout(TIMEOUT, receiver).await;
    result
        .context("the guest's I/O hangs")??
        .context("the guest's I/O")
}

/// Replaces the mark in the spare area at the end of the store, and returns the previous one.
fn use_variables(guest: &FakeLauncher, vm: VmId, new: &str) -> Result<String> {
    let file = guest.uefi_variables(vm).context("no UEFI variables")?;
    let offset = file.metadata()?.len().saturating_sub(BLOCK_BYTES as u64);
    let mut old = [0; BLOCK_BYTES];
    file.read_exact_at(&mut old, offset)?;
    file.write_all_at(&block(new), offset)?;
    let is_erased = old == [0xff; BLOCK_BYTES];
    Ok(if is_erased { String::new() } else { mark(&old) })
}

fn use_tpm(guest: &FakeLauncher, vm: VmId, new: &str) -> Result<String> {
    let path = guest.tpm_state(vm).context("no TPM")?;
    let old = match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => read?,
    };
    fs::write(path, new)?;
    Ok(old)
}

fn block(mark: &str) -> Vec<u8> {
    format!("{mark:64}").repeat(BLOCK_BYTES / 64).into_bytes()
}

fn mark(bytes: &[u8]) -> String {
    let mark = String::from_utf8_lossy(&bytes[..64]).trim_end().to_owned();
    if block(&mark) == bytes {
        mark
    } else {
        "damaged".to_owned()
    }
}

/// The marks of all blocks that are not zero, by block number.
fn content(bytes: &[u8]) -> Value {
    let blocks = bytes.chunks(BLOCK_BYTES).enumerate();
    let written = blocks.filter(|(_, it)| *it != [0; BLOCK_BYTES]);
    written.map(|(at, it)| (at.to_string(), mark(it))).collect()
}
