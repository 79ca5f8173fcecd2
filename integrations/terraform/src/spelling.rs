//! Recognizes two spellings of the same value.
//!
//! The host's dry run cannot do that for a plan: a token may only view, and Terraform requires the
//! same answer when it repeats the plan during the apply.

use api::spelling;
use serde_json::Value;

use crate::value::text;

/// Whether a host stores the same for both values of the attribute.
pub fn is_same(name: &str, a: &Value, b: &Value) -> bool {
    a == b || canonical(name, a) == canonical(name, b)
}

fn canonical(name: &str, value: &Value) -> Value {
    match value {
        Value::String(typed) => canonical_text(name, typed).map_or(value.clone(), Value::String),
        Value::Array(list) => {
            let parts = list.iter().flat_map(|item| split(name, item));
            let mut list: Vec<Value> = parts.map(|part| canonical(name, &part)).collect();
            while name == "interfaces" && list.last().is_some_and(is_blank) {
                list.pop();
            }
            Value::Array(list)
        }
        Value::Object(fields) => {
            let fields = fields.iter();
            let fields = fields.map(|(name, field)| (name.clone(), canonical(name, field)));
            Value::Object(fields.collect())
        }
        _ => value.clone(),
    }
}

fn canonical_text(name: &str, typed: &str) -> Option<String> {
    match name {
        "mac" => spelling::mac(typed),
        "dns_search" => typed.strip_suffix('.').map(str::to_owned),
        "dns_servers" | "gateway" | "ipv6_gateway" => spelling::ip(typed).map(|ip| ip.to_string()),
        "address" | "cidr" | "ipv6_address" | "subnet" => spelling::prefix(typed).or_else(|| {
            let ip = spelling::ip(typed).filter(|_| name == "cidr")?;
            Some(format!("{ip}/{}", if ip.is_ipv4() { 32 } else { 128 }))
        }),
        _ => None,
    }
}

/// The items that one item of a list stands for.
fn split(name: &str, item: &Value) -> Vec<Value> {
    let parts: Option<Vec<Value>> = match (name, item.as_str()) {
        ("ssh_keys", Some(typed)) => {
            let keys = api::ssh_keys::read(typed).ok();
            keys.map(|keys| keys.into_iter().map(Value::String).collect())
        }
        ("dns_search" | "dns_servers", Some(typed)) => {
            Some(spelling::list(typed).map(Value::from).collect())
        }
        ("rules", None) => spelling::ports(text(&item["ports"])).map(|all| {
            let rule = |ports: String| {
                let mut rule = item.clone();
                rule["ports"] = Value::String(ports);
                rule
            };
            all.into_iter().map(rule).collect()
        }),
        _ => None,
    };
    parts.unwrap_or_else(|| vec![item.clone()])
}

fn is_blank(object: &Value) -> bool {
    (object.as_object()).is_some_and(|fields| fields.values().all(Value::is_null))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::value::unknown;

    #[test]
    fn only_what_a_host_stores_alike_is_the_same() {
        let key =
            "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcH";
        let rule = |ports: &str| json!({"ports": ports, "cidr": "10.0.0.1/32"});
        for (name, typed, stored, other) in [
            (
                "mac",
                json!("02-00-00-00-00-AB"),
                json!("02:00:00:00:00:ab"),
                json!("02:00:00:00:00:ac"),
            ),
            (
                "ssh_keys",
                json!([format!("{key} a\n{key} b\n")]),
                json!([format!("{key} a"), format!("{key} b")]),
                json!([format!("{key} a")]),
            ),
            (
                "rules",
                json!([{"ports": "80, 443", "cidr": "10.0.0.1"}]),
                json!([rule("80"), rule("443")]),
                json!([rule("80")]),
            ),
            (
                "interfaces",
                json!([{"address": "2001:DB8::1/64"}, {"address": null}]),
                json!([{"address": "2001:db8::1/64"}]),
                json!([{"address": null}, {"address": "2001:db8::1/64"}]),
            ),
        ] {
            assert!(is_same(name, &typed, &stored), "{name}");
            assert!(!is_same(name, &typed, &other), "{name}");
            assert!(!is_same(name, &json!([unknown()]), &stored), "{name}");
        }
    }
}
