//! Changes a VM in place, and restarts it only if that is necessary and allowed.

use api::ErrorCode;
use api::endpoints::{self, Info};
use serde_json::{Value, json};

use super::{attributes, devices, power, wait_for_address};
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::resources::{changes, follow_project, volumes};
use crate::schema::{Attribute, to_request};
use crate::value::{given, is_unknown, items, text};

/// Returns an attribute whose change needs a shutdown of a VM that otherwise keeps running.
///
/// Whether a device can be hot-plugged shows only during the apply.
pub fn needs_shutdown(prior: &Value, planned: &Value) -> Option<&'static str> {
    if prior["power"] == "stopped" || planned["power"] == "stopped" {
        return None;
    }
    let differs = |name: &str, a: &Value, b: &Value| !a.is_null() && changes(name, a, b);
    let any = |list: &str, key: &str, name: &str| {
        let existing = |it: &Value| {
            items(&prior[list])
                .iter()
                .find(|old| old[key] == it[key])
                .cloned()
        };
        items(&planned[list])
            .iter()
            .any(|it| existing(it).is_some_and(|old| differs(name, &old, it)))
    };
    let drives = given(&planned["cdrom_image_ids"]).map(|it| items(it).len());
    let devices = [
        (
            "boot_disk.bus",
            given(&planned["boot_disk"]).is_some()
                && differs("bus", &prior["boot_disk"], &planned["boot_disk"]),
        ),
        ("disks.bus", any("disks", "volume_id", "bus")),
        ("nics.model", any("nics", "mac", "model")),
        (
            "cdrom_image_ids",
            drives.is_some_and(|it| it != items(&prior["cdrom_image_ids"]).len()),
        ),
        (
            "cloud_init",
            prior["cloud_init"].is_null() != planned["cloud_init"].is_null(),
        ),
    ];
    let mut hardware = attributes::hardware().into_iter().map(|it| it.name);
    (hardware.find(|name| changes(name, prior, planned) && !resizes_live(name, prior, planned))).or(
        devices
            .into_iter()
            .find_map(|(name, changed)| changed.then_some(name)),
    )
}

fn resizes_live(name: &str, prior: &Value, planned: &Value) -> bool {
    let limit = match name {
        "vcpus" => "vcpus_max",
        "memory_mib" => "memory_max_mib",
        _ => return false,
    };
    prior[limit]
        .as_u64()
        .is_some_and(|limit| planned[name].as_u64().is_some_and(|it| it <= limit))
}

/// Whether a change failed only because the VM runs. A failed hot-plug, and a size outside the live
/// range, have no error code of their own.
fn needs_stopped_vm(error: &Error) -> bool {
    error.code() == Some(ErrorCode::WrongPhase) || error.detail().contains("stop the VM first")
}

pub fn refuse_restart(error: Error) -> Error {
    error.advise("Set `allow_restart = true`, or `power = \"stopped\"`.")
}

pub async fn apply(cluster: &Cluster, prior: &Value, state: &mut Value) -> Result<()> {
    let id = text(&prior["id"]);
    let mut update = Update {
        cluster,
        id,
        vm: cluster.get(&endpoints::vm_get.info, &[id]).await?,
    };
    if is_unknown(&state["template_volume_ids"]) {
        state["template_volume_ids"] = prior["template_volume_ids"].clone();
    }
    let wanted = text(&state["power"]).to_owned();
    let may_restart = state["allow_restart"] == true;
    let was = power(&update.vm);
    if wanted == "stopped" || (may_restart && needs_shutdown(prior, state).is_some()) {
        update.set_power("stopped").await?;
    }
    let mut outcome = update.configure(prior, state).await;
    if outcome.as_ref().is_err_and(needs_stopped_vm) && power(&update.vm) != "stopped" {
        if !may_restart {
            return outcome.map_err(refuse_restart);
        }
        update.set_power("stopped").await?;
        outcome = update.configure(prior, state).await;
    }
    if outcome.is_ok() {
        outcome = update.place(prior, state).await;
    }
    if let Err(error) = outcome {
        // A refused change must not leave down a VM that was stopped only to make that change.
        if was == "running"
            && wanted == "running"
            && let Err(cause) = update.set_power("running").await
        {
            return Err(error.advise(format!("The VM could not be started again: {cause}")));
        }
        return Err(error);
    }
    update.set_power(&wanted).await?;
    match state["wait_for_address_seconds"].as_u64() {
        Some(seconds @ 1..) if wanted == "running" && is_unknown(&state["addresses"]) => {
            wait_for_address(cluster, id, seconds).await
        }
        _ => Ok(()),
    }
}

/// Every step compares with the VM as it is now, so it can be repeated after a shutdown.
struct Update<'a> {
    cluster: &'a Cluster,
    id: &'a str,
    vm: Value,
}

