//! The form for the host's network settings.

mod advanced;
pub(super) mod diagnosis;

use std::net::{IpAddr, Ipv4Addr};

use api::spelling;
use api::system::{AddressMode, NetworkSettings};
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::style::Stylize as _;
use ratatui::text::Line;

use self::advanced::Advanced;
use super::{labelled, page};
use crate::console::keys::Key;
use crate::console::state::State;

const FIELDS: [&str; 5] = ["NIC", "Mode", "Address/prefix", "Gateway", "DNS servers"];
const FIELD_COUNT: usize = FIELDS.len() + advanced::FIELDS.len();

/// The form, as it is being typed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkForm {
    field: usize,
    is_static: bool,
    nic: String,
    address: String,
    gateway: String,
    dns: String,
    advanced: Advanced,
}

impl NetworkForm {
    /// Filled with what is.
    pub fn from_settings(settings: &NetworkSettings) -> Self {
        let (is_static, address, gateway) = match &settings.address {
            AddressMode::Dhcp => (false, String::new(), String::new()),
            AddressMode::Static { address, gateway } => {
                (true, address.clone(), gateway.clone().unwrap_or_default())
            }
        };
        let nic = settings.nic.clone().unwrap_or_default();
        Self {
            field: 0,
            is_static,
            nic,
            address,
            gateway,
            dns: settings.dns.join(" "),
            advanced: Advanced::from_settings(settings),
        }
    }

    /// What was typed, checked; else a sentence that says which field is wrong.
    pub fn settings(&self) -> Result<NetworkSettings, String> {
        let address = if self.is_static {
            let address = spelling::prefix(&self.address).unwrap_or_else(|| self.address.clone());
            check_prefix(&address)?;
            let gateway = spelling::trim(&self.gateway);
            if !gateway.is_empty() && gateway.parse::<Ipv4Addr>().is_err() {
                return Err(format!("the gateway `{gateway}` is not an IPv4 address"));
            }
            let gateway = (!gateway.is_empty()).then(|| gateway.to_owned());
            AddressMode::Static { address, gateway }
        } else {
            AddressMode::Dhcp
        };
        let dns: Vec<String> = spelling::list(&self.dns).map(str::to_owned).collect();
        if let Some(bad) = dns.iter().find(|server| server.parse::<IpAddr>().is_err()) {
            return Err(format!("the DNS server `{bad}` is not a valid address"));
        }
        let nic = (!self.nic.is_empty()).then(|| self.nic.clone());
        Ok(NetworkSettings {
            address,
            dns,
            ..self.advanced.settings(nic)?
        })
    }

    /// Enters the management NIC, which becomes the only NIC of a named uplink.
    pub fn choose(&mut self, nic: &str) {
        let [_, _, uplink_nics, ..] = &mut self.advanced.values;
        match uplink_nics.is_empty() {
            true => nic.clone_into(&mut self.nic),
            false => nic.clone_into(uplink_nics),
        }
    }

    /// One key.
    pub fn on(&mut self, key: Key) {
        match key {
            Key::Next | Key::Down => self.field = (self.field + 1) % FIELD_COUNT,
            Key::Up => self.field = (self.field + FIELD_COUNT - 1) % FIELD_COUNT,
            Key::Char(' ') if self.field == 1 => self.is_static = !self.is_static,
            Key::Char(c) => {
                self.is_static |= matches!(self.field, 2 | 3);
                if let Some(text) = self.text().filter(|text| text.len() < 100) {
                    text.push(c);
                }
            }
            Key::Erase => {
                if let Some(text) = self.text() {
                    text.pop();
                }
            }
            _ => {}
        }
    }

    fn text(&mut self) -> Option<&mut String> {
        match self.field {
            0 => Some(&mut self.nic),
            2 => Some(&mut self.address),
            3 => Some(&mut self.gateway),
            4 => Some(&mut self.dns),
            field => self
                .advanced
                .values
                .get_mut(field.checked_sub(FIELDS.len())?),
        }
    }

    fn values(&self) -> [String; 5] {
        let mode = if self.is_static { "static" } else { "DHCP" };
        let nic = if self.nic.is_empty() && self.field != 0 {
            "first connected NIC"
        } else {
            &self.nic
        };
        let (address, gateway) = match self.is_static {
            true => (self.address.as_str(), self.gateway.as_str()),
            false => ("from DHCP", "from DHCP"),
        };
        [nic, mode, address, gateway, &self.dns].map(str::to_owned)
    }
}

