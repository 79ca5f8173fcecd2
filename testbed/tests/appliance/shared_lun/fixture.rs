//! The SAN, a cluster that reaches it, and the waits that the steps share.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::Host;
use api::ids::{HostId, VolumeId};
use api::names::Name;
use api::pools::{
    Datastore, DatastoreAccess, Iscsi, PathState, PoolCreate, PoolKind, PoolPhase, SharedLun,
};
use api::snapshots::SnapshotCreate;
use api::units::Mib;
use api::users::Secret;
use api::vms::VmIntent;
use api::volumes::{VolumeCreate, VolumePhase};
use testbed::cluster::{all_up, all_vote, form};
use testbed::console::Facts;
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, Lab};
use testbed::media;
use testbed::san::{CHAP, MUTUAL_CHAP, PORTALS, Protocol, San, TARGET};

use super::guest::Guest;
use super::metadata::Metadata;
use crate::pool_contract;
use crate::steps::Progress;

pub const POOL: &str = "san";
/// The name of the only VM, as in the pool contract.
pub const VM: &str = "web";
/// The LUN on which the pool is created.
pub const MAIN_LUN: usize = 0;
/// Holds VMFS until the pool grows by it.
pub const SECOND_LUN: usize = 1;
pub const VMFS_LUN: usize = 2;
pub const NVME_LUN: usize = 3;
/// Has 4096-byte sectors.
pub const SECTORS_LUN: usize = 4;
/// Has room for 1,000 volumes.
pub const LARGE_LUN: usize = 5;
/// Has 4096-byte sectors, and a target name for each port.
pub const ARRAY_LUN: usize = 6;
/// Look like one LUN, but have separate reservations.
pub const SPLIT_LUNS: [usize; 2] = [7, 8];
/// The size in MiB and the sector size of each LUN.
const LUNS: [(u64, u32); 9] = [
    (512, 512),
    (256, 512),
    (256, 512),
    (256, 512),
    (256, 4096),
    (16 << 10, 512),
    (256, 4096),
    (256, 512),
    (256, 512),
];
/// The LUN behind the host's own adapter.
pub const ADAPTER_WWID: &str = "naa.50014056c7178000";
/// The limit for one operation of the pool.
pub const SLOW: Duration = secs(180);

/// A host has the same index in `hosts`, in the lab and on the switch.
pub struct Fixture<'a> {
    pub lab: &'a mut Lab,
    pub san: San,
    pub hosts: Vec<Host>,
    /// The first host, which has the images and which `lqx` is logged in to.
    pub host: Rc<pool_contract::Host>,
    /// The guest, if the last step left it running.
    pub guest: Option<Guest>,
    /// The host that is off or partitioned.
    pub absent: Option<usize>,
    /// The LUNs of the pool.
    pub luns: Vec<usize>,
    apis: Vec<Client>,
    exported: Vec<usize>,
    progress: Progress,
}

/// Like [`eventually`], but asks about once per second, which leaves the CPUs to the hosts.
pub async fn poll<T>(what: &str, mut ask: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    eventually(what, SLOW, async || {
        let answer = ask().await;
        if answer.is_err() {
            tokio::time::sleep(secs(1)).await;
        }
        answer.map(Some)
    })
    .await
}

pub fn wwid(lun: usize) -> String {
    San::wwid(lun, Protocol::Iscsi)
}

/// Names only the first portal, so hosts must discover the second.
pub fn iscsi() -> Iscsi {
    Iscsi {
        portal: PORTALS[0].to_string(),
        portals: None,
        target: TARGET.to_owned(),
        user: Some(CHAP.0.to_owned()),
        secret: Some(Secret(CHAP.1.to_owned())),
        mutual_user: Some(MUTUAL_CHAP.0.to_owned()),
        mutual_secret: Some(Secret(MUTUAL_CHAP.1.to_owned())),
        state_pool: None,
    }
}

/// The settings of a new pool on these iSCSI LUNs.
pub fn settings(luns: &[usize]) -> SharedLun {
    SharedLun {
        luns: luns.iter().copied().map(wwid).collect(),
        iscsi: Some(iscsi()),
        ..SharedLun::default()
    }
}

