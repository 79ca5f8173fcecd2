//! Matches a VM's NICs and CD-ROM drives between the configuration, the state and the API.
//!
//! A NIC is identified by its MAC address, never by its position.

use serde_json::{Value, json};

use super::attributes;
use crate::plan::complete;
use crate::value::{given, is_unknown, items, text};

pub fn same_mac(a: &Value, b: &Value) -> bool {
    let canonical = |mac: &Value| api::spelling::mac(text(mac));
    canonical(a).is_some() && canonical(a) == canonical(b)
}

/// The image in each CD-ROM drive. An empty drive is an empty text.
pub fn media(vm: &Value) -> Value {
    items(&vm["cdroms"])
        .iter()
        .map(|drive| text(&drive["image"]))
        .collect()
}

pub fn drives(media: &Value) -> Value {
    let drive = |image| match text(image) {
        "" => json!({}),
        image => json!({"image": image}),
    };
    items(media).iter().map(drive).collect()
}

/// Plans the NICs of an existing VM, so that each keeps what the cluster chose for it.
pub fn plan_nics(config: &Value, prior: &Value, planned: &mut Value) {
    let Some(nics) = config["nics"].as_array() else {
        return;
    };
    let mut existing = items(&prior["nics"]);
    // Until every NIC is known, a later plan could match them differently.
    let is_open = |nic: &Value| is_unknown(nic) || is_unknown(&nic["mac"]);
    let is_ambiguous = nics.len() + existing.len() > 2;
    if (nics.iter()).any(|nic| is_open(nic) || (is_ambiguous && is_unknown(&nic["network_id"]))) {
        existing = &[];
    }
    let mut all = Vec::new();
    for (index, (nic, before)) in nics.iter().zip(match_nics(nics, existing)).enumerate() {
        let mut completed = complete(&attributes::nic(), nic, before);
        // Terraform accepts another spelling only if the state has it at the same position.
        if given(&nic["mac"]).is_some() && completed["mac"] != prior["nics"][index]["mac"] {
            completed["mac"] = nic["mac"].clone();
        }
        all.push(completed);
    }
    planned["nics"] = Value::Array(all);
}

/// Finds the existing NIC that each configured NIC means: by MAC address, then by network, then
/// in order. So removing one NIC leaves the others where they are.
fn match_nics<'a>(wanted: &[Value], existing: &'a [Value]) -> Vec<&'a Value> {
    let rules: [fn(&Value, &Value) -> bool; 3] = [
        |nic, other| same_mac(&nic["mac"], &other["mac"]),
        |nic, other| nic["mac"].is_null() && nic["network_id"] == other["network_id"],
        |nic, _| nic["mac"].is_null(),
    ];
    let mut free: Vec<_> = existing.iter().collect();
    let mut matches = vec![&Value::Null; wanted.len()];
    for rule in rules {
        for (nic, matched) in wanted.iter().zip(&mut matches) {
            if matched.is_null()
                && let Some(index) = free.iter().position(|other| rule(nic, other))
            {
                *matched = free.remove(index);
            }
        }
    }
    matches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nics_keep_their_addresses_when_another_is_removed_or_rewired() {
        let existing = [
            json!({"network_id": "a", "mac": "02:00:00:00:00:01"}),
            json!({"network_id": "b", "mac": "02:00:00:00:00:02"}),
        ];
        let matched = |wanted: Value| {
            let matches = match_nics(items(&wanted), &existing).into_iter();
            matches
                .map(|it| it["network_id"].clone())
                .collect::<Value>()
        };
        assert_eq!(matched(json!([{"network_id": "b"}])), json!(["b"]));
        assert_eq!(
            matched(json!([{"network_id": "c"}, {"network_id": "a"}])),
            json!(["b", "a"])
        );
        assert_eq!(
            matched(json!([{"network_id": "a", "mac": "02-00-00-00-00-02"}])),
            json!(["b"])
        );
        assert_eq!(
            matched(json!([{"network_id": "a", "mac": "02:00:00:00:00:03"}])),
            json!([null])
        );
    }
}
