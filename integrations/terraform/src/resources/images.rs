//! Images, which are uploaded from a file or downloaded by a host.
//!
//! New content replaces a disk image. An image that VMs have in use, such as an ISO, cannot be
//! deleted before they are updated. So its resource is updated to a new image, which gets the name.

use std::fs::File;

use api::endpoints;
use async_trait::async_trait;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::noun::Noun;
use super::{Definition, Plan, Resource, first_host};
use crate::cluster::Cluster;
use crate::error::{Error, Result, found};
use crate::schema::{Kind, flag, id, list, name, number, project, string};
use crate::value::{given, is_unknown, items, text, unknown};

pub struct Image(Noun);

impl Image {
    pub fn new() -> Self {
        let formats = &["auto", "raw", "qcow2", "vmdk", "vhdx", "vhd", "vdi"];
        let attributes = vec![
            id(),
            name(),
            project(),
            flag("shared", "Let every project use the image."),
            string("kind", "What the image is.")
                .one_of(&["disk", "iso", "kernel", "initrd", "ova"])
                .required()
                .replaces(),
            string("path", "The file to upload.")
                .unmapped()
                .remembered(),
            string("url", "The URL from which a host downloads the image.")
                .unmapped()
                .secret(),
            string(
                "sha256",
                "The checksum, which `url` requires. Default: that of `path`. A change \
                 makes a new image.",
            )
            .chosen(),
            string("format", "The format of a disk image. Default: detected.")
                .one_of(formats)
                .unmapped()
                .remembered(),
            first_host().unmapped().creation_only(),
            number("size_bytes", "The size of the file.").computed(),
            list(
                "replaced_image_ids",
                Kind::Id,
                "The images with earlier content that were still in use.",
            )
            .computed()
            .unmapped(),
        ];
        let doc = "A disk image, ISO, kernel or initramfs.";
        Self(Noun {
            update: Some(&endpoints::image_update.info),
            delete: Some(&endpoints::image_delete.info),
            share: Some(&endpoints::image_sharing_set.info),
            movable: true,
            ..Noun::read_only("image", doc, attributes, &endpoints::image_get.info)
        })
    }

    /// Creates the image with the new content, and deletes the earlier ones that are not in use.
    async fn supersede(&self, cluster: &Cluster, prior: &Value, state: &mut Value) -> Result<()> {
        let cluster = cluster.in_project(&state["project_id"])?;
        let (old, name) = (text(&prior["id"]), text(&prior["name"]));
        let suffix = old.rsplit('-').next().unwrap_or_default();
        rename(&cluster, old, &format!("{name:.41}-replaced-{suffix}")).await?;
        if let Err(error) = self.create(&cluster, state).await {
            let cluster = cluster.uninterruptible();
            let mut undone = Ok(());
            if let Some(new) = state["id"].as_str() {
                undone = delete(&cluster, new).await;
            }
            if undone.is_ok() {
                undone = rename(&cluster, old, name).await;
            }
            return Err(match undone {
                Ok(()) => error,
                Err(cause) => error.advise(format!("The old image remains renamed: {cause}")),
            });
        }
        let mut earlier = items(&prior["replaced_image_ids"]).to_vec();
        earlier.push(prior["id"].clone());
        let mut kept = Vec::new();
        for id in earlier {
            if delete(&cluster, text(&id)).await.is_err() {
                cluster.run.supersede_image(text(&id));
                kept.push(id);
            }
        }
        state["replaced_image_ids"] = Value::Array(kept);
        Ok(())
    }
}

#[async_trait]
impl Resource for Image {
    fn definition(&self) -> &Definition {
        &self.0.definition
    }

    fn validate(&self, config: &Value) -> Result<()> {
        let is_checksum = |text: &str| {
            text.len() == 64
                && text
                    .bytes()
                    .all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'))
        };
        let problem = if given(&config["path"]).is_some() && given(&config["url"]).is_some() {
            "set either `path` or `url`"
        } else if given(&config["url"]).is_some() && config["sha256"].is_null() {
            "`url` requires `sha256`"
        } else if config["sha256"].as_str().is_some_and(|it| !is_checksum(it)) {
            "`sha256` must be 64 hexadecimal digits in lower case"
        } else {
            return Ok(());
        };
        Err(Error::Config(problem.to_owned()))
    }

    /// The checksum identifies the content, so a file that has only moved replaces nothing.
    async fn plan(&self, _cluster: &Cluster, plan: &mut Plan) {
        let path = plan.config["path"].clone();
        // Another resource may create the file during the apply.
        if plan.prior.is_null() {
            return;
        }
        if plan.config["sha256"].is_null() && !path.is_null() {
            match path.as_str() {
                Some(path) => match checksum(path).await {
                    Ok((sha256, _)) => plan.planned["sha256"] = sha256.into(),
                    Err(error) => plan.warnings.push(format!(
                        "Image {} is kept, because the provider {error}: {}.",
                        plan.prior["name"],
                        error.detail()
                    )),
                },
                None => plan.planned["sha256"] = unknown(),
            }
        }
        if plan.planned["sha256"] == plan.prior["sha256"] {
            return;
        }
        if matches!(text(&plan.prior["kind"]), "disk" | "ova") {
            plan.replaced_by.push(vec!["sha256"]);
            return;
        }
        for name in ["id", "size_bytes", "replaced_image_ids"] {
            plan.planned[name] = unknown();
        }
    }

