//! Rewrites the values in a request to their canonical spelling.
//!
//! A field's name says what it holds, in whichever request it appears. A value that cannot be read
//! is left for the field's own check to refuse.

use std::borrow::Cow;
use std::net::IpAddr;

use api::security_groups::SecurityRule;
use api::system::NetworkSettings;
use api::{ApiError, spelling, ssh_keys};
use hostd_cluster::tls::files::{repair_authorities, repair_key};
use hostd_state::transitions::sdn::RULES_MAX;
use serde_json::Value;

/// The fields whose keys are chosen by users, and so say nothing about their values.
const MAPS: [&str; 8] = [
    "networks",
    "pci_slots",
    "pools",
    "projects",
    "properties",
    "required_claims",
    "slot_numbers",
    "test_networks",
];

/// The request with canonical values. Malformed JSON is returned unchanged.
pub(crate) fn request(json: &[u8]) -> Result<Cow<'_, [u8]>, ApiError> {
    let Ok(original) = serde_json::from_slice::<Value>(json) else {
        return Ok(json.into());
    };
    let mut request = original.clone();
    rewrite("", &mut request)?;
    Ok(match request == original {
        true => json.into(),
        false => request.to_string().into_bytes().into(),
    })
}

/// The same for settings from a seed or the console.
pub(crate) fn network_settings(settings: NetworkSettings) -> NetworkSettings {
    let rewritten = || {
        let json = serde_json::to_vec(&settings).ok()?;
        serde_json::from_slice(&request(&json).ok()?).ok()
    };
    rewritten().unwrap_or(settings)
}

/// One rule for each port or range of a list. The result's size is bounded: what no group could
/// hold is not copied.
pub(crate) fn rules(rules: &[SecurityRule]) -> Vec<SecurityRule> {
    let mut all = Vec::new();
    for rule in rules {
        match rule.ports.as_deref().and_then(spelling::ports) {
            Some(ports)
                if all.len() <= RULES_MAX && rule.cidr.as_ref().is_none_or(|it| it.len() < 64) =>
            {
                let rule = SecurityRule {
                    ports: None,
                    ..rule.clone()
                };
                let with = |ports| SecurityRule {
                    ports: Some(ports),
                    ..rule.clone()
                };
                all.extend(ports.into_iter().take(RULES_MAX + 1).map(with));
            }
            _ => all.push(rule.clone()),
        }
    }
    all
}

fn rewrite(field: &str, value: &mut Value) -> Result<(), ApiError> {
    match value {
        Value::String(text) => {
            if let Some(canonical) = canonical(field, text) {
                *text = canonical;
            }
        }
        Value::Array(items) => {
            for item in std::mem::take(items) {
                items.extend(split(field, item)?);
            }
            for item in items {
                rewrite(field, item)?;
            }
        }
        Value::Object(fields) if !MAPS.contains(&field) => {
            for (field, value) in fields {
                rewrite(field, value)?;
            }
        }
        _ => {}
    }
    Ok(())
}

/// A valid address keeps its spelling, because some settings are returned as they were sent.
fn canonical(field: &str, text: &str) -> Option<String> {
    let is_ip = |text: &str| text.parse::<IpAddr>().is_ok();
    let is_prefix = |(ip, length): (&str, &str)| is_ip(ip) && length.parse::<u8>().is_ok();
    match field {
        "mac" => spelling::mac(text),
        "uuid" => spelling::uuid(text).map(|uuid| uuid.to_string()),
        "ca_certificate" | "client_certificate" => repair_authorities(text),
        "client_key" => repair_key(text),
        "dns_search" => text.strip_suffix('.').map(str::to_owned),
        "fingerprint" | "setup_token" | "token" => {
            Some(text.split(['\r', '\n']).map(spelling::trim).collect())
        }
        _ if is_ip(text) || text.split_once('/').is_some_and(is_prefix) => None,
        "dns" | "dns_servers" | "gateway" | "ipv6_gateway" | "next_hop" => {
            spelling::ip(text).map(|ip| ip.to_string())
        }
        "address" | "addresses" | "cidr" | "ipv6_address" | "subnet" => {
            spelling::prefix(text).or_else(|| Some(spelling::trim(text).to_owned()))
        }
        _ => None,
    }
}

/// The items that one item of a list stands for.
fn split(field: &str, item: Value) -> Result<Vec<Value>, ApiError> {
    Ok(match (field, item.as_str()) {
        ("ssh_keys", Some(text)) => ssh_keys::read(text)?.into_iter().map(Value::from).collect(),
        // A stray space must not put a second name into a certificate.
        ("dns_names", Some(text)) if !text.contains([',', ';', '\n']) => {
            vec![spelling::trim(text).into()]
        }
        ("dns" | "dns_names" | "dns_search" | "dns_servers", Some(text)) => {
            spelling::list(text).map(Value::from).collect()
        }
        // A recipient's display name can contain a separator.
        ("to", Some(text)) if text.contains([',', ';']) && !text.contains(['<', '"']) => {
            spelling::list(text).map(Value::from).collect()
        }
        _ => vec![item],
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn line_breaks_do_not_matter_in_keys_and_tokens() {
        let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
        for separator in ["", " "] {
            let pasted = key.replace('\n', separator);
            assert_eq!(canonical("client_key", &pasted).unwrap(), key);
        }
        assert_eq!(canonical("token", " ab\r\n  cd\n").unwrap(), "abcd");
    }

    #[test]
    fn values_are_rewritten_wherever_they_appear_except_in_maps() {
        let typed = json!({
            "settings": {"nics": [{"mac": "00-15-5D-00-00-07"}, {"mac": "none"}]},
            "interfaces": [{"address": "10.0.0.5 255.255.255.0", "gateway": " 10.0.0.1"}],
            "ipv6": {"address": "2001:DB8::7/64", "gateway": "fe80::1%eth0"},
            "dns_servers": ["10.0.0.2, 10.0.0.3"], "dns_search": ["a.example. b.example"],
            "rules": [{"cidr": "10.0.0.0/255.0.0.0"}],
            "to": ["a@example.com; b@example.com", "\"Lee, Ann\" <c@example.com>"],
            "properties": {"mac": "00155D000007"}, "password": " a ",
        });
        let expected = json!({
            "settings": {"nics": [{"mac": "00:15:5d:00:00:07"}, {"mac": "none"}]},
            "interfaces": [{"address": "10.0.0.5/24", "gateway": "10.0.0.1"}],
            "ipv6": {"address": "2001:DB8::7/64", "gateway": "fe80::1"},
            "dns_servers": ["10.0.0.2", "10.0.0.3"], "dns_search": ["a.example", "b.example"],
            "rules": [{"cidr": "10.0.0.0/8"}],
            "to": ["a@example.com", "b@example.com", "\"Lee, Ann\" <c@example.com>"],
            "properties": {"mac": "00155D000007"}, "password": " a ",
        });
        let (typed, expected) = (typed.to_string(), expected.to_string());
        assert_eq!(
            str::from_utf8(&request(typed.as_bytes()).unwrap()),
            Ok(&*expected)
        );
        assert!(matches!(request(expected.as_bytes()), Ok(Cow::Borrowed(_))));
    }
}