fn check_prefix(text: &str) -> Result<(), String> {
    let parsed = text
        .split_once('/')
        .map(|(ip, prefix)| (ip.parse::<Ipv4Addr>(), prefix.parse::<u8>()));
    match parsed {
        Some((Ok(_), Ok(1..=32))) => Ok(()),
        _ => Err(format!(
            "`{text}` is not an IPv4 address with a prefix length, such as 192.0.2.7/24"
        )),
    }
}

pub(super) fn draw(state: &State, frame: &mut Frame<'_>, area: Rect) {
    let form = &state.network_form;
    let mut lines: Vec<Line<'_>> = Vec::new();
    let names = FIELDS
        .into_iter()
        .chain(advanced::FIELDS.map(|(name, _)| name));
    let values = form
        .values()
        .into_iter()
        .chain(form.advanced.values.clone());
    for (index, (name, value)) in names.zip(values).enumerate() {
        let label = format!("{name:<17}").cyan();
        lines.extend(match index == form.field {
            true => labelled(label.reversed(), &format!("{value}_"), area),
            false => labelled(label, &value, area),
        });
    }
    let help = form
        .field
        .checked_sub(FIELDS.len())
        .map_or("", |index| advanced::FIELDS[index].1);
    lines.push(Line::from(help));
    let now = state.network.address.as_deref().unwrap_or("no address");
    lines.push(Line::from(format!("Current: {now}")));
    page(" Management network ", lines, state, frame, area);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn typed(keys: &str) -> NetworkForm {
        let mut form = NetworkForm::default();
        for c in keys.chars() {
            form.on(if c == '\t' { Key::Next } else { Key::Char(c) });
        }
        form
    }

    #[test]
    fn bonds_vlans_and_interfaces_survive_a_round_trip_through_the_form() {
        let keys = "lan\t\t\t\t\t10\t2001:db8::7/64 fe80::1\teth0 eth1\tlacp\t9000\tlan.30 10.30.0.7/24\teth2 fd00::7/64";
        let mut settings = typed(keys).settings().unwrap();
        assert_eq!(settings.vlan, Some(10));
        assert_eq!(settings.uplinks[0].nics, ["eth0", "eth1"]);
        assert_eq!(settings.interfaces[0].vlan, Some(30));
        assert!(settings.interfaces[1].migration);
        // The form has no fields for these.
        settings.mtu = Some(1500);
        settings.interfaces[0].mtu = Some(4000);
        settings.uplinks.insert(0, Default::default());
        assert_eq!(
            NetworkForm::from_settings(&settings).settings(),
            Ok(settings)
        );
        assert!(
            typed("lan\t\t\t\t\tten")
                .settings()
                .unwrap_err()
                .contains("VLAN")
        );
    }

    #[test]
    fn a_word_marks_either_interface_for_a_replicated_pool() {
        for (fields, marked) in [
            ("eth1 10.30.0.7/24\teth2 fd00::7/64", [false, false]),
            (
                "eth1 10.30.0.7/24 replicated\teth2 fd00::7/64",
                [true, false],
            ),
            (
                "eth1 10.30.0.7/24\teth2 fd00::7/64 replicated",
                [false, true],
            ),
        ] {
            let keys = format!("eth0{}{fields}", "\t".repeat(10));
            let settings = typed(&keys).settings().unwrap();
            assert_eq!(
                [0, 1].map(|index| settings.interfaces[index].storage),
                marked
            );
            assert!(settings.interfaces.iter().all(|it| it.addresses.len() == 1));
            assert_eq!(
                NetworkForm::from_settings(&settings).settings(),
                Ok(settings)
            );
        }
    }

    #[test]
    fn a_static_address_is_checked_before_it_is_sent() {
        let good = typed("eth0\t \t192.0.2.7/24\t192.0.2.1\t192.0.2.53")
            .settings()
            .expect("good");
        assert_eq!(good.nic.as_deref(), Some("eth0"));
        let gateway = Some("192.0.2.1".to_owned());
        assert_eq!(
            good.address,
            AddressMode::Static {
                address: "192.0.2.7/24".into(),
                gateway
            }
        );
        let masked = typed("eth0\t \t192.0.2.7 255.255.255.0\t192.0.2.1 \t192.0.2.53,");
        assert_eq!(masked.settings(), Ok(good));
        assert!(typed("\t \t192.0.2.7").settings().is_err());
        assert!(typed("\t \t192.0.2.7/33").settings().is_err());
        assert!(typed("\t\t\t\tnot-an-ip").settings().is_err());
        assert_eq!(
            typed("").settings().expect("DHCP"),
            NetworkSettings::default()
        );
    }
}
