//! The answer file with which Windows Setup configures a generalized image at its first boot.
//!
//! Components, passes and the order of elements follow Microsoft's "Unattended Windows Setup
//! Reference". No element may be empty, so a setting without a value is left out.

use api::cloud_init::CloudInitInterface;
use api::users::Secret;
use api::vms::{Nic, Os};
use api::windows::{DomainJoin, WindowsStatus};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hostd_state::VmRecord;
use hostd_state::records::vms::seeds::Answers;

/// Setup searches the root of removable media. Microsoft's manuals differ by version in whether
/// it accepts both names or only the first.
const NAMES: [&str; 2] = ["autounattend.xml", "unattend.xml"];
/// Marks an element as an item of a list.
const ADD: &str = r#" wcm:action="add""#;

/// The files of the CD, if the VM has one. There are none once the answer file is deleted.
pub(super) fn files(vm: &VmRecord) -> Option<Vec<(&'static str, String)>> {
    let Some(answers) = vm.windows()?.offered() else {
        return Some(Vec::new());
    };
    let xml = document(vm, &vm.windows_status()?, answers);
    Some(NAMES.map(|name| (name, xml.clone())).into())
}

/// Well-formed elements. Values get into them only through [`leaf`], which escapes them.
#[derive(Default)]
struct Xml(String);

/// An element with text. The state has refused the characters that XML cannot hold.
fn leaf(name: &'static str, attributes: &str, value: &str) -> Xml {
    let mut escaped = String::new();
    for c in value.chars() {
        match c {
            '&' | '<' | '>' | '\0'..='\x1f' | '\x7f'.. => {
                escaped += &format!("&#{};", u32::from(c))
            }
            _ => escaped.push(c),
        }
    }
    Xml(format!("<{name}{attributes}>{escaped}</{name}>\r\n"))
}

fn text(name: &'static str, value: &str) -> Xml {
    leaf(name, "", value)
}

fn optional(name: &'static str, value: Option<&str>) -> Xml {
    value.map(|value| text(name, value)).unwrap_or_default()
}

/// An element with children, or nothing if there are none.
fn parent(name: &'static str, attributes: &str, children: Vec<Xml>) -> Xml {
    let children: String = children.into_iter().map(|child| child.0).collect();
    match children.is_empty() {
        true => Xml::default(),
        false => Xml(format!("<{name}{attributes}>\r\n{children}</{name}>\r\n")),
    }
}

fn group(name: &'static str, children: Vec<Xml>) -> Xml {
    parent(name, "", children)
}

