//! Random operations and faults on every kind of pool. Daemons, Raft, volume files and the backup
//! repository are real. Guests are simulated, and write through the VMM's disk layer.

mod scenario;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api::FaultCode;
use api::client::Client;
use api::ids::VolumeId;
use api::vms::Vm;
use hostd::vms::Launcher as _;
use hostd_dev::DevCluster;
use hostd_fake::FakeLauncher;
use hostd_testing::retry;
use serde_json::{Value, from_value, json};
use sha2::{Digest as _, Sha256};

use self::scenario::{FIRST_SLOTS, Fault, HOSTS, SLOT_BYTES, Scenario, Site, TARGET};
use super::TIMEOUT;

const POOLS: [&str; 7] = ["local", "nfs", "lvm", "ceph", "iscsi", "replicated", "san"];
const MIB: u64 = 1 << 20;
const LOG_LINES: usize = 60;

/// What a thread sees that watches the VM processes of all hosts.
#[derive(Default)]
struct Watch {
    launchers: Vec<FakeLauncher>,
    violation: Option<String>,
}

impl Watch {
    fn sample(&mut self) {
        for (first, a) in self.launchers.iter().enumerate() {
            for vm in a.list().into_iter().map(|process| process.vm) {
                for (second, b) in self.launchers.iter().enumerate().skip(first + 1) {
                    // The third test excludes a handover between the first two.
                    if a.executes(vm) && b.executes(vm) && a.executes(vm) {
                        self.violation = Some(format!("{vm} ran on hosts {first} and {second}"));
                    }
                }
            }
        }
    }
}

fn lock(watch: &Mutex<Watch>) -> MutexGuard<'_, Watch> {
    watch.lock().unwrap_or_else(PoisonError::into_inner)
}

struct DevSite {
    cluster: DevCluster,
    watch: Arc<Mutex<Watch>>,
    dir: tempfile::TempDir,
}

fn offset(slot: u64) -> u64 {
    match slot.checked_sub(FIRST_SLOTS) {
        None => slot * MIB / FIRST_SLOTS,
        Some(grown) => (grown + 1) * MIB,
    }
}

fn record(stamp: u64) -> Vec<u8> {
    stamp.to_le_bytes().repeat(SLOT_BYTES / 8)
}

fn files_below(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        _ if path.is_symlink() => Vec::new(),
        Ok(entries) => (entries.flatten().flat_map(|it| files_below(&it.path()))).collect(),
        Err(_) => vec![path.to_owned()],
    }
}

/// Runs a guest's I/O on its own thread, because it waits forever for a missing block.
async fn in_guest<T: Send + 'static>(io: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || drop(sender.send(io())));
    let result = tokio::time::timeout(TIMEOUT, receiver).await;
    result.context("the guest's I/O hangs")??
}

/// The settings of a pool. No server is contacted.
fn pool_kind(name: &str) -> Option<Value> {
    let disk = |host: &str| json!({"host": host, "disk": "sim-2"});
    Some(match name {
        "nfs" => json!({"nfs": {"server": "nas.invalid", "export": "/vms"}}),
        "lvm" => json!({"lvm_thin": {"host": "dev-1", "disks": ["sim-1"]}}),
        "ceph" => json!({"ceph_rbd": {
            "monitors": ["mon.invalid"], "pool": "vms", "user": "lqx",
            "key": "AQAAAAAAAAAAABAAdGVzdHRlc3R0ZXN0dGVzdA==",
        }}),
        "iscsi" => json!({"iscsi": {"portal": "san.invalid", "target": "iqn.2025-01.test:vms"}}),
        "replicated" => json!({"replicated": {"disks": (["dev-1", "dev-2", "dev-3"].map(disk))}}),
        "san" => json!({"shared_lun": {"luns": ["naa.5101"]}}),
        _ => return None,
    })
}

