//! Two paired clusters that several runs share, and an API client that uses labels for IDs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::ids::HostId;
use api::names::Ref;
use futures_util::future::try_join_all;
use hostd_dev::{DevCluster, DevHost};
use hostd_fake::FakeLauncher;
use hostd_testing::retry;
use serde_json::{Value, from_value, json};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Mutex, Semaphore};

use crate::model::{items, text};

pub const TIMEOUT: Duration = Duration::from_secs(120);
pub const SITES: [&str; 2] = ["main", "dr"];
pub const LUN: &str = "naa.5101";
pub const PASSPHRASE: &str = "correct horse battery";

pub struct Lab {
    /// Without `dr` if no run needs it.
    pub clusters: Vec<Arc<Mutex<DevCluster>>>,
    /// The kind of the pool `p1`. See [`crate::steps::Step::On`].
    pub storage: &'static str,
    pub apis: [Api; 2],
    /// The VMs in the protection rule of `main`.
    pub protected: Mutex<BTreeSet<String>>,
    /// A host limits its concurrent exports.
    pub exports: Semaphore,
    dir: tempfile::TempDir,
}

#[derive(Clone)]
pub struct Api {
    pub client: Client,
    /// IDs by label.
    pub ids: BTreeMap<String, String>,
    interruption: Arc<std::sync::Mutex<Option<Interruption>>>,
}

/// What happens to the next job, just after its request.
pub enum Interruption {
    Kill(Arc<Mutex<DevCluster>>),
    Cancel,
}

const JOBS: &str = "vm_backup_create vm_backup_restore volume_move pool_evacuate vm_clone \
    vm_snapshot_take vm_snapshot_revert vm_snapshot_restore vm_snapshot_delete";

impl Lab {
    pub async fn start(storage: &'static str, sites: usize) -> Result<Self> {
        let mut dir = tempfile::tempdir()?;
        if std::env::var_os("LQX_MODEL_KEEP").is_some() {
            dir.disable_cleanup(true);
            println!("files and logs: {}", dir.path().display());
        }
        let start = |name: &&'static str| Box::pin(start_site(dir.path(), name, storage));
        let sites = try_join_all(SITES[..sites].iter().map(start)).await?;
        let mut code = Value::Null;
        for (cluster, api) in sites.iter().rev().filter(|_| sites.len() > 1) {
            let address = cluster.hosts[0].address.to_string();
            let request = json!({"name": "peer", "code": code, "local_addresses": [address]});
            code = api.send("site_create", request).await?["code"].take();
        }
        Ok(Self {
            apis: [0, sites.len() - 1].map(|it| sites[it].1.clone()),
            clusters: sites
                .into_iter()
                .map(|it| Arc::new(Mutex::new(it.0)))
                .collect(),
            storage,
            protected: Mutex::default(),
            exports: Semaphore::new(2),
            dir,
        })
    }

    /// A path in the directory of `main`. Its pools and repository are below `exports`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(SITES[0]).join(name)
    }

    pub async fn launcher(&self, site: usize, host: HostId) -> Result<FakeLauncher> {
        let index = self.position(site, host).await?;
        self.clusters[site].lock().await.hosts[index].launcher()
    }

    /// A host's index in its cluster.
    pub async fn position(&self, site: usize, host: HostId) -> Result<usize> {
        let cluster = self.clusters[site].lock().await;
        for index in 1..cluster.hosts.len() {
            if cluster.client(index)?.system_get().await?.host == Some(host) {
                return Ok(index);
            }
        }
        Ok(0)
    }

    /// Gives `main` another host, unless it has `count` of them.
    pub async fn add_host(&self, name: &str, count: usize) -> Result<()> {
        let mut cluster = self.clusters[0].lock().await;
        if cluster.hosts.len() >= count {
            return Ok(());
        }
        let token = (cluster.client(0)?.join_token_create(&Default::default())).await?;
        let invitation = from_value(json!({
            "address": cluster.hosts[0].address, "fingerprint": token.fingerprint,
            "token": token.secret,
        }))?;
        let host = DevHost::start(&self.path(""), name, Some(invitation)).await?;
        cluster.hosts.push(host);
        retry(async || cluster.check_ready().await).await
    }

    /// Signs in to `main` with the password, and creates the API token of later connections.
    pub async fn replace_token(&self, name: &str) -> Result<()> {
        let mut cluster = self.clusters[0].lock().await;
        let address = cluster.hosts[0].address.to_string();
        let client = Client::https(&address, cluster.fingerprint)?;
        let user = from_value(json!({"name": hostd_dev::ADMIN, "password": cluster.password.0}))?;
        let session = retry(async || Ok(client.session_create(&user).await?)).await?;
        let token = from_value(json!({"name": name, "role": "admin", "days": 90}))?;
        let client = client.with_token(session.secret);
        cluster.token = client.token_create(&token).await?.secret;
        Ok(())
    }

    pub async fn lose_hosts(&self) -> Result<()> {
        for mut host in self.clusters[0].lock().await.hosts.drain(..).rev() {
            host.cut_power().await?;
        }
        Ok(())
    }
}

