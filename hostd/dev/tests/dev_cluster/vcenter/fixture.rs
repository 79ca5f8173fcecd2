//! A development cluster whose import source `vc` is the vSphere simulator.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::import_plans::{ImportPhase, ImportPlanVm};
use hostd_dev::DevCluster;
use hostd_fake::{DeltaFormat, EsxiDisk};
use hostd_vsphere::simulator::{
    DATASTORES, DiskSpec, Faults, PASSWORD, Product, Simulator, USER, VmSpec,
};
use serde_json::{Value, from_value, json};

use crate::TIMEOUT;
use crate::support::{curl, retry};

pub const MIB: usize = 1 << 20;

pub struct Fixture {
    pub cluster: DevCluster,
    pub api: Client,
    pub vcenter: Simulator,
    dir: tempfile::TempDir,
}

/// Bytes in which every sector differs from all others, also from those of other seeds.
pub fn content(seed: u8, length: usize) -> Vec<u8> {
    let mut bytes = vec![seed; length];
    for (number, sector) in bytes.chunks_mut(512).enumerate() {
        sector[..8].copy_from_slice(&(number as u64).to_le_bytes());
    }
    bytes
}

fn merged(mut base: Value, more: Value) -> Value {
    for (key, value) in more.as_object().into_iter().flatten() {
        base[key] = value.clone();
    }
    base
}

impl Fixture {
    pub async fn start(hosts: usize) -> Result<Option<Self>> {
        if Simulator::program().is_none() {
            println!("SKIP: LQX_VCSIM names no vSphere simulator; `make vcsim` builds it");
            return Ok(None);
        }
        let dir = tempfile::tempdir()?;
        let vcenter = Simulator::start(Product::Vcenter, &dir.path().join("vcenter"))?;
        let cluster = DevCluster::start(&dir.path().join("cluster"), hosts).await?;
        let it = Self {
            api: cluster.client(0)?,
            cluster,
            vcenter,
            dir,
        };
        let source = from_value(it.source(json!({}))?)?;
        retry(async || Ok(it.api.import_source_create(&source).await?)).await?;
        Ok(Some(it))
    }

    /// The request that adds the simulator, with some fields replaced.
    pub fn source(&self, changes: Value) -> Result<Value> {
        let base = json!({
            "name": "vc", "url": self.vcenter.url(), "user": USER, "password": PASSWORD,
            "fingerprint": self.vcenter.fingerprint()?.to_string(),
        });
        Ok(merged(base, changes))
    }

    pub async fn add_network(&self) -> Result<()> {
        let spec = json!({"name": "lan", "kind": {"isolated": {"subnet": "10.8.0.0/24"}}});
        let network = self.api.network_create(&from_value(spec)?).await?;
        self.api.task_wait(network.task, TIMEOUT).await?;
        Ok(())
    }

    pub fn flat_disk(&self, name: &str, content: &[u8]) -> Result<DiskSpec> {
        let image = self.dir.path().join(format!("{name}.raw"));
        fs::write(&image, content)?;
        Ok(DiskSpec::raw(image))
    }

    /// Creates a VM with one flat disk, and returns its ID.
    pub fn add_vm(&self, name: &str, content: &[u8], powered_on: bool) -> Result<String> {
        Ok(self.vcenter.create_vm(&VmSpec {
            powered_on,
            disks: vec![self.flat_disk(name, content)?],
            ..VmSpec::new(name)
        })?)
    }

    /// Creates a VM whose disk has two snapshots, and returns the disk's content.
    pub fn add_vm_with_snapshots(&self, name: &str) -> Result<Vec<u8>> {
        let mut raw = content(3, 6 * MIB);
        let (older, newer) = (content(4, 16384), content(5, 8192));
        let mut disk = EsxiDisk::new(name, raw.len() as u64);
        disk.snapshot(
            DeltaFormat::VmfsSparse,
            &[(4096, &older), (5 << 20, &older)],
        );
        disk.snapshot(DeltaFormat::SeSparse, &[(8192, &newer), (3 << 20, &newer)]);
        let directory = self.vcenter.directory(DATASTORES[0], name)?;
        fs::write(directory.join(disk.flat_name()), &raw)?;
        for (file, bytes) in disk.files() {
            fs::write(directory.join(file), bytes)?;
        }
        let chain = ["-000002", "-000001", ""].map(|link| format!("{name}{link}.vmdk"));
        self.vcenter.create_vm(&VmSpec {
            disks: vec![DiskSpec {
                chain: chain.to_vec(),
                ..DiskSpec::empty(raw.len() as u64)
            }],
            snapshots: vec!["older".to_owned(), "newer".to_owned()],
            ..VmSpec::new(name)
        })?;
        disk.apply(&mut raw);
        Ok(raw)
    }

