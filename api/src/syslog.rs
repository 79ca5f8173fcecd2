//! Forwarding of audit records and host logs to a syslog server.

use serde::{Deserialize, Serialize};

use crate::names::Name;
use crate::schema::ToSchema;

/// How messages travel to the syslog server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SyslogTransport {
    /// One unencrypted datagram per message (RFC 5426).
    Udp,
    /// Unencrypted TCP (RFC 6587).
    Tcp,
    /// TLS with a verified server certificate (RFC 5425).
    #[default]
    Tls,
}

/// Which messages are forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SyslogContent {
    /// Audit records and host logs.
    #[default]
    All,
    /// Audit records only.
    Audit,
    /// Host logs only.
    Logs,
}

/// How messages are delimited over `tcp` and `tls`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SyslogFraming {
    /// Each message follows its length (RFC 6587, section 3.4.1).
    #[default]
    OctetCounting,
    /// Each message ends with a line feed (RFC 6587, section 3.4.2).
    LineFeed,
}

/// The syslog server of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SyslogSettings {
    /// DNS name or IP address.
    pub server: String,
    /// Port. Default: 6514 for `tls`, otherwise 514.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Transport. Default: `tls`.
    #[serde(default)]
    pub transport: SyslogTransport,
    /// For `tls`: PEM certificates to trust instead of the public certificate authorities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_certificate: Option<String>,
    /// Which messages to forward. Default: `all`.
    #[serde(default)]
    pub content: SyslogContent,
    /// For `tcp` and `tls`, in requests only. Default: the current framing if `server` is
    /// unchanged, otherwise `octet_counting`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub framing: Option<SyslogFraming>,
}

impl SyslogSettings {
    /// The settings as replies show them. [`Syslog::framing`] has the framing.
    #[must_use]
    pub fn for_reply(self) -> Self {
        Self {
            framing: None,
            ..self
        }
    }

    /// The configured port, or the transport's standard port.
    pub fn effective_port(&self) -> u16 {
        self.port.unwrap_or(match self.transport {
            SyslogTransport::Udp | SyslogTransport::Tcp => 514,
            SyslogTransport::Tls => 6514,
        })
    }
}

/// Syslog settings and delivery status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Syslog {
    /// Absent if nothing is forwarded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<SyslogSettings>,
    /// How messages are delimited over `tcp` and `tls`.
    #[serde(default)]
    pub framing: SyslogFraming,
    /// Audit records that wait for delivery.
    pub audit_pending: u64,
    /// Audit records that left the audit log before they could be sent.
    pub audit_dropped: u64,
    /// The status of each host.
    pub hosts: Vec<SyslogHost>,
}

/// One host's syslog delivery since its daemon started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SyslogHost {
    /// Host name.
    pub name: Name,
    /// Messages sent.
    pub sent: u64,
    /// Log entries that left the host's log buffer before they could be sent.
    pub dropped: u64,
    /// Why delivery fails at present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