pub fn nfs(path: &str) -> Value {
    json!({"nfs": {"server": "nas.invalid", "export": format!("/{path}")}})
}

pub fn pool_spec(name: &str, storage: &str) -> Value {
    let kind = match (name, storage) {
        ("p1", "lun") => json!({"shared_lun": {"luns": [LUN]}}),
        ("p1", "ceph") => json!({"ceph_rbd": {
            "monitors": ["mon.invalid"], "pool": "vms", "user": "lqx",
            "key": "AQAAAAAAAAAAABAAdGVzdHRlc3R0ZXN0dGVzdA==",
        }}),
        _ => nfs(name),
    };
    json!({"name": name, "kind": kind})
}

async fn start_site(dir: &Path, name: &str, storage: &str) -> Result<(DevCluster, Api)> {
    let (cluster, mut api) = start_cluster(&dir.join(name), name).await?;
    for pool in ["p1", "p2"] {
        (api.create("pool", &format!("@{pool}"), pool_spec(pool, storage))).await?;
    }
    Ok((cluster, api))
}

/// Starts a cluster that has everything but pools.
pub async fn start_cluster(dir: &Path, site: &str) -> Result<(DevCluster, Api)> {
    let mut cluster = DevCluster::start(dir, 1).await?;
    // Unlike a session, this outlasts a clock's jump.
    let token = from_value(json!({"name": "model", "role": "admin", "days": 90}))?;
    cluster.token = cluster.client(0)?.token_create(&token).await?.secret;
    let mut api = Api {
        client: cluster.client(0)?.accepting_risk(true),
        ids: BTreeMap::new(),
        interruption: Arc::default(),
    };
    // A new cluster needs a moment to raise its level.
    let silver = json!({"name": "silver"});
    retry(async || api.create("resource_pool", "@silver", silver.clone()).await).await?;
    let spec = json!({"name": "vault", "passphrase": PASSPHRASE, "location": nfs("vault")});
    api.create("backup_target", "@vault", spec).await?;
    // Only a mapping finds this network at the other site.
    (api.create_network("@dmz", &format!("dmz-{site}"), (255, 0))).await?;
    api.upload("iso").await?;
    Ok((cluster, api))
}

impl Api {
    /// Uploads a blank shared image, whose name and label are its kind.
    pub async fn upload(&mut self, kind: &str) -> Result<()> {
        let (client, bytes) = (self.client.clone().with_project(None), [0; 4096]);
        let sha256 = format!("{:x}", Sha256::digest(bytes));
        let spec = json!({"name": kind, "kind": kind, "size_bytes": 4096, "sha256": sha256});
        let id = client.image_create(&from_value(spec)?).await?.object.id;
        (client.image_upload(id, std::io::Cursor::new(bytes), 4096, None)).await?;
        (client.image_sharing_set(id, &from_value(json!({"shared": true}))?)).await?;
        self.bind(&format!("@{kind}"), &json!(id));
        Ok(())
    }

    /// Whether a request succeeds. It may be refused or fail, but it must end.
    pub async fn attempt(&self, line: &str, body: Value) -> Result<bool> {
        let start = Instant::now();
        let reply = self.send(line, body).await;
        ensure!(start.elapsed() < TIMEOUT, "`{line}` does not end");
        Ok(reply.is_ok())
    }

    pub async fn call(&self, line: &str) -> Result<Value> {
        self.send(line, Value::Null).await
    }

    pub fn interrupt_next_job(&self, how: Interruption) {
        *self.interruption.lock().expect("no holder panics") = Some(how);
    }

    pub fn will_interrupt(&self) -> bool {
        (self.interruption.lock().expect("no holder panics")).is_some()
    }

    /// Sends a request, and waits for its tasks. `line` has the endpoint's name, its path
    /// parameters, and query parameters as `key=value`.
    ///
    /// A job that an interruption has ended is requested again at once, which must work.
    pub async fn send(&self, line: &str, body: Value) -> Result<Value> {
        let is_job = JOBS
            .split_whitespace()
            .any(|it| line.split(' ').next() == Some(it));
        let mut reply = self.begin(line, body.clone()).await?;
        let how = is_job.then(|| self.interruption.lock().expect("no holder panics").take());
        if let Some(how) = how.flatten() {
            self.interrupt(how, &reply).await?;
            if self.await_tasks(line, &reply).await.is_err() {
                reply = self
                    .begin(line, body)
                    .await
                    .context("after an interruption")?;
            }
        }
        self.await_tasks(line, &reply).await?;
        self.label(&mut reply);
        Ok(reply)
    }

