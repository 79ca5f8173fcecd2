//! The intended state of one site, and how captures return to it. Nothing here calls the product.
//!
//! Objects have the API's JSON form, with labels such as `@lan` in place of IDs. The volume
//! `@d1.7` holds the disk `@d1`, which keeps that token in every capture and at both sites.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::fields::{self, Class};

/// A value that the product may choose. The next check records it, and it must then stay.
pub const ANY: &str = "?";

/// A VM with its data. A capture is a clone of this.
#[derive(Clone, Default, PartialEq)]
pub struct State {
    /// Boot entries name disks by token. Null if the site has no VM.
    pub vm: Value,
    /// The `name`, `project`, `pool`, `size` and `content` of all volumes, also detached ones.
    pub volumes: BTreeMap<String, Value>,
    /// What the guest last wrote to each of [`STORES`].
    pub firmware: Value,
}

pub const STORES: [&str; 3] = ["variables", "secure_boot_variables", "tpm"];

pub fn token(volume: &str) -> &str {
    volume.split('.').next().unwrap_or(volume)
}

pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

pub fn items(value: &Value) -> Vec<Value> {
    value.as_array().cloned().unwrap_or_default()
}

impl State {
    /// The attached volumes, in guest order.
    pub fn attached(&self) -> Vec<String> {
        let disks = items(&self.vm["disks"]);
        disks.iter().map(|disk| text(&disk["volume"])).collect()
    }

    /// The attached volume that holds the same disk as `volume`.
    pub fn same_disk(&self, volume: &str) -> Option<String> {
        (self.attached().into_iter()).find(|it| token(it) == token(volume))
    }

    pub fn volume(&mut self, label: &str) -> &mut Value {
        self.volumes.get_mut(label).expect("the volume exists")
    }

    pub fn has_local_volume(&self) -> bool {
        self.volumes.values().any(|it| it["pool"].is_null())
    }

    /// Whether the VM has disks, and all are in shared pools.
    pub fn is_shared(&self) -> bool {
        let attached = self.attached();
        !attached.is_empty()
            && attached
                .iter()
                .all(|it| !self.volumes[it]["pool"].is_null())
    }

