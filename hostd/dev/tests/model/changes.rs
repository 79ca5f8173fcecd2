//! The steps that change a VM, its volumes, or the objects to which it refers.

use anyhow::Result;
use hostd_testing::retry;
use serde_json::{Value, json};

use crate::fields;
use crate::model::{ANY, items, text, token};
use crate::run::Run;
use crate::steps::Step;

const DISKS_MAX: usize = 5;

impl Run<'_> {
    /// Returns whether the step is a change that applies.
    pub async fn change(&mut self, step: Step) -> Result<bool> {
        let (vm, attached) = (self.state().vm.clone(), self.state().attached());
        let (mut disks, count) = (items(&vm["disks"]), attached.len());
        let (nic, memory) = (&vm["nics"][0], vm["memory"].as_u64().unwrap_or_default());
        match step {
            _ if self.orphans_backup(step) => return Ok(false),
            Step::On(_) => {}
            // A simulated VM copies no local volumes.
            Step::Migrate if self.active == 0 && !self.state().has_local_volume() => {
                self.migrate().await?
            }
            Step::Set(field) => self.toggle(&|it| it == field).await?,
            Step::SetAll => {
                self.toggle(&|it| !["firmware", "tpm"].contains(&it))
                    .await?
            }
            Step::SecureBoot if vm["firmware"] == "uefi" => {
                let is_secure = vm["boot"]["firmware"]["secure_boot"] == true;
                self.set_boot("secure_boot", json!(!is_secure)).await?;
            }
            Step::BootOrder => {
                let order = attached.iter().rev().map(|it| json!({"disk": token(it)}));
                self.set_boot("order", order.collect()).await?;
            }
            Step::Seeds => self.change_seeds().await?,
            Step::HotAdd if memory < 768 => self.resize_memory(memory + 128).await?,
            Step::NextStart => self.change_at_next_start().await?,
            Step::PendingAndDetach if vm["firmware"] == "uefi" && count > 1 => {
                self.start().await?;
                let mut boot = self.api().call("vm_get @vm").await?["boot"].take();
                let is_secure = json!(boot["firmware"]["secure_boot"] != true);
                boot["firmware"]["secure_boot"] = is_secure.clone();
                (self
                    .api()
                    .send("vm_pending_update @vm", json!({"boot": boot})))
                .await?;
                self.detach(count - 1).await?;
                self.start().await?;
                self.state().vm["boot"]["firmware"]["secure_boot"] = is_secure;
            }
            Step::HotRemove if vm["machine"].as_str() >= Some("q35-lqx-4") => {
                self.stop().await?;
                let nic = fields::nic(self.number, self.step() + 128);
                self.api().send("vm_nic_add @vm", nic.clone()).await?;
                self.start().await?;
                let line = format!("vm_nic_remove @vm {}", text(&nic["mac"]));
                self.api().call(&line).await?;
            }
            Step::Power => self.stays_off ^= true,
            Step::Rename => {
                let name = json!(self.name("vm", self.step()));
                self.update(json!({"name": name})).await?;
                self.state().vm["name"] = name;
            }
            Step::MoveProject if vm["project"] == "@shop" => self.move_project().await?,
            Step::RemoveDisk(index) if index < count => self.detach(index).await?,
            Step::InsertDisk if count < DISKS_MAX => {
                let name = json!(format!("added{}", self.step()));
                disks.insert(0, self.new_disk(name).await?);
                self.set_disks("vm_update @vm", disks).await?;
            }
            Step::Reattach if count < DISKS_MAX => return self.reattach().await,
            Step::AttachReplaced if count < DISKS_MAX => return self.attach_replaced().await,
            Step::Reorder if count > 1 => {
                disks.rotate_left(1);
                self.set_disks("vm_update @vm", disks).await?;
            }
            Step::ReorderByApply if count > 1 => {
                disks.rotate_left(1);
                self.set_disks("vm_apply @vm", disks).await?;
            }
            Step::ReuseName if count > 0 => {
                self.detach(count - 1).await?;
                let retired = json!(format!("retired{}", self.step()));
                let name = self
                    .set_volume(&attached[count - 1], "name", retired)
                    .await?;
                let disk = self.new_disk(name).await?;
                self.attach(disk).await?;
            }
            Step::SwapNames if count > 1 => {
                let mut name = json!("swapping");
                for index in [0, 1, 0] {
                    name = self.set_volume(&attached[index], "name", name).await?;
                }
            }
            Step::MoveVolume(index) if index < count && self.can_move_volumes() => {
                self.move_volume(&attached[index]).await?
            }
            Step::MoveRunning if count > 1 && self.can_move_volumes() => {
                self.move_running([&attached[0], &attached[1]]).await?
            }
            Step::Grow if count > 0 => {
                let size = self.state().volume(&attached[0])["size"].as_u64();
                (self.set_volume(&attached[0], "size", json!(size.map(|it| it + 1)))).await?;
            }
            Step::SecondNic => self.toggle_second_nic().await?,
            Step::NicNetwork => {
                let network = other(&nic["network"], json!("@lan"), json!("@dmz"));
                let line = format!("vm_nic_network_set @vm {}", text(&nic["mac"]));
                self.api().send(&line, json!({"network": network})).await?;
                self.state().vm["nics"][0]["network"] = network;
            }
            Step::NicLink => {
                let link = json!({"disconnected": nic["disconnected"] != true});
                let line = format!("vm_nic_update @vm {}", text(&nic["mac"]));
                self.api().send(&line, link.clone()).await?;
                self.state().vm["nics"][0]["disconnected"] = link["disconnected"].clone();
            }
            Step::NicGroup => {
                let group = other(
                    &nic["security"]["groups"][0],
                    json!("@web"),
                    json!("@locked"),
                );
                self.set_groups(0, json!([group])).await?;
            }
            Step::RenameReferences => self.rename_references().await?,
            Step::RecreateGroup => self.recreate_group().await?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    pub async fn update(&self, update: Value) -> Result<()> {
        self.api().send("vm_update @vm", update).await.map(drop)
    }

    async fn toggle(&mut self, is_selected: &dyn Fn(&str) -> bool) -> Result<()> {
        self.stop().await?;
        let (vm, mut update) = (&mut self.state().vm, json!({}));
        for (field, first, second) in fields::values().filter(|it| is_selected(it.0)) {
            vm[field] = other(&vm[field], first, second);
            update[field] = vm[field].clone();
        }
        vm["pci_devices"] = json!(ANY);
        if vm["firmware"] == "bios" {
            (vm["graphics"], update["graphics"]) = (json!("framebuffer"), json!("framebuffer"));
            self.set_boot("secure_boot", json!(false)).await?;
        }
        self.update(update).await
    }

    async fn change_at_next_start(&mut self) -> Result<()> {
        self.start().await?;
        let present = self.state().vm["cpu"].clone();
        let update = json!({"cpu": other(&present, json!("host"), json!("x86-64-v2"))});
        self.api()
            .send("vm_pending_update @vm", update.clone())
            .await?;
        self.enter("suspended", "vm_suspend @vm").await?;
        self.start().await?;
        let vm = self.api().call("vm_get @vm").await?;
        anyhow::ensure!(
            vm["cpu"] == present && vm["pending"] == update,
            "not pending: {vm}"
        );
        self.api().call("vm_reboot @vm").await?;
        self.state().vm["cpu"] = update["cpu"].clone();
        Ok(())
    }

    async fn set_boot(&mut self, field: &str, value: Value) -> Result<()> {
        self.stop().await?;
        let state = self.state();
        state.vm["boot"]["firmware"][field] = value;
        let (mut boot, attached) = (state.vm["boot"].clone(), state.attached());
        for entry in boot["firmware"]["order"]
            .as_array_mut()
            .into_iter()
            .flatten()
        {
            entry["disk"] = json!(attached.iter().position(|it| entry["disk"] == token(it)));
        }
        self.update(json!({"boot": boot})).await
    }

    pub async fn change_seeds(&mut self) -> Result<()> {
        self.stop().await?;
        let (run, host) = (self.number, self.step() + 10);
        let mut status = json!({
            "hostname": format!("guest{host}"),
            "interfaces": [{"address": format!("10.{run}.0.{host}/24")}],
            "dns_servers": [format!("192.0.2.{host}")], "dns_search": [format!("d{host}.test")],
        });
        let mut request = status.clone();
        request["user_data"] = json!("#cloud-config\n");
        self.api().send("vm_cloud_init_set @vm", request).await?;
        (status["has_user_data"], status["instance_id"]) = (json!(true), json!(ANY));
        let (key, old) = (
            format!("key{host}"),
            self.state().vm["guestinfo_keys"].clone(),
        );
        let unset = old.as_array().cloned().unwrap_or_default();
        let request = json!({"set": {&key: "secret"}, "unset": unset});
        self.api().send("vm_guestinfo_update @vm", request).await?;
        self.state().vm["guestinfo_keys"] = json!([key]);
        let vm = &mut self.state().vm;
        let has_ovf = vm["has_ovf_environment"] != true;
        (vm["cloud_init"], vm["has_ovf_environment"]) = (status, json!(has_ovf));
        vm["pci_devices"] = json!(ANY);
        vm["nics"][0]["security"]["addresses"] = json!([format!("10.{run}.0.{host}/32")]);
        let environment = if has_ovf { "<Environment/>" } else { "" };
        self.update(json!({"ovf_environment": environment})).await
    }

    pub async fn resize_memory(&mut self, mib: u64) -> Result<()> {
        self.start().await?;
        (self.api().send("vm_memory_set @vm", json!({"memory": mib}))).await?;
        self.state().vm["memory"] = json!(mib);
        Ok(())
    }

    /// Creates the volume of a new disk, and returns the disk's settings.
    pub async fn new_disk(&mut self, name: Value) -> Result<Value> {
        let number = self.disks_created;
        self.disks_created += 1;
        let (label, pool) = (
            format!("@d{number}.{}", self.step()),
            ["@p1", "@p2"][number % 2],
        );
        let mut volume = json!({"name": name, "size": 1, "pool": pool});
        if number == 0 && self.lab.storage == "linked" {
            (volume["from_image"], volume["clone"]) = (json!("@disk"), json!("linked"));
        }
        self.site()
            .api
            .create("volume", &label, volume.clone())
            .await?;
        volume["project"] = self.state().vm["project"].clone();
        self.state().volumes.insert(label.clone(), volume);
        Ok(fields::disk(number, &label))
    }

    async fn set_disks(&mut self, line: &str, disks: Vec<Value>) -> Result<()> {
        self.stop().await?;
        self.api().send(line, json!({"disks": disks})).await?;
        self.state().set_disks(disks);
        Ok(())
    }

    async fn attach(&mut self, disk: Value) -> Result<()> {
        self.stop().await?;
        self.api().send("vm_disk_add @vm", disk.clone()).await?;
        let disks = [items(&self.state().vm["disks"]), vec![disk]].concat();
        self.state().set_disks(disks);
        Ok(())
    }

    async fn reattach(&mut self) -> Result<bool> {
        let state = &*self.state();
        let found = state.volumes.iter().find(|(label, volume)| {
            volume["project"] == state.vm["project"] && state.same_disk(label).is_none()
        });
        let Some((label, _)) = found else {
            return Ok(false);
        };
        let disk = fields::disk(token(label).trim_start_matches("@d").parse()?, label);
        self.attach(disk).await.map(|()| true)
    }

    /// The volume gets a new token, because it no longer holds the disk that it once did.
    async fn attach_replaced(&mut self) -> Result<bool> {
        let (number, step, site) = (self.disks_created, self.step(), self.site());
        let is_replaced = |it: &&String| site.state.same_disk(it).is_some_and(|own| own != **it);
        let Some(old) = site.state.volumes.keys().find(is_replaced).cloned() else {
            return Ok(false);
        };
        let label = format!("@d{number}.{step}");
        let (id, volume) = (site.api.ids.remove(&old), site.state.volumes.remove(&old));
        site.api.ids.extend(id.map(|it| (label.clone(), it)));
        site.state
            .volumes
            .extend(volume.map(|it| (label.clone(), it)));
        self.disks_created += 1;
        self.attach(fields::disk(number, &label))
            .await
            .map(|()| true)
    }

    pub async fn detach(&mut self, index: usize) -> Result<()> {
        self.stop().await?;
        let site = self.site();
        let mut disks = items(&site.state.vm["disks"]);
        let volume = text(&disks.remove(index)["volume"]);
        site.api
            .call(&format!("vm_disk_remove @vm {volume}"))
            .await?;
        site.state.set_disks(disks);
        Ok(())
    }

    /// Returns the previous value.
    async fn set_volume(&mut self, volume: &str, field: &str, value: Value) -> Result<Value> {
        let line = format!("volume_update {volume}");
        self.api().send(&line, json!({field: value})).await?;
        Ok(std::mem::replace(
            &mut self.state().volume(volume)[field],
            value,
        ))
    }

    /// Only file pools move a volume together with its snapshots.
    pub fn can_move_volumes(&self) -> bool {
        self.sites[self.active].snapshots.is_empty() || !["lun", "ceph"].contains(&self.lab.storage)
    }

    pub async fn migrate(&mut self) -> Result<()> {
        self.lab
            .add_host(&self.name("host", self.step()), 2)
            .await?;
        self.start().await?;
        // An isolated network ties a VM to its host.
        let spec = json!({"name": "wan", "kind": {"uplink": {"uplink": "eth0"}}});
        self.site().api.create("network", "@wan", spec).await?;
        let (nics, api) = (items(&self.state().vm["nics"]), self.api());
        let line = |nic: &Value| format!("vm_nic_network_set @vm {}", text(&nic["mac"]));
        for nic in &nics {
            api.send(&line(nic), json!({"network": "@wan"})).await?;
        }
        api.send("vm_migrate @vm", json!({})).await?;
        for nic in &nics {
            (api.send(&line(nic), json!({"network": nic["network"]}))).await?;
        }
        api.call("network_delete @wan").await.map(drop)
    }

    async fn move_volume(&mut self, volume: &str) -> Result<()> {
        self.stop().await?;
        let pools = self.next_move(volume);
        self.send_move(volume, pools).await
    }

    async fn move_running(&mut self, volumes: [&str; 2]) -> Result<()> {
        self.start().await?;
        let [first, second] = volumes.map(|it| self.next_move(it));
        let (first, second) = (
            self.send_move(volumes[0], first),
            self.send_move(volumes[1], second),
        );
        if self.api().will_interrupt() {
            // The table of conflicts refuses a VM's next move while an interrupted one cleans up.
            first.await?;
            second.await?;
        } else {
            tokio::try_join!(first, second)?;
        }
        let condition = &self.api().call("vm_get @vm").await?["condition"];
        anyhow::ensure!(
            condition["code"] != "firmware_state_not_moved",
            "{condition}"
        );
        Ok(())
    }

    /// Gives the volume its next pool in the model, and returns the old and the new one.
    fn next_move(&mut self, volume: &str) -> [Value; 2] {
        let pool = &mut self.state().volume(volume)["pool"];
        let old = pool.clone();
        *pool = match pool.as_str() {
            Some("@p2") => json!("@p1"),
            Some(_) => Value::Null,
            None => json!("@p2"),
        };
        [old, pool.clone()]
    }

    /// A restored pool can have an older firmware state, which only an administrator gives up.
    pub fn is_old_firmware_state(&self, error: &anyhow::Error) -> bool {
        let has_rolled_back = (self.outcome.steps.iter())
            .any(|it| matches!(it, Step::RollBack(_) | Step::RollBackUnnoticed));
        has_rolled_back && format!("{error:#}").contains("has other UEFI")
    }

    async fn send_move(&self, volume: &str, [old, pool]: [Value; 2]) -> Result<()> {
        let keep = |pool: &Value| json!({"pool": pool, "abandon_others": true});
        let mut places = [json!("@p1"), json!("@p2"), Value::Null].into_iter();
        let third = json!(places.find(|it| *it != old && *it != pool));
        let (line, request) = (format!("volume_move {volume}"), json!({"pool": pool}));
        let api = self.api();
        match api.send(&line, request.clone()).await {
            Err(error) if self.is_old_firmware_state(&error) => {
                retry(async || {
                    // The state stays where it is when another disk becomes the first.
                    if !api.attempt("vm_firmware_state_set @vm", keep(&old)).await? {
                        api.send("vm_firmware_state_set @vm", keep(&third)).await?;
                    }
                    api.send(&line, request.clone()).await.map(drop)
                })
                .await
            }
            reply => reply.map(drop),
        }
    }

    async fn toggle_second_nic(&mut self) -> Result<()> {
        self.stop().await?;
        let mut nics = items(&self.state().vm["nics"]);
        if nics.len() == 1 {
            nics.push(fields::nic(self.number, self.step()));
            self.api().send("vm_nic_add @vm", nics[1].clone()).await?;
        } else {
            let mac = text(&nics.remove(1)["mac"]);
            self.api().call(&format!("vm_nic_remove @vm {mac}")).await?;
        }
        let vm = &mut self.state().vm;
        (vm["nics"], vm["pci_devices"]) = (json!(nics), json!(ANY));
        Ok(())
    }

    async fn set_groups(&mut self, index: usize, groups: Value) -> Result<()> {
        let site = self.site();
        let nic = &mut site.state.vm["nics"][index];
        nic["security"]["groups"] = groups;
        let line = format!("vm_nic_security_set @vm {}", text(&nic["mac"]));
        site.api
            .send(&line, nic["security"].clone())
            .await
            .map(drop)
    }

    /// The new group takes the label, because captures must now find it by its name.
    async fn recreate_group(&mut self) -> Result<()> {
        let name = self.name("web", self.renamed_at);
        for index in 0..items(&self.state().vm["nics"]).len() {
            self.set_groups(index, json!([])).await?;
        }
        self.api().call("security_group_delete @web").await?;
        let spec = json!({"name": name, "rules": []});
        self.site()
            .api
            .create("security_group", "@web", spec)
            .await?;
        Ok(())
    }

    async fn rename_references(&mut self) -> Result<()> {
        for site in self.used_sites() {
            for (kind, label, mut spec) in [
                ("network", "lan", json!({})),
                ("resource_pool", "gold", json!({})),
                ("security_group", "web", json!({"rules": []})),
                ("security_group", "locked", json!({"rules": []})),
                ("vm", "database", json!({})),
            ] {
                spec["name"] = json!(self.name(label, self.step()));
                let line = format!("{kind}_update @{label}");
                self.sites[site].api.send(&line, spec).await?;
            }
            self.create_cluster_objects(site, "-namesake").await?;
            self.create_project_objects(site, "-namesake").await?;
            // Only names cross sites, so earlier points now refer to the namesakes.
            self.sites[site].points.clear();
        }
        self.renamed_at = self.step();
        Ok(())
    }

    /// Whether a step could leave a backup's security group with neither its ID nor its name.
    fn orphans_backup(&self, step: Step) -> bool {
        let replaces = |it: &Step| {
            *it == Step::RecreateGroup || (*it == Step::MoveProject && self.used_sites().len() > 1)
        };
        let steps = &self.outcome.steps;
        (step == Step::RenameReferences || replaces(&step))
            && steps.contains(&Step::RenameReferences)
            && steps.iter().any(replaces)
            && steps.contains(&Step::Backup)
    }

    /// The other site gets the new project first, with its own objects of the same names.
    async fn move_project(&mut self) -> Result<()> {
        for site in self.used_sites() {
            self.create_project(site, "@hr").await?;
            self.sites[site].points.clear();
            if site != self.active {
                // Until its next point, that site's copy refers to the former project's objects.
                let other = &mut self.sites[site];
                other.api.resolve(&mut other.state.vm);
                self.create_project_objects(site, "").await?;
                let other = &mut self.sites[site];
                other.api.label(&mut other.state.vm);
            }
        }
        let objects = [
            ("vm", "@vm"),
            ("vm", "@database"),
            ("security_group", "@web"),
            ("security_group", "@locked"),
        ];
        let objects = objects.map(|(kind, object)| json!({"kind": kind, "object": object}));
        let api = self.api().within("@shop")?;
        api.send("project_move @hr", json!({"objects": objects}))
            .await?;
        // The backup of a deleted VM stays in its project, which now lacks its security groups.
        let vm = self.api().id("@vm").to_owned();
        self.site().backup.take_if(|it| it.1 != vm);
        let (held, state) = (self.site().held(), self.state());
        state.vm["project"] = json!("@hr");
        for volume in state.attached().into_iter().chain(held) {
            state.volume(&volume)["project"] = json!("@hr");
        }
        Ok(())
    }
}

fn other(current: &Value, first: Value, second: Value) -> Value {
    if *current == first { second } else { first }
}