    /// Rewrites the content ID in the descriptor of a flat disk, as VMware does at the first write.
    pub fn change_cid(&self, name: &str) -> Result<()> {
        let directory = self.vcenter.directory(DATASTORES[0], name)?;
        let path = directory.join(format!("{name}.vmdk"));
        let text = fs::read_to_string(&path)?;
        let line = text.lines().find(|line| line.starts_with("CID="));
        let line = line.context("the descriptor has no CID")?;
        Ok(fs::write(path, text.replacen(line, "CID=0badc1d0", 1))?)
    }

    pub fn set_faults(&self, change: fn(&mut Faults)) -> Result<()> {
        let mut faults = Faults::default();
        change(&mut faults);
        Ok(self.vcenter.set_faults(&faults)?)
    }

    /// The request for the plan `move` of all VMs, with some fields replaced.
    pub fn plan(changes: Value) -> Value {
        let base = json!({"name": "move", "source": "vc", "selection": {"patterns": ["*"]}});
        merged(base, changes)
    }

    pub async fn start_plan(&self, settings: Value) -> Result<()> {
        let spec = from_value(Self::plan(settings))?;
        self.api.import_plan_create(&spec).await?;
        let all = Default::default();
        self.api.import_plan_start("move", &all).await?;
        Ok(())
    }

    pub async fn update_plan(&self, update: Value) -> Result<()> {
        let update = from_value(update)?;
        self.api.import_plan_update("move", &update).await?;
        Ok(())
    }

    pub async fn lift_limit(&self) -> Result<()> {
        let unlimited = json!({"bandwidth_mib_per_second": 0});
        self.update_plan(unlimited).await
    }

    pub async fn retry_plan(&self, request: Value) -> Result<()> {
        let request = from_value(request)?;
        self.api.import_plan_retry("move", &request).await?;
        Ok(())
    }

    /// Waits until a VM of the plan has this phase and a condition with this code.
    pub async fn reach(
        &self,
        name: &str,
        phase: ImportPhase,
        code: Option<&str>,
    ) -> Result<ImportPlanVm> {
        retry(async || {
            let vms = self.api.import_plan_get("move").await?.vms;
            let vm = vms.into_iter().find(|vm| vm.source_name == name);
            let vm = vm.context("the plan has no such VM")?;
            let found = (vm.phase, vm.condition.as_ref().map(|it| it.code.as_str()));
            ensure!(found == (phase, code), "not {phase:?}, {code:?}: {vm:?}");
            Ok(vm)
        })
        .await
    }

    /// Waits until more than descriptors and tables have been read.
    pub async fn first_blocks(&self) -> Result<()> {
        retry(async || {
            let stats = self.vcenter.stats()?;
            ensure!(
                stats.file_bytes >= MIB as u64,
                "no block was read: {stats:?}"
            );
            Ok(())
        })
        .await
    }

    /// Compares the volumes of a VM on `hosts[host]` with the expected contents.
    pub async fn compare(&self, host: usize, name: &str, expected: &[&[u8]]) -> Result<()> {
        let disks = self.api.vm_get(name).await?.disks;
        assert_eq!(disks.len(), expected.len());
        let host = &self.cluster.hosts[host].name;
        for (disk, expected) in disks.iter().zip(expected) {
            let path = format!("cluster/{host}/data/volumes/{}.raw", disk.volume);
            let found = fs::read(self.dir.path().join(path))?;
            ensure!(found == *expected, "a disk of {name} differs");
        }
        Ok(())
    }

    /// Searches the first host's log and its raw replies for the password.
    pub fn check_secrecy(&self) -> Result<()> {
        let host = &self.cluster.hosts[0];
        let log = self.dir.path().join("cluster/dev-1/hostd.log");
        let mut texts = vec![fs::read_to_string(log)?];
        let token = format!("Authorization: Bearer {}", self.cluster.token.0);
        for path in ["import-sources", "import-plans", "audit"] {
            let url = format!("https://{}/api/v1/{path}", host.address);
            texts.push(curl(&["--insecure", "--fail", "-H", &token, &url])?);
        }
        // The start of the password is the same in XML and JSON.
        let secret = &PASSWORD[..6];
        for text in texts {
            ensure!(!text.contains(secret), "the password is shown: {text}");
        }
        Ok(())
    }
}