impl DevSite {
    async fn start() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let site = Self {
            cluster: DevCluster::start(dir.path(), HOSTS).await?,
            watch: Arc::default(),
            dir,
        };
        site.watch_launchers()?;
        let watch = Arc::downgrade(&site.watch);
        std::thread::spawn(move || {
            while let Some(watch) = watch.upgrade() {
                lock(&watch).sample();
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        Ok(site)
    }

    fn watch_launchers(&self) -> Result<()> {
        let launchers = self.cluster.hosts.iter().map(|host| host.launcher());
        lock(&self.watch).launchers = launchers.collect::<Result<_>>()?;
        Ok(())
    }

    async fn run(&mut self, pools: &[&'static str]) -> Result<()> {
        let api = self.api(0)?;
        let sha256 = format!("{:x}", Sha256::digest([1]));
        let spec = json!({"name": "kernel", "kind": "kernel", "size_bytes": 1, "sha256": sha256});
        api.image_create(&from_value(spec)?).await?;
        api.image_upload("kernel", std::io::Cursor::new([1]), 1, None)
            .await?;
        let mut tasks = Vec::new();
        for (name, kind) in pools.iter().filter_map(|it| Some((it, pool_kind(it)?))) {
            let request = from_value(json!({"name": name, "kind": kind}))?;
            tasks.push(retry(async || Ok(api.pool_create(&request).await?.task)).await?);
        }
        let request = from_value(json!({
            "name": TARGET, "passphrase": "correct horse battery",
            "location": {"nfs": {"server": "nas.invalid", "export": "/vault"}},
        }))?;
        tasks.push(retry(async || Ok(api.backup_target_create(&request).await?.task)).await?);
        for task in tasks {
            api.task_wait(task, TIMEOUT).await?;
        }
        let mut hosts = Vec::new();
        for host in &self.cluster.hosts {
            hosts.push(api.host_get(host.name.as_str()).await?.id);
        }
        Scenario::run(self, hosts, pools).await
    }

    fn print_logs(&self) {
        for host in &self.cluster.hosts {
            let log = fs::read_to_string(self.dir.path().join(&host.name).join("hostd.log"));
            let log = log.unwrap_or_default();
            let older = log.lines().count().saturating_sub(LOG_LINES);
            for line in log.lines().skip(older) {
                println!("{}: {line:.400}", host.name);
            }
        }
    }
}

impl Site for DevSite {
    const PATIENCE: Duration = TIMEOUT;
    const DISK_MIB: u64 = 1;
    const HAS_REAL_VMS: bool = false;
    /// All except the last, `LostStorage`.
    const FAULTS: &'static [Fault] = Fault::ALL.split_at(3).0;

    fn api(&mut self, host: usize) -> Result<Client> {
        self.cluster.client(host)
    }

    fn vm_template(&self) -> Result<Value> {
        Ok(json!({"memory": 64, "vcpus": 1, "boot": {"kernel": {"kernel": "kernel"}}}))
    }

    async fn read(&mut self, vm: &Vm, host: usize, count: u64) -> Result<Vec<u64>> {
        let (guest, vm, volume) = (
            self.cluster.hosts[host].launcher()?,
            vm.id,
            vm.disks[0].volume,
        );
        let read = move |slot| {
            let mut bytes = vec![0xff; SLOT_BYTES];
            guest.read(vm, volume, offset(slot), &mut bytes)?;
            let stamp = u64::from_le_bytes(bytes[..8].try_into()?);
            anyhow::Ok(if bytes == record(stamp) {
                stamp
            } else {
                u64::MAX
            })
        };
        in_guest(move || (0..count).map(read).collect()).await
    }

    async fn write(&mut self, vm: &Vm, host: usize, slot: u64, stamp: u64) -> Result<()> {
        let (guest, vm, volume) = (
            self.cluster.hosts[host].launcher()?,
            vm.id,
            vm.disks[0].volume,
        );
        in_guest(move || Ok(guest.write(vm, volume, offset(slot), &record(stamp))?)).await
    }

    fn boot_id(&self, _: &str) -> Option<String> {
        None
    }

    async fn inject(&mut self, fault: Fault, host: usize) -> Result<()> {
        let host = &mut self.cluster.hosts[host];
        let launcher = host.launcher()?;
        match fault {
            Fault::PowerCut => {
                host.stop();
                // This releases the processes' file locks, as an NFS server would.
                for process in launcher.list() {
                    launcher.kill(process.vm);
                    let forgotten = launcher.forget(process.vm).await;
                    ensure!(forgotten.is_ok(), "{forgotten:?}");
                }
            }
            Fault::KilledDaemon => host.restart_daemon().await?,
            // Starts, snapshots, resizes and migrations fail in the host's VM processes.
            Fault::FullStorage => launcher.fail(Some(hostd_state::Fault::new(
                FaultCode::NoRoom,
                "No space left on device",
                "free some space",
            ))),
            Fault::LostStorage => anyhow::bail!("simulated storage cannot be lost"),
        }
        Ok(())
    }

    async fn repair(&mut self, fault: Fault, host: usize) -> Result<()> {
        let host = &mut self.cluster.hosts[host];
        match fault {
            Fault::PowerCut => host.restart().await?,
            _ => {
                // Lets the operation reach the failing launcher.
                tokio::time::sleep(Duration::from_millis(300)).await;
                host.launcher()?.fail(None);
            }
        }
        self.watch_launchers()
    }

    fn processes(&mut self, host: usize) -> Result<usize> {
        Ok(self.cluster.hosts[host].launcher()?.list().len())
    }

    fn check(&mut self) -> Result<()> {
        let violation = lock(&self.watch).violation.clone();
        ensure!(violation.is_none(), "a VM ran twice: {violation:?}");
        Ok(())
    }

    fn leftovers(&mut self, volumes: &BTreeSet<VolumeId>) -> Result<Vec<String>> {
        let ids: Vec<String> = volumes.iter().map(VolumeId::to_string).collect();
        let files = files_below(self.dir.path()).into_iter();
        let files = files.map(|path| path.display().to_string());
        let is_left =
            |it: &String| it.contains("/volumes/") || ids.iter().any(|id| it.contains(id));
        Ok(files.filter(is_left).collect())
    }
}

#[tokio::test]
async fn mixed_operations_and_faults_keep_every_synced_write() -> Result<()> {
    let pools = scenario::pool_kinds(&POOLS, &POOLS)?;
    let mut site = DevSite::start().await?;
    let outcome = Box::pin(site.run(&pools)).await;
    if outcome.is_err() {
        site.print_logs();
    }
    outcome
}
