//! Reads the Windows answer file with xorriso and an XML parser.

use roxmltree::{Document, Node};

use super::*;

fn windows(os: &str, config: Value, answers: Value) -> Seed {
    let windows = json!({"time_zone_id": "W. Europe Standard Time", "answers": answers});
    let seed = json!({"config": config, "revision": 1, "windows": windows});
    let mut seeds = of(&vm(json!({"os": os, "cloud_init": seed})));
    assert_eq!(seeds.len(), 1);
    seeds.remove(0)
}

/// Every text of the document as `pass/component/elements=text`, in order.
fn values(seed: &Seed) -> Vec<String> {
    let document = Document::parse(&seed.files[0].1).unwrap();
    let step = |node: Node| {
        let name = node.attribute("pass").or(node.attribute("name"));
        let name = name.unwrap_or(node.tag_name().name());
        name.trim_start_matches("Microsoft-Windows-").to_owned()
    };
    let elements = document.descendants().filter(Node::is_element);
    let leaves = elements.filter(|node| node.first_element_child().is_none());
    let value = |node: Node| {
        let namespace = node.tag_name().namespace();
        assert_eq!(namespace, Some("urn:schemas-microsoft-com:unattend"));
        let mut path: Vec<_> = node
            .ancestors()
            .filter(Node::is_element)
            .map(step)
            .collect();
        path.pop();
        path.reverse();
        let text = node.text().filter(|text| !text.trim().is_empty());
        format!("{}={}", path.join("/"), text.expect("no element is empty"))
    };
    leaves.map(value).collect()
}

fn under(values: &[String], prefix: &str) -> Vec<String> {
    let below = values.iter().filter_map(|it| it.strip_prefix(prefix));
    below.map(String::from).collect()
}

#[test]
fn the_answer_file_is_on_a_cd_under_both_names_until_it_is_deleted() {
    let answers = json!({"administrator_password": "pw", "locale": "en-US"});
    let seed = windows("windows_server", json!({"hostname": "web"}), answers);
    // Even a guest OS that was changed afterwards keeps the drive.
    let deleted = windows("linux", json!({"hostname": "web"}), Value::Null);
    for (seed, names) in [
        (&seed, &["autounattend.xml", "unattend.xml"][..]),
        (&deleted, &[][..]),
    ] {
        assert_eq!(format!("{seed:?}"), "Seed(UNATTEND, Cdrom)");
        assert_eq!(bytes(seed).len() as u64, MEDIUM_BYTES);
        let folder = tempfile::tempdir().unwrap();
        if extract(seed, folder.path()).is_some() {
            assert_eq!(fs::read_dir(folder.path()).unwrap().count(), names.len());
            for name in names {
                let read = fs::read_to_string(folder.path().join(name)).unwrap();
                assert_eq!(read, seed.files[0].1);
            }
        }
    }
    let values = values(&seed);
    assert_eq!(
        under(&values, "specialize/"),
        [
            "Shell-Setup/ComputerName=web",
            "Shell-Setup/TimeZone=W. Europe Standard Time"
        ]
    );
    // The example in Microsoft's reference.
    assert_eq!(
        under(&values, "oobeSystem/Shell-Setup/UserAccounts/"),
        [
            "AdministratorPassword/Value=cAB3AEEAZABtAGkAbgBpAHMAdAByAGEAdABvAHIAUABhAHMAcwB3AG8AcgBkAA==",
            "AdministratorPassword/PlainText=false"
        ]
    );
}