impl Update<'_> {
    /// Calls an endpoint below the VM, waits for its task and reads the VM again.
    async fn call(&mut self, endpoint: &Info, device: Option<&str>, body: Value) -> Result<()> {
        let path = Vec::from_iter([self.id].into_iter().chain(device));
        self.cluster.change(endpoint, &path, &body).await?;
        self.vm = self
            .cluster
            .get(&endpoints::vm_get.info, &[self.id])
            .await?;
        Ok(())
    }

    async fn set_power(&mut self, wanted: &str) -> Result<()> {
        // A suspended guest is resumed first, so that it can shut down cleanly.
        if power(&self.vm) != wanted && power(&self.vm) != "running" {
            self.call(&endpoints::vm_start.info, None, Value::Null)
                .await?;
        }
        match wanted {
            _ if power(&self.vm) == wanted => Ok(()),
            "stopped" => self.call(&endpoints::vm_stop.info, None, Value::Null).await,
            "suspended" => {
                self.call(&endpoints::vm_suspend.info, None, Value::Null)
                    .await
            }
            _ => Ok(()),
        }
    }

    async fn configure(&mut self, prior: &Value, state: &mut Value) -> Result<()> {
        self.settings(prior, state).await?;
        self.disks(prior, state).await?;
        self.nics(state).await?;
        self.media(state).await?;
        if changes("cloud_init", prior, state) {
            let seed = to_request(&attributes::cloud_init(), &state["cloud_init"]);
            match state["cloud_init"].is_null() {
                true => {
                    self.call(&endpoints::vm_cloud_init_delete.info, None, Value::Null)
                        .await?
                }
                false => {
                    self.call(&endpoints::vm_cloud_init_set.info, None, seed)
                        .await?
                }
            }
        }
        Ok(())
    }

    async fn settings(&mut self, prior: &Value, state: &Value) -> Result<()> {
        let all = [attributes::live_settings(), attributes::hardware()].concat();
        let changed = |it: &&Attribute| changes(it.name, prior, state);
        let (wanted, mut patch) = (to_request(&all, state), json!({}));
        for attribute in all.iter().filter(changed) {
            let Some(field) = attribute.top_field() else {
                continue;
            };
            let value = wanted[field].clone();
            match field {
                "vcpus" | "memory"
                    if power(&self.vm) == "running"
                        && resizes_live(attribute.name, prior, state) =>
                {
                    let endpoint = match field {
                        "vcpus" => &endpoints::vm_vcpus_set.info,
                        _ => &endpoints::vm_memory_set.info,
                    };
                    if self.vm[field] != value {
                        self.call(endpoint, None, json!({field: value})).await?;
                    }
                }
                // These fields are replaced whole, and also hold settings without an attribute.
                "boot" => patch[field] = boot(&self.vm["boot"], &value),
                "affinity" => {
                    let mut affinity = given(&self.vm[field]).cloned().unwrap_or(json!({}));
                    for label in ["apart", "together"] {
                        affinity[label] = value[label].clone();
                    }
                    patch[field] = without_nulls(affinity);
                }
                _ => patch[field] = value,
            }
        }
        if patch != json!({}) {
            self.call(&endpoints::vm_update.info, None, patch).await?;
        }
        if changes("resource_pool_id", prior, state) {
            let request = without_nulls(json!({"resource_pool": state["resource_pool_id"]}));
            self.call(&endpoints::vm_resource_pool_set.info, None, request)
                .await?;
        }
        Ok(())
    }

    async fn disks(&mut self, prior: &Value, state: &Value) -> Result<()> {
        let boot = given(&state["boot_disk"]);
        let wanted: Vec<_> = boot.into_iter().chain(items(&state["disks"])).collect();
        for disk in items(&self.vm["disks"]).to_vec() {
            let planned = wanted.iter().find(|it| it["volume_id"] == disk["volume"]);
            // Only a disk that the plan shows as removed is detached.
            let was_listed = items(&prior["disks"])
                .iter()
                .any(|it| it["volume_id"] == disk["volume"]);
            let reattach = planned.is_some_and(|it| {
                it["read_only"].is_boolean() && it["read_only"] != disk["read_only"]
            });
            if reattach || (planned.is_none() && was_listed) {
                self.call(
                    &endpoints::vm_disk_remove.info,
                    disk["volume"].as_str(),
                    Value::Null,
                )
                .await?;
            }
        }
        for disk in wanted {
            let volume = &disk["volume_id"];
            let attached = items(&self.vm["disks"])
                .iter()
                .find(|it| it["volume"] == *volume);
            match attached.map(|it| it["bus"].as_str().unwrap_or("virtio") == disk["bus"]) {
                None => {
                    self.call(&endpoints::vm_disk_add.info, None, devices::disk_spec(disk))
                        .await?
                }
                Some(false) if given(&disk["bus"]).is_some() => {
                    let request = json!({"bus": disk["bus"]});
                    self.call(&endpoints::vm_disk_bus_set.info, volume.as_str(), request)
                        .await?;
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Also writes the MAC address of each new NIC to `state`.
    async fn nics(&mut self, state: &mut Value) -> Result<()> {
        let is_new = is_unknown(&state["uuid"]);
        let Some(wanted) = state["nics"].as_array_mut() else {
            return Ok(());
        };
        if is_new {
            // The VM was created with these NICs, in this order.
            for (nic, created) in wanted.iter_mut().zip(items(&self.vm["nics"])) {
                crate::value::fill(&mut nic["mac"], &created["mac"]);
            }
            return Ok(());
        }
        for nic in items(&self.vm["nics"]).to_vec() {
            if !wanted
                .iter()
                .any(|it| devices::same_mac(&it["mac"], &nic["mac"]))
            {
                self.call(
                    &endpoints::vm_nic_remove.info,
                    nic["mac"].as_str(),
                    Value::Null,
                )
                .await?;
            }
        }
        for nic in wanted {
            let before = items(&self.vm["nics"]).to_vec();
            match before
                .iter()
                .find(|it| devices::same_mac(&it["mac"], &nic["mac"]))
            {
                Some(existing) => self.nic(existing, nic).await?,
                None => {
                    self.call(&endpoints::vm_nic_add.info, None, devices::nic_spec(nic))
                        .await?;
                    let is_added = |it: &&Value| before.iter().all(|old| old["mac"] != it["mac"]);
                    let added = items(&self.vm["nics"]).iter().find(is_added);
                    crate::value::fill(&mut nic["mac"], &added.unwrap_or(&Value::Null)["mac"]);
                }
            }
        }
        Ok(())
    }

    async fn nic(&mut self, existing: &Value, wanted: &Value) -> Result<()> {
        let current = crate::schema::from_reply(&attributes::nic(), existing);
        let mac = existing["mac"].as_str();
        if changes("security_group_ids", &current, wanted)
            || changes("anti_spoofing", &current, wanted)
        {
            let mut security = to_request(&attributes::nic(), wanted)["security"].take();
            security["addresses"] = items(&existing["security"]["addresses"]).into();
            self.call(&endpoints::vm_nic_security_set.info, mac, security)
                .await?;
        }
        if changes("network_id", &current, wanted) {
            let request = json!({"network": wanted["network_id"]});
            self.call(&endpoints::vm_nic_network_set.info, mac, request)
                .await?;
        }
        if changes("model", &current, wanted) {
            self.call(
                &endpoints::vm_nic_model_set.info,
                mac,
                json!({"model": wanted["model"]}),
            )
            .await?;
        }
        Ok(())
    }

    async fn media(&mut self, state: &Value) -> Result<()> {
        let Some(wanted) = given(&state["cdrom_image_ids"]) else {
            return Ok(());
        };
        let (current, drives) = (devices::media(&self.vm), devices::drives(wanted));
        if items(&current).len() != items(wanted).len() {
            return self
                .call(&endpoints::vm_update.info, None, json!({"cdroms": drives}))
                .await;
        }
        for (index, drive) in items(&drives).iter().enumerate() {
            if current[index] != wanted[index] {
                self.call(
                    &endpoints::vm_medium_set.info,
                    Some(&index.to_string()),
                    drive.clone(),
                )
                .await?;
            }
        }
        Ok(())
    }

    /// Changes the boot disk's pool and size, the host and the project.
    async fn place(&mut self, prior: &Value, state: &Value) -> Result<()> {
        if let Some(volume) = state["boot_disk"]["volume_id"].as_str() {
            volumes::move_and_grow(
                self.cluster,
                volume,
                &prior["boot_disk"],
                &state["boot_disk"],
            )
            .await?;
        }
        let host = &state["host_id"];
        if changes("host_id", prior, state) && *host != self.vm["host"] {
            if power(&self.vm) == "running" {
                self.call(&endpoints::vm_migrate.info, None, json!({"to": host}))
                    .await?;
            } else {
                self.call(&endpoints::vm_move.info, None, json!({"host": host}))
                    .await?;
                self.cluster.wait(&self.vm["migration_task"]).await?;
            }
        }
        follow_project(self.cluster, prior, state, &[("vm", self.id)]).await
    }
}

/// The `boot` field with the planned kernel or Secure Boot setting, and the present boot order.
fn boot(current: &Value, wanted: &Value) -> Value {
    if let Some(kernel) = given(&wanted["kernel"]) {
        return json!({"kernel": kernel});
    }
    let secure_boot = &wanted["firmware"]["secure_boot"];
    json!({"firmware": without_nulls(json!({"order": current["firmware"]["order"], "secure_boot": secure_boot}))})
}

fn without_nulls(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    object
}
