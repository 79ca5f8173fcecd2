//! A writing VM on three hosts, and the checks around a fault of its host.

use std::cell::RefCell;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::ids::{HostId, VmId};
use api::vms::{Vm, VmPhase};
use serde_json::{from_value, json};
use testbed::block_servers::BlockServer;
use testbed::cluster::{all_up, all_vote, leader};
use testbed::expect::{eventually, secs};
use testbed::guest::start_in_time;
use testbed::lab::{Appliance, BOOT, Lab};
use testbed::lqx::Lqx;
use testbed::nfs;
use testbed::san::nfsd::LinuxNfs;
use testbed::verifier::{self, Journal, Verifier};

use crate::steps::remove_vm;

/// Longer than any lease in the lab.
pub const LONG: Duration = secs(70);
pub const VM: &str = "web";
/// The number of the disk with the journal.
pub const JOURNAL_DISK: u64 = 1;

/// Where the VM's disks are.
#[derive(Clone, Copy)]
pub enum Storage<'a> {
    Nfs,
    /// Its pool must exist.
    LinuxNfs(&'a RefCell<LinuxNfs>),
    Ceph(&'a BlockServer),
    Iscsi(&'a BlockServer),
}

impl Storage<'_> {
    pub fn pool(self) -> &'static str {
        match self {
            Self::Nfs => "nas",
            Self::LinuxNfs(_) => "linux",
            Self::Ceph(_) => "rbd",
            Self::Iscsi(_) => "san",
        }
    }

    async fn create_pool(self, lab: &mut Lab, api: &Client) -> Result<()> {
        let (Self::Ceph(server) | Self::Iscsi(server)) = self else {
            return nfs::make_pool(api, self.pool()).await;
        };
        let lqx = Lqx::find(lab)?;
        lqx.login(lab, 0)?;
        let create = format!("pool create {} {}", self.pool(), server.options());
        lqx.ends(0, &create).map(drop)
    }
}

/// A host has the same index in `hosts`, in the lab and on the switch.
pub struct Trial<'a> {
    pub lab: &'a mut Lab,
    pub hosts: Vec<HostId>,
    pub vm: VmId,
    storage: Storage<'a>,
    /// The ID of the volume with the journal.
    volume: String,
    journal: Journal,
}

/// A fault of a host, or its repair.
pub trait Action: FnOnce(&mut Lab, usize) -> Result<()> {}
impl<F: FnOnce(&mut Lab, usize) -> Result<()>> Action for F {}

pub fn host(lab: &mut Lab, index: usize) -> Result<&mut Appliance> {
    lab.appliances().get_mut(index).context("not in the lab")
}

impl<'a> Trial<'a> {
    /// Starts the VM on the first or second host, whichever does not lead. Uses the last host's API.
    pub async fn start(lab: &'a mut Lab, storage: Storage<'a>, tpm: bool) -> Result<Self> {
        lab.pause_consoles()?;
        let mut hosts = Vec::new();
        for appliance in lab.appliances() {
            hosts.push(appliance.api.system_get().await?.host.context("no ID")?);
        }
        let leads = async || leader(lab.appliances()).await.map(Some);
        let home = usize::from(eventually("a host leads", BOOT, leads).await? == 0);
        let api = lab.appliance()?.api.clone();
        let name = api.host_get(hosts[home]).await?.name;
        if api.image_get(verifier::IMAGE).await.is_err() {
            verifier::upload(lab.appliance()?, &name).await?;
        }
        if api.pool_get(storage.pool()).await.is_err() {
            storage.create_pool(lab, &api).await?;
        }
        let mut web = verifier::vm(VM)?;
        web.tpm = tpm.then_some(true);
        web.host = Some(name.as_str().parse()?);
        for (name, size) in [("web-data", 64), ("records", 8)] {
            let volume = from_value(json!({"name": name, "size": size, "pool": storage.pool()}))?;
            api.task_wait(api.volume_create(&volume).await?.task, BOOT)
                .await?;
            web.disks.push(from_value(json!({"volume": name}))?);
        }
        let vm = api.vm_create(&web).await?.id;
        start_in_time(&api, vm).await?;
        let mut trial = Self {
            lab,
            hosts,
            vm,
            storage,
            volume: api.volume_get("records").await?.id.to_string(),
            journal: Journal::on_disk(JOURNAL_DISK),
        };
        trial.has_booted(&api).await?;
        trial.is_healthy().await?;
        Ok(trial)
    }

