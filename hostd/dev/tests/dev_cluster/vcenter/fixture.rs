//! A development cluster whose import source `vc` is the vSphere simulator.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::hosts::Voting;
use api::pools::PoolKind;
use hostd_dev::DevCluster;
use hostd_fake::{DeltaFormat, EsxiDisk};
use hostd_testing::retry;
use hostd_vsphere::simulator::{
    DATASTORES, DiskSpec, Faults, Filesystem, PASSWORD, Product, Simulator, USER, VmSpec, Workload,
};
use serde_json::{Value, from_value, json};

use crate::TIMEOUT;
use crate::support::curl;

pub const MIB: usize = 1 << 20;
/// A datastore on which a running VM locks all its extents.
pub const VMFS: &str = DATASTORES[0];
/// A datastore on which the frozen extents of a running VM are readable.
pub const NFS: &str = "nfs";
/// A download that is longer than this contains data, and not only tables.
pub const STALL_BYTES: u64 = 512 << 10;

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
        vcenter.add_datastore(NFS, Filesystem::Nfs)?;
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

    /// Creates the NFS pool `nas`, and the LVM pool `thin` on the first host.
    pub async fn add_pools(&self) -> Result<()> {
        let nfs = json!({"nfs": {"server": "127.0.0.1", "export": "/vms"}});
        let lvm = json!({"lvm_thin": {"host": "dev-1", "disks": ["sim-1"]}});
        for (name, kind) in [("nas", nfs), ("thin", lvm)] {
            let spec = from_value(json!({"name": name, "kind": kind}))?;
            let pool = self.api.pool_create(&spec).await?;
            self.api.task_wait(pool.task, TIMEOUT).await?;
        }
        Ok(())
    }

    /// Boots the only host again, and waits until it has replayed its log.
    pub async fn restart_host(&mut self) -> Result<()> {
        self.cluster.hosts[0].restart().await?;
        self.api = self.cluster.client(0)?;
        retry(async || self.cluster.hosts[0].setup_token().await).await?;
        Ok(())
    }

    /// Sends all requests to a follower. Returns the indexes of the leader and that follower.
    pub async fn use_follower(&mut self) -> Result<(usize, usize)> {
        let hosts = self.api.host_list().await?.items;
        let leader = hosts.iter().find(|host| host.voting == Some(Voting::Leads));
        let name = leader.context("no leader")?.name.as_str();
        let leader = self.cluster.hosts.iter().position(|host| host.name == name);
        let leader = leader.context("the leader is no host")?;
        let follower = (leader + 1) % hosts.len();
        self.api = self.cluster.client(follower)?;
        retry(async || Ok(self.api.import_source_get("vc").await?)).await?;
        Ok((leader, follower))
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

    /// Creates a running VM with a disk of `mib` MiB on each datastore, and returns its ID. Its
    /// guest keeps writing.
    pub fn add_busy_vm(&self, name: &str, datastores: &[&str], mib: usize) -> Result<String> {
        let mut disks = Vec::new();
        for (seed, datastore) in (1_u8..).zip(datastores) {
            disks.push(DiskSpec {
                datastore: (*datastore).to_owned(),
                ..self.flat_disk(&format!("{name}-{seed}"), &content(seed, mib * MIB))?
            });
        }
        let id = self.vcenter.create_vm(&VmSpec {
            powered_on: true,
            disks,
            ..VmSpec::new(name)
        })?;
        // Even a compressed export exceeds `STALL_BYTES`.
        self.write_mib(&id, 0)?;
        self.start_writer(&id)?;
        Ok(id)
    }

    /// Each call starts another sequence of writes. A faster guest would overwrite lost blocks.
    pub fn start_writer(&self, id: &str) -> Result<()> {
        let workload = Workload {
            interval_ms: 100,
            ..Workload::new(self.vcenter.stats()?.guest_writes)
        };
        Ok(self.vcenter.start_writer(id, &workload)?)
    }

    /// Overwrites one MiB of a source VM's first disk.
    pub fn write_mib(&self, id: &str, index: u64) -> Result<()> {
        Ok(self.vcenter.write_random(id, 0, index << 20, 1 << 20)?)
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

    pub fn set_faults(&self, change: impl FnOnce(&mut Faults)) -> Result<()> {
        let mut faults = Faults::default();
        change(&mut faults);
        Ok(self.vcenter.set_faults(&faults)?)
    }

    /// The request for the plan `move` of all VMs, with some fields replaced.
    pub fn plan(changes: Value) -> Value {
        let base = json!({"name": "move", "source": "vc", "selection": {"patterns": ["*"]}});
        merged(base, changes)
    }

    pub async fn create_plan(&self, settings: Value) -> Result<()> {
        let spec = from_value(Self::plan(settings))?;
        self.api.import_plan_create(&spec).await?;
        Ok(())
    }

    pub async fn start_all(&self) -> Result<()> {
        let all = Default::default();
        self.api.import_plan_start("move", &all).await?;
        Ok(())
    }

    pub async fn start_plan(&self, settings: Value) -> Result<()> {
        self.create_plan(settings).await?;
        self.start_all().await
    }

    pub async fn start_warm(&self, settings: Value) -> Result<()> {
        let base = json!({"mode": "warm", "shut_down_sources": true, "concurrency": 8});
        self.start_plan(merged(base, settings)).await
    }

    pub async fn cut_over(&self, request: Value) -> Result<()> {
        let request = from_value(request)?;
        self.api.import_plan_cutover("move", &request).await?;
        Ok(())
    }

    pub async fn roll_back(&self, request: Value) -> Result<()> {
        let request = from_value(request)?;
        self.api.import_plan_rollback("move", &request).await?;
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

    /// The files of the volumes of a VM on `hosts[host]`.
    async fn volume_files(&self, host: usize, name: &str) -> Result<Vec<PathBuf>> {
        let (host, mut files) = (&self.cluster.hosts[host].name, Vec::new());
        for disk in self.api.vm_get(name).await?.disks {
            let id = disk.volume;
            let path = match self.api.volume_get(id).await?.pool {
                None => format!("{host}/data/volumes/{id}.raw"),
                Some(pool) => match self.api.pool_get(pool).await?.kind {
                    PoolKind::Nfs { .. } => format!("exports/{pool}/volumes/{id}.raw"),
                    _ => format!("exports/{pool}/{id}"),
                },
            };
            files.push(self.dir.path().join("cluster").join(path));
        }
        Ok(files)
    }

    /// Compares the volumes of a VM on `hosts[host]` with the expected contents.
    pub async fn compare(&self, host: usize, name: &str, expected: &[&[u8]]) -> Result<()> {
        let files = self.volume_files(host, name).await?;
        assert_eq!(files.len(), expected.len());
        for (file, expected) in files.iter().zip(expected) {
            ensure!(fs::read(file)? == *expected, "a disk of {name} differs");
        }
        Ok(())
    }

    /// Compares the volumes of a VM on `hosts[host]` with all disks of the stopped source VM `id`.
    pub async fn compare_with_source(&self, host: usize, name: &str, id: &str) -> Result<()> {
        ensure!(!self.vcenter.is_on(id)?, "the source of {name} runs");
        let files = self.volume_files(host, name).await?;
        let has_more = self.vcenter.chain(id, files.len()).is_ok();
        ensure!(!has_more, "{name} lacks a disk of its source");
        for (disk, file) in files.iter().enumerate() {
            let result = self.vcenter.compare(id, disk, file);
            result.with_context(|| format!("disk {disk} of {name}"))?;
        }
        Ok(())
    }

    pub fn log(&self, host: &str) -> Result<String> {
        let path = self.dir.path().join(format!("cluster/{host}/hostd.log"));
        Ok(fs::read_to_string(path)?)
    }

    /// Searches the first host's log and its raw replies for the password.
    pub fn check_secrecy(&self) -> Result<()> {
        let host = &self.cluster.hosts[0];
        let mut texts = vec![self.log(&host.name)?];
        let token = format!("Authorization: Bearer {}", self.cluster.token.0);
        for path in [
            "import-sources",
            "import-plans",
            "import-snapshots",
            "audit",
        ] {
            let url = format!("https://{}/api/v1/{path}", host.address);
            texts.push(curl(&["--insecure", "--fail", "-H", &token, &url])?);
        }
        // The start of the password is the same in XML and JSON.
        let secret = &PASSWORD[..6];
        for text in texts {
            ensure!(!text.contains(secret), "the password is shown: {text}");
            ensure!(!text.contains("/nfc/"), "a lease's URL is shown: {text}");
        }
        Ok(())
    }
}
