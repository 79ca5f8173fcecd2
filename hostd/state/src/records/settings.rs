//! Cluster-wide settings: the address, certificates, notifications, syslog and placement.
//!
//! Until its first rotation, the certificate authority is not stored here: each host gets it when
//! it joins. The syslog position is replicated, so that a new leader continues where the last one
//! stopped.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use api::balancing::BalancingMode;
use api::certificates::SiteCertificateSet;
use api::email::EmailSettings;
use api::joining::Authority;
use api::monitoring::WebhookSet;
use api::names::Name;
use api::placement::Placement;
use api::syslog::{SyslogContent, SyslogSettings};
use api::users::AuditRecord;
use api::webhooks::{DEFAULT_WEBHOOK, WebhookSpec};
use serde::{Deserialize, Serialize};

use crate::records::State;

/// The current settings.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WebSettings {
    /// Additional DNS names in every host's certificate.
    pub dns_names: Vec<String>,
    /// The uploaded certificate and its key.
    pub site_certificate: Option<SiteCertificateSet>,
    /// The webhook named `default`, if it has the signed JSON format.
    pub webhook: Option<WebhookSet>,
    /// The other webhooks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub webhooks: BTreeMap<Name, WebhookSpec>,
    /// The mail server and the recipients of alerts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub email: Option<EmailSettings>,
}

/// The authority that was agreed on last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Renewed {
    /// Certificate and key.
    pub authority: Authority,
    /// The certificate's SHA-256, as it is shown.
    pub fingerprint: String,
}

/// The forwarding state of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Forwarding {
    /// The server. The API validates the settings before proposing them.
    pub settings: Option<SyslogSettings>,
    /// Audit records up to this revision need no forwarding.
    pub audit_sent: u64,
    /// Audit records that were evicted before they were sent.
    pub audit_dropped: u64,
}

impl Forwarding {
    /// Whether audit records are forwarded.
    pub fn includes_audit(&self) -> bool {
        let settings = self.settings.as_ref();
        settings.is_some_and(|settings| settings.content != SyslogContent::Logs)
    }

    /// Accounts for the eviction of the audit record of `revision`.
    pub(crate) fn evicted(&mut self, revision: u64) {
        self.audit_dropped += u64::from(self.includes_audit() && revision > self.audit_sent);
    }
}

impl State {
    /// The certificate and webhook settings.
    pub fn web(&self) -> &WebSettings {
        &self.web
    }

    /// All webhooks.
    pub fn webhooks(&self) -> BTreeMap<Name, WebhookSpec> {
        let mut all = self.web.webhooks.clone();
        if let (Some(webhook), Ok(name)) = (&self.web.webhook, DEFAULT_WEBHOOK.parse()) {
            all.insert(name, webhook.clone().into());
        }
        all
    }

    /// It, if there is to be one.
    pub fn address(&self) -> Option<Ipv4Addr> {
        self.address
    }

    /// It, if there was one.
    pub fn authority(&self) -> Option<&Renewed> {
        self.authority.as_ref()
    }

    /// What the cluster does about overloaded hosts.
    pub fn balancing(&self) -> BalancingMode {
        self.balancing
    }

    /// The syslog settings and the forwarding position.
    pub fn syslog(&self) -> &Forwarding {
        &self.syslog
    }

    /// The retained audit records after `revision`, oldest first, each with its revision.
    pub fn audit_after(&self, revision: u64) -> impl Iterator<Item = (u64, &AuditRecord)> {
        let records = self.audit.range(revision.saturating_add(1)..);
        records.map(|(revision, record)| (*revision, record))
    }

    /// By what a host is chosen for something new.
    pub fn placement(&self) -> Placement {
        self.placement
    }

    /// The name that an administrator has given the cluster.
    pub fn cluster_name(&self) -> Option<Name> {
        self.cluster_name.clone()
    }
}
