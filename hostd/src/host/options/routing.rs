//! This host's static routes and HTTP proxy, in a file that older versions do not read.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::client::connector::Proxy;
use api::host_network::HostRouting;
use api::{ApiError, ErrorCode};
use hostd_sys::background;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::config::{ConfigError, write_durably};
use crate::loops::Pacer;
use crate::network::address::Management;
use crate::network::netlink::StaticRoute;

/// Well below the lease of protected VMs.
const QUORUM_WITHIN: Duration = Duration::from_secs(3);

/// The saved settings. Clones share them, and their lock orders the changes in the kernel.
#[derive(Debug, Clone)]
pub(crate) struct Routing {
    file: PathBuf,
    saved: Arc<Mutex<HostRouting>>,
}

impl Routing {
    pub(super) fn open(state: &Path) -> Result<Self, ConfigError> {
        let file = state.join("routing.toml");
        let saved = Arc::new(Mutex::new(super::read(&file)?));
        Ok(Self { file, saved })
    }

    pub(crate) async fn get(&self) -> HostRouting {
        self.saved.lock().await.clone()
    }

    /// Applies `wanted`, and saves it if the host then still has quorum. An error changes nothing.
    pub(crate) async fn set(
        &self,
        wanted: &HostRouting,
        management: Option<&Management>,
        has_quorum: impl Future<Output = bool>,
    ) -> Result<(), ApiError> {
        let mut saved = self.saved.lock().await;
        let attempt = async {
            apply(wanted, management).await?;
            if timeout(QUORUM_WITHIN, has_quorum).await != Ok(true) {
                return Err(invalid_route(
                    "the host has no quorum with these routes".into(),
                ));
            }
            self.save(wanted).map_err(|error| {
                ApiError::new(
                    ErrorCode::Internal,
                    crate::report::chain(&error),
                    "try again",
                )
            })
        };
        let result = attempt.await;
        match result {
            Ok(()) => saved.clone_from(wanted),
            // A failure becomes a condition, and `maintain` retries.
            Err(_) => drop(apply(&saved, management).await),
        }
        result
    }

    fn save(&self, wanted: &HostRouting) -> Result<(), ConfigError> {
        write_durably(&self.file, toml::to_string(wanted)?.as_bytes())
            .map_err(|error| ConfigError::Write(self.file.clone(), error))
    }

    /// Restores the saved settings at boot, after address changes and after a cancelled change.
    pub(crate) async fn maintain(self, management: Management, mut pacer: Pacer) {
        pacer.wake_on(management.watch());
        loop {
            pacer.next().await;
            if let Err(error) = apply(&*self.saved.lock().await, Some(&management)).await {
                background::failed(&error.message);
            }
        }
    }
}

/// Checks the syntax of settings.
pub(crate) fn parse(settings: &HostRouting) -> Result<(Vec<StaticRoute>, Option<Proxy>), ApiError> {
    let mut routes: Vec<StaticRoute> = Vec::new();
    for text in &settings.routes {
        match StaticRoute::parse(text) {
            Some(new) if routes.iter().all(|it| it.to != new.to) => routes.push(new),
            _ => return Err(invalid_route(format!("invalid or repeated route {text:?}"))),
        }
    }
    for exception in &settings.no_proxy {
        // `Proxy` checks exceptions only together with a URL.
        if Proxy::new("http://proxy.invalid:1", std::slice::from_ref(exception)).is_none() {
            let message = format!("invalid proxy exception {exception:?}");
            let hint = "use a domain or an IP address, not a subnet or a wildcard";
            return Err(ApiError::new(ErrorCode::Invalid, message, hint));
        }
    }
    let proxy = settings.http_proxy.as_ref().map(|url| {
        let hint = "use `http://HOST:PORT` without credentials";
        Proxy::new(url, &settings.no_proxy)
            .ok_or_else(|| ApiError::new(ErrorCode::Invalid, "invalid proxy URL", hint))
    });
    Ok((routes, proxy.transpose()?))
}

/// A development host has no management interface, and leaves the workstation alone.
async fn apply(settings: &HostRouting, management: Option<&Management>) -> Result<(), ApiError> {
    let (routes, proxy) = parse(settings)?;
    let Some(management) = management else {
        return Ok(());
    };
    Proxy::set_for_host(proxy);
    (management.set_routes(&routes).await).map_err(|it| invalid_route(it.to_string()))
}

fn invalid_route(message: String) -> ApiError {
    let hint = "use `SUBNET=GATEWAY`, with a gateway in one of the host's IPv4 subnets";
    ApiError::new(ErrorCode::Invalid, message, hint)
}
