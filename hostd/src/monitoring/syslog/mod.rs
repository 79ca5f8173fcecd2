//! Forwards this host's log to a syslog server. The leader also forwards the audit log.
//!
//! The two bounded logs are the queues: the forwarder only keeps a position in each, so a slow
//! server delays nothing else. Syslog has no acknowledgements. A batch counts as delivered if the
//! server's TCP has acknowledged it and the connection is still open one interval later. It is
//! otherwise sent again.

mod connection;
mod message;

use std::sync::Arc;
use std::time::Duration;

use api::syslog::{Syslog, SyslogContent, SyslogHost, SyslogSettings};
use api::units::Millis;
use futures_util::future::join_all;
use hostd_state::{Command, Meta};
use hostd_sys::background;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

pub(crate) use self::connection::Destination;
use self::connection::{Connection, SyslogError};
use super::{Monitor, PEER_TIMEOUT, lock};
use crate::balancing::fetch;
use crate::host::SystemApi;
use crate::loops::Pacer;

pub(super) const STATUS_PATH: &str = "/monitoring/syslog";
const INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(15);
/// The most messages that are taken from each log in one interval.
const BATCH_MAX: usize = 1000;

/// One host's delivery status.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Status {
    pub(super) sent: u64,
    pub(super) dropped: u64,
    pub(super) error: Option<String>,
}

/// The last entries that were sent.
#[derive(Debug, Clone, Copy, Default)]
struct Position {
    /// A `seq` of the host log; `None` before the first entry is read.
    log: Option<u64>,
    /// A revision of the audit log.
    audit: u64,
}

struct Forwarder<'m> {
    monitor: &'m Monitor,
    system: &'m dyn SystemApi,
    delivered: Position,
    connection: Option<Connection>,
    /// The end and the length of the batch that was sent in the last interval.
    in_flight: Option<(Position, usize)>,
}

impl Monitor {
    /// Forwards to the configured server, if any, until the future is dropped.
    pub(super) async fn forward_to_syslog(
        self: Arc<Self>,
        system: Arc<dyn SystemApi>,
        mut pacer: Pacer,
    ) {
        let mut forwarder = Forwarder {
            monitor: &self,
            system: &*system,
            delivered: Position::default(),
            connection: None,
            in_flight: None,
        };
        loop {
            pacer.next().await;
            if let Some(settings) = self.syslog_settings() {
                forwarder.run(&settings).await;
                lock(&self.syslog).error = None;
                pacer.pause(Duration::ZERO);
            } else {
                forwarder.delivered = Position::default();
            }
        }
    }

    /// The settings, and the status that each host reports.
    pub(crate) async fn syslog_status(&self) -> Syslog {
        let (mut syslog, hosts) = self.cluster.read(|state| {
            let forwarding = state.syslog();
            let pending = match forwarding.includes_audit() {
                true => state.audit_after(forwarding.audit_sent).count(),
                false => 0,
            };
            let settings = forwarding.settings.as_ref();
            let syslog = Syslog {
                settings: settings.cloned().map(SyslogSettings::for_reply),
                framing: settings.and_then(|it| it.framing).unwrap_or_default(),
                audit_pending: pending as u64,
                audit_dropped: forwarding.audit_dropped,
                hosts: Vec::new(),
            };
            let hosts = state.hosts().filter(|_| syslog.settings.is_some());
            let hosts: Vec<_> = hosts.map(|host| (host.id, host.name.clone())).collect();
            (syslog, hosts)
        });
        let reports = hosts.into_iter().map(|(host, name)| async move {
            let status = if host == self.host {
                Ok(lock(&self.syslog).clone())
            } else {
                fetch::<Status>(&*self.others, host, STATUS_PATH, PEER_TIMEOUT).await
            };
            let status = status.unwrap_or_else(|error| Status {
                error: Some(format!("the host did not report its status: {error}")),
                ..Status::default()
            });
            SyslogHost {
                name,
                sent: status.sent,
                dropped: status.dropped,
                error: status.error,
            }
        });
        syslog.hosts = join_all(reports).await;
        syslog
    }

    fn syslog_settings(&self) -> Option<SyslogSettings> {
        self.cluster.read(|state| state.syslog().settings.clone())
    }
}