    /// Deletes the VM and its volumes, so that the cluster can serve the next step.
    pub async fn remove(mut self) -> Result<()> {
        remove_vm(&self.api(0)?, VM).await
    }

    pub fn api(&mut self, index: usize) -> Result<Client> {
        Ok(host(self.lab, index % 3)?.api.clone())
    }

    /// The VM's host, the VM, and the API of another host.
    pub async fn home(&mut self) -> Result<(usize, Vm, Client)> {
        let vm = self.api(0)?.vm_get(self.vm).await?;
        let home = self.hosts.iter().position(|host| *host == vm.host);
        let home = home.context("the VM is on no host of the lab")?;
        Ok((home, vm, self.api(home + 1)?))
    }

    /// Checks that a new boot finds every synced record, and has it write more.
    pub async fn has_booted(&mut self, api: &Client) -> Result<()> {
        let mut guest = Verifier::open(api, VM).await?;
        self.journal.resume(&mut guest).await
    }

    /// Waits for another synced record of the same boot.
    pub async fn advances(&mut self, api: &Client) -> Result<()> {
        let mut guest = Verifier::open(api, VM).await?;
        self.journal.advances(&mut guest).await
    }

    /// Injects a fault into the VM's host, waits until the VM runs elsewhere, and repairs the host.
    pub async fn moves(&mut self, inject: impl Action, repair: impl Action) -> Result<()> {
        let (home, before, api) = self.home().await?;
        self.advances(&api).await?;
        inject(self.lab, home)?;
        self.has_moved(&before, &api).await?;
        repair(self.lab, home)?;
        self.has_released(home).await
    }

    /// The VM's host and the leader lose power at once, and the third host decides nothing. The VM
    /// fails over once the leader is back. If the VM's host leads, another host takes that part.
    pub async fn moves_without_the_leader(&mut self) -> Result<()> {
        let (home, before, _) = self.home().await?;
        let other = match leader(self.lab.appliances()).await? {
            leads if leads == home => (leads + 1) % 3,
            leads => leads,
        };
        let api = self.api(3 - home - other)?;
        self.advances(&api).await?;
        for lost in [home, other] {
            host(self.lab, lost)?.machine.cut_power()?;
        }
        tokio::time::sleep(LONG).await;
        let now = api.vm_get(self.vm).await?;
        let decided = now.generation != before.generation || api.health_get().await?.ready;
        ensure!(!decided, "one of three has decided something: {now:?}");

        host(self.lab, other)?.switch_on()?;
        self.has_moved(&before, &api).await?;
        host(self.lab, home)?.switch_on()?;
        self.has_released(home).await
    }

    /// Waits until the VM runs on another host than before, with every synced record.
    pub async fn has_moved(&mut self, before: &Vm, api: &Client) -> Result<()> {
        let began = Instant::now();
        self.runs_elsewhere(before, api).await?;
        println!("the VM runs elsewhere after {:.0?}", began.elapsed());
        let metrics = api.metrics_get().await?;
        for sample in ["lqx_vm_failover_seconds{vm=\"web\"} ", "lqx_vms_leased 1"] {
            ensure!(metrics.contains(sample), "{sample} is not in\n{metrics}");
        }
        self.has_booted(api).await
    }

    pub async fn runs_elsewhere(&self, before: &Vm, api: &Client) -> Result<()> {
        eventually("the VM runs elsewhere", secs(600), async || {
            let now = api.vm_get(self.vm).await?;
            let runs = now.host != before.host && now.phase == VmPhase::Running;
            ensure!(runs, "{now:?}");
            Ok(Some(()))
        })
        .await
    }

    /// Waits until the cluster is healthy and the VM's old host has ended its process.
    pub async fn has_released(&mut self, old: usize) -> Result<()> {
        self.is_healthy().await?;
        let old = host(self.lab, old)?;
        eventually("the old VM process is gone", secs(120), async || {
            let left = old.agent()?.processes_with("hostd vmm")?;
            ensure!(left.is_empty(), "{left:?}");
            Ok(Some(()))
        })
        .await?;
        let api = self.api(0)?;
        self.has_one_writer(&api).await
    }

