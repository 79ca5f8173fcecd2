//! Install mode: the installer behind the local API and the consoles; a seed answers by itself.

use std::io;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use api::ids::{ImageId, VmId};
use api::system::{Mode, NetworkSettings};
use api::{ApiError, ErrorCode, FaultCode};
use futures_util::future::BoxFuture;
use hostd_sys::tasks::spawn;
use tokio::net::UnixStream;

use super::{Base, consoles, end_when_init_asks, join, local_socket};
use crate::auth::{Auth, AuthConfig};
use crate::host::SystemApi;
use crate::host::power::Power;
use crate::host::system::Machine;
use crate::http::{self, Context, ServerConfig};
use crate::install::{Environment, Installer, search};
use crate::metrics::Metrics;
use crate::network::address::Management;
use hostd_storage::ImageStore;
use hostd_storage::NotReceived;
use hostd_storage::Promise;
use hostd_sys::Upload;
use hostd_vms::VmProcesses;

pub(super) async fn run(base: &Base) -> Result<()> {
    crate::boot::encryption::end_unsealing(&base.roots);
    let settings = NetworkSettings {
        nic: search::await_boot_nic(&base.roots).await,
        ..NetworkSettings::default()
    };
    let (management, address) = Management::start(settings, None, "/run/resolv.conf".into())
        .context("starting the management address")?;
    let environment = Environment::of_machine(management.clone());
    let installer = Installer::new(environment.context("reading the signing keys")?);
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
    let image = spawn(installer.clone().find_image(management));
    let seed = spawn(installer.follow_seed());
    http::serve(server).await.context("serving the local API")?;
    asked.abort();
    image.abort();
    seed.abort();
    join(consoles).await;
    address.abort();
    Ok(())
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
            Err(hostd_state::Fault::new(
                FaultCode::NotInstalled,
                "this machine is not installed yet",
                "install it first",
            ))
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
