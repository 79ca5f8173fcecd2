//! Software-defined networking: security groups, overlay addresses, routers and OVN's topology.
//!
//! These tables are the source of truth. Each host derives its firewall from them, and the central
//! host derives OVN's databases.

mod chassis;
mod groups;
pub(crate) mod ports;
mod routers;

use std::net::Ipv4Addr;

use api::ids::{HostId, RouterId, SecurityGroupId, VmId};
use api::routers::{FloatingIpCreate, RouterSpec};
use api::security_groups::{NicSecuritySpec, SecurityGroupSpec};
use serde::{Deserialize, Serialize};

pub use self::chassis::TUNNEL_OVERHEAD;
pub(crate) use self::chassis::check_mtu;
pub use self::groups::{RULES_MAX, parse_ports};
pub(crate) use self::routers::{assign_floating, check_network_unused, check_subnet_free};
use crate::records::{Outcome, Refused};
use crate::transitions::Step;

/// A change to the SDN tables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The variants' descriptions cover their fields.
pub enum SdnChange {
    /// Creates a security group.
    GroupCreate {
        id: SecurityGroupId,
        spec: SecurityGroupSpec,
    },
    /// Replaces a security group's name and rules.
    GroupUpdate {
        id: SecurityGroupId,
        spec: SecurityGroupSpec,
    },
    /// Deletes an unused security group.
    GroupDelete { id: SecurityGroupId },
    /// Replaces a NIC's security settings.
    NicSecurity {
        vm: VmId,
        mac: String,
        spec: NicSecuritySpec,
    },
    /// Creates a router.
    RouterCreate { id: RouterId, spec: RouterSpec },
    /// Replaces a router's settings.
    RouterUpdate { id: RouterId, spec: RouterSpec },
    /// Deletes a router that has no floating IPs.
    RouterDelete { id: RouterId },
    /// Creates a floating IP.
    FloatingIpCreate { spec: FloatingIpCreate },
    /// Assigns a floating IP to a NIC, or to none.
    FloatingIpAssign {
        #[cfg_attr(test, schema(value_type = String))]
        address: Ipv4Addr,
        mac: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// Deletes a floating IP.
    FloatingIpDelete {
        #[cfg_attr(test, schema(value_type = String))]
        address: Ipv4Addr,
    },
    /// A host runs OVN and presents this PEM certificate.
    ChassisReady { host: HostId, certificate: String },
    /// A host has built OVN's databases and accepts connections.
    CentralReady { host: HostId },
}

pub(crate) fn apply(step: &mut Step<'_>, change: &SdnChange) -> Result<Outcome, Refused> {
    match change {
        SdnChange::GroupCreate { id, spec } => groups::create(step, *id, spec),
        SdnChange::GroupUpdate { id, spec } => groups::update(step, *id, spec),
        SdnChange::GroupDelete { id } => groups::delete(step, *id),
        SdnChange::NicSecurity { vm, mac, spec } => ports::set_security(step, *vm, mac, spec),
        SdnChange::RouterCreate { id, spec } => routers::create(step, *id, spec),
        SdnChange::RouterUpdate { id, spec } => routers::update(step, *id, spec),
        SdnChange::RouterDelete { id } => routers::delete(step, *id),
        SdnChange::FloatingIpCreate { spec } => routers::create_floating(step.state, spec),
        SdnChange::FloatingIpAssign {
            address,
            mac,
            revision,
        } => {
            if let Some(old) = step.state.floating_ips().get(address) {
                Refused::if_changed("floating IP", address, *revision, old.revision)?;
            }
            routers::assign_floating(step.state, *address, mac.as_deref())
        }
        SdnChange::FloatingIpDelete { address } => routers::delete_floating(step.state, *address),
        SdnChange::ChassisReady { host, certificate } => {
            chassis::register(step, *host, certificate)
        }
        SdnChange::CentralReady { host } => chassis::promote(step.state, *host),
    }
}