    /// Sends a request without waiting for its tasks.
    pub async fn begin(&self, line: &str, mut body: Value) -> Result<Value> {
        let mut words = line.split(' ').map(|word| self.id(word));
        let name = words.next().context("no endpoint")?;
        let info = api::endpoints::all().into_iter().find(|it| it.name == name);
        let info = info.with_context(|| format!("no endpoint {name}"))?;
        let (query, path): (Vec<_>, Vec<_>) = words.partition(|it| it.contains('='));
        let query = Vec::from_iter(query.iter().filter_map(|it| it.split_once('=')));
        self.resolve(&mut body);
        let body = Some(&body).filter(|it| !it.is_null());
        let reply = self.client.call_untyped(info, &path, &query, body, None);
        reply.await.context(info.name)
    }

    async fn interrupt(&self, how: Interruption, reply: &Value) -> Result<()> {
        match how {
            Interruption::Cancel => {
                for task in tasks(reply) {
                    // It may be too late.
                    self.client.task_cancel(text(&task)).await.ok();
                }
            }
            Interruption::Kill(cluster) => {
                let mut cluster = cluster.lock().await;
                for host in &mut cluster.hosts {
                    host.restart_daemon().await?;
                }
                retry(async || cluster.check_ready().await).await?;
            }
        }
        Ok(())
    }

    pub async fn await_tasks(&self, line: &str, reply: &Value) -> Result<()> {
        let name = line.split(' ').next().unwrap_or_default();
        let writes = api::endpoints::all()
            .iter()
            .any(|it| it.name == name && it.writes());
        for task in tasks(reply).filter(|_| writes) {
            let ended = self.client.task_wait(from_value(task)?, TIMEOUT).await;
            ended.with_context(|| format!("the task of {name}"))?;
        }
        Ok(())
    }

    pub async fn list(&self, line: &str) -> Result<Vec<Value>> {
        Ok(items(&self.call(line).await?["items"]))
    }

    pub async fn create(&mut self, kind: &str, label: &str, spec: Value) -> Result<()> {
        let reply = self.send(&format!("{kind}_create"), spec).await?;
        self.bind(label, &reply.get("object").unwrap_or(&reply)["id"]);
        Ok(())
    }

    /// Creates a shared network with the subnet 10.A.B.0/24.
    pub async fn create_network(
        &mut self,
        label: &str,
        name: &str,
        (a, b): (usize, usize),
    ) -> Result<()> {
        let kind = json!({"isolated": {"subnet": format!("10.{a}.{b}.0/24"), "dhcp": false}});
        let mut owner = self.clone();
        owner.client = owner.client.with_project(None);
        (owner.create("network", label, json!({"name": name, "kind": kind}))).await?;
        let share = format!("network_sharing_set {label}");
        owner.send(&share, json!({"shared": true})).await?;
        self.ids = owner.ids;
        Ok(())
    }

    pub fn within(&self, project: &str) -> Result<Self> {
        let project: Ref = self.id(project).parse()?;
        Ok(Self {
            client: self.client.clone().with_project(project),
            ..self.clone()
        })
    }

    pub fn id<'a>(&'a self, label: &'a str) -> &'a str {
        self.ids.get(label).map_or(label, String::as_str)
    }

    pub fn bind(&mut self, label: &str, id: &Value) {
        self.ids.insert(label.to_owned(), text(id));
    }

    /// Replaces all labels by their IDs.
    pub fn resolve(&self, value: &mut Value) {
        replace(value, &|label| self.ids.get(label).cloned());
    }

    /// Replaces all known IDs by their labels.
    pub fn label(&self, value: &mut Value) {
        replace(value, &|id| {
            let is_id = id.len() == uuid::fmt::Hyphenated::LENGTH;
            let found = is_id.then(|| self.ids.iter().find(|it| it.1 == id))?;
            found.map(|it| it.0.clone())
        });
    }
}

fn tasks(reply: &Value) -> impl Iterator<Item = Value> {
    let of_vms = items(&reply["vms"])
        .into_iter()
        .flat_map(|it| items(&it["tasks"]));
    let own = items(&reply["tasks"])
        .into_iter()
        .chain([reply["task"].clone()]);
    own.chain(of_vms).filter(|it| !it.is_null())
}

fn replace(value: &mut Value, by: &dyn Fn(&str) -> Option<String>) {
    match value {
        Value::String(old) => {
            if let Some(new) = by(old) {
                *old = new;
            }
        }
        Value::Array(list) => list.iter_mut().for_each(|it| replace(it, by)),
        Value::Object(map) => map.values_mut().for_each(|it| replace(it, by)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
