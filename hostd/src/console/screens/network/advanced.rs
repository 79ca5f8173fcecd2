//! The network form's fields for VLAN, IPv6, the management uplink, storage and migration.

use api::host_network::{BondMode, HostInterface, Ipv6Settings, Uplink};
use api::system::NetworkSettings;

const INTERFACE_HELP: &str =
    "UPLINK[.VLAN] ADDRESS/PREFIX... [replicated], such as: lan.30 10.30.0.7/24";
const STORAGE: &str = "storage";
/// Marks the interface of either field for a replicated pool's traffic.
const REPLICATED: &str = "replicated";

/// Labels and help texts.
pub(super) const FIELDS: [(&str, &str); 7] = [
    ("VLAN", "2 to 4094; empty for untagged"),
    ("IPv6", "ADDRESS/PREFIX [GATEWAY]"),
    (
        "Uplink NICs",
        "NICs separated by spaces; the NIC field then names the uplink",
    ),
    ("Bond mode", "active-backup or lacp"),
    ("Uplink MTU", "1280 to 9216; empty for 1500"),
    ("Storage", INTERFACE_HELP),
    ("Migration", INTERFACE_HELP),
];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Advanced {
    pub(super) values: [String; FIELDS.len()],
    /// The loaded settings. The form preserves whatever it has no field for.
    loaded: NetworkSettings,
}

/// The index of the interface for the migration field or, if `migration` is false, for storage.
fn position(interfaces: &[HostInterface], migration: bool) -> Option<usize> {
    let first = |test: fn(&HostInterface) -> bool| interfaces.iter().position(test);
    match migration {
        true => first(|it| it.migration),
        false => first(|it| !it.migration && it.storage)
            .or_else(|| first(|it| !it.migration && it.name == STORAGE)),
    }
}

impl Advanced {
    pub(super) fn from_settings(settings: &NetworkSettings) -> Self {
        let uplink = settings
            .uplinks
            .iter()
            .find(|it| Some(&it.name) == settings.nic.as_ref());
        let interface = |migration| {
            let interface = &settings.interfaces[position(&settings.interfaces, migration)?];
            let vlan = interface
                .vlan
                .map(|id| format!(".{id}"))
                .unwrap_or_default();
            let mut words = interface.addresses.clone();
            words.extend(interface.storage.then(|| REPLICATED.to_owned()));
            Some(format!("{}{vlan} {}", interface.uplink, words.join(" ")))
        };
        let values = [
            settings.vlan.map(|id| id.to_string()),
            settings
                .ipv6
                .as_ref()
                .map(|it| format!("{} {}", it.address, it.gateway.as_deref().unwrap_or(""))),
            uplink.map(|it| it.nics.join(" ")),
            uplink.and_then(|it| it.bond).map(|mode| match mode {
                BondMode::ActiveBackup => "active-backup".to_owned(),
                BondMode::Lacp => "lacp".to_owned(),
            }),
            uplink.and_then(|it| it.mtu).map(|mtu| mtu.to_string()),
            interface(false),
            interface(true),
        ];
        Self {
            values: values.map(Option::unwrap_or_default),
            loaded: settings.clone(),
        }
    }

    pub(super) fn settings(&self, nic: Option<String>) -> Result<NetworkSettings, String> {
        let [vlan, ipv6, nics, bond, mtu, storage, migration] =
            self.values.each_ref().map(|it| it.trim());
        let mut settings = self.loaded.clone();
        settings.vlan = number("VLAN", vlan)?;
        settings.mtu = settings.vlan.and(settings.mtu);
        let (address, gateway) = ipv6.split_once(' ').unwrap_or((ipv6, ""));
        settings.ipv6 = (!address.is_empty()).then(|| Ipv6Settings {
            address: address.to_owned(),
            gateway: (!gateway.is_empty()).then(|| gateway.trim().to_owned()),
        });
        settings
            .uplinks
            .retain(|it| Some(&it.name) != self.loaded.nic.as_ref());
        if [nics, bond, mtu] != [""; 3] {
            settings.uplinks.push(Uplink {
                name: nic
                    .clone()
                    .ok_or("enter a name for the uplink in the NIC field")?,
                nics: api::spelling::list(nics).map(str::to_owned).collect(),
                bond: match bond {
                    "" => None,
                    "active-backup" => Some(BondMode::ActiveBackup),
                    "lacp" => Some(BondMode::Lacp),
                    _ => {
                        return Err(format!(
                            "the bond mode `{bond}` is neither active-backup nor lacp"
                        ));
                    }
                },
                mtu: number("MTU", mtu)?,
            });
        }
        for (name, text, migration) in [(STORAGE, storage, false), ("migration", migration, true)] {
            let old = position(&settings.interfaces, migration)
                .map(|index| settings.interfaces.remove(index));
            let mut words = text.split_whitespace();
            let Some(place) = words.next() else { continue };
            let (uplink, vlan) = place.split_once('.').unwrap_or((place, ""));
            let (name, mtu) = old.map_or((name.to_owned(), None), |it| (it.name, it.mtu));
            let (marks, addresses): (Vec<String>, Vec<String>) = words
                .map(str::to_owned)
                .partition(|it| it.eq_ignore_ascii_case(REPLICATED));
            settings.interfaces.push(HostInterface {
                name,
                uplink: uplink.to_owned(),
                vlan: number("VLAN", vlan)?,
                mtu,
                addresses,
                migration,
                storage: !marks.is_empty(),
            });
        }
        Ok(NetworkSettings { nic, ..settings })
    }
}

fn number(label: &str, text: &str) -> Result<Option<u16>, String> {
    let parsed = (!text.is_empty()).then(|| text.parse()).transpose();
    parsed.map_err(|_| format!("`{text}` is not a valid {label}"))
}
