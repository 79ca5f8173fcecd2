//! Reads files from an ESXi host instead of through vCenter, which remains the fallback.
//!
//! The host receives only a service ticket, never the password or the session's cookie. A ticket
//! is valid for one request, so each read still needs a small call to vCenter.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper::header::HeaderValue;
use tokio::time::Instant;

use crate::error::printable;
use crate::files::{self, Part};
use crate::properties::Selection;
use crate::session::Session;
use crate::tls::Pin;
use crate::transport::{Reply, TICKET_METHOD, Transport};
use crate::xml::{escape, reference};
use crate::{Client, DatastoreFile, Endpoint, Error};

const ADDRESS: Selection<'static> = ("HostSystem", &["name", "summary.config"]);
/// A firewall may drop the packets to a host while a guest waits for the data.
const CONNECT_MAX: Duration = Duration::from_secs(3);
/// Beyond this number, hosts that no client uses are forgotten.
const HOSTS_KEPT: usize = 64;

/// Where the last successful read came from.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ReadRoute {
    /// The configured server: it is a standalone host, no host was chosen, or nothing was read yet.
    #[default]
    Server,
    /// The ESXi host with this name.
    Host(String),
    /// vCenter, because reading from the host failed with this error.
    Fallback(Error),
}

/// Hosts by ID. All clones of a client share their connections and request limits.
pub(crate) type Hosts = Mutex<HashMap<String, Arc<Host>>>;

pub(crate) struct Host {
    id: String,
    state: Mutex<HostState>,
}

#[derive(Default)]
struct HostState {
    transport: Option<Arc<Transport>>,
    route: ReadRoute,
    /// Until this time, reads go straight to vCenter.
    retry_at: Option<Instant>,
}

impl Client {
    /// A clone that reads files from the host with this [`crate::VmState::host`] ID.
    pub fn via_host(&self, id: Option<&str>) -> Self {
        let mut hosts = self.hosts.lock().unwrap_or_else(PoisonError::into_inner);
        if hosts.len() > HOSTS_KEPT {
            hosts.retain(|_, host| Arc::strong_count(host) > 1);
        }
        let mut client = self.clone();
        client.host = id.map(printable).map(|id| {
            let (entry, state) = (hosts.entry(id.clone()), Mutex::default());
            entry
                .or_insert_with(|| Arc::new(Host { id, state }))
                .clone()
        });
        client
    }

    /// How this clone's reads reach the datastore.
    pub fn read_route(&self) -> ReadRoute {
        let route = self.host.as_ref().map(|host| host.state().route.clone());
        route.unwrap_or_default()
    }
}

impl Host {
    pub(crate) async fn fetch(
        &self,
        session: &Session,
        file: &DatastoreFile,
        part: Part,
    ) -> Result<Reply, Error> {
        let config = &session.transport.config;
        let mut failure = None;
        let attempts = if self.is_due(config.timeouts.fallback) {
            2
        } else {
            0
        };
        for _ in 0..attempts {
            let error = match self.fetch_directly(session, file, part).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            let may_repeat = match &error {
                // These are failures of vCenter, which the fallback needs too.
                Error::NotAuthenticated => return Err(error),
                Error::Unreachable { server, .. } if *server == config.endpoint.authority() => {
                    return Err(error);
                }
                // The ticket is refused if the transport has sent the request twice.
                Error::NoPermission { .. } | Error::FileLocked(_) | Error::Status { .. } => true,
                _ => false,
            };
            failure = Some(error);
            if !may_repeat {
                break;
            }
        }
        let result = files::fetch(session, file, part).await;
        match (&result, failure) {
            (Ok(_), Some(error)) => self.fall_back(error, config.timeouts.fallback),
            // vCenter picks any host, and only the VM's own may be able to open the file.
            (Err(Error::FileLocked(_)), None) => self.state().retry_at = None,
            _ => {}
        }
        result
    }

