//! Matches a VM's disks and NICs between the configuration, the state and the API.
//!
//! A disk is identified by its volume and a NIC by its MAC address, never by its position.

use api::endpoints;
use serde_json::{Value, json};

use super::attributes;
use crate::cluster::Cluster;
use crate::error::{Error, Result, found};
use crate::plan::complete;
use crate::schema::{from_reply, to_request};
use crate::value::{fill, given, items, text, unknown};

/// The longest name of a volume.
const NAME_MAX: usize = 63;

pub fn disk_spec(disk: &Value) -> Value {
    to_request(&attributes::disk(), disk)
}

pub fn nic_spec(nic: &Value) -> Value {
    let mut spec = to_request(&attributes::nic(), nic);
    // Without the field, the NIC gets its network's default protection.
    if spec["security"] == json!({"groups": []})
        && let Some(fields) = spec.as_object_mut()
    {
        fields.remove("security");
    }
    spec
}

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

pub fn owned_volumes(state: &Value) -> impl Iterator<Item = &str> {
    let others = items(&state["template_volume_ids"]).iter();
    others
        .chain([&state["boot_disk"]["volume_id"]])
        .filter_map(Value::as_str)
}

pub fn boot_volume_name(state: &Value, number: u32) -> Value {
    let suffix = match number {
        1 => "-boot".to_owned(),
        _ => format!("-boot-{number}"),
    };
    let name = text(&state["name"]).chars().take(NAME_MAX - suffix.len());
    format!("{}{suffix}", name.collect::<String>()).into()
}

pub fn set_boot_volume(state: &mut Value, volume: &Value) {
    if given(&state["boot_disk"]).is_none() {
        state["boot_disk"] = complete(&attributes::boot_disk(), &json!({}), &Value::Null);
    }
    state["boot_disk"]["volume_id"] = volume.clone();
}

/// The host that a new VM must be on, if its configuration implies one.
pub async fn host_of_local_disks(cluster: &Cluster, state: &Value) -> Result<Value> {
    if let Some(host) = given(&state["host_id"]) {
        return Ok(host.clone());
    }
    for disk in items(&state["disks"]) {
        let volume = cluster
            .get(&endpoints::volume_get.info, &[text(&disk["volume_id"])])
            .await?;
        if volume["pool"].is_null() {
            return Ok(volume["host"].clone());
        }
    }
    Ok(Value::Null)
}

