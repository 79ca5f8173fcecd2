//! A development cluster in one unprivileged process. Never shipped.
//!
//! The daemon, TLS, Raft and file pools are real. VMs, networks, hardware and the NFS server are
//! simulated: no guest code runs. All listeners are on 127.0.0.1.

mod agent;
mod backup_files;
mod bmc;
mod boot;
mod clock;
mod consoles;
mod counters;
mod datastores;
mod disk_reader;
pub mod file_disks;
mod host;
mod memory_tier;
mod replicated;
mod simulated;
mod test_guest;
mod timers;

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use api::client::{Client, Fingerprint};
use api::encryption::KeyFile;
use api::hosts::{HostPhase, Voting};
use api::joining::{Invitation, JoinTokenCreate};
use api::users::{Secret, SessionCreate, SetupRequest};
use hostd_testing::retry;
use tempfile::TempDir;

pub use hostd::protection::readers::Connection;
pub use hostd::vms::Phase;

pub use self::host::{DevHost, ON_TRIAL};
pub use self::timers::Timers;

/// The administrator's user name.
pub const ADMIN: &str = "admin";
const HOSTS_MAX: usize = 32;

/// A running cluster. Dropping it stops the hosts and keeps their files.
pub struct DevCluster {
    /// The hosts `dev-1`, `dev-2` and so on.
    pub hosts: Vec<DevHost>,
    /// The fingerprint of the cluster's certificate authority.
    pub fingerprint: Fingerprint,
    /// The administrator's password, also stored in the file `password`.
    pub password: Secret,
    /// The administrator's session token.
    pub token: Secret,
    /// A signed-in `lqx` configuration, for `LQX_CONFIG`.
    pub lqx_config: PathBuf,
    _lock: File,
    /// Removed after the hosts have stopped.
    _temporary: Option<TempDir>,
}