pub async fn create_pool(api: &Client, name: &str, settings: SharedLun) -> Result<()> {
    let request = PoolCreate {
        name: name.parse()?,
        kind: PoolKind::SharedLun(settings),
    };
    // A new cluster may not have raised its level yet.
    let accepted = eventually("the pool is accepted", secs(60), async || {
        Ok(Some(api.pool_create(&request).await?))
    });
    api.task_wait(accepted.await?.task, SLOW).await?;
    Ok(())
}

pub fn empty_volume(name: &str, size_mib: u64) -> Result<VolumeCreate> {
    let mut request = VolumeCreate::empty(name.parse()?, Mib(size_mib));
    request.pool = Some(POOL.parse()?);
    Ok(request)
}

pub fn snapshot(name: &str) -> Result<SnapshotCreate> {
    Ok(SnapshotCreate::new(name.parse()?))
}

/// Fills all of a LUN with old data, except the ends by which hosts decide that it is blank.
fn soil(lun: &Path) -> Result<()> {
    let file = File::options().write(true).open(lun)?;
    let data = vec![0xaa; 1 << 20];
    for mib in 2..(file.metadata()?.len() >> 20) - 1 {
        file.write_all_at(&data, mib << 20)?;
    }
    Ok(())
}

/// Writes the partition and the signature with which ESXi begins a datastore.
fn label_as_vmfs(lun: &Path) -> Result<()> {
    let partition = "--typecode=1:AA31E02A-400F-11DB-9590-000C2911D1B8";
    let mut sgdisk = image::tool::tool("sgdisk");
    let output = sgdisk.args(["--new=1:2048:0", partition]).arg(lun).output();
    let output = output.context("starting sgdisk")?;
    ensure!(output.status.success(), "{output:?}");
    let file = File::options().write(true).open(lun)?;
    Ok(file.write_all_at(&0xc001_d00d_u32.to_le_bytes(), 2 << 20)?)
}

/// Gives a machine a SCSI adapter with two paths to one blank LUN, as on a SAS array.
fn adapter_arguments(lun: &Path) -> Result<Vec<String>> {
    media::blank(lun, 256 << 20)?;
    let (file, wwn) = (lun.display(), ADAPTER_WWID.replace("naa.", "0x"));
    let mut arguments = vec!["-device".to_owned(), "virtio-scsi-pci,id=hba".to_owned()];
    for path in 0..2 {
        arguments.extend([
            "-drive".to_owned(),
            format!("if=none,id=path{path},format=raw,cache=unsafe,file.locking=off,file={file}"),
            "-device".to_owned(),
            format!("scsi-hd,bus=hba.0,scsi-id={path},drive=path{path},wwn={wwn}"),
        ]);
    }
    Ok(arguments)
}

async fn log_in(lab: &mut Lab, name: &Name) -> Result<Rc<pool_contract::Host>> {
    let mut host = pool_contract::Host::first_of(lab, name).await?;
    host.lqx.set_limit(SLOW);
    Ok(Rc::new(host))
}

impl<'a> Fixture<'a> {
    /// Forms a cluster that has no pool yet. The network has a place for one more host.
    pub async fn boot(lab: &'a mut Lab, hosts: usize, steps: &[&str]) -> Result<Self> {
        let progress = Progress::new(lab)?;
        if steps.contains(&"contract") {
            lab.nfs_server()?;
        }
        if hosts > 1 {
            lab.shorten_leases();
        }
        lab.open_network(hosts + 1)?;
        progress.say(&format!("booting {hosts} host(s) and the SAN"));
        let adapter = match steps.contains(&"adapter") {
            true => adapter_arguments(&lab.file("adapter.raw"))?,
            false => Vec::new(),
        };
        let mut machines = lab.machines_at(0..hosts, &adapter)?;
        let mut san = San::start(lab, &LUNS)?;
        soil(san.file(MAIN_LUN))?;
        for lun in [SECOND_LUN, VMFS_LUN] {
            label_as_vmfs(san.file(lun))?;
        }
        san.export(MAIN_LUN, Protocol::Iscsi)?;
        progress.say("the SAN is up");
        for machine in &mut machines {
            Facts::wait(machine, BOOT, |_| ())?;
        }
        let hosts = form(lab, machines).await?;
        lab.pause_consoles()?;
        progress.say("the cluster is formed");
        let host = log_in(lab, &hosts[0].name).await?;
        progress.say("the images are uploaded");
        Ok(Self {
            apis: lab.appliances().iter().map(|it| it.api.clone()).collect(),
            lab,
            san,
            hosts,
            host,
            guest: None,
            absent: None,
            luns: vec![MAIN_LUN],
            exported: vec![MAIN_LUN],
            progress,
        })
    }

