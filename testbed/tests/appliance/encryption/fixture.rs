//! A cluster with a key and one pool, its media, and the markers that must be on none of them.

use std::any::Any;
use std::path::PathBuf;

use anyhow::{Context, Result};
use api::client::Client;
use api::encryption::EncryptionPolicy;
use api::vms::VmIntent;
use serde_json::{from_value, json};
use testbed::block_servers::BlockServer;
use testbed::cluster::form;
use testbed::lab::Lab;
use testbed::san::{Protocol, San};
use testbed::{media, nfs};

use super::guest::Guest;
use super::keys::ClusterKeys;
use super::search;
use crate::failover::witness::form_with_witness;
use crate::pool_contract::Host;
use crate::shared_lun::fixture::{SLOW, create_pool, settings};
use crate::steps::{Progress, reply, save_logs, shown};

pub const POOL: &str = "vault";
/// The size of the sparse LUN or disk. No step deletes its VMs, because that could hide a leak.
const POOL_MIB: u64 = 2048;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Storage {
    Nfs,
    SharedLun,
    Lvm,
    Ceph,
}

/// No host has a TPM, because an encrypted data partition would hide a leak.
#[derive(Clone, Copy)]
pub enum Hosts {
    One,
    /// Two hosts and a witness.
    Cluster,
}

pub struct Fixture<'a> {
    pub lab: &'a mut Lab,
    pub storage: Storage,
    /// The first host, on which VMs are created.
    pub host: Host,
    /// The API of that host.
    pub api: Client,
    pub keys: ClusterKeys,
    /// The file or directory that holds the pool.
    pub pool: [PathBuf; 1],
    /// The guest that the last step has left, running or stopped.
    pub guest: Option<Guest>,
    pub step: &'static str,
    pub failures: Vec<String>,
    secrets: Vec<String>,
    /// Makes names and markers unique.
    counter: u32,
    progress: Progress,
    _server: Option<Box<dyn Any>>,
}

impl<'a> Fixture<'a> {
    pub async fn boot(lab: &'a mut Lab, storage: Storage, hosts: Hosts) -> Result<Self> {
        let progress = Progress::new(lab)?;
        let (export, disk) = (lab.nfs_server()?.export(), lab.file("lvm.raw"));
        let (mut ceph, mut disks) = (None, Vec::new());
        match storage {
            Storage::Ceph => ceph = Some(BlockServer::ceph(lab).await?),
            Storage::Lvm => {
                media::blank(&disk, POOL_MIB << 20)?;
                disks.push(disk.clone());
            }
            Storage::Nfs | Storage::SharedLun => {}
        }
        match hosts {
            Hosts::One => {
                let machines = lab.machine_with_disks(&disks)?;
                form(lab, machines).await?;
            }
            Hosts::Cluster => form_with_witness(lab).await?,
        }
        lab.pause_consoles()?;
        let api = lab.appliances()[0].api.clone();
        let id = api.system_get().await?.host.context("no host ID")?;
        let name = api.host_get(id).await?.name;
        let mut host = Host::first_of(lab, &name).await?;
        host.lqx.set_limit(SLOW);
        progress.say("the cluster is formed");

        let keys = ClusterKeys::set_up(&api).await?;
        let mut server: Option<Box<dyn Any>> = None;
        let pool = match storage {
            Storage::Nfs => {
                nfs::make_pool(&api, POOL).await?;
                export
            }
            Storage::SharedLun => {
                let mut san = San::start(lab, &[(POOL_MIB, 512)])?;
                san.export(0, Protocol::Iscsi)?;
                create_pool(&api, POOL, settings(&[0])).await?;
                let lun = san.file(0).to_owned();
                server = Some(Box::new(san));
                lun
            }
            Storage::Lvm => {
                host.ok(&format!(
                    "pool create {POOL} --lvm {name} --disk lab-disk-1"
                ))?;
                disk
            }
            Storage::Ceph => {
                let ceph = ceph.context("no Ceph server")?;
                host.ok(&format!("pool create {POOL} {}", ceph.options()))?;
                let osd = ceph.file("osd");
                server = Some(Box::new(ceph));
                osd
            }
        };
        progress.say("the key and the pool are ready");
        Ok(Self {
            lab,
            storage,
            host,
            api,
            keys,
            pool: [pool],
            guest: None,
            step: "boot",
            failures: Vec::new(),
            secrets: Vec::new(),
            counter: 0,
            progress,
            _server: server,
        })
    }

    pub fn say(&self, text: &str) {
        self.progress.say(text);
    }

    /// Fails the test without ending the step.
    pub fn fail(&mut self, cause: &str) {
        let failure = format!("step {} FAILED: {cause}", self.step);
        self.say(&failure);
        self.failures.push(failure);
    }