impl DevCluster {
    /// Creates a cluster of `count` hosts whose files are removed when it is dropped.
    pub async fn temporary(count: usize) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let mut cluster = Self::start(dir.path(), count).await?;
        cluster._temporary = Some(dir);
        Ok(cluster)
    }

    /// Creates or resumes a cluster of `count` hosts in `dir`, and waits until all are up.
    pub async fn start(dir: &Path, count: usize) -> Result<Self> {
        ensure!(
            (1..=HOSTS_MAX).contains(&count),
            "the number of hosts must be between 1 and {HOSTS_MAX}"
        );
        create_private_dir(dir)?;
        let dir = dir.canonicalize()?;
        let lock = File::create(dir.join("lock"))?;
        lock.try_lock()
            .with_context(|| format!("another cluster is using {}", dir.display()))?;
        let name = |number| format!("dev-{number}");
        let existing = (1..=HOSTS_MAX)
            .take_while(|number| dir.join(name(*number)).exists())
            .count();
        ensure!(
            existing <= count,
            "{} has {existing} hosts: start at least that many, or use another directory",
            dir.display()
        );

        let mut hosts = Vec::new();
        for number in 1..=existing.max(1) {
            hosts.push(DevHost::start(&dir, &name(number), None).await?);
        }
        let (address, fingerprint) = (hosts[0].address.to_string(), hosts[0].fingerprint);
        let password = password(&dir.join("password"))?;
        let token = sign_in(&hosts[0], &password).await?;
        let admin = Client::https(&address, fingerprint)?.with_token(token.clone());
        for number in hosts.len() + 1..=count {
            let join_token = admin.join_token_create(&JoinTokenCreate::default()).await?;
            let invitation = Invitation {
                address: Some(address.clone()),
                fingerprint: fingerprint.to_string(),
                token: Some(join_token.secret),
            };
            hosts.push(DevHost::start(&dir, &name(number), Some(invitation)).await?);
        }
        let cluster = Self {
            hosts,
            fingerprint,
            password,
            token,
            lqx_config: dir.join("lqx.toml"),
            _lock: lock,
            _temporary: None,
        };
        cluster.write_lqx_config()?;
        retry(async || cluster.check_ready().await)
            .await
            .with_context(|| {
                format!(
                    "the cluster did not form; see {}/*/hostd.log",
                    dir.display()
                )
            })?;
        Ok(cluster)
    }

    /// An administrator's client for `hosts[index]`.
    pub fn client(&self, index: usize) -> Result<Client> {
        let host = self.hosts.get(index).context("no such host")?;
        let client = Client::https(&host.address.to_string(), self.fingerprint)?;
        Ok(client.with_token(self.token.clone()))
    }

    /// Sets up volume encryption, or rotates the cluster key. Returns the exported keys.
    pub async fn set_up_encryption(&self) -> Result<KeyFile> {
        let api = self.client(0)?;
        // A new cluster needs a moment to raise its level.
        retry(async || Ok(api.cluster_key_create().await?)).await?;
        let file = api.cluster_key_export().await?;
        api.cluster_key_import(&file).await?;
        Ok(file)
    }

    /// Adds a witness without KVM as the next host, and waits until it is up.
    pub async fn add_witness(&mut self) -> Result<()> {
        let request = JoinTokenCreate {
            witness: true,
            ..JoinTokenCreate::default()
        };
        let token = self.client(0)?.join_token_create(&request).await?;
        let invitation = Invitation {
            address: Some(self.hosts[0].address.to_string()),
            fingerprint: self.fingerprint.to_string(),
            token: Some(token.secret),
        };
        let dir = self.lqx_config.parent().context("no cluster directory")?;
        let name = format!("dev-{}", self.hosts.len() + 1);
        fs::create_dir_all(dir.join(&name))?;
        fs::write(dir.join(&name).join(host::NO_KVM), "")?;
        let witness = DevHost::start(dir, &name, Some(invitation)).await?;
        self.hosts.push(witness);
        self.write_lqx_config()?;
        retry(async || self.check_ready().await).await
    }

    /// Fails unless every host has registered itself, and sees that all are up, and that three vote
    /// if there are so many.
    pub async fn check_ready(&self) -> Result<()> {
        let count = self.hosts.len();
        for (index, host) in self.hosts.iter().enumerate() {
            // A host is up before it has reported its CPU, its boot and then its address.
            let has_addresses = host.read_state(|it| it.hosts().all(|it| it.peer.is_some()))?;
            let is_registered = host.has_reported_boot()? && has_addresses;
            ensure!(is_registered, "{} has not registered itself", host.name);
            let hosts = self.client(index)?.host_list().await?.items;
            let up = hosts
                .iter()
                .filter(|host| host.phase == HostPhase::Up)
                .count();
            ensure!(up >= count, "{up} of {count} hosts are up");
            let voters = hosts
                .iter()
                .filter(|host| matches!(host.voting, Some(Voting::Leads | Voting::Votes)));
            ensure!(count < 3 || voters.count() >= 3, "fewer than 3 hosts vote");
        }
        Ok(())
    }

    fn write_lqx_config(&self) -> Result<()> {
        let mut text = "current = 'dev-1'\n".to_owned();
        for host in &self.hosts {
            text += &format!(
                "\n[appliances.{}]\naddress = '{}'\nfingerprint = '{}'\ntoken = '{}'\n",
                host.name, host.address, self.fingerprint, self.token.0
            );
        }
        write_private(&self.lqx_config, &text)
    }
}

/// Reads the password, generating it on first use: other local users can reach the API.
fn password(path: &Path) -> Result<Secret> {
    if !path.exists() {
        write_private(path, &uuid::Uuid::new_v4().to_string())?;
    }
    Ok(Secret(fs::read_to_string(path)?.trim_end().to_owned()))
}

/// Creates the administrator if necessary, and returns a session token.
async fn sign_in(host: &DevHost, password: &Secret) -> Result<Secret> {
    let client = Client::https(&host.address.to_string(), host.fingerprint)?;
    let setup_token = retry(async || host.setup_token().await).await?;
    if let Some(token) = setup_token {
        let request = SetupRequest {
            token,
            name: ADMIN.parse()?,
            password: password.clone(),
        };
        client.setup_create(&request).await?;
    }
    let request = SessionCreate {
        name: ADMIN.parse()?,
        password: password.clone(),
    };
    let session = client.session_create(&request).await;
    Ok(session
        .context("signing in with the file `password`")?
        .secret)
}

fn create_private_dir(dir: &Path) -> Result<()> {
    (DirBuilder::new().recursive(true).mode(0o700).create(dir))
        .with_context(|| format!("creating {}", dir.display()))
}

fn write_private(path: &Path, text: &str) -> Result<()> {
    hostd::cluster::tls::write_private(path, text.as_bytes())
        .with_context(|| format!("writing {}", path.display()))
}
