//! A development cluster whose hosts run the image's Ceph on files.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::host_network::HostInterface;
use api::ids::PoolDiskId;
use api::pools::Replication;
use api::pools::replicated::{PoolDiskPhase, PoolDisksChange, ReplicationHealth};
use hostd::config::HostConfig;
use hostd::storage::replicated::platform::Platform as _;
use hostd_dev::DevCluster;
use hostd_dev::file_disks::FileDisks;
use hostd_sys::service::Service;
use hostd_testing::retry_within;
use serde_json::{Value, from_value, json};

pub const LIMIT: Duration = Duration::from_secs(240);
const MON_COMMAND: &str = "
import sys
sys.path.append(sys.prefix + '/lib/python3/dist-packages')
import rados
with rados.Rados(conffile=sys.argv[1]) as cluster:
    status, output, message = cluster.mon_command(sys.argv[2], b'')
sys.stdout.buffer.write(output.strip() or b'null')
sys.exit(message if status else 0)
";

pub struct Site {
    pub cluster: DevCluster,
    /// The index of the host that requests go to.
    pub entry: usize,
    /// A random part of 127.0.0.0/8, because monitors have a fixed port.
    subnet: String,
    started: Instant,
    dir: tempfile::TempDir,
}

impl Site {
    /// Hosts without disks. `None` if the image has not been built.
    pub async fn start(hosts: usize) -> Result<Option<Self>> {
        let dist = std::env::var_os("LQX_DIST").unwrap_or("../../dist".into());
        let engines = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join(dist)
            .join(".engines");
        if !engines.join("usr/bin/ceph-osd").exists() {
            println!("SKIP: dist/ has no Ceph; `make images` builds it");
            return Ok(None);
        }
        let dir = tempfile::tempdir()?;
        std::os::unix::fs::symlink(engines, dir.path().join("engines"))?;
        let [a, b, ..] = *uuid::Uuid::new_v4().as_bytes();
        let site = Self {
            cluster: DevCluster::start(dir.path(), hosts).await?,
            entry: 0,
            subnet: format!("127.{}.{b}", a % 250 + 1),
            started: Instant::now(),
            dir,
        };
        (0..hosts).try_for_each(|host| site.set_address(host, host + 1))?;
        Ok(Some(site))
    }

    pub fn api(&self) -> Result<Client> {
        self.cluster.client(self.entry)
    }

    pub fn name(&self, host: usize) -> &str {
        &self.cluster.hosts[host].name
    }

    pub fn host_dir(&self, host: usize) -> PathBuf {
        self.dir.path().join(self.name(host))
    }

    pub fn disk_dir(&self, host: usize, disk: &str) -> PathBuf {
        self.host_dir(host).join("disks").join(disk)
    }

    pub fn set_address(&self, host: usize, last: usize) -> Result<()> {
        let interface = HostInterface {
            addresses: vec![format!("{}.{last}/8", self.subnet)],
            storage: true,
            ..HostInterface::default()
        };
        let state = self.host_dir(host).join("state");
        Ok(HostConfig::change(&state, |it| {
            it.network.interfaces = vec![interface];
        })?)
    }

    /// Gives a host a blank disk, and returns the choice that names it.
    pub fn plug(&self, host: usize, disk: &str) -> Result<Value> {
        fs::create_dir_all(self.disk_dir(host, disk))?;
        Ok(json!({"host": self.name(host), "disk": disk}))
    }

    /// Creates the pool `fast` on a new disk `a` of each of `hosts`.
    pub async fn create(&self, hosts: &[usize]) -> Result<()> {
        let disks = hosts.iter().map(|host| self.plug(*host, "a"));
        let disks = disks.collect::<Result<Vec<_>>>()?;
        let kind = json!({"replicated": {"disks": disks}});
        let spec = from_value(json!({"name": "fast", "kind": kind}))?;
        let api = self.api()?;
        let task = api.pool_create(&spec).await?.task;
        api.task_wait(task, LIMIT).await?;
        self.until_healthy("created").await
    }

    pub async fn set(&self, settings: Value) -> Result<()> {
        let update = from_value(json!({"kind": {"replicated": settings}}))?;
        self.api()?.pool_update("fast", &update).await?;
        Ok(())
    }

    pub async fn change(&self, add: &[Value], remove: &[PoolDiskId]) -> Result<()> {
        let change: PoolDisksChange = from_value(json!({"add": add, "remove": remove}))?;
        let api = self.api()?;
        let task = api.pool_disks_change("fast", &change).await?.task;
        api.task_wait(task, LIMIT).await?;
        Ok(())
    }

    pub async fn view(&self) -> Result<Replication> {
        let pool = self.api()?.pool_get("fast").await?;
        pool.replication.context("the pool is not replicated")
    }