    /// Runs `lqx`.
    pub fn ok(&self, line: &str) -> Result<()> {
        self.host.ok(line).map(drop)
    }

    /// A new name for an object of the current step.
    pub fn name(&mut self) -> String {
        self.counter += 1;
        format!("{}-{}", self.step, self.counter)
    }

    /// A new marker of eight bytes, which begins with three letters. Guests receive markers as
    /// numbers, so their consoles never show one.
    pub fn secret(&mut self, kind: &str) -> String {
        self.counter += 1;
        let marker = format!("{kind}#{:04}", self.counter);
        self.secrets.push(marker.clone());
        marker
    }

    /// Allows a marker on the media.
    pub fn disclose(&mut self, marker: &str) {
        self.secrets.retain(|it| it != marker);
    }

    /// The pool, both NFS exports, and each host's disk after a sync.
    pub fn media(&mut self) -> Result<Vec<PathBuf>> {
        let server = self.lab.nfs_server()?;
        let mut media = vec![self.pool[0].clone(), server.export(), server.backups()];
        media.dedup();
        for appliance in self.lab.appliances() {
            if appliance.machine.is_on() {
                appliance.agent()?.sync()?;
            }
            media.push(appliance.machine.disk()?);
        }
        Ok(media)
    }

    /// Reports each leaked marker once.
    pub fn search_for_secrets(&mut self) -> Result<()> {
        let media = self.media()?;
        for (marker, places) in search::find_any(&media, &self.secrets)? {
            let marker = String::from_utf8(marker)?;
            self.fail(&format!("found {marker} {}", search::describe(&places)));
            self.disclose(&marker);
        }
        Ok(())
    }

    /// Creates a volume from the image `seed`, and returns its name. `None` is local storage.
    pub async fn create_volume(&mut self, pool: Option<&str>, encrypted: bool) -> Result<String> {
        let name = self.name();
        let request = from_value(json!({
            "name": name, "size": 8, "from_image": "seed", "encrypted": encrypted,
            "pool": pool, "local": pool.is_none(),
            "host": pool.is_none().then_some(&self.host.name),
        }))?;
        let task = self.api.volume_create(&request).await?.task;
        self.api.task_wait(task, SLOW).await?;
        Ok(name)
    }

    pub async fn require_encryption(&self, required: bool) -> Result<()> {
        let policy = EncryptionPolicy { required };
        self.api.pool_encryption_set(POOL, &policy).await?;
        Ok(())
    }

    /// Returns a running guest on an encrypted volume. A step that succeeds puts it back.
    pub async fn take_running(&mut self) -> Result<Guest> {
        let mut guest = self.take_guest().await?;
        if self.api.vm_get(&guest.name).await?.intent == VmIntent::Stopped {
            guest.start(&self.api).await?;
        }
        Ok(guest)
    }

    /// Like [`Self::take_running`], for a stopped guest.
    pub async fn take_stopped(&mut self) -> Result<Guest> {
        let guest = self.take_guest().await?;
        self.power_off(&guest.name).await?;
        Ok(guest)
    }

    async fn take_guest(&mut self) -> Result<Guest> {
        match self.guest.take() {
            Some(guest) => Ok(guest),
            None => Box::pin(Guest::create(self, Some(POOL), true)).await,
        }
    }

    pub async fn power_off(&self, vm: &str) -> Result<()> {
        if reply(self.api.vm_get(vm)).await?.intent != VmIntent::Stopped {
            let task = self.api.vm_kill(vm).await?.task;
            self.api.task_wait(task, SLOW).await?;
        }
        Ok(())
    }

    /// Prints the state after a failed step, and powers its VMs off.
    pub async fn report_and_reset(&mut self) {
        let api = self.api.clone();
        self.say(&shown("keys", reply(api.encryption_get()).await));
        self.say(&shown("pool", reply(api.pool_get(POOL)).await));
        self.say(&shown("volumes", reply(api.volume_list()).await));
        if let Ok(log) = reply(api.system_logs(None)).await {
            for line in &log.items[log.items.len().saturating_sub(30)..] {
                self.say(&format!("{} {}", line.level, line.message));
            }
        }
        save_logs(self.lab).await;
        for vm in reply(api.vm_list())
            .await
            .into_iter()
            .flat_map(|it| it.items)
        {
            let state = (vm.id, vm.phase, &vm.condition, &vm.last_exit, &vm.snapshots);
            self.say(&format!("VM {}: {state:?}", vm.name));
            if let Err(error) = self.power_off(vm.name.as_str()).await {
                self.say(&format!("could not power it off: {error:#}"));
            }
        }
    }
}