#[test]
fn network_settings_have_the_order_that_setup_needs() {
    let config = json!({
        "hostname": "web", "dns_servers": ["192.0.2.53", "192.0.2.54"], "dns_search": ["example.org"],
        "interfaces": [{"address": "192.0.2.10/24", "gateway": "192.0.2.1"}, {}, {"address": "2001:db8::10/64"}],
    });
    let answers = json!({"administrator_password": "pw", "locale": "de-DE"});
    let seed = windows("windows11", config, answers);
    let values = values(&seed);
    assert_eq!(
        under(&values, "specialize/TCPIP/Interfaces/Interface/"),
        [
            "Ipv4Settings/DhcpEnabled=false",
            "Identifier=52-54-00-12-34-10",
            "UnicastIpAddresses/IpAddress=192.0.2.10/24",
            "Routes/Route/Identifier=1",
            "Routes/Route/NextHopAddress=192.0.2.1",
            "Routes/Route/Prefix=0.0.0.0/0",
            "Ipv6Settings/DhcpEnabled=false",
            "Identifier=52-54-00-12-34-12",
            "UnicastIpAddresses/IpAddress=2001:db8::10/64",
        ]
    );
    assert_eq!(
        under(&values, "specialize/DNS-Client/"),
        [
            "DNSSuffixSearchOrder/DomainName=example.org",
            "Interfaces/Interface/Identifier=52-54-00-12-34-10",
            "Interfaces/Interface/DNSServerSearchOrder/IpAddress=192.0.2.53",
            "Interfaces/Interface/DNSServerSearchOrder/IpAddress=192.0.2.54",
        ]
    );
    assert!(
        seed.files[0]
            .1
            .contains(r#"wcm:action="add" wcm:keyValue="2">192.0.2.54<"#)
    );
    let account = under(
        &values,
        "oobeSystem/Shell-Setup/UserAccounts/LocalAccounts/LocalAccount/",
    );
    assert_eq!(account[0], "Password/Value=cAB3AFAAYQBzAHMAdwBvAHIAZAA=");
}

#[test]
fn an_interface_can_have_both_address_families() {
    let interface = json!({
        "address": "192.0.2.10/24", "gateway": "192.0.2.1",
        "ipv6_address": "2001:db8::10/64", "ipv6_gateway": "fe80::1",
    });
    let answers = json!({"administrator_password": "pw", "locale": "de-DE"});
    let seed = windows(
        "windows11",
        json!({"hostname": "web", "interfaces": [interface]}),
        answers,
    );
    assert_eq!(
        under(&values(&seed), "specialize/TCPIP/Interfaces/Interface/"),
        [
            "Ipv4Settings/DhcpEnabled=false",
            "Ipv6Settings/DhcpEnabled=false",
            "Identifier=52-54-00-12-34-10",
            "UnicastIpAddresses/IpAddress=192.0.2.10/24",
            "UnicastIpAddresses/IpAddress=2001:db8::10/64",
            "Routes/Route/Identifier=1",
            "Routes/Route/NextHopAddress=192.0.2.1",
            "Routes/Route/Prefix=0.0.0.0/0",
            "Routes/Route/Identifier=2",
            "Routes/Route/NextHopAddress=fe80::1",
            "Routes/Route/Prefix=::/0",
        ]
    );
}

#[test]
fn hostile_values_stay_text() {
    for hostile in [
        "</Password><RunSynchronous>calc</RunSynchronous><Password>",
        "]]><!-- &amp; &#0; &x; <?pi?> \"' %PATH%",
        " grüß 🔑\u{2028}\u{feff} ",
    ] {
        let join = json!({"name": "example.org", "user": hostile, "password": hostile, "organizational_unit": hostile});
        let answers = json!({"administrator_password": hostile, "locale": "en-US", "join": join});
        let seed = windows("windows_server", json!({"hostname": "web"}), answers);
        assert!(seed.files[0].1.is_ascii());
        assert_eq!(
            under(&values(&seed), "specialize/UnattendedJoin/Identification/"),
            [
                "Credentials/Domain=example.org".to_owned(),
                format!("Credentials/Password={hostile}"),
                format!("Credentials/Username={hostile}"),
                "JoinDomain=example.org".to_owned(),
                format!("MachineObjectOU={hostile}"),
            ]
        );
    }
}

#[test]
fn a_qualified_user_gets_no_second_domain() {
    for user in ["CORP\\join", "join@example.org"] {
        let join = json!({"name": "example.org", "user": user, "password": "pw"});
        let answers = json!({"administrator_password": "pw", "locale": "en-US", "join": join});
        let values = values(&windows("windows10", json!({"hostname": "web"}), answers));
        assert_eq!(
            under(
                &values,
                "specialize/UnattendedJoin/Identification/Credentials/"
            ),
            ["Password=pw".to_owned(), format!("Username={user}")]
        );
    }
}
