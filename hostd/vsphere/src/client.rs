//! The client: it shares one session, and replaces it when it has ended.

use std::net::IpAddr;
use std::sync::Arc;

use api::client::connector::Connector;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::direct::{Host, Hosts};
use crate::session::Session;
use crate::transport::Transport;
use crate::{About, Config, Error, Timeouts};

/// How many sessions one operation may see end.
const ATTEMPTS: u32 = 3;
/// Multiples of [`Timeouts::invalid_login`] after the first, second and any further refused login.
/// ESXi locks an account after five failures, until 15 minutes have passed without another.
const REFUSAL_PAUSES: [u32; 3] = [1, 4, 16];

/// A client for one server. Clones share the session and the connections.
///
/// Each call logs in if necessary. Without [`Client::logout`], the session stays on the server
/// until it expires, after about 30 minutes.
#[derive(Clone)]
pub struct Client {
    transport: Arc<Transport>,
    login: Arc<Mutex<Login>>,
    pub(crate) hosts: Arc<Hosts>,
    /// The ESXi host from which this clone reads files.
    pub(crate) host: Option<Arc<Host>>,
}

#[derive(Default)]
struct Login {
    session: Option<Arc<Session>>,
    /// The last failed login, and when it ended.
    failure: Option<(Error, Instant)>,
    /// Refused logins since the last successful one.
    refusals: usize,
}

impl Client {
    /// Creates a client without connecting.
    pub fn new(config: Config) -> Self {
        Self {
            transport: Arc::new(Transport::new(config)),
            login: Arc::default(),
            hosts: Arc::default(),
            host: None,
        }
    }

    /// Makes sure that a session is open. Unlike other calls, it tries even right after a refused
    /// login, so it is for a user's request and not for a retry loop.
    pub async fn login(&self) -> Result<About, Error> {
        self.login.lock().await.failure = None;
        self.with_session(|session| async move {
            session.check().await?;
            Ok(session.about.clone())
        })
        .await
    }

    /// Ends the session, if there is one. A later call logs in again.
    pub async fn logout(&self) -> Result<(), Error> {
        let session = self.login.lock().await.session.take();
        match session {
            Some(session) => session.logout().await,
            None => Ok(()),
        }
    }

    /// The addresses of the server's name, to compare with [`crate::Vm::guest_addresses`].
    pub async fn server_addresses(&self) -> Result<Vec<IpAddr>, Error> {
        let config = &self.transport.config;
        let endpoint = &config.endpoint;
        let connector = Connector::new(endpoint.host(), endpoint.port(), config.timeouts.connect);
        let found = connector.resolve().await;
        let found = found.map_err(|error| endpoint.unreachable("name lookup", &error))?;
        Ok(found.iter().map(|it| it.ip().to_canonical()).collect())
    }

    pub(crate) fn timeouts(&self) -> &Timeouts {
        &self.transport.config.timeouts
    }

    /// Runs `work`, and runs it again in a new session if the session has ended.
    pub(crate) async fn with_session<T, F>(
        &self,
        work: impl Fn(Arc<Session>) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        for _ in 0..ATTEMPTS {
            let session = self.session().await?;
            let error = match work(session.clone()).await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            self.end_if_expired(&session, error).await?;
        }
        Err(Error::NotAuthenticated)
    }

    /// Forgets the session if its end caused `error`. Otherwise returns the error.
    async fn end_if_expired(&self, session: &Arc<Session>, error: Error) -> Result<(), Error> {
        match error {
            Error::NotAuthenticated => {}
            // Without a session, objects can look missing or forbidden.
            Error::NotFound(_) | Error::NoPermission { .. } => match session.check().await {
                Err(Error::NotAuthenticated) => {}
                Err(other) if other.is_temporary() => return Err(other),
                _ => return Err(error),
            },
            _ => return Err(error),
        }
        let mut login = self.login.lock().await;
        login.session.take_if(|it| Arc::ptr_eq(it, session));
        Ok(())
    }

    async fn session(&self) -> Result<Arc<Session>, Error> {
        let asked = Instant::now();
        let mut login = self.login.lock().await;
        if let Some(session) = &login.session {
            return Ok(session.clone());
        }
        if let Some((error, at)) = &login.failure {
            let is_refusal = matches!(error, Error::InvalidLogin { .. });
            let step = login.refusals.clamp(1, REFUSAL_PAUSES.len()) - 1;
            let pause = self.timeouts().invalid_login * REFUSAL_PAUSES[step];
            // Callers that waited for a login share its result.
            if *at > asked || (is_refusal && at.elapsed() < pause) {
                return Err(error.clone());
            }
        }
        let result = Box::pin(Session::login(self.transport.clone())).await;
        let result = result.map(Arc::new);
        match &result {
            Ok(_) => login.refusals = 0,
            Err(Error::InvalidLogin { .. }) => login.refusals += 1,
            Err(_) => {}
        }
        login.session = result.clone().ok();
        login.failure = result.clone().err().map(|error| (error, Instant::now()));
        result
    }
}