/// Plans the devices of an existing VM, so that each keeps what the cluster chose for it.
pub fn plan(config: &Value, prior: &Value, planned: &mut Value) -> Result<()> {
    let same_volume = |a: &Value, b: &Value| a["volume_id"] == b["volume_id"];
    if let Some(disks) = config["disks"].as_array() {
        let known = || items(&prior["disks"]).iter().chain([&prior["boot_disk"]]);
        let plan = |disk| {
            let before = known()
                .find(|it| same_volume(it, disk))
                .unwrap_or(&Value::Null);
            complete(&attributes::disk(), disk, before)
        };
        planned["disks"] = disks.iter().map(plan).collect();
        // After an import, the first disk may turn out to be a volume resource.
        if disks
            .iter()
            .any(|disk| same_volume(disk, &prior["boot_disk"]))
        {
            if !config["boot_disk"].is_null() {
                return Err(Error::Config(
                    "`disks` lists the boot disk's volume".to_owned(),
                ));
            }
            planned["boot_disk"] = Value::Null;
        }
        // The same goes for a template's other disks.
        let owned = items(&prior["template_volume_ids"]).iter();
        let owned = owned.filter(|id| disks.iter().all(|disk| disk["volume_id"] != **id));
        planned["template_volume_ids"] = owned.cloned().collect();
    }
    if given(&planned["boot_disk"]).is_some() && !prior["boot_disk"].is_null() {
        planned["boot_disk"]["attached"] = true.into();
    }
    if let Some(nics) = config["nics"].as_array() {
        let pairs = nics.iter().zip(match_nics(nics, items(&prior["nics"])));
        planned["nics"] = pairs
            .map(|(nic, before)| complete(&attributes::nic(), nic, before))
            .collect();
        // Until every network is known, a later plan could match the NICs differently.
        if nics.len() + items(&prior["nics"]).len() > 2
            && nics
                .iter()
                .any(|nic| crate::value::is_unknown(&nic["network_id"]))
        {
            planned["nics"] = nics
                .iter()
                .map(|nic| complete(&attributes::nic(), nic, &Value::Null))
                .collect();
        }
    }
    if crate::value::is_unknown(&config["disks"])
        && !items(&prior["template_volume_ids"]).is_empty()
    {
        planned["template_volume_ids"] = unknown();
    }
    Ok(())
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

/// Puts the devices of a reply into the order of the state. Unlisted devices come last.
pub fn sort_like(vm: &mut Value, state: &Value) {
    if let Some(nics) = vm["nics"].as_array_mut() {
        let position = |nic: &Value| {
            items(&state["nics"])
                .iter()
                .position(|it| same_mac(&it["mac"], &nic["mac"]))
        };
        nics.sort_by_key(|nic| position(nic).unwrap_or(usize::MAX));
    }
    if let Some(disks) = vm["disks"].as_array_mut() {
        let position = |disk: &Value| {
            items(&state["disks"])
                .iter()
                .position(|it| it["volume_id"] == disk["volume"])
        };
        disks.sort_by_key(|disk| position(disk).unwrap_or(usize::MAX));
    }
}

/// Divides the VM's disks into the boot disk, the template's other disks and attached volumes.
pub async fn read_disks(
    cluster: &Cluster,
    vm: &Value,
    prior: &Value,
    view: &mut Value,
) -> Result<()> {
    let disk = |volume: &Value| {
        items(&vm["disks"])
            .iter()
            .find(|it| it["volume"] == *volume)
    };
    let boot = match prior.is_null() {
        true => &vm["disks"][0]["volume"],
        false => &prior["boot_disk"]["volume_id"],
    };
    if let Some(id) = boot.as_str()
        && let Some(mut volume) = found(cluster.get(&endpoints::volume_get.info, &[id]).await)?
    {
        volume["attached"] = disk(boot).is_some().into();
        volume["bus"] = disk(boot).unwrap_or(&prior["boot_disk"])["bus"].clone();
        view["boot_disk"] = from_reply(&attributes::boot_disk(), &volume);
    } else if boot.is_string() && starts_with_unlisted_disk(vm, prior) {
        // A restore has deleted the volume that it replaced.
        view["boot_disk"] = prior["boot_disk"].clone();
        view["boot_disk"]["attached"] = false.into();
    }
    // A template's disk that was detached outside Terraform is no longer the VM's to delete.
    let mut owned = prior["template_volume_ids"].clone();
    fill(&mut owned, &Value::Null);
    let owned: Vec<_> = items(&owned)
        .iter()
        .filter(|id| disk(id).is_some())
        .collect();
    if let Some(disks) = view["disks"].as_array_mut() {
        disks.retain(|it| it["volume_id"] != *boot && !owned.contains(&&it["volume_id"]));
    }
    view["template_volume_ids"] = json!(owned);
    Ok(())
}

fn starts_with_unlisted_disk(vm: &Value, state: &Value) -> bool {
    let first = &vm["disks"][0]["volume"];
    let is_attached = items(&state["disks"])
        .iter()
        .any(|it| it["volume_id"] == *first);
    first.is_string() && !is_attached && !items(&state["template_volume_ids"]).contains(first)
}

/// Refuses a plan that detaches a disk in favor of the former boot disk, which undoes a restore.
pub fn check_boot_disk(prior: &Value, planned: &Value) -> Result<()> {
    let is_kept = |disk: &Value| {
        items(&planned["disks"])
            .iter()
            .any(|it| it["volume_id"] == disk["volume_id"])
    };
    if prior["boot_disk"]["attached"] != false || items(&prior["disks"]).iter().all(is_kept) {
        return Ok(());
    }
    let error = Error::Config(format!(
        "the boot disk of VM {} was exchanged outside Terraform",
        prior["name"]
    ));
    Err(error.advise(
        "A restore from a backup does that. To keep the VM's present disks, remove the VM and its \
         volumes from the state with `state rm`, and import them by name.",
    ))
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