    /// Continues with the last appliance, which is a cluster of its own, as the only host.
    pub async fn change_cluster(&mut self) -> Result<()> {
        self.lab.appliances().rotate_right(1);
        let api = self.lab.appliances()[0].api.clone();
        self.hosts = api.host_list().await?.items;
        let name = &self.hosts.first().context("no host")?.name;
        self.host = log_in(self.lab, name).await?;
        self.apis = vec![api];
        Ok(())
    }

    pub fn say(&self, text: &str) {
        self.progress.say(text);
    }

    /// The API of a host that is not absent.
    pub fn api(&self) -> Client {
        self.apis[usize::from(self.absent == Some(0))].clone()
    }

    pub fn index(&self, host: HostId) -> Result<usize> {
        let index = self.hosts.iter().position(|it| it.id == host);
        index.with_context(|| format!("unknown host {host}"))
    }

    /// Exports a LUN unless an earlier step has.
    pub fn export(&mut self, lun: usize, protocol: Protocol) -> Result<()> {
        if !self.exported.contains(&lun) {
            self.san.export(lun, protocol)?;
            self.exported.push(lun);
        }
        Ok(())
    }

    pub fn metadata(&self) -> Result<Metadata> {
        Metadata::read(self.san.file(MAIN_LUN))
    }

    pub async fn datastore(&self) -> Result<Datastore> {
        let pool = self.api().pool_get(POOL).await?;
        pool.datastore.context("the pool is not a datastore")
    }

    /// Cuts or restores one path for all hosts.
    pub fn set_path(&self, portal: usize, works: bool) -> Result<()> {
        match works {
            true => self.lab.network()?.restore_address(PORTALS[portal]),
            false => self.lab.network()?.cut_address(PORTALS[portal]),
        }
        Ok(())
    }

    pub fn set_both_paths(&self, work: bool) -> Result<()> {
        (0..PORTALS.len()).try_for_each(|portal| self.set_path(portal, work))
    }

    /// Checks on the SAN that each LUN is reserved, and that exactly the hosts that are not absent
    /// are registered on both paths.
    pub fn check_registrations(&mut self) -> Result<()> {
        for lun in self.luns.clone() {
            let found = self.san.reservation(lun)?;
            let mut is_right = found.excludes_others && found.is_persistent;
            let mut counted = 0;
            for (index, host) in self.hosts.iter().enumerate() {
                let id = host.id.to_string();
                let paths = found.paths.iter().filter(|(name, _)| name.ends_with(&id));
                let paths = paths.count();
                // A session that has ended can leave its registration behind.
                is_right &= match self.absent == Some(index) {
                    true => paths == 0,
                    false => paths >= PORTALS.len(),
                };
                counted += paths;
            }
            is_right &= counted == found.paths.len();
            ensure!(is_right, "LUN {lun} has {found:?}");
        }
        Ok(())
    }

    /// Waits until all hosts are up and admitted, and can write through both paths.
    pub async fn all_is_healthy(&mut self) -> Result<()> {
        let count = self.hosts.len();
        for appliance in &self.lab.appliances()[..count] {
            appliance.ready(BOOT).await?;
            if count == 3 {
                all_up(appliance).await?;
                all_vote(appliance).await?;
            }
        }
        self.lab.pause_consoles()?;
        self.absent = None;
        poll("the pool is healthy", async || {
            let pool = self.api().pool_get(POOL).await?;
            let paths = pool.paths.iter().flat_map(|it| &it.paths);
            let active = paths.filter(|it| it.state == PathState::Active).count();
            let hosts = pool.datastore.iter().flat_map(|it| &it.hosts);
            let admitted = hosts.filter(|it| it.access == DatastoreAccess::Admitted);
            let is_healthy = pool.phase == PoolPhase::Ready
                && active == PORTALS.len() * count
                && admitted.count() == count;
            ensure!(is_healthy, "{pool:?}");
            self.check_registrations()
        })
        .await
    }

