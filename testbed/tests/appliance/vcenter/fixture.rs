//! One appliance whose import source `vc` is the vSphere simulator.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::import_plans::{ImportPhase, ImportPlanVm};
use api::users::Secret;
use api::volumes::Volume;
use hostd_vsphere::simulator::{DATASTORES, DiskSpec, Faults, PASSWORD, Product, Simulator, USER};
use serde_json::{Value, from_value, json};
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, Lab};
use testbed::lqx::Lqx;
use testbed::{cluster, nfs};

use super::disks::{self, Checksums};
use crate::steps::{Progress, reply};

/// The NFS pool.
pub const POOL: &str = "nas";
/// The time for a change of phase that copies nothing.
pub const SOON: Duration = secs(300);
/// The time for a copy without a bandwidth limit.
pub const COPY: Duration = secs(900);

pub struct Fixture<'a> {
    pub lab: &'a mut Lab,
    pub api: Client,
    pub lqx: Lqx,
    pub vcenter: Simulator,
    /// What the NFS server exports.
    pub export: PathBuf,
    /// The content of the disk in the VM folder that the NFS server exports, if any.
    pub nfs_folder: Vec<u8>,
    /// The name of the current plan.
    pub plan: Option<String>,
    has_pool: bool,
    progress: Progress,
}

impl<'a> Fixture<'a> {
    pub async fn boot(lab: &'a mut Lab) -> Result<Self> {
        let progress = Progress::new(lab)?;
        let vcenter = Simulator::start(Product::Vcenter, &lab.file("vcenter"))?;
        let address = lab.forward(8443, vcenter.port());
        vcenter.advertise_host(&lab.forward(8444, vcenter.host_port()?))?;
        let export = lab.nfs_server()?.export();
        let spare = lab.file("lvm.raw");
        File::create(&spare)?.set_len(512 << 20)?;
        let machines = lab.machine_with_disks(&[spare])?;
        cluster::form(lab, machines).await?;
        progress.say("the appliance is up");

        let api = lab.appliance()?.api.clone();
        let mut lqx = Lqx::find(lab)?;
        lqx.set_limit(COPY);
        lqx.login(lab, 0)?;
        let network = json!({"name": "lan", "kind": {"isolated": {"subnet": "10.8.0.0/24"}}});
        let network = api.network_create(&from_value(network)?).await?;
        api.task_wait(network.task, SOON).await?;

        let url = format!("https://{address}/sdk");
        let probe = from_value(json!({"url": url}))?;
        let fingerprint = api.import_source_probe(&probe).await?.fingerprint;
        ensure!(fingerprint == vcenter.fingerprint()?.to_string());
        let source = from_value(json!({
            "name": "vc", "url": url, "user": USER, "password": PASSWORD,
            "fingerprint": fingerprint,
        }))?;
        let source = api.import_source_create(&source).await?;
        progress.say(&format!("the source is {}", source.product));
        Ok(Self {
            lab,
            api,
            lqx,
            vcenter,
            export,
            nfs_folder: Vec::new(),
            plan: None,
            has_pool: false,
            progress,
        })
    }

    pub fn say(&self, text: &str) {
        self.progress.say(text);
    }

    /// Creates a directory for intermediate files.
    pub fn work(&self, name: &str) -> Result<PathBuf> {
        let directory = self.lab.file(name);
        fs::create_dir_all(&directory)?;
        Ok(directory)
    }

    pub async fn add_pool(&mut self) -> Result<()> {
        if !self.has_pool {
            nfs::make_pool(&self.api, POOL).await?;
            self.has_pool = true;
        }
        Ok(())
    }

    pub fn flat_disk(&self, name: &str, content: &[u8]) -> Result<DiskSpec> {
        let image = self.work("images")?.join(format!("{name}.raw"));
        fs::write(&image, content)?;
        Ok(DiskSpec::raw(image))
    }

    /// The checksums of all files of these source VMs.
    pub fn source_files(&self, vms: &[&str]) -> Result<Checksums> {
        let mut all = Checksums::new();
        for datastore in DATASTORES {
            for vm in vms {
                all.extend(disks::checksums(&self.vcenter.directory(datastore, vm)?)?);
            }
        }
        Ok(all)
    }

    /// Creates a plan that may shut its sources down, and makes it the current one. By default it
    /// selects the VM of the same name. `settings` replaces fields of the request.
    pub async fn create_plan(&mut self, name: &str, settings: Value) -> Result<()> {
        let mut request = json!({
            "name": name, "source": "vc", "selection": {"vms": [name]},
            "mappings": {"network": "lan"}, "shut_down_sources": true,
        });
        for (key, value) in settings.as_object().context("settings are an object")? {
            request[key] = value.clone();
        }
        // An earlier step may have added the NFS pool, which would be the default.
        let is_local = request["mappings"]["pool"].is_null();
        request["mappings"]["local"] = json!(is_local);
        self.api.import_plan_create(&from_value(request)?).await?;
        self.plan = Some(name.to_owned());
        Ok(())
    }

    fn plan_name(&self) -> Result<&str> {
        self.plan.as_deref().context("no plan yet")
    }

    pub async fn start_plan(&self) -> Result<()> {
        let all = Default::default();
        self.api.import_plan_start(self.plan_name()?, &all).await?;
        Ok(())
    }

