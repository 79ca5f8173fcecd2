//! The cached snapshot of an enrolled appliance that tests resume.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use api::images::ImageKind;
use api::networks::{NetworkCreate, NetworkKind};
use rustix::fs::{FlockOperation, flock};
use sha2::{Digest, Sha256};

use super::{
    Appliance, BOOT, INITRD, KERNEL, NETWORK, RAFT_ARGUMENTS, SUBNET, direct, hexadecimal,
};
use crate::accel::{Accelerator, KERNEL_ARGUMENTS};
use crate::artifacts::{cache, dist, initrd};
use crate::expect::secs;
use crate::{media, runner};

/// The appliance that tests resume.
pub(super) struct Prepared {
    pub(super) folder: PathBuf,
}

impl Prepared {
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    pub(super) async fn get() -> Result<Self> {
        let top = cache().join("lab");
        fs::create_dir_all(&top)?;
        let lock = fs::File::create(top.join("lock"))?;
        flock(&lock, FlockOperation::LockExclusive).context("waiting for another test")?;
        let prepared = Self {
            folder: top.join(key()?),
        };
        if !prepared.file("access.json").is_file() {
            for old in fs::read_dir(&top)?
                .flatten()
                .filter(|entry| entry.path().is_dir())
            {
                let _ = fs::remove_dir_all(old.path());
            }
            prepared.make().await?;
        }
        Ok(prepared)
    }

    async fn make(&self) -> Result<()> {
        fs::create_dir_all(&self.folder)?;
        let disk = self.file("disk.raw");
        media::copy(&dist("limiquantix.raw")?, &disk)?;
        let mut config = direct(&self.folder, &disk)?;
        let memory = config.memory_mib;
        fs::File::create(self.file("ram"))?.set_len(memory << 20)?;
        config.ram_file = Some(self.file("ram"));
        let mut appliance = Appliance::enrol(config.start(&self.folder)?, BOOT).await?;
        appliance
            .upload(KERNEL, ImageKind::Kernel, &dist("guest/vmlinuz")?)
            .await?;
        appliance
            .upload(INITRD, ImageKind::Initrd, &dist("guest/initrd")?)
            .await?;
        let kind = NetworkKind::Isolated {
            subnet: SUBNET.to_owned(),
            dhcp: true,
        };
        let network = appliance
            .api
            .network_create(&NetworkCreate {
                name: NETWORK.parse()?,
                kind,
                options: api::networks::NetworkOptions::default(),
            })
            .await?;
        appliance.api.task_wait(network.task, secs(60)).await?;
        // The helper must have its port open before the save: a resumed machine goes on from there.
        if appliance.agent()?.processes()?.is_empty() {
            bail!("the helper sees no processes");
        }
        let access = serde_json::to_vec(&appliance.access)?;
        appliance.machine.save(&self.file("devices"))?;
        fs::write(self.file("access.json"), access)?;
        Ok(())
    }
}

/// What a saved appliance depends on.
fn key() -> Result<String> {
    let mut hash = Sha256::new();
    hash.update(Accelerator::detect()?.snapshot_key()?);
    let agent = runner::agent_binary()?;
    let files = [
        "vmlinux",
        "limiquantix.raw",
        "guest/vmlinuz",
        "guest/initrd",
    ];
    for path in files
        .iter()
        .map(|name| dist(name))
        .chain([initrd(), Ok(agent)])
    {
        let path = path?;
        let about = fs::metadata(&path)?;
        hash.update(format!("{path:?} {} {:?}", about.len(), about.modified()?));
    }
    hash.update(format!("{RAFT_ARGUMENTS} {KERNEL_ARGUMENTS}"));
    Ok(hexadecimal(&hash.finalize()[..8]))
}