    /// Whether to try the host. After a fallback, one request in each interval does.
    fn is_due(&self, interval: Duration) -> bool {
        let (mut state, now) = (self.state(), Instant::now());
        let is_due = state.retry_at.is_none_or(|at| at <= now);
        if is_due && state.retry_at.is_some() {
            state.retry_at = Some(now + interval);
        }
        is_due
    }

    fn fall_back(&self, error: Error, interval: Duration) {
        let mut state = self.state();
        if !matches!(state.route, ReadRoute::Fallback(_)) {
            tracing::warn!(host = %self.id, %error, "reading through vCenter instead of the host");
        }
        *state = HostState {
            transport: None,
            route: ReadRoute::Fallback(error),
            retry_at: Some(Instant::now() + interval),
        };
    }

    async fn fetch_directly(
        &self,
        session: &Session,
        file: &DatastoreFile,
        part: Part,
    ) -> Result<Reply, Error> {
        let target = files::host_target(file)?;
        let (endpoint, known_pin) = self.address(session).await?;
        let url = format!("https://{}{target}", endpoint.authority());
        let (cookie, pin) = ticket(session, &url, part).await?;
        let missing = || Error::Thumbprint("vCenter has no thumbprint for the host".to_owned());
        let pin = pin.or(known_pin).ok_or_else(missing)?;
        let transport = self.transport(session, &endpoint, pin);
        let reply = files::request(&transport, &target, &cookie, file, part).await?;
        let mut state = self.state();
        state.route = ReadRoute::Host(endpoint.host().to_owned());
        state.retry_at = None;
        Ok(reply)
    }

    /// Uses the name by which vCenter reaches the host. A ticket has the host's own name, which can
    /// be `localhost.localdomain`.
    async fn address(&self, session: &Session) -> Result<(Endpoint, Option<Pin>), Error> {
        let known = self.state().transport.clone();
        if let Some(known) = known {
            return Ok((known.config.endpoint.clone(), Some(known.pin.clone())));
        }
        let host = session.read(ADDRESS, &self.id).await?.complete()?;
        let summary = host.get("summary.config");
        let port = summary.get("port").number().unwrap_or(443);
        let endpoint = Endpoint::new(&printable(&host.get("name").text), port)?;
        Ok((endpoint, Pin::supplied_in(summary)))
    }

    fn transport(&self, session: &Session, endpoint: &Endpoint, pin: Pin) -> Arc<Transport> {
        let mut state = self.state();
        state.transport.take_if(|known| known.pin != pin);
        let create = || {
            let mut transport = session.transport.peer(endpoint.clone(), pin);
            let timeouts = &mut transport.config.timeouts;
            timeouts.connect = timeouts.connect.min(CONNECT_MAX);
            Arc::new(transport)
        };
        state.transport.get_or_insert_with(create).clone()
    }

    fn state(&self) -> MutexGuard<'_, HostState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The cookie for one request, and the certificate of its host.
async fn ticket(
    session: &Session,
    url: &str,
    part: Part,
) -> Result<(HeaderValue, Option<Pin>), Error> {
    let method = match part {
        Part::Head => "httpHead",
        Part::Whole { .. } | Part::Range { .. } => "httpGet",
    };
    let arguments = format!(
        "{}<spec xsi:type=\"SessionManagerHttpServiceRequestSpec\">\
         <method>{method}</method><url>{}</url></spec>",
        reference(
            "_this",
            "SessionManager",
            &session.singletons.session_manager
        ),
        escape(url),
    );
    let ticket = session.call(TICKET_METHOD, &arguments).await?;
    let cookie = HeaderValue::from_str(&format!("vmware_cgi_ticket={}", ticket.get("id").text));
    let mut cookie = cookie.map_err(|_| Error::Protocol("the ticket is malformed".to_owned()))?;
    cookie.set_sensitive(true);
    Ok((cookie, Pin::supplied_in(&ticket)))
}