    pub fn variable_store(&self) -> Option<&'static str> {
        let is_secure = self.vm["boot"]["firmware"]["secure_boot"] == true;
        (self.vm["firmware"] == "uefi").then_some(STORES[usize::from(is_secure)])
    }

    /// The parts of the firmware state that the guest can reach.
    pub fn stores(&self) -> impl Iterator<Item = &'static str> + use<> {
        let tpm = (self.vm["tpm"] == true).then_some("tpm");
        self.variable_store().into_iter().chain(tpm)
    }

    /// Boot entries follow their disks, and the firmware state is unaffected.
    pub fn set_disks(&mut self, disks: Vec<Value>) {
        self.vm["disks"] = json!(disks);
        self.vm["pci_devices"] = json!(ANY);
        let mut order = items(&self.vm["boot"]["firmware"]["order"]);
        order.retain(|entry| self.same_disk(&text(&entry["disk"])).is_some());
        self.vm["boot"]["firmware"]["order"] = json!(order);
    }

    pub fn delete_with_volumes(&mut self) {
        for volume in self.attached() {
            self.volumes.remove(&volume);
        }
        self.vm = Value::Null;
    }

    /// Later disks are detached unchanged. A disk that has grown keeps its size.
    pub fn revert(&mut self, snapshot: &Self, up_to: Class) {
        let old = self.vm.clone();
        let (had, has) = (snapshot.attached(), self.attached());
        let mut disks = items(&old["disks"]);
        disks.retain(|it| had.contains(&text(&it["volume"])));
        for (index, _) in had.iter().enumerate().filter(|it| !has.contains(it.1)) {
            disks.insert(index.min(disks.len()), snapshot.vm["disks"][index].clone());
        }
        self.set_disks(disks);
        if had.iter().any(|it| !has.contains(it)) && has.iter().any(|it| !had.contains(it)) {
            // A disk may inherit the boot entry of the one that it replaces.
            self.vm["boot"]["firmware"]["order"] = json!(ANY);
        }
        self.take_fields(snapshot, up_to);
        self.keep_links(&old);
        // Secrets and security groups stay.
        self.vm["guestinfo_keys"] = old["guestinfo_keys"].clone();
        if self.vm["has_ovf_environment"] != old["has_ovf_environment"] {
            self.vm["has_ovf_environment"] = old["has_ovf_environment"].clone();
            self.vm["pci_devices"] = json!(ANY);
        }
        self.vm["cloud_init"]["has_user_data"] = old["cloud_init"]["has_user_data"].clone();
        for nic in self.vm["nics"].as_array_mut().into_iter().flatten() {
            let same = items(&old["nics"])
                .into_iter()
                .find(|it| it["mac"] == nic["mac"]);
            nic["security"]["groups"] =
                same.map_or(json!(ANY), |it| it["security"]["groups"].clone());
        }
        self.firmware = snapshot.firmware.clone();
        for volume in snapshot.attached() {
            self.volume(&volume)["content"] = snapshot.volumes[&volume]["content"].clone();
        }
    }

    /// Each disk gets a new volume. Only attached volumes of the same disks are replaced.
    pub fn restore_in_place(
        &mut self,
        backup: &Self,
        deletes: &dyn Fn(&String) -> bool,
        step: usize,
    ) {
        let before = self.clone();
        self.take(backup, Class::Hardware);
        self.keep_links(&before.vm);
        let present = items(&before.vm["nics"]);
        for (index, nic) in self.vm["nics"]
            .as_array_mut()
            .into_iter()
            .flatten()
            .enumerate()
        {
            let same = present.iter().find(|it| it["mac"] == nic["mac"]);
            if let Some(now) = same.or(present.get(index)) {
                for field in ["groups", "anti_spoofing"] {
                    nic["security"][field] = now["security"][field].clone();
                }
            }
        }
        for (index, source) in backup.attached().iter().enumerate() {
            let mut new = backup.volumes[source].clone();
            if let Some(replaced) = before.same_disk(source) {
                let old = &before.volumes[&replaced];
                (new["name"], new["pool"]) = (old["name"].clone(), old["pool"].clone());
                let name = json!(format!("{}-replaced", text(&old["name"])));
                self.volume(&replaced)["name"] = before.name_if_free(&name, &replaced);
                if deletes(&replaced) {
                    self.volumes.remove(&replaced);
                }
            } else {
                new["name"] = json!(ANY);
                if (before.volumes.get(source)).is_some_and(|it| it["pool"] != new["pool"]) {
                    new["pool"] = json!(ANY);
                }
            }
            self.attach(index, successor(source, step), new);
        }
    }

    /// Makes `vm` a new VM with everything that `capture` holds.
    pub fn create_from(&mut self, capture: &Self, vm: Value, step: usize) {
        self.vm = vm;
        self.take(capture, Class::HostBound);
        for (index, source) in capture.attached().iter().enumerate() {
            let mut new = capture.volumes[source].clone();
            new["name"] = self.name_if_free(&new["name"], "");
            if let Some(original) = self.volumes.get(source) {
                new["pool"] = original["pool"].clone();
            }
            self.attach(index, successor(source, step), new);
        }
    }

    /// A VM of a restored configuration gets its latest settings and disks, and keeps its secrets.
    pub fn register(&mut self, latest: &Self) {
        let old = self.vm.clone();
        self.take_fields(latest, Class::Policy);
        self.vm["cloud_init"]["has_user_data"] = old["cloud_init"]["has_user_data"].clone();
        self.vm["has_ovf_environment"] = old["has_ovf_environment"].clone();
        self.vm["guestinfo_keys"] = old["guestinfo_keys"].clone();
        for field in ["name", "affinity", "backing", "pci_devices"] {
            self.vm[field] = json!(ANY);
        }
        for label in latest.attached() {
            let volume = latest.volumes[&label].clone();
            self.volumes.entry(label).or_insert(volume)["name"] = json!(ANY);
        }
    }

    /// The volume that a point's disk may overwrite. A volume cannot shrink.
    pub fn reusable(&self, point: &Self, source: &str) -> Option<String> {
        let size = point.volumes[source]["size"].as_u64();
        (self.same_disk(source)).filter(|it| self.volumes[it]["size"].as_u64() <= size)
    }

    /// Brings a standby to a point. Volumes that the point lacks are detached unchanged.
    pub fn receive(&mut self, point: &Self, step: usize) {
        self.vm["project"] = point.vm["project"].clone();
        let before = self.clone();
        self.take(point, Class::Identity);
        // A group relates the VM to other VMs, and not to hosts.
        self.vm["affinity"]["together"] = point.vm["affinity"]["together"].clone();
        for volume in before.attached() {
            if self.volumes[&volume]["project"] != self.vm["project"] {
                // A volume may be detached before or after its VM follows a project move.
                self.volume(&volume)["project"] = json!(ANY);
            }
        }
        for (index, source) in point.attached().iter().enumerate() {
            let label = (before.reusable(point, source)).unwrap_or(successor(source, step));
            let mut new = point.volumes[source].clone();
            // A substitute name stays at the site that needed it.
            if let Some(own) = before.volumes.get(&label)
                && text(&new["name"]).starts_with(&format!("{}-standby", text(&own["name"])))
            {
                new["name"] = own["name"].clone();
            }
            new["name"] = before.name_if_free(&new["name"], &label);
            match before.same_disk(source) {
                Some(own) => new["pool"] = before.volumes[&own]["pool"].clone(),
                None if new["pool"].is_null() => new["pool"] = json!(ANY),
                None => {}
            }
            self.attach(index, label, new);
        }
        // A detached volume gives up its name if a disk of the point has it.
        for volume in before.attached() {
            let name = &before.volumes[&volume]["name"];
            let is_wanted = (point.attached().iter()).any(|it| point.volumes[it]["name"] == *name);
            if (is_wanted || name == ANY) && !self.attached().contains(&volume) {
                self.volume(&volume)["name"] = json!(ANY);
            }
        }
    }

    /// Backups and points hold only the firmware state that was in use.
    fn take(&mut self, capture: &Self, up_to: Class) {
        self.take_fields(capture, up_to);
        self.firmware = Value::from_iter(STORES.map(|store| (store, ANY)));
        for store in capture.stores() {
            self.firmware[store] = capture.firmware[store].clone();
        }
    }

    fn take_fields(&mut self, capture: &Self, up_to: Class) {
        for (field, _) in fields::classes().filter(|(_, class)| *class <= up_to) {
            self.vm[field] = capture.vm[field].clone();
        }
    }

    /// The NICs that the VM had stay connected or disconnected.
    fn keep_links(&mut self, old: &Value) {
        for nic in self.vm["nics"].as_array_mut().into_iter().flatten() {
            if let Some(same) = items(&old["nics"])
                .iter()
                .find(|it| it["mac"] == nic["mac"])
            {
                nic["disconnected"] = same["disconnected"].clone();
            }
        }
    }

    fn attach(&mut self, index: usize, label: String, mut volume: Value) {
        volume["project"] = self.vm["project"].clone();
        self.vm["disks"][index]["volume"] = json!(label);
        self.volumes.insert(label, volume);
    }

    fn name_if_free(&self, name: &Value, own: &str) -> Value {
        match (self.volumes.iter()).any(|(label, it)| label != own && it["name"] == *name) {
            true => json!(ANY),
            false => name.clone(),
        }
    }
}

/// The label of the volume that a step creates for the same disk.
fn successor(volume: &str, step: usize) -> String {
    format!("{}.{step}", token(volume))
}
