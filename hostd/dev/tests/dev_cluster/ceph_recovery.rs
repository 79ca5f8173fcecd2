//! Recovery with the real Ceph driver and a real Ceph cluster on a loopback address.
//!
//! No image is mapped, so the VMs stay off and librbd stands in for their guests.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::pools::PoolPhase;
use api::survey::{Finding, FindingKind};
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{Value, from_value, json};

use super::TIMEOUT;
use super::cluster_keys::{back_up, restore};

/// One monitor and one OSD. Dropping it kills them.
struct Ceph {
    address: String,
    daemons: Vec<Child>,
    dir: tempfile::TempDir,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs Ceph for about a minute"]
async fn a_restored_and_a_new_cluster_keep_what_ceph_holds() -> Result<()> {
    if !rustix::process::geteuid().is_root() || !Path::new("/usr/bin/ceph-osd").exists() {
        println!("SKIP: needs root and the packages of Ceph");
        return Ok(());
    }
    let ceph = Ceph::start()?;
    let (cluster, api) = ceph.start_cluster("old").await?;
    let spec = ceph.pool_spec()?;
    let pool = retry(async || send(&api, "pool_create", spec.clone()).await).await?;
    let pool = &pool["object"]["id"];
    let db = create_vm(&api, "db").await?;
    send(&api, "vm_snapshot_take db", json!({"name": "deleted"})).await?;
    let backup = back_up(&api).await?;

    ceph.write(&db, "at later")?;
    send(&api, "vm_snapshot_delete db deleted", Value::Null).await?;
    send(&api, "vm_snapshot_take db", json!({"name": "later"})).await?;
    send(&api, "volume_update db", json!({"size": 8})).await?;
    ceph.write(&db, "grown db")?;
    let later = ceph.newest_snapshot(&db)?;
    let loose = create_volume(&api, "loose").await?;
    ceph.write(&loose, "detached")?;
    let web = create_vm(&api, "web").await?;
    ceph.write(&web, "at first")?;
    send(&api, "vm_snapshot_take web", json!({"name": "first"})).await?;
    ceph.write(&web, "new data")?;
    let first = ceph.newest_snapshot(&web)?;
    let check_data = || {
        ceph.expect(&later, "at later")?;
        ceph.expect(&db, "grown db")?;
        ceph.expect(&first, "at first")?;
        ceph.expect(&web, "new data")
    };

    // A second cluster only looks. It also shows when the definitions have been stored.
    let (_second, other) = ceph.start_cluster("second").await?;
    retry(async || send(&other, "pool_create", spec.clone()).await).await?;
    let found = retry(async || {
        let mut others = other.pool_vm_list("rbd").await?.other_pools.into_iter();
        let found = others.find(|it| it.vms.iter().any(|name| name.as_str() == "web"));
        Ok(found.context("the first cluster's pool is not listed")?.id)
    });
    assert_eq!(&json!(found.await?), pool);
    send(&other, "pool_delete rbd", Value::Null).await?;
    let attachment = json!({"id": pool, "pool": spec});
    retry(async || send(&other, "pool_attach", attachment.clone()).await).await?;
    let web_id = retry(async || {
        let mut listed = other.pool_vm_list("rbd").await?.items.into_iter();
        let found = listed.find(|it| it.name.as_str() == "web" && it.snapshots.len() == 1);
        Ok(found.context("the definition is not stored")?.id)
    });
    let register = format!("pool_vm_register rbd {}", web_id.await?);

    let (host, api) = restore(cluster, &ceph.dir.path().join("old"), &backup).await?;
    let unknown = unknown_volumes(&api).await?;
    assert_eq!(
        Vec::from_iter(unknown.iter().map(|it| it.size_bytes)),
        [Some(4 << 20); 2]
    );
    assert_eq!(api.volume_get("db").await?.size.0, 8);
    let revert = send(&api, "vm_snapshot_revert db deleted", Value::Null).await;
    let refusal = revert.err().context("reverted to a deleted snapshot")?;
    assert!(refusal.to_string().contains("snapshot"), "{refusal:#}");
    // The restored state would give this snapshot the number of `later`.
    send(&api, "vm_snapshot_take db", json!({"name": "again"})).await?;
    ceph.expect(&ceph.newest_snapshot(&db)?, "grown db")?;
    send(&api, "vm_snapshot_delete db again", Value::Null).await?;
    api.restore_confirm().await?;
    check_data()?;
    drop(host);

    unknown_volumes(&other).await?;
    send(&other, &register, json!({})).await?;
    assert_eq!(other.vm_snapshot_list("web").await?.items.len(), 1);
    send(&other, "vm_snapshot_take web", json!({"name": "second"})).await?;
    ceph.expect(&ceph.newest_snapshot(&web)?, "new data")?;
    ceph.expect(&loose, "detached")?;
    for finding in unknown_volumes(&other).await? {
        let is_loose = finding.id.contains(&loose[loose.len() - 36..]);
        let line = if is_loose {
            "survey_delete"
        } else {
            "survey_adopt"
        };
        send(&other, line, json!({"id": finding.id})).await?;
    }
    retry(async || {
        ensure!(!ceph.run("rbd ls")?.contains(&loose), "the image remains");
        Ok(())
    })
    .await?;
    assert_eq!(other.volume_list().await?.items.len(), 2);
    check_data()?;

    // This daemon has never seen the VM of `db`, so only the driver can remove its definition.
    let (prefix, id) = db.split_at(db.len() - 36);
    let definitions = || ceph.run(&format!("rbd image-meta list {prefix}definitions"));
    assert!(definitions()?.contains(id));
    let removal = other
        .call(&api::endpoints::volume_delete, &[&id], &[("purge", 1)], &())
        .await?;
    other.task_wait(removal.task, TIMEOUT).await?;
    assert!(!definitions()?.contains(id));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs Ceph for about a minute"]
async fn an_idle_host_starts_no_program_and_still_notices_a_revoked_key() -> Result<()> {
    if !rustix::process::geteuid().is_root() || !Path::new("/usr/bin/ceph-osd").exists() {
        println!("SKIP: needs root and the packages of Ceph");
        return Ok(());
    }
    let ceph = Ceph::start()?;
    let (_cluster, api) = ceph.start_cluster("idle").await?;
    let spec = ceph.pool_spec()?;
    retry(async || send(&api, "pool_create", spec.clone()).await).await?;
    // The daemon runs in this process, whose `cminflt` grows with every child that exits.
    let faults_of_children = || -> Result<u64> {
        let stat = fs::read_to_string("/proc/self/stat")?;
        Ok(stat.split(' ').nth(10).context("no cminflt")?.parse()?)
    };
    let before = faults_of_children()?;
    // Longer than the longest pause between two probes.
    tokio::time::sleep(Duration::from_secs(36)).await;
    assert_eq!(api.pool_get("rbd").await?.phase, PoolPhase::Ready);
    assert_eq!(faults_of_children()?, before);

    ceph.run("ceph auth rm client.lqx")?;
    retry(async || {
        let pool = format!("{:?}", api.pool_get("rbd").await?);
        ensure!(pool.contains("Ceph rejected the key"), "{pool}");
        Ok(())
    })
    .await
}

/// Calls an endpoint with its path parameters, and waits for its task.
async fn send(api: &Client, line: &str, body: Value) -> Result<Value> {
    let words = Vec::from_iter(line.split(' '));
    let info = api::endpoints::all()
        .into_iter()
        .find(|it| it.name == words[0]);
    let (info, body) = (
        info.context("no endpoint")?,
        Some(&body).filter(|it| !it.is_null()),
    );
    println!("{line}");
    let mut reply = api.call_untyped(info, &words[1..], &[], body, None).await?;
    if let Some(task) = from_value(reply["task"].take())? {
        api.task_wait(task, TIMEOUT).await?;
    }
    Ok(reply)
}

/// Returns the name of the image.
async fn create_volume(api: &Client, name: &str) -> Result<String> {
    send(
        api,
        "volume_create",
        json!({"name": name, "size": 4, "pool": "rbd"}),
    )
    .await?;
    let (pool, volume) = (api.pool_get("rbd").await?, api.volume_get(name).await?);
    Ok(format!("lqx-{}-{}", pool.id.0.simple(), volume.id))
}

async fn create_vm(api: &Client, name: &str) -> Result<String> {
    let image = create_volume(api, name).await?;
    let spec = json!({
        "name": name, "memory": 64, "vcpus": 1, "boot": {"firmware": {}},
        "disks": [{"volume": name}],
    });
    send(api, "vm_create", spec).await.map(|_| image)
}

/// Waits for the survey.
async fn unknown_volumes(api: &Client) -> Result<Vec<Finding>> {
    retry(async || {
        let mut survey = api.survey_get().await?;
        ensure!(!survey.running && survey.pending.is_empty(), "{survey:?}");
        (survey.findings).retain(|it| it.kind == FindingKind::UnknownVolume);
        Ok(survey.findings)
    })
    .await
}

impl Ceph {
    fn start() -> Result<Self> {
        // A random address, because monitors have a fixed port.
        let [a, b, ..] = *uuid::Uuid::new_v4().as_bytes();
        let mut ceph = Self {
            address: format!("127.{}.{b}.1", a % 250 + 1),
            daemons: Vec::new(),
            dir: tempfile::tempdir()?,
        };
        let config = include_str!("../../../../testbed/src/ceph.conf")
            .replace("@ADDRESS@", &ceph.address)
            .replace("@DIR@", &ceph.dir.path().to_string_lossy());
        fs::write(ceph.dir.path().join("ceph.conf"), config)?;
        let address = &ceph.address;
        ceph.run(&format!(
            "ceph-authtool -C keyring -g -n mon. --cap mon 'allow *'
            for name in client.admin osd.0; do
                ceph-authtool keyring -g -n $name --cap mon 'allow *' --cap osd 'allow *'
            done
            ceph-authtool keyring -g -n client.lqx --cap mon 'profile rbd' --cap osd 'profile rbd'
            fsid=$(ceph-conf --lookup fsid)
            monmaptool --create --addv a '[v2:{address}:3300]' --fsid $fsid map
            mkdir osd; ceph-mon -i a --mkfs --monmap map"
        ))?;
        ceph.spawn("ceph-mon -f -i a")?;
        ceph.run("ceph osd create; ceph-osd -i 0 --mkfs")?;
        ceph.spawn("ceph-osd -f -i 0")?;
        ceph.run("ceph osd pool create rbd 8; timeout 120 rbd pool init rbd")?;
        Ok(ceph)
    }

    async fn start_cluster(&self, name: &str) -> Result<(DevCluster, Client)> {
        let dir = self.dir.path().join(name);
        fs::create_dir(&dir)?;
        fs::write(dir.join("real-ceph"), "")?;
        let cluster = DevCluster::start(&dir, 1).await?;
        cluster.client(0).map(|api| (cluster, api))
    }

    fn pool_spec(&self) -> Result<Value> {
        let key = self.run("ceph-authtool keyring -p -n client.lqx")?;
        Ok(json!({"name": "rbd", "kind": {"ceph_rbd": {
            "monitors": [self.address], "pool": "rbd", "user": "lqx", "key": key.trim(),
        }}}))
    }

    /// Writes a text to the end of an image.
    fn write(&self, image: &str, text: &str) -> Result<()> {
        self.run(&format!(
            "/usr/bin/python3 -c \"import rados, rbd
with rados.Rados(conffile='ceph.conf') as ceph, ceph.open_ioctx('rbd') as pool:
    with rbd.Image(pool, '{image}') as image:
        image.write(b'{text}', image.size() - len('{text}'))\""
        ))
        .map(drop)
    }

    fn expect(&self, image: &str, text: &str) -> Result<()> {
        let found = self.run(&format!("rbd export {image} - | tail -c {}", text.len()))?;
        ensure!(found == text, "{image} ends with {found:?}, not {text:?}");
        Ok(())
    }

    fn newest_snapshot(&self, image: &str) -> Result<String> {
        let list = self.run(&format!("rbd snap ls --format json {image}"))?;
        let list: Vec<Value> = serde_json::from_str(&list)?;
        let name = list.last().and_then(|it| it["name"].as_str());
        Ok(format!("{image}@{}", name.context("no snapshot")?))
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(self.dir.path());
        command.env("CEPH_CONF", self.dir.path().join("ceph.conf"));
        command.stdin(Stdio::null());
        command
    }

    fn run(&self, script: &str) -> Result<String> {
        let output = self.command(script).output()?;
        ensure!(
            output.status.success(),
            "{script}: {}",
            output.stderr.escape_ascii()
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    fn spawn(&mut self, line: &str) -> Result<()> {
        let script = format!("exec setpriv --pdeathsig KILL {line} >>output.log 2>&1");
        self.daemons.push(self.command(&script).spawn()?);
        Ok(())
    }
}

impl Drop for Ceph {
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            let _ = daemon.kill().and_then(|()| daemon.wait());
        }
    }
}