    /// Keeps a fault of the VM's host for longer than a lease. The same guest must then continue.
    pub async fn stays(&mut self, inject: impl Action, repair: impl Action) -> Result<()> {
        let (home, before, api) = self.home().await?;
        inject(self.lab, home)?;
        let agent = host(self.lab, home)?.agent()?;
        let mut up = || -> Result<f64> {
            let uptime = agent.read("/proc/uptime")?;
            let seconds = uptime.split_whitespace().next().context("no uptime")?;
            Ok(seconds.parse()?)
        };
        let until = up()? + LONG.as_secs_f64();
        let lasts = async || Ok((up()? > until).then_some(()));
        eventually("the fault has lasted", secs(600), lasts).await?;
        repair(self.lab, home)?;
        self.is_healthy().await?;
        self.has_one_writer(&api).await?;
        let now = api.vm_get(self.vm).await?;
        let is_same = now.generation == before.generation && now.phase == VmPhase::Running;
        ensure!(is_same, "{now:?}");
        Ok(())
    }

    /// Takes a snapshot on NFS, after which the disks are qcow2 files.
    pub async fn snapshot(&mut self) -> Result<()> {
        let (api, request) = (self.api(0)?, from_value(json!({"name": "first"}))?);
        let taken = api.vm_snapshot_take(self.vm, &request).await?;
        api.task_wait(taken.task, secs(180)).await?;
        let overlay = self.file()?.with_extension("1.qcow2");
        ensure!(overlay.exists(), "no overlay");
        Ok(())
    }

    /// Waits until any host may be lost again.
    pub async fn is_healthy(&mut self) -> Result<()> {
        for appliance in self.lab.appliances() {
            appliance.ready(BOOT).await?;
            all_up(appliance).await?;
            all_vote(appliance).await?;
        }
        self.lab.pause_consoles()?;
        // Reads are local, so a restarted host can still report the VM's previous placement.
        let (apis, vm) = ([self.api(0)?, self.api(1)?, self.api(2)?], self.vm);
        eventually("all hosts report the same placement", BOOT, async || {
            let mut placements = Vec::new();
            for api in &apis {
                let vm = api.vm_get(vm).await?;
                placements.push((vm.host, vm.generation));
            }
            placements.dedup();
            ensure!(placements.len() == 1, "{placements:?}");
            Ok(Some(()))
        })
        .await?;
        eventually("two hosts have the guest's image", BOOT, async || {
            let image = apis[0].image_get(verifier::IMAGE).await?;
            ensure!(!image.copies.is_empty(), "{image:?}");
            Ok(Some(()))
        })
        .await
    }

    /// Checks in the guest and on the server that no synced record is lost or has another writer.
    pub async fn has_one_writer(&mut self, api: &Client) -> Result<()> {
        let mut guest = Verifier::open(api, VM).await?;
        let mut journal = self.journal;
        (journal.verify_on_server(&mut guest, || self.read_from_server())).await?;
        self.journal = journal;
        println!("{} records are in order", journal.synced());
        Ok(())
    }

    fn file(&mut self) -> Result<PathBuf> {
        if let Storage::LinuxNfs(server) = self.storage {
            let copies = server
                .borrow_mut()
                .fetch(&format!("volumes/{}.*", self.volume))?;
            return Ok(copies.join(format!("{}.raw", self.volume)));
        }
        let export = self.lab.nfs_server()?.export();
        Ok(export.join(format!("volumes/{}.raw", self.volume)))
    }

    /// The contents of the journal's disk, without help from the hosts.
    fn read_from_server(&mut self) -> Result<Vec<u8>> {
        match self.storage {
            Storage::Nfs | Storage::LinuxNfs(_) => read_chain(&self.file()?),
            Storage::Ceph(server) => {
                let image = format!("$(rbd ls vms | grep {})", self.volume);
                server.run(&format!("rbd export vms/{image} -"))
            }
            Storage::Iscsi(server) => Ok(fs::read(server.file("lun2"))?),
        }
    }
}

/// Reads a raw file through its overlay, if it has one.
fn read_chain(base: &Path) -> Result<Vec<u8>> {
    let overlay = base.with_extension("1.qcow2");
    if !overlay.exists() {
        return Ok(fs::read(base)?);
    }
    let whole = tempfile::NamedTempFile::new()?;
    // The VM's host has the files locked.
    let file = |part: &str, path: &Path| {
        let path = path.display();
        format!("{part}file.driver=file,{part}file.locking=off,{part}file.filename={path}")
    };
    let (top, below) = (file("", &overlay), file("backing.", base));
    let image = format!("driver=qcow2,{top},backing.driver=raw,{below}");
    let mut convert = Command::new("qemu-img");
    convert.args(["convert", "-U", "--image-opts", &image, "-O", "raw"]);
    let done = convert.arg(whole.path()).status()?;
    ensure!(done.success(), "qemu-img: {done}");
    Ok(fs::read(whole.path())?)
}