    /// The entry of a source VM in the current plan.
    pub async fn entry(&self, name: &str) -> Result<ImportPlanVm> {
        let plan = reply(self.api.import_plan_get(self.plan_name()?)).await?;
        let entry = plan.vms.into_iter().find(|vm| vm.source_name == name);
        entry.context("the plan has no such VM")
    }

    /// Waits for a phase, unless the entry fails or finishes first.
    pub async fn reach(
        &self,
        name: &str,
        phase: ImportPhase,
        within: Duration,
    ) -> Result<ImportPlanVm> {
        let entry = eventually(&format!("{name} is {phase:?}"), within, async || {
            let entry = self.entry(name).await?;
            ensure!(
                entry.phase == phase || !entry.phase.is_active(),
                "{entry:?}"
            );
            Ok(Some(entry))
        })
        .await?;
        ensure!(entry.phase == phase, "not {phase:?}: {entry:?}");
        Ok(entry)
    }

    /// Checks that the copy is incomplete at the moment `when`. Returns the bytes copied.
    pub async fn is_copying(&self, name: &str, when: &str) -> Result<u64> {
        let entry = self.reach(name, ImportPhase::Copying, SOON).await;
        let progress = entry.with_context(|| when.to_owned())?.progress;
        self.say(&format!("{when}: {progress:?}"));
        ensure!(progress.copied_bytes < progress.total_bytes, "{when}");
        Ok(progress.copied_bytes)
    }

    /// Lifts the bandwidth limit, and waits for the end of the copy and its cleanup.
    pub async fn finish(&self, name: &str) -> Result<()> {
        let update = from_value(json!({"bandwidth_mib_per_second": 0}))?;
        let plan = self.plan_name()?;
        self.api.import_plan_update(plan, &update).await?;
        self.reach(name, ImportPhase::Done, COPY).await?;
        self.say(&format!("the copy of {name} is complete"));
        self.cleaned_up(name).await
    }

    /// Waits until the import has removed its snapshots from a source VM that had none.
    pub async fn cleaned_up(&self, name: &str) -> Result<()> {
        let id = eventually("the snapshots are removed", SOON, async || {
            let entry = self.entry(name).await?;
            ensure!(entry.snapshots.is_empty(), "{entry:?}");
            Ok(Some(entry.source_id))
        })
        .await?;
        let (snapshots, chain) = (self.vcenter.snapshots(&id)?, self.vcenter.chain(&id, 0)?);
        ensure!(
            snapshots.is_empty() && chain.len() == 1,
            "{name} has {snapshots:?} and {chain:?}"
        );
        Ok(())
    }

    pub async fn roll_back(&self, request: Value) -> Result<()> {
        let (plan, request) = (self.plan_name()?, from_value(request)?);
        reply(self.api.import_plan_rollback(plan, &request)).await?;
        Ok(())
    }

    /// Ends all faults, and stops the guests and copies that a failed step has left.
    pub async fn reset(&mut self) -> Result<()> {
        self.vcenter.set_faults(&Faults::default())?;
        if self.plan.is_some() {
            let request = json!({"delete_vms": true, "leave_sources_off": true});
            self.roll_back(request).await?;
        }
        Ok(())
    }

    /// Cuts the host's power, and waits until it has booted again.
    pub async fn power_cycle(&mut self) -> Result<()> {
        let appliance = self.lab.appliance()?;
        appliance.machine.cut_power()?;
        appliance.switch_on()?;
        appliance.ready(BOOT).await?;
        // The old client's connections are dead.
        let token = Secret(appliance.access.token.clone());
        self.api = appliance.stranger(None)?.with_token(token);
        appliance.api = self.api.clone();
        Ok(())
    }

    pub async fn volume(&self, vm: &str, disk: usize) -> Result<Volume> {
        let disks = self.api.vm_get(vm).await?.disks;
        let disk = disks.get(disk).context("the VM lacks a disk")?;
        Ok(self.api.volume_get(disk.volume).await?)
    }

    /// The file of a volume in the NFS pool.
    pub fn pool_file(&self, volume: &Volume) -> PathBuf {
        self.export.join(format!("volumes/{}.raw", volume.id))
    }

    /// Reads a disk of a stopped VM from the NFS server, or else exports it.
    pub async fn read_disk(&self, vm: &str, disk: usize) -> Result<Vec<u8>> {
        let volume = self.volume(vm, disk).await?;
        ensure!(volume.copy.is_none(), "incomplete: {volume:?}");
        if self.pool_file(&volume).exists() {
            return Ok(fs::read(self.pool_file(&volume))?);
        }
        let file = self.lab.file(&format!("{}.raw", volume.id));
        let command = format!("volume export {} {}", volume.id, file.display());
        self.lqx.ends(0, &command)?;
        Ok(fs::read(file)?)
    }

    /// Compares a disk of a stopped VM byte for byte.
    pub async fn compare(&self, vm: &str, disk: usize, expected: &[u8]) -> Result<()> {
        let found = self.read_disk(vm, disk).await?;
        disks::compare(&found, expected).with_context(|| format!("disk {disk} of {vm}"))?;
        self.say(&format!(
            "disk {disk} of {vm}: all {} bytes match",
            expected.len()
        ));
        Ok(())
    }
}
