//! Images, which are uploaded from a file or downloaded by a host.

use std::fs::File;

use api::endpoints;
use async_trait::async_trait;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::noun::Noun;
use super::{Definition, Plan, Resource, first_host};
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::schema::{flag, id, name, number, project, string};
use crate::value::{given, text, unknown};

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
                "The checksum, which `url` requires. Default: that of `path`.",
            )
            .chosen()
            .replaces(),
            string("format", "The format of a disk image. Default: detected.")
                .one_of(formats)
                .unmapped()
                .remembered(),
            first_host().unmapped().creation_only(),
            number("size_bytes", "The size of the file.").computed(),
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
    async fn plan(&self, plan: &mut Plan) -> Result<()> {
        let path = &plan.config["path"];
        if plan.prior.is_null() && path.is_null() && plan.config["url"].is_null() {
            return Err(Error::Config(
                "a new image needs `path` or `url`".to_owned(),
            ));
        }
        if plan.config["sha256"].is_null() && !path.is_null() {
            plan.planned["sha256"] = match path.as_str() {
                // Another resource may create the file during the apply.
                Some(path) if !plan.prior.is_null() => checksum(path).await?.0.into(),
                _ => unknown(),
            };
        }
        Ok(())
    }

    async fn read(&self, cluster: &Cluster, key: &str, prior: &Value) -> Result<Value> {
        self.0.read(cluster, key, prior).await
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

    async fn update(&self, cluster: &Cluster, prior: &Value, state: &mut Value) -> Result<()> {
        self.0.update(cluster, prior, state).await
    }

    async fn delete(&self, cluster: &Cluster, prior: &Value) -> Result<()> {
        self.0.delete(cluster, prior).await
    }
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
