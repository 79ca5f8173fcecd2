//! Changes cluster-wide settings.

use std::net::Ipv4Addr;

use api::balancing::BalancingMode;
use api::certificates::SiteCertificateSet;
use api::email::EmailSettings;
use api::monitoring::WebhookSet;
use api::names::Name;
use api::placement::Placement;
use api::syslog::SyslogSettings;
use api::webhooks::{DEFAULT_WEBHOOK, WEBHOOKS_MAX, WebhookSpec};
use serde::{Deserialize, Serialize};

use crate::records::hosts::Peer;
use crate::records::settings::Renewed;
use crate::records::{Outcome, Refused, State};
use crate::rules::networks::{self, Subnet};
use crate::rules::reserve::HOSTS_MAX;
use crate::transitions::Step;

/// A new value for one field of [`WebSettings`](crate::records::settings::WebSettings).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum WebSetting {
    /// Replaces the DNS names.
    DnsNames(Vec<String>),
    /// Replaces or removes the site certificate.
    SiteCertificate(Option<SiteCertificateSet>),
    /// Replaces or removes the webhook named `default`.
    Webhook(Option<WebhookSet>),
    /// Replaces or removes the email settings.
    Email(Option<EmailSettings>),
    /// Creates, replaces or removes any webhook.
    NamedWebhook {
        /// The webhook's name.
        name: Name,
        /// The settings, which the API has validated, or `None` to remove the webhook.
        spec: Option<WebhookSpec>,
    },
}

/// There is to be another one, or none.
pub(crate) fn set_address(
    step: &mut Step<'_>,
    address: Option<Ipv4Addr>,
) -> Result<Outcome, Refused> {
    if let Some(address) = address {
        check_address_is_free(step.state, address)?;
    }
    step.state.address = address;
    Ok(Outcome::default())
}

/// As far as the cluster can tell.
fn check_address_is_free(state: &State, address: Ipv4Addr) -> Result<(), Refused> {
    let refused = |why: String| {
        let hint = "choose an unused address on the management network";
        Err(Refused::invalid(format!("{address} {why}"), hint))
    };
    let is_for_one = !address.is_unspecified()
        && !address.is_loopback()
        && !address.is_multicast()
        && !address.is_broadcast();
    if !is_for_one {
        return refused("is not a valid host address".to_owned());
    }
    let has = |peer: &Peer| peer.address.ip() == address;
    let owner = state
        .hosts()
        .find(|host| host.peer.as_ref().is_some_and(has));
    if let Some(owner) = owner {
        return refused(format!("is the address of host `{}`", owner.name));
    }
    if state.has(crate::records::Feature::AddressOwners) && state.address() != Some(address) {
        networks::check_address_unused(state, address, None)?;
        let mut external = state.networks().filter(|it| it.subnet().is_none());
        external.try_for_each(|it| networks::check_no_vm_has(state, it.id, address))?;
    }
    let is_in = |subnet: Subnet| subnet.contains(address);
    let mut networks = state.networks();
    match networks.find(|network| network.subnet().is_some_and(is_in)) {
        Some(network) => refused(format!("belongs to network `{}`", network.name)),
        None => Ok(()),
    }
}

/// All hosts are certified by this one from now on.
pub(crate) fn rotate_authority(step: &mut Step<'_>, renewed: &Renewed) -> Outcome {
    step.state.authority = Some(renewed.clone());
    Outcome::default()
}

pub(crate) fn set_balancing(step: &mut Step<'_>, mode: BalancingMode) -> Result<Outcome, Refused> {
    step.state.balancing = mode;
    Ok(Outcome::default())
}

/// Hosts are chosen in this way from now on.
pub(crate) fn set_placement(step: &mut Step<'_>, placement: Placement) -> Result<Outcome, Refused> {
    step.state.placement = placement;
    Ok(Outcome::default())
}

pub(crate) fn set_name(step: &mut Step<'_>, name: Option<Name>) -> Outcome {
    step.state.cluster_name = name;
    Outcome::default()
}

/// An administrator has another number of hosts in mind.
pub(crate) fn set_reserve(step: &mut Step<'_>, hosts: u32) -> Result<Outcome, Refused> {
    if hosts > HOSTS_MAX {
        return Err(Refused::invalid(
            format!(
                "the failover reserve can cover at most {HOSTS_MAX} host failures, not {hosts}"
            ),
            "choose a lower number",
        ));
    }
    step.state.reserved_hosts = Some(hosts);
    Ok(Outcome::default())
}

/// Forwarding starts with this command's own audit record. A new server inherits the backlog.
pub(crate) fn set_syslog(step: &mut Step<'_>, settings: Option<&SyslogSettings>) -> Outcome {
    let syslog = &mut step.state.syslog;
    if !syslog.includes_audit() {
        syslog.audit_sent = step.revision.saturating_sub(1);
    }
    syslog.settings = settings.cloned();
    Outcome::default()
}

/// The leader has forwarded all audit records up to revision `through`.
pub(crate) fn syslog_sent(step: &mut Step<'_>, through: u64) -> Outcome {
    let syslog = &mut step.state.syslog;
    syslog.audit_sent = syslog.audit_sent.max(through.min(step.revision));
    Outcome::default()
}

pub(crate) fn set_web(step: &mut Step<'_>, setting: &WebSetting) -> Result<Outcome, Refused> {
    let web = &mut step.state.web;
    let is_other = |name: &Name| name.key() != DEFAULT_WEBHOOK;
    match setting.clone() {
        WebSetting::DnsNames(names) => web.dns_names = names,
        WebSetting::SiteCertificate(site) => web.site_certificate = site,
        WebSetting::Webhook(webhook) => {
            web.webhooks.retain(|name, _| is_other(name));
            web.webhook = webhook;
        }
        WebSetting::Email(email) => web.email = email,
        WebSetting::NamedWebhook { name, spec } => {
            let others = web
                .webhooks
                .keys()
                .filter(|it| is_other(it) && **it != name);
            if !is_other(&name) {
                web.webhook = None;
            } else if spec.is_none() && !web.webhooks.contains_key(&name) {
                return Err(Refused::not_found("webhook", name));
            } else if others.count() >= WEBHOOKS_MAX {
                let message =
                    format!("a cluster can have {WEBHOOKS_MAX} webhooks besides `default`");
                return Err(Refused::exhausted(message, "delete a webhook first"));
            }
            match spec {
                Some(spec) => web.webhooks.insert(name, spec),
                None => web.webhooks.remove(&name),
            };
        }
    }
    Ok(Outcome::default())
}
