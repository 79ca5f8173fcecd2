//! Volumes. A VM's boot disk shares their attributes and operations.

use std::time::Duration;

use api::ErrorCode;
use api::endpoints;
use async_trait::async_trait;
use serde_json::{Value, json};

use super::{Definition, Plan, Resource, accept_risk, changes, first_host, follow_project, vm};
use crate::cluster::Cluster;
use crate::error::{Error, Result, found};
use crate::schema::{
    Attribute, flag, from_reply, id, name, number, project, reference, string, to_request,
};
use crate::value::{given, is_unknown, text, unknown};

const MIB: u64 = 1 << 20;

/// The attributes that describe a volume's storage.
pub fn storage() -> Vec<Attribute> {
    vec![
        number(
            "size_mib",
            "The size, which can only grow. Default: the image's.",
        )
        .chosen(),
        reference(
            "pool_id",
            "The pool. A change moves the data. Default: chosen by the cluster, and then kept.",
        )
        .chosen(),
        flag(
            "local",
            "Use the host's local storage, which has no HA. Data in a pool is moved there.",
        )
        .optional()
        .remembered(),
        flag(
            "encrypted",
            "Whether the data is encrypted. A change rewrites it. Default: by policy.",
        )
        .chosen(),
        reference("image_id", "The disk image to copy.")
            .at("from_image")
            .origin(&endpoints::image_get.info),
        string("clone", "Whether the volume shares the image's data.")
            .one_of(&["full", "linked"])
            .default("full")
            .chosen()
            .replaces(),
    ]
}

pub fn validate_place(config: &Value) -> Result<()> {
    match config["local"] == true && !config["pool_id"].is_null() {
        true => Err(Error::Config("set either `pool_id` or `local`".to_owned())),
        false => Ok(()),
    }
}

/// Plans `local` as the absence of a pool, so that a volume that is in a pool shows as a change.
pub fn plan_place(config: &Value, planned: &mut Value) {
    if config["local"] == true {
        planned["pool_id"] = Value::Null;
    } else if is_unknown(&config["local"]) && config["pool_id"].is_null() {
        planned["pool_id"] = unknown();
    }
}

/// Warns if a planned move needs consent. `prior` and `planned` have the attributes of [`storage`].
pub async fn preview_move(
    cluster: &Cluster,
    plan: &mut Plan,
    id: &Value,
    [prior, planned]: [&Value; 2],
) {
    if changes("pool_id", prior, planned) {
        let (endpoint, body) = (&endpoints::volume_move, json!({"pool": planned["pool_id"]}));
        plan.warn_of_risks(cluster, &endpoint.info, json!({"volume": id}), &body)
            .await;
    }
}

/// Refuses a smaller size, since the only way to apply it is to destroy the data.
pub fn check_size(prior: &Value, planned: &Value) -> Result<()> {
    match (prior["size_mib"].as_u64(), planned["size_mib"].as_u64()) {
        (Some(before), Some(after)) if after < before => {
            let problem = format!("a volume of {before} MiB cannot shrink to {after} MiB");
            Err(Error::Config(problem).advise(format!("Set `size_mib` to at least {before}.")))
        }
        _ => Ok(()),
    }
}

/// Starts to create a volume, and returns the reply with its task. `host` and `vm` are optional.
pub async fn begin(
    cluster: &Cluster,
    name: &Value,
    host: &Value,
    vm: &Value,
    values: &Value,
) -> Result<Value> {
    let mut request = to_request(&storage(), values);
    for (field, value) in [("name", name), ("host", host), ("for_vm", vm)] {
        if let Some(value) = given(value) {
            request[field] = value.clone();
        }
    }
    if request["size"].is_null() {
        let Some(image) = values["image_id"].as_str() else {
            return Err(Error::Config(
                "a volume needs `size_mib` or `image_id`".to_owned(),
            ));
        };
        let image = cluster.get(&endpoints::image_get.info, &[image]).await?;
        let bytes = image["virtual_bytes"]
            .as_u64()
            .or(image["size_bytes"].as_u64());
        request["size"] = bytes.map(|bytes| bytes.div_ceil(MIB)).into();
    }
    cluster
        .send(&endpoints::volume_create.info, &[], &request)
        .await
}

/// Moves, encrypts or decrypts, and grows a volume as planned.
pub async fn move_and_grow(
    cluster: &Cluster,
    id: &str,
    prior: &Value,
    planned: &Value,
) -> Result<()> {
    let was_encrypted = prior["encrypted"] == true;
    let encrypted = planned["encrypted"]
        .as_bool()
        .filter(|it| *it != was_encrypted);
    let changes_pool = changes("pool_id", prior, planned);
    if changes_pool || encrypted.is_some() {
        let pool = match changes_pool {
            true => planned["pool_id"].clone(),
            false => cluster.get(&endpoints::volume_get.info, &[id]).await?["pool"].clone(),
        };
        let mut request = json!({"pool": pool});
        if let Some(encrypted) = encrypted {
            request["encrypted"] = encrypted.into();
        }
        cluster
            .change(&endpoints::volume_move.info, &[id], &request)
            .await?;
    }
    if changes("size_mib", prior, planned) {
        let request = json!({"size": planned["size_mib"]});
        cluster
            .change(&endpoints::volume_update.info, &[id], &request)
            .await?;
    }
    Ok(())
}

