//! First-boot configuration of a Windows guest through an answer file (`unattend.xml`).

use serde::{Deserialize, Serialize};

use crate::cloud_init::CloudInitInterface;
use crate::schema::ToSchema;
use crate::users::Secret;

/// Settings for a Windows that was generalized with Sysprep. The guest reads them from a CD.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WindowsCustomization {
    /// At most 15 letters, digits, `-` and `_`, and not only digits. Default: the VM's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub computer_name: Option<String>,
    /// Password of the local Administrator account, at most 127 characters. It is never returned.
    pub administrator_password: Secret,
    /// IP settings of the NICs, in guest order. NICs without an entry use DHCP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub interfaces: Vec<CloudInitInterface>,
    /// IP addresses of the first NIC's DNS servers, at most 8.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns_servers: Vec<String>,
    /// DNS search domains, at most 8.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns_search: Vec<String>,
    /// Windows' name of the time zone, such as `W. Europe Standard Time`. It does not set the VM's
    /// clock. Default: the zone that corresponds to the deployment's `settings.time_zone`, or else
    /// `UTC` if the clock runs in UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone_id: Option<String>,
    /// Language, formats and keyboard layout, such as `de-DE`. Default: `en-US`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locale: Option<String>,
    /// Product key. It is never returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub product_key: Option<Secret>,
    /// Active Directory domain to join.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<DomainJoin>,
}

impl WindowsCustomization {
    /// DHCP and no domain.
    pub fn new(administrator_password: Secret) -> Self {
        Self {
            computer_name: None,
            administrator_password,
            interfaces: Vec::new(),
            dns_servers: Vec::new(),
            dns_search: Vec::new(),
            time_zone_id: None,
            locale: None,
            product_key: None,
            domain: None,
        }
    }
}

/// An Active Directory domain, and an account that can add computers to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DomainJoin {
    /// DNS name of the domain.
    pub name: String,
    /// The account: `user`, `DOMAIN\user` or `user@domain`.
    pub user: String,
    /// The account's password. It is never returned.
    pub password: Secret,
    /// Distinguished name of the computer's organizational unit. Default: the domain's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub organizational_unit: Option<String>,
}

/// The Windows settings that a VM was deployed with, without passwords and product key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WindowsStatus {
    /// Computer name.
    pub computer_name: String,
    /// IP settings of the NICs, in guest order. NICs without an entry use DHCP.
    pub interfaces: Vec<CloudInitInterface>,
    /// IP addresses of DNS servers.
    pub dns_servers: Vec<String>,
    /// DNS search domains.
    pub dns_search: Vec<String>,
    /// Windows' name of the time zone. Absent if the image's zone is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone_id: Option<String>,
    /// DNS name of the domain to join.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// Whether the VM still has its answer file, which holds the passwords.
    pub has_answer_file: bool,
}