    pub async fn disk(&self, host: usize, disk: &str) -> Result<PoolDiskId> {
        let mut disks = self.view().await?.disks.into_iter();
        let found = disks.find(|it| it.host_name.as_str() == self.name(host) && it.disk == disk);
        Ok(found.context("no such disk")?.id)
    }

    pub async fn until(&self, what: &str, holds: impl Fn(&Replication) -> bool) -> Result<()> {
        retry_within(what, LIMIT, async || {
            let view = self.view().await?;
            ensure!(holds(&view), "{view:#?}");
            Ok(())
        })
        .await?;
        println!("{:4} s: {what}", self.started.elapsed().as_secs());
        Ok(())
    }

    pub async fn until_healthy(&self, what: &str) -> Result<()> {
        self.until(what, |it| {
            (it.health, it.failures_tolerated) == (ReplicationHealth::Healthy, 1)
                && it.disks.iter().all(|it| it.phase == PoolDiskPhase::Online)
        })
        .await
    }

    pub async fn alerts(&self) -> Result<Vec<String>> {
        let alerts = self.api()?.alert_list().await?.items.into_iter();
        Ok(alerts.map(|it| it.kind).collect())
    }

    /// The Ceph daemons that run on a host.
    pub fn daemons(&self, host: usize) -> Vec<Service> {
        let files = fs::read_dir(self.host_dir(host).join("run"));
        let files = files.into_iter().flatten().flatten().map(|it| it.path());
        let services = files.map(|pid_file| Service {
            name: "ceph".to_owned(),
            pid_file,
            marker: self.host_dir(host).display().to_string(),
            grace: Duration::ZERO,
        });
        services.filter(|it| it.pid().is_some()).collect()
    }

    pub fn cut_power(&mut self, host: usize) {
        self.cluster.hosts[host].stop();
        for daemon in self.daemons(host) {
            daemon.stop_blocking().expect("Ceph can be killed");
        }
    }

    /// Runs `rbd` with the key that hosts use for volumes.
    pub async fn rbd(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let mut command = self.rbd_command()?;
        command.args(arguments);
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        ensure!(output.status.success(), "{}", output.stderr.escape_ascii());
        Ok(output.stdout)
    }

    pub fn rbd_command(&self) -> Result<std::process::Command> {
        let mut hosts = 0..self.cluster.hosts.len();
        let host = hosts.find(|host| !self.daemons(*host).is_empty());
        let platform = FileDisks::of(&self.host_dir(host.context("Ceph is not running")?));
        let platform = platform.context("no engines")?;
        let mut command = platform.command("rbd")?;
        command.arg("-c").arg(platform.run_dir().join("ceph.conf"));
        command.args(["--id", "lqx", "--rbd-default-pool", "lqx"]);
        command.args(["--rbd-default-features", "layering,deep-flatten"]);
        Ok(command)
    }

    /// Sends a command to the monitors from the first host.
    pub async fn ceph(&self, mut request: Value) -> Result<Value> {
        request["format"] = json!("json");
        let platform = FileDisks::of(&self.host_dir(0)).context("no engines")?;
        let mut command = platform.command("python3")?;
        command.args(["-I", "-S", "-c", MON_COMMAND]);
        command.arg(platform.run_dir().join("ceph.conf"));
        command.arg(request.to_string());
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        ensure!(output.status.success(), "{}", output.stderr.escape_ascii());
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Stores 40 MiB of random data in an image, and returns the data.
    pub async fn store(&self, image: &str) -> Result<Vec<u8>> {
        let mut data = vec![0; 40 << 20];
        aws_lc_rs::rand::fill(&mut data)
            .ok()
            .context("no entropy")?;
        let file = self.dir.path().join("data").display().to_string();
        fs::write(&file, &data)?;
        self.rbd(&["import", "--object-size", "1M", &file, image])
            .await?;
        Ok(data)
    }

    pub async fn verify(&self, image: &str, data: &[u8]) -> Result<()> {
        let read = self.rbd(&["export", image, "-"]).await?;
        ensure!(read == data, "the data has changed");
        Ok(())
    }

    pub fn logs(&self) -> String {
        let log = |host| fs::read_to_string(self.host_dir(host).join("hostd.log"));
        (0..self.cluster.hosts.len()).flat_map(log).collect()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for host in 0..self.cluster.hosts.len() {
            self.cut_power(host);
        }
        // nextest shows this only for a test that fails.
        for host in 0..self.cluster.hosts.len() {
            let log = fs::read_to_string(self.host_dir(host).join("hostd.log"));
            let log = log.unwrap_or_default();
            let lines = log.lines().filter(|line| line.contains("replicated"));
            lines.for_each(|line| eprintln!("{}: {line:.400}", self.name(host)));
        }
    }
}