/// Waits for a copy that an interrupted apply has started. Until then, a deletion is refused.
pub async fn wait_until_created(cluster: &Cluster, id: &str) -> Result<()> {
    loop {
        let volume = found(cluster.get(&endpoints::volume_get.info, &[id]).await)?;
        if volume.is_none_or(|it| it["phase"] != "creating") {
            return Ok(());
        }
        cluster
            .interruptible(tokio::time::sleep(Duration::from_secs(1)))
            .await?;
    }
}

pub async fn delete(cluster: &Cluster, id: &str) -> Result<()> {
    found(
        cluster
            .change(&endpoints::volume_delete.info, &[id], &Value::Null)
            .await,
    )
    .map(drop)
}

pub struct Volume(Definition);

impl Volume {
    pub fn new() -> Self {
        let detach = "Detach the volume from its VM before destroying it.";
        let own = vec![
            id(),
            name(),
            project(),
            first_host().unmapped().creation_only(),
            flag("detach_on_destroy", detach).unmapped().remembered(),
            accept_risk(),
        ];
        Self(Definition {
            name: "volume",
            doc: "A virtual disk that exists independently of any VM.",
            attributes: [own, storage()].concat(),
        })
    }
}

#[async_trait]
impl Resource for Volume {
    fn definition(&self) -> &Definition {
        &self.0
    }

    fn validate(&self, config: &Value) -> Result<()> {
        validate_place(config)
    }

    async fn plan(&self, cluster: &Cluster, plan: &mut Plan) {
        plan_place(&plan.config, &mut plan.planned);
        if !plan.creates() && !cluster.run.is_applying() {
            let (prior, planned) = (plan.prior.clone(), plan.planned.clone());
            preview_move(cluster, plan, &prior["id"], [&prior, &planned]).await;
        }
    }

    fn check(&self, plan: &Plan) -> Result<()> {
        match plan.creates() {
            true => Ok(()),
            false => check_size(&plan.prior, &plan.planned),
        }
    }

    async fn check_destroy(&self, cluster: &Cluster, id: &str) -> Result<()> {
        // The host protects a volume only while it is attached, and an apply can detach it first.
        let volume = found(cluster.get(&endpoints::volume_get.info, &[id]).await)?;
        match volume.unwrap_or_default()["attached_to"].as_str() {
            Some(vm) => vm::check_unprotected(cluster, vm).await,
            None => Ok(()),
        }
    }

    async fn read(&self, cluster: &Cluster, key: &str, _prior: &Value) -> Result<Value> {
        let volume = cluster.get(&endpoints::volume_get.info, &[key]).await?;
        Ok(from_reply(&self.0.attributes, &volume))
    }

    async fn compare(
        &self,
        cluster: &Cluster,
        prior: &Value,
        _seen: &Value,
        _view: &mut Value,
    ) -> Result<()> {
        cluster.run.manage_volume(text(&prior["id"]));
        Ok(())
    }

    async fn create(&self, cluster: &Cluster, state: &mut Value) -> Result<()> {
        let reply = begin(
            cluster,
            &state["name"],
            &state["host_id"],
            &Value::Null,
            state,
        )
        .await?;
        state["id"] = reply["object"]["id"].clone();
        cluster.wait(&reply["task"]).await
    }

    async fn update(&self, cluster: &Cluster, plan: &mut Plan) -> Result<()> {
        let (prior, state) = (&plan.prior, &plan.planned);
        let id = text(&prior["id"]);
        if changes("name", prior, state) {
            let request = json!({"name": state["name"]});
            cluster
                .change(&endpoints::volume_update.info, &[id], &request)
                .await
                .map_err(|error| match error.code() {
                    Some(ErrorCode::Exists) => error.advise(
                        "A restore in place gives a volume's name to its successor. To keep that, \
                         remove the VM and its volumes from the state with `state rm`, and import \
                         them by name.",
                    ),
                    _ => error,
                })?;
        }
        move_and_grow(cluster, id, prior, state).await?;
        follow_project(cluster, prior, state, &[("volume", id)]).await
    }

    async fn delete(&self, cluster: &Cluster, plan: &mut Plan) -> Result<()> {
        let prior = &plan.prior;
        let id = text(&prior["id"]);
        wait_until_created(cluster, id).await?;
        if prior["detach_on_destroy"] == true
            && let Some(volume) = found(cluster.get(&endpoints::volume_get.info, &[id]).await)?
            && let Some(vm) = volume["attached_to"].as_str()
        {
            cluster
                .change(&endpoints::vm_disk_remove.info, &[vm, id], &Value::Null)
                .await?;
        }
        delete(cluster, id)
            .await
            .map_err(|error| match error.code() {
                Some(ErrorCode::InUse) => error.advise(
                    "Terraform destroys a volume before it updates the VM. First remove the volume \
                 from the VM's `disks` and apply, or set `detach_on_destroy` and apply.",
                ),
                _ => error,
            })
    }
}
