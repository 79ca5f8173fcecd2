//! A running appliance and its API client.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use api::client::{Client, Fingerprint};
use api::images::{ImageCreate, ImageFormat, ImageKind};
use api::joining::{Invitation, JoinStart};
use api::names::Name;
use api::users::{Secret, SessionCreate, SetupRequest};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{ADMIN, BOOT, hexadecimal};
use crate::agent::client::Agent;
use crate::console::Facts;
use crate::expect::{answered, secs};
use crate::machine::{Boot, Machine};

/// How to talk to an appliance that is enrolled.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Access {
    /// Its certificate's SHA-256.
    pub fingerprint: String,
    /// The first administrator's password.
    pub password: String,
    /// A session of theirs.
    pub token: String,
}

/// A running appliance.
pub struct Appliance {
    /// The machine.
    pub machine: Machine,
    /// The API, as the first administrator.
    pub api: Client,
    /// How that was come by.
    pub access: Access,
    agent: Option<Agent>,
}

impl Appliance {
    /// An appliance that was enrolled before.
    pub fn known(machine: Machine, access: Access) -> Result<Self> {
        let api = client(&machine, &access.fingerprint)?.with_token(Secret(access.token.clone()));
        Ok(Self {
            machine,
            api,
            access,
            agent: None,
        })
    }

    /// Enrols the first administrator of a fresh appliance with what its screen shows, and signs in.
    pub async fn enrol(mut machine: Machine, within: Duration) -> Result<Self> {
        let facts = Facts::wait(&mut machine, within, |_| ())?;
        let api = client(&machine, &facts.fingerprint)?;
        healthy(&machine, &facts.fingerprint, secs(120)).await?;
        Self::known(machine, set_up(&api, facts).await?)
    }

    /// Has a fresh appliance join a cluster, whose `access` is then its own. It is not a member yet when this returns.
    pub async fn join(mut machine: Machine, to: &Invitation, access: Access) -> Result<Self> {
        let facts = Facts::wait(&mut machine, BOOT, |_| ())?;
        healthy(&machine, &facts.fingerprint, secs(120)).await?;
        let request = JoinStart {
            to: to.clone(),
            setup_token: Some(Secret(facts.setup_token)),
        };
        client(&machine, &facts.fingerprint)?
            .system_join(&request)
            .await
            .context("asking it to join")?;
        Self::known(machine, access)
    }

    /// The same by a person who sits in front of it and compares the fingerprint.
    pub async fn join_by_hand(mut machine: Machine, address: &str, access: Access) -> Result<Self> {
        let facts = Facts::wait(&mut machine, BOOT, |_| ())?;
        healthy(&machine, &facts.fingerprint, secs(120)).await?;
        let (serial, soon) = (machine.serial(), secs(120));
        serial.send("6")?;
        serial.wait_for_screen("Type the address", soon)?;
        serial.send(address)?;
        serial.wait_for_screen(&format!("{address}_"), soon)?;
        serial.send("\r")?;
        serial.wait_for_screen(access.fingerprint.split_at(32).0, soon)?;
        serial.send("\r")?;
        Self::known(machine, access)
    }

    /// Waits until writes are agreed.
    pub async fn ready(&self, within: Duration) -> Result<()> {
        healthy(&self.machine, &self.access.fingerprint, within).await
    }

    /// A client without a token, or with another pin.
    pub fn stranger(&self, fingerprint: Option<&str>) -> Result<Client> {
        client(
            &self.machine,
            fingerprint.unwrap_or(&self.access.fingerprint),
        )
    }

    /// The address of its API.
    pub fn address(&self) -> Result<String> {
        Ok(format!("127.0.0.1:{}", self.machine.port(443)?))
    }

    /// Switches it on again after its power was cut, and does not wait until it is up.
    pub fn switch_on(&mut self) -> Result<()> {
        self.agent = None;
        self.machine.switch_on()
    }

    /// Switches it on again with something else that boots.
    pub fn switch_on_with(&mut self, boot: Boot) -> Result<()> {
        self.agent = None;
        self.machine.switch_on_with(boot)
    }

    /// Our helper inside.
    pub fn agent(&mut self) -> Result<&mut Agent> {
        if self.agent.is_none() {
            self.agent = Some(self.machine.agent()?);
        }
        self.agent.as_mut().context("just made")
    }

    /// Uploads a file as an image.
    pub async fn upload(&self, name: &str, kind: ImageKind, file: &Path) -> Result<()> {
        self.upload_as(name, kind, ImageFormat::Raw, file).await
    }

    /// Uploads a file that another host of the cluster shall keep.
    pub async fn upload_to(
        &self,
        host: &Name,
        name: &str,
        kind: ImageKind,
        file: &Path,
    ) -> Result<()> {
        let format = ImageFormat::Raw;
        send_image(&self.api, Some(host), name, kind, format, file).await
    }

    /// Uploads a file of another format than raw.
    pub async fn upload_as(
        &self,
        name: &str,
        kind: ImageKind,
        format: ImageFormat,
        file: &Path,
    ) -> Result<()> {
        send_image(&self.api, None, name, kind, format, file).await
    }
}

/// Creates the first administrator and signs in.
pub async fn set_up(api: &Client, facts: Facts) -> Result<Access> {
    let password = "correct horse battery".to_owned();
    let request = SetupRequest {
        token: Secret(facts.setup_token),
        name: ADMIN.parse()?,
        password: Secret(password.clone()),
    };
    api.setup_create(&request)
        .await
        .context("enrolling the first administrator")?;
    let who = SessionCreate {
        name: ADMIN.parse()?,
        password: Secret(password.clone()),
    };
    let session = api.session_create(&who).await.context("signing in")?;
    Ok(Access {
        fingerprint: facts.fingerprint,
        password,
        token: session.secret.0,
    })
}

/// Uploads a file as an image.
pub(crate) async fn send_image(
    api: &Client,
    host: Option<&Name>,
    name: &str,
    kind: ImageKind,
    format: ImageFormat,
    file: &Path,
) -> Result<()> {
    let host = host.map(|host| host.as_str().parse()).transpose()?;
    let bytes = fs::read(file).with_context(|| format!("reading {}", file.display()))?;
    let size_bytes = bytes.len() as u64;
    let request = ImageCreate {
        name: name.parse()?,
        kind,
        format,
        size_bytes,
        sha256: hexadecimal(&Sha256::digest(&bytes)),
        host,
    };
    let made = api
        .image_create(&request)
        .await
        .with_context(|| format!("making image {name}"))?;
    api.image_upload(
        made.object.id,
        std::io::Cursor::new(bytes),
        size_bytes,
        None,
    )
    .await
    .with_context(|| format!("uploading image {name}"))?;
    Ok(())
}

fn client(machine: &Machine, fingerprint: &str) -> Result<Client> {
    let pinned: Fingerprint = fingerprint.parse()?;
    Ok(Client::https(
        &format!("127.0.0.1:{}", machine.port(443)?),
        pinned,
    )?)
}

/// Waits until writes are agreed.
pub(crate) async fn healthy(machine: &Machine, fingerprint: &str, within: Duration) -> Result<()> {
    answered("the API is ready", within, || {
        let client = client(machine, fingerprint);
        async move { Ok(Some(client?.health_get().await?.ready).filter(|ready| *ready)) }
    })
    .await
    .map(drop)
}