impl Forwarder<'_> {
    /// Returns when the settings have changed.
    async fn run(&mut self, settings: &SyslogSettings) {
        let monitor = self.monitor;
        let is_current = || monitor.syslog_settings().as_ref() == Some(settings);
        let mut pause = INTERVAL;
        while is_current() {
            match self.round(settings).await {
                Ok(()) => pause = INTERVAL,
                Err(error) => {
                    (self.connection, self.in_flight) = (None, None);
                    background::failed(&error);
                    // Logged once per outage, because each warning joins the backlog.
                    let error = error.to_string();
                    if lock(&monitor.syslog).error.replace(error.clone()).is_none() {
                        warn!(error, "could not forward to the syslog server; retrying");
                    }
                    pause = (pause * 2).min(RETRY_INTERVAL_MAX);
                }
            }
            background::end_pass(pause);
            let resume = tokio::time::Instant::now() + pause;
            while is_current() && tokio::time::Instant::now() < resume {
                tokio::time::sleep(INTERVAL).await;
            }
        }
        // The previous server still learns who has redirected or disabled forwarding.
        if self.confirm().await.is_ok() {
            let (messages, _) = self.next_batch(settings);
            if let Some(mut connection) = self.connection.take()
                && connection.send(&messages).await.is_ok()
            {
                connection.close().await;
            }
        }
        (self.connection, self.in_flight) = (None, None);
    }

    async fn round(&mut self, settings: &SyslogSettings) -> Result<(), SyslogError> {
        self.confirm().await?;
        let (messages, end) = self.next_batch(settings);
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => Destination::parse(settings)?.connect().await?,
        };
        self.connection.insert(connection).send(&messages).await?;
        self.in_flight = Some((end, messages.len()));
        Ok(())
    }

    /// Counts the last batch as delivered if the server has received it.
    async fn confirm(&mut self) -> Result<(), SyslogError> {
        let (Some(connection), Some((end, count))) = (&mut self.connection, self.in_flight.take())
        else {
            return Ok(());
        };
        connection.acknowledged().await?;
        self.delivered = end;
        let recovered = {
            let mut status = lock(&self.monitor.syslog);
            status.sent += count as u64;
            status.error.take().is_some()
        };
        if recovered {
            info!("forwarding to the syslog server has resumed");
        }
        let cluster = &self.monitor.cluster;
        if cluster.read(|state| state.syslog().audit_sent < end.audit) {
            let command = Command::SyslogAuditSent { through: end.audit };
            // A failure, as without quorum, is retried in the next round.
            let proposal = cluster.propose(Meta::host(Millis::now()), command);
            let _ = tokio::time::timeout(PEER_TIMEOUT, proposal).await;
        }
        Ok(())
    }

    /// The next messages, and the position after them.
    fn next_batch(&mut self, settings: &SyslogSettings) -> (Vec<String>, Position) {
        let Monitor { cluster, host, .. } = self.monitor;
        let name = cluster.read(|state| Some(state.host(*host)?.name.to_string()));
        let name = name.unwrap_or_else(|| host.to_string());
        let mut lines = Vec::new();
        if settings.content == SyslogContent::Audit {
            self.delivered.log = None;
        } else {
            lines = self.system.logs(self.delivered.log);
        }
        if let Some(first) = lines.first() {
            let before = first.seq.saturating_sub(1);
            let missed = before.saturating_sub(self.delivered.log.unwrap_or(before));
            lock(&self.monitor.syslog).dropped += missed;
            self.delivered.log = Some(before);
        }
        let (mut messages, mut end) = (Vec::new(), self.delivered);
        if settings.content != SyslogContent::Logs && cluster.coordinator() == Some(*host) {
            cluster.read(|state| {
                let after = state.syslog().audit_sent.max(end.audit);
                for (revision, record) in state.audit_after(after).take(BATCH_MAX) {
                    messages.push(message::audit(&name, record));
                    end.audit = revision;
                }
            });
        }
        for line in lines.iter().take(BATCH_MAX) {
            messages.push(message::log(&name, line));
            end.log = Some(line.seq);
        }
        (messages, end)
    }
}
