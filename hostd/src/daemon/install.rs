//! Install mode: the installer behind the local API and the consoles; a seed answers by itself.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use api::system::{Mode, NetworkSettings};
use hostd_sys::tasks::spawn;

use super::{Base, consoles, end_when_init_asks, join, local_socket};
use crate::auth::{Auth, AuthConfig};
use crate::host::SystemApi;
use crate::host::power::Power;
use crate::host::system::Machine;
use crate::http::{self, Context, DaemonMode, ServerConfig};
use crate::install::{Environment, Installer, search};
use crate::metrics::Metrics;
use crate::network::address::Management;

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
        mode: DaemonMode::Installer(Arc::new(installer.clone())),
        version: base.version.clone(),
        auth: Auth::open(AuthConfig::default()).context("creating the setup token")?,
        system,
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
