//! Two paired clusters that several runs share, and an API client that uses labels for IDs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use api::client::Client;
use api::names::Ref;
use hostd_dev::DevCluster;
use serde_json::{Value, from_value, json};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Mutex, Semaphore};

use crate::model::{items, text};

pub const TIMEOUT: Duration = Duration::from_secs(120);
pub const SITES: [&str; 2] = ["main", "dr"];

pub struct Lab {
    pub clusters: [DevCluster; 2],
    pub apis: [Api; 2],
    /// The VMs in the protection rule of `main`.
    pub protected: Mutex<BTreeSet<String>>,
    /// A host limits its concurrent exports.
    pub exports: Semaphore,
    _dir: tempfile::TempDir,
}

#[derive(Clone)]
pub struct Api {
    pub client: Client,
    /// IDs by label.
    pub ids: BTreeMap<String, String>,
}

impl Lab {
    pub async fn start() -> Result<Self> {
        let mut dir = tempfile::tempdir()?;
        if std::env::var_os("LQX_MODEL_KEEP").is_some() {
            dir.disable_cleanup(true);
            println!("files and logs: {}", dir.path().display());
        }
        let [main, dr] = SITES.map(|name| Box::pin(start_site(dir.path(), name)));
        let (main, dr) = tokio::try_join!(main, dr)?;
        let mut code = Value::Null;
        for (cluster, api) in [&dr, &main] {
            let address = cluster.hosts[0].address.to_string();
            let request = json!({"name": "peer", "code": code, "local_addresses": [address]});
            code = api.send("site_create", request).await?["code"].take();
        }
        Ok(Self {
            clusters: [main.0, dr.0],
            apis: [main.1, dr.1],
            protected: Mutex::default(),
            exports: Semaphore::new(2),
            _dir: dir,
        })
    }
}

async fn start_site(dir: &Path, name: &str) -> Result<(DevCluster, Api)> {
    let cluster = DevCluster::start(&dir.join(name), 1).await?;
    let mut api = Api {
        client: cluster.client(0)?,
        ids: BTreeMap::new(),
    };
    // A new cluster needs a moment to raise its level.
    let silver = json!({"name": "silver"});
    eventually(async || api.create("resource_pool", "@silver", silver.clone()).await).await?;
    let nfs = |path: &str| json!({"nfs": {"server": "nas.invalid", "export": format!("/{path}")}});
    for pool in ["p1", "p2"] {
        let spec = json!({"name": pool, "kind": nfs(pool)});
        api.create("pool", &format!("@{pool}"), spec).await?;
    }
    let spec = json!({"name": "vault", "passphrase": "correct horse", "location": nfs("vault")});
    api.create("backup_target", "@vault", spec).await?;
    // Only a mapping finds this network at the other site.
    (api.create_network("@dmz", &format!("dmz-{name}"), (255, 0))).await?;
    let iso = [1; 2048];
    let sha256 = format!("{:x}", Sha256::digest(iso));
    let spec = json!({"name": "iso", "kind": "iso", "size_bytes": iso.len(), "sha256": sha256});
    let image = api.client.image_create(&from_value(spec)?).await?;
    let content = std::io::Cursor::new(iso);
    (api.client.image_upload("iso", content, 2048, None)).await?;
    api.bind("@iso", &json!(image.object.id));
    (api.send("image_sharing_set @iso", json!({"shared": true}))).await?;
    Ok((cluster, api))
}

impl Api {
    pub async fn call(&self, line: &str) -> Result<Value> {
        self.send(line, Value::Null).await
    }

    /// Sends a request, and waits for its tasks. `line` has the endpoint's name, its path
    /// parameters, and query parameters as `key=value`.
    pub async fn send(&self, line: &str, mut body: Value) -> Result<Value> {
        let mut words = line.split(' ').map(|word| self.id(word));
        let name = words.next().context("no endpoint")?;
        let info = api::endpoints::all().into_iter().find(|it| it.name == name);
        let info = info.with_context(|| format!("no endpoint {name}"))?;
        let (query, path): (Vec<_>, Vec<_>) = words.partition(|it| it.contains('='));
        let query = Vec::from_iter(query.iter().filter_map(|it| it.split_once('=')));
        self.resolve(&mut body);
        let body = Some(&body).filter(|it| !it.is_null());
        let reply = self.client.call_untyped(info, &path, &query, body, None);
        let mut reply = reply.await.context(info.name)?;
        let tasks = [items(&reply["tasks"]), vec![reply["task"].clone()]].concat();
        for task in tasks
            .into_iter()
            .filter(|it| info.writes() && !it.is_null())
        {
            let ended = self.client.task_wait(from_value(task)?, TIMEOUT).await;
            ended.with_context(|| format!("the task of {name}"))?;
        }
        self.label(&mut reply);
        Ok(reply)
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
            ids: self.ids.clone(),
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

/// Waits for work that has no task.
pub async fn eventually<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let (deadline, mut pause) = (Instant::now() + TIMEOUT / 2, Duration::from_millis(10));
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(pause).await,
            result => return result,
        }
        pause = Duration::from_millis(300).min(pause * 2);
    }
}