    fn check(&self, plan: &Plan) -> Result<()> {
        let is_new = plan.creates() || is_unknown(&plan.planned["id"]);
        if is_new && plan.config["path"].is_null() && plan.config["url"].is_null() {
            let problem = "a new image needs `path` or `url`";
            return Err(Error::Config(problem.to_owned()));
        }
        Ok(())
    }

    async fn read(&self, cluster: &Cluster, key: &str, prior: &Value) -> Result<Value> {
        let mut view = self.0.read(cluster, key, prior).await?;
        let mut kept = Vec::new();
        for id in items(&prior["replaced_image_ids"]) {
            if found(cluster.get(&endpoints::image_get.info, &[text(id)]).await)?.is_some() {
                kept.push(id.clone());
            }
        }
        view["replaced_image_ids"] = Value::Array(kept);
        Ok(view)
    }

    async fn create(&self, cluster: &Cluster, state: &mut Value) -> Result<()> {
        let mut request = json!({"name": state["name"], "kind": state["kind"]});
        for (field, name) in [("format", "format"), ("host", "host_id")] {
            if let Some(value) = given(&state[name]) {
                request[field] = value.clone();
            }
        }
        let path = state["path"].as_str().map(str::to_owned);
        if let Some(path) = path {
            let (sha256, size) = cluster.interruptible(checksum(&path)).await??;
            if given(&state["sha256"]).is_some_and(|expected| *expected != sha256) {
                return Err(Error::Config(format!(
                    "{path} has another checksum: {sha256}"
                )));
            }
            (request["sha256"], request["size_bytes"]) = (sha256.into(), size.into());
            let file = tokio::fs::File::open(&path)
                .await
                .map_err(unreadable(&path))?;
            let reply = cluster
                .send(&endpoints::image_create.info, &[], &request)
                .await?;
            state["id"] = reply["object"]["id"].clone();
            let upload = cluster
                .client
                .image_upload(text(&state["id"]), file, size, None);
            cluster.interruptible(upload).await??;
            cluster.wait(&reply["task"]).await?;
        } else {
            request["url"] = state["url"].clone();
            request["checksum"] = format!("sha256:{}", text(&state["sha256"])).into();
            let reply = cluster
                .send(&endpoints::image_pull.info, &[], &request)
                .await?;
            state["id"] = reply["object"]["id"].clone();
            cluster.wait(&reply["task"]).await?;
        }
        self.0.move_and_share(cluster, &Value::Null, state).await
    }

    async fn update(&self, cluster: &Cluster, plan: &mut Plan) -> Result<()> {
        if is_unknown(&plan.planned["id"]) {
            return self
                .supersede(cluster, &plan.prior, &mut plan.planned)
                .await;
        }
        self.0.update(cluster, plan).await
    }

    async fn delete(&self, cluster: &Cluster, plan: &mut Plan) -> Result<()> {
        for id in items(&plan.prior["replaced_image_ids"]) {
            if let Err(error) = delete(cluster, text(id)).await {
                let warning = format!("An image with earlier content remains: {error}.");
                plan.warnings.push(warning);
            }
        }
        self.0.delete(cluster, plan).await
    }
}

/// Deletes the images that this apply has superseded. One that is still in use stays in its
/// resource's `replaced_image_ids`.
pub async fn delete_superseded(cluster: &Cluster) {
    for id in cluster.run.superseded_images() {
        _ = delete(cluster, &id).await;
    }
}

async fn delete(cluster: &Cluster, id: &str) -> Result<()> {
    let endpoint = &endpoints::image_delete.info;
    found(cluster.change(endpoint, &[id], &Value::Null).await).map(drop)
}

async fn rename(cluster: &Cluster, id: &str, name: &str) -> Result<()> {
    let (endpoint, request) = (&endpoints::image_update.info, json!({"name": name}));
    cluster.change(endpoint, &[id], &request).await?;
    Ok(())
}

/// Returns a file's SHA-256 and length.
async fn checksum(path: &str) -> Result<(String, u64)> {
    let mut file = File::open(path).map_err(unreadable(path))?;
    let hashed = tokio::task::spawn_blocking(move || {
        let mut hasher = Sha256::new();
        let size = std::io::copy(&mut file, &mut hasher)?;
        Ok((format!("{:x}", hasher.finalize()), size))
    });
    hashed
        .await
        .map_err(|_| Error::Interrupted)?
        .map_err(unreadable(path))
}

fn unreadable(path: &str) -> impl FnOnce(std::io::Error) -> Error {
    let path = path.to_owned();
    |source| Error::File { path, source }
}