    /// Returns the running guest, which is started if there is none.
    pub async fn take_guest(&mut self) -> Result<Guest> {
        if let Some(guest) = self.guest.take() {
            return Ok(guest);
        }
        self.remove_all().await?;
        Guest::start(self, &format!("--pool {POOL}"), false).await
    }

    pub async fn create_volume(&self, name: &str, size_mib: u64) -> Result<VolumeId> {
        let api = self.api();
        let accepted = api.volume_create(&empty_volume(name, size_mib)?).await?;
        api.task_wait(accepted.task, SLOW).await?;
        Ok(accepted.object.id)
    }

    pub async fn delete_volume(&self, name: &str) -> Result<()> {
        let api = self.api();
        let removal = api
            .call(
                &api::endpoints::volume_delete,
                &[&name],
                &[("purge", 1)],
                &(),
            )
            .await?;
        api.task_wait(removal.task, SLOW).await?;
        Ok(())
    }

    /// Deletes the volumes whose names begin with `prefix`.
    pub async fn delete_volumes(&self, prefix: &str) -> Result<()> {
        for volume in self.api().volume_list().await?.items {
            if volume.name.as_str().starts_with(prefix) && volume.phase != VolumePhase::Deleting {
                self.delete_volume(volume.name.as_str()).await?;
            }
        }
        Ok(())
    }

    async fn remove_vms(&mut self) -> Result<()> {
        self.guest = None;
        let api = self.api();
        for vm in api.vm_list().await?.items {
            if vm.intent != VmIntent::Stopped {
                api.task_wait(api.vm_kill(vm.id).await?.task, SLOW).await?;
            }
            self.host
                .ok(&format!("vm delete {} --volumes --purge", vm.name))?;
        }
        Ok(())
    }

    /// Deletes the VMs and volumes that an earlier step has left.
    pub async fn remove_all(&mut self) -> Result<()> {
        self.remove_vms().await?;
        self.delete_volumes("").await
    }

    /// Deletes the VMs with their volumes, and detaches all pools but the main one.
    pub async fn remove_other_pools(&mut self) -> Result<()> {
        self.remove_vms().await?;
        let api = self.api();
        for pool in api.pool_list().await?.items {
            if pool.name.as_str() != POOL {
                let removal = api.pool_delete_force(pool.id).await?;
                api.task_wait(removal.task, SLOW).await?;
            }
        }
        Ok(())
    }

    /// Waits until every logical volume on the LUNs belongs to a volume or a VM.
    pub async fn has_no_stray_lvs(&self) -> Result<()> {
        let api = self.api();
        poll("no logical volume is left over", async || {
            let volumes = api.volume_list().await?.items;
            let mut ids = Vec::from_iter(volumes.iter().map(|it| it.id.to_string()));
            let vms = api.vm_list().await?.items;
            ids.extend(vms.iter().map(|it| it.id.to_string()));
            let mut found = self.metadata()?.volumes;
            found.retain(|it| !ids.iter().any(|id| it.name.contains(id)));
            ensure!(found.is_empty(), "{found:?}");
            Ok(())
        })
        .await
    }

    /// Ends the faults of a failed step, and removes what it has created.
    pub async fn reset(&mut self) -> Result<()> {
        self.lab.network()?.mend();
        self.set_both_paths(true)?;
        for appliance in self.lab.appliances() {
            if !appliance.machine.is_on() {
                appliance.switch_on()?;
            }
        }
        let pools = self.api().pool_list().await?.items;
        if pools.iter().any(|it| it.name.as_str() == POOL) {
            self.all_is_healthy().await?;
        }
        self.remove_other_pools().await?;
        self.remove_all().await
    }
}