/// A list whose keys give the order.
fn list(name: &'static str, item: &'static str, values: &[String]) -> Xml {
    let items = (1..).zip(values);
    let items = items.map(|(key, it)| leaf(item, &format!(r#"{ADD} wcm:keyValue="{key}""#), it));
    group(name, items.collect())
}

fn component(name: &'static str, children: Vec<Xml>) -> Xml {
    let attributes = format!(
        r#" name="Microsoft-Windows-{name}" processorArchitecture="amd64" publicKeyToken="31bf3856ad364e35" language="neutral" versionScope="nonSxS""#
    );
    parent("component", &attributes, children)
}

fn document(vm: &VmRecord, settings: &WindowsStatus, answers: &Answers) -> String {
    let time_zone = || optional("TimeZone", settings.time_zone_id.as_deref());
    let key = answers.product_key.as_ref().map(|key| key.0.as_str());
    let identity = vec![
        text("ComputerName", &settings.computer_name),
        optional("ProductKey", key),
        time_zone(),
    ];
    let interfaces = vm.nics.iter().zip(&settings.interfaces);
    let interfaces = interfaces.map(|(nic, it)| interface(nic, it)).collect();
    let specialize = vec![
        component("Shell-Setup", identity),
        component("TCPIP", vec![group("Interfaces", interfaces)]),
        dns(settings, vm.nics.first()),
        answers.join.as_ref().map(join).unwrap_or_default(),
    ];
    let locales = ["InputLocale", "SystemLocale", "UILanguage", "UserLocale"];
    let locales = locales.map(|name| text(name, &answers.locale));
    let accounts = accounts(vm.os, &answers.administrator_password);
    let oobe = vec![
        component("International-Core", locales.into()),
        component("Shell-Setup", vec![hidden_screens(), time_zone(), accounts]),
    ];
    let root = parent(
        "unattend",
        r#" xmlns="urn:schemas-microsoft-com:unattend" xmlns:wcm="http://schemas.microsoft.com/WMIConfig/2002/State""#,
        vec![
            parent("settings", r#" pass="specialize""#, specialize),
            parent("settings", r#" pass="oobeSystem""#, oobe),
        ],
    );
    format!("<?xml version=\"1.0\" encoding=\"utf-8\"?>\r\n{}", root.0)
}

/// An interface's name depends on the language and on earlier NICs; its MAC address does not.
fn identifier(nic: &Nic) -> Xml {
    text(
        "Identifier",
        &nic.mac.to_ascii_uppercase().replace(':', "-"),
    )
}

/// Setup needs the children in exactly this order.
fn interface(nic: &Nic, settings: &CloudInitInterface) -> Xml {
    let (mut children, mut addresses, mut routes) = (Vec::new(), Vec::new(), Vec::new());
    for (address, gateway) in settings.statics() {
        let (family, everywhere) = match address.contains(':') {
            true => ("Ipv6Settings", "::/0"),
            false => ("Ipv4Settings", "0.0.0.0/0"),
        };
        children.push(group(family, vec![text("DhcpEnabled", "false")]));
        addresses.push(address.to_owned());
        if let Some(gateway) = gateway {
            let route = vec![
                text("Identifier", &(routes.len() + 1).to_string()),
                text("NextHopAddress", gateway),
                text("Prefix", everywhere),
            ];
            routes.push(parent("Route", ADD, route));
        }
    }
    if addresses.is_empty() {
        return Xml::default();
    }
    children.extend([
        identifier(nic),
        list("UnicastIpAddresses", "IpAddress", &addresses),
        group("Routes", routes),
    ]);
    parent("Interface", ADD, children)
}

fn dns(settings: &WindowsStatus, first: Option<&Nic>) -> Xml {
    let first = first.filter(|_| !settings.dns_servers.is_empty());
    let interfaces = first.into_iter().map(|nic| {
        let servers = list("DNSServerSearchOrder", "IpAddress", &settings.dns_servers);
        parent("Interface", ADD, vec![identifier(nic), servers])
    });
    let children = vec![
        list("DNSSuffixSearchOrder", "DomainName", &settings.dns_search),
        group("Interfaces", interfaces.collect()),
    ];
    component("DNS-Client", children)
}

/// This password has no encoded form.
fn join(join: &DomainJoin) -> Xml {
    // `Domain` is for a user name that does not contain one.
    let domain = (!join.user.contains(['\\', '@'])).then_some(join.name.as_str());
    let credentials = vec![
        optional("Domain", domain),
        text("Password", &join.password.0),
        text("Username", &join.user),
    ];
    let identification = vec![
        group("Credentials", credentials),
        text("JoinDomain", &join.name),
        optional("MachineObjectOU", join.organizational_unit.as_deref()),
    ];
    component(
        "UnattendedJoin",
        vec![group("Identification", identification)],
    )
}

fn hidden_screens() -> Xml {
    let screens = [
        "HideEULAPage",
        "HideLocalAccountScreen",
        "HideOnlineAccountScreens",
        "HideWirelessSetupInOOBE",
    ];
    let mut settings = Vec::from(screens.map(|name| text(name, "true")));
    // Declines the express settings instead of asking.
    settings.push(text("ProtectYourPC", "3"));
    group("OOBE", settings)
}

fn accounts(os: Os, secret: &Secret) -> Xml {
    // Client editions ask for an account unless the file creates one.
    let local = (os != Os::WindowsServer).then(|| {
        let account = vec![
            password("Password", secret),
            text("Group", "Administrators"),
            text("Name", "Administrator"),
        ];
        parent("LocalAccount", ADD, account)
    });
    let children = vec![
        password("AdministratorPassword", secret),
        group("LocalAccounts", local.into_iter().collect()),
    ];
    group("UserAccounts", children)
}

/// Base64 of UTF-16LE, with the element's name appended to the password. This is no encryption.
fn password(name: &'static str, secret: &Secret) -> Xml {
    let units = secret.0.encode_utf16().chain(name.encode_utf16());
    let bytes: Vec<u8> = units.flat_map(u16::to_le_bytes).collect();
    group(
        name,
        vec![
            text("Value", &STANDARD.encode(bytes)),
            text("PlainText", "false"),
        ],
    )
}
