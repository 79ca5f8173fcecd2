//! Install mode: the installer behind the local API and the consoles; a seed answers by itself.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api::ids::{ImageId, VmId};
use api::system::{Mode, NetworkSettings};
use api::{ApiError, ErrorCode};
use futures_util::future::BoxFuture;
use hostd_sys::tasks::spawn;
use tokio::net::UnixStream;
use tracing::{info, warn};

use super::{Base, consoles, end_when_init_asks, join, local_socket};
use crate::auth::{Auth, AuthConfig};
use crate::host::power::Power;
use crate::host::system::Machine;
use crate::http::hands::{NotReceived, Promise};
use crate::http::{self, Context, ImageStore, ServerConfig, SystemApi, Upload, VmProcesses};
use crate::install::seed::{self, Seed, SeedPlace};
use crate::install::{Environment, Installer};
use crate::metrics::Metrics;
use crate::network::address::Management;

/// How long a volume with a seed may take to appear.
const SEED_WAIT: Duration = Duration::from_secs(5);
/// How long the medium may take that the machine was started from.
const MEDIUM_WAIT: Duration = Duration::from_secs(15);
/// How often these are looked for.
const SEED_POLL: Duration = Duration::from_millis(500);

pub(super) async fn run(base: &Base) -> Result<()> {
    crate::boot::encryption::end_unsealing(&base.roots);
    let installer = Installer::new(Environment::of_machine().context("reading the signing keys")?);
    let (management, address) =
        Management::start(NetworkSettings::default(), None, "/run/resolv.conf".into())
            .context("starting the management address")?;
    let system: Arc<dyn SystemApi> = Arc::new(Machine {
        roots: base.roots.clone(),
        version: base.version.clone(),
        mode: Mode::Install,
        hostname: None,
        state: None,
        updates: None,
        management: Some(management.clone()),
        logs: base.logs.clone(),
        power: Power::of_machine(),
    });
    let asked = end_when_init_asks(system.clone());
    let context = Context {
        mode: Mode::Install,
        version: base.version.clone(),
        host: None,
        cluster: None,
        auth: Auth::open(AuthConfig::default()).context("creating the setup token")?,
        system,
        services: http::Services::default(),
        installer: Some(Arc::new(installer.clone())),
        vms: Arc::new(NoVms),
        images: Arc::new(NoVms),
        others: None,
        joining: None,
        tls: None,
        metrics: Metrics::default(),
    };
    let server = ServerConfig {
        tls_listener: None,
        tls: None,
        unix_listener: Some(local_socket()?),
        context: Arc::new(context),
        limits: http::Limits::default(),
        shutdown: base.shutdown.clone(),
    };
    let consoles = consoles(base);
    let seed = spawn(from_seed(
        base.roots.clone(),
        base.cmdline.clone(),
        installer,
        management,
    ));
    http::serve(server).await.context("serving the local API")?;
    asked.abort();
    seed.abort();
    join(consoles).await;
    address.abort();
    Ok(())
}

/// Installs as the seed says, when there is one. A bad seed is shown, and a person may install by hand.
async fn from_seed(
    roots: crate::host::Roots,
    cmdline: crate::host::cmdline::Cmdline,
    installer: Installer,
    management: Management,
) {
    let until = tokio::time::Instant::now() + SEED_WAIT;
    let place = loop {
        match SeedPlace::find(&roots, &cmdline) {
            Ok(Some(place)) => break place,
            Ok(None) if tokio::time::Instant::now() > until => {
                return from_published(&installer, &management).await;
            }
            Ok(None) => tokio::time::sleep(SEED_POLL).await,
            Err(error) => return refuse(&installer, &error),
        }
    };
    match place.load().await {
        Ok(seed) => install(&installer, seed).await,
        Err(error) => refuse(&installer, &error),
    }
}

async fn install(installer: &Installer, seed: Seed) {
    info!("seed found: starting an unattended install");
    if let Err(error) = installer.unattended(seed).await {
        warn!(error = %error.message, hint = %error.hint, "the unattended install failed");
    }
}

/// A machine that its firmware has loaded over the network is told nothing. It asks that network for the URL it was loaded from, or could have
/// been: the UKI is there, and maybe a seed beside it. One that was started from a medium asks nobody.
async fn from_published(installer: &Installer, management: &Management) {
    let until = tokio::time::Instant::now() + MEDIUM_WAIT;
    while tokio::time::Instant::now() < until {
        if installer.has_source().await {
            return info!("no seed found: waiting for console input");
        }
        tokio::time::sleep(SEED_POLL).await;
    }
    let Some(url) = management.published().await else {
        return info!("no medium or seed found: waiting for console input");
    };
    info!(%url, "DHCP provided the URL of the system image");
    installer.publish(url.clone());
    let folder = url.rfind('/').map_or("", |end| &url[..=end]);
    let url = format!("{folder}{}", seed::FILE);
    match (SeedPlace::Url { url, sha256: None }).load().await {
        Ok(seed) => install(installer, seed).await,
        Err(error) if error.is_absent() => {
            info!("no seed next to the system image: waiting for console input")
        }
        Err(error) => refuse(installer, &error),
    }
}

fn refuse(installer: &Installer, error: &dyn std::error::Error) {
    let message = crate::report::chain(error);
    warn!(error = %message, "could not load the seed");
    installer.fail(&ApiError::new(
        ErrorCode::Invalid,
        message,
        "fix the seed and reboot, or install manually",
    ));
}

/// A machine that is not installed has neither VMs nor images. The routes refuse before these are asked.
struct NoVms;

impl VmProcesses for NoVms {
    fn connect(&self, _: VmId) -> BoxFuture<'_, io::Result<UnixStream>> {
        Box::pin(async { Err(io::ErrorKind::NotFound.into()) })
    }
}

impl ImageStore for NoVms {
    fn content(&self, _: ImageId) -> BoxFuture<'_, Result<std::fs::File, hostd_state::Fault>> {
        Box::pin(async {
            Err(hostd_state::Fault {
                code: "not_installed".to_owned(),
                cause: "this machine is not installed yet".to_owned(),
                next: "install it first".to_owned(),
            })
        })
    }

    fn receive(
        &self,
        _: ImageId,
        _: Promise,
        _: Upload,
    ) -> BoxFuture<'_, Result<Option<crate::storage::convert::Found>, NotReceived>> {
        Box::pin(async {
            Err(NotReceived::Refused(ApiError::new(
                ErrorCode::NotInstalled,
                "this machine is not installed yet",
                "install it first",
            )))
        })
    }
}
