//! The VM resource: planning, reading, creating and deleting. `update` makes all other changes.
//!
//! A VM owns its boot disk and the other disks of its template, if the host confirms that they were
//! created for it. Every further disk is a volume resource, so no change to a VM's lists can
//! destroy data.

mod attributes;
mod desired;
mod devices;
mod disks;
mod guestinfo;
mod update;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use api::ErrorCode;
use api::endpoints;
use async_trait::async_trait;
use serde_json::{Value, json};

use super::{Definition, Plan, Resource, volumes};
use crate::cluster::Cluster;
use crate::error::{Error, Result, found};
use crate::schema::{from_reply, to_request};
use crate::value::{given, items, text, unknown};

/// Stands in the state for user data that the provider did not send.
const FOREIGN_USER_DATA: &str = "(changed outside Terraform)";

pub struct Vm(Definition);

impl Vm {
    pub fn new() -> Self {
        Self(Definition {
            name: "vm",
            doc: "A virtual machine.",
            attributes: attributes::all(),
        })
    }
}

#[async_trait]
impl Resource for Vm {
    fn definition(&self) -> &Definition {
        &self.0
    }

    fn validate(&self, config: &Value) -> Result<()> {
        let from_template = given(&config["template_id"]).is_some();
        let problem = if from_template && given(&config["boot_disk"]["image_id"]).is_some() {
            "set either `template_id` or `boot_disk.image_id`"
        } else if given(&config["windows"]).is_some() && config["template_id"].is_null() {
            "`windows` requires `template_id`"
        } else if given(&config["windows"]).is_some() && given(&config["cloud_init"]).is_some() {
            "set either `windows` or `cloud_init`"
        } else if (config["shutdown_timeout_seconds"].as_i64()).is_some_and(i64::is_negative) {
            "`shutdown_timeout_seconds` must not be negative"
        } else {
            return volumes::validate_place(&config["boot_disk"]);
        };
        Err(Error::Config(problem.to_owned()))
    }

    async fn plan(&self, cluster: &Cluster, plan: &mut Plan) {
        if plan.prior.is_null() {
            return;
        }
        let (config, prior, planned) = (&plan.config, &plan.prior, &mut plan.planned);
        disks::plan(config, prior, planned);
        volumes::plan_place(&config["boot_disk"], &mut planned["boot_disk"]);
        devices::plan_nics(config, prior, planned);
        // The default only keeps a VM running. It does not start one that was stopped on purpose.
        let was_down = matches!(text(&plan.seen["applied_power"]), "stopped" | "suspended");
        if config["power"].is_null() && was_down {
            planned["power"] = prior["power"].clone();
        }
        if ["power", "nics", "wait_for_address_seconds"]
            .iter()
            .any(|it| prior[it] != planned[it])
        {
            planned["addresses"] = unknown();
        }
        if plan.creates() {
            plan.warnings.push(format!(
                "Replacing VM {} deletes its boot disk and its snapshots.",
                plan.prior["name"]
            ));
            return;
        }
        if plan.planned != plan.prior && self.check(plan).is_ok() && !cluster.run.is_applying() {
            update::preview(cluster, plan).await;
        }
    }

    fn check(&self, plan: &Plan) -> Result<()> {
        if disks::lists_boot_disk(&plan.planned) {
            let problem = "`disks` lists the boot disk's volume";
            return Err(Error::Config(problem.to_owned()));
        }
        if !plan.creates() {
            volumes::check_size(&plan.prior["boot_disk"], &plan.planned["boot_disk"])?;
            return disks::check_restore(plan);
        }
        let config = &plan.config;
        let missing = |name: &&str| config["template_id"].is_null() && config[*name].is_null();
        match ["vcpus", "memory_mib"].into_iter().find(missing) {
            Some(name) => Err(Error::Config(format!("set `{name}` or `template_id`"))),
            None => Ok(()),
        }
    }

    async fn check_destroy(&self, cluster: &Cluster, id: &str) -> Result<()> {
        check_unprotected(cluster, id).await
    }

    async fn read(&self, cluster: &Cluster, key: &str, prior: &Value) -> Result<Value> {
        let mut vm = cluster.get(&endpoints::vm_get.info, &[key]).await?;
        // The API omits the last interfaces if they use DHCP.
        if let Some(Value::Array(reported)) = vm.pointer_mut("/cloud_init/interfaces") {
            let listed = items(&prior["cloud_init"]["interfaces"]).len();
            reported.resize(listed.max(reported.len()), json!({}));
        }
        let mut view = from_reply(&self.0.attributes, &vm);
        view["power"] = power(&vm).into();
        view["addresses"] = addresses(cluster, &vm).await.into();
        view["cdrom_image_ids"] = devices::media(&vm);
        view["instance_id"] = vm["cloud_init"]["instance_id"].clone();
        view["applied_power"] = prior["power"].clone();
        view["guestinfo"] = guestinfo::remaining(&prior["guestinfo"], &vm);
        disks::read(cluster, &vm, prior, &mut view).await?;
        // A VM can be in its project's resource pool without having asked for it.
        if !prior.is_null() && prior["resource_pool_id"].is_null() {
            view["resource_pool_id"] = Value::Null;
        }
        if vm["cloud_init"]["has_user_data"] == false {
            // An empty text shows that user data was removed outside Terraform.
            view["cloud_init"]["user_data"] = match given(&prior["cloud_init"]["user_data"]) {
                Some(_) => json!(""),
                None => Value::Null,
            };
        }
        Ok(view)
    }

    async fn compare(
        &self,
        cluster: &Cluster,
        prior: &Value,
        seen: &Value,
        view: &mut Value,
    ) -> Result<()> {
        if let Some(applied) = seen.get("applied_power") {
            view["applied_power"] = applied.clone();
        }
        // User data cannot be read back, but a change gives the VM a new instance ID.
        let (before, now) = (&seen["instance_id"], &view["instance_id"]);
        if before.is_string()
            && now.is_string()
            && before != now
            && prior["cloud_init"]["user_data"].is_string()
            && view["cloud_init"]["user_data"].is_null()
        {
            view["cloud_init"]["user_data"] = FOREIGN_USER_DATA.into();
        }
        // Between an import and its first apply, the state can give the VM a volume resource.
        let owned = disks::owned(view).into_iter();
        let managed: Value = owned.filter(|id| cluster.run.manages_volume(id)).collect();
        view["volume_resources"] = managed;
        disks::note_restore(cluster, prior, seen, view).await
    }

    async fn adopt(&self, cluster: &Cluster, view: &mut Value) -> Result<()> {
        disks::adopt(cluster, view).await
    }

    async fn create(&self, cluster: &Cluster, state: &mut Value) -> Result<()> {
        // A new VM has no protection to lose, although its disks are attached in several steps.
        let cluster = &cluster.accepting_risk(true);
        match given(&state["template_id"]) {
            Some(_) => deploy(cluster, state).await?,
            None => create_from_parts(cluster, state).await?,
        }
        let id = text(&state["id"]).to_owned();
        let mut current = self.read(cluster, &id, state).await?;
        // The VM already has these settings.
        for name in ["cloud_init", "host_id", "name", "nics"] {
            current[name] = state[name].clone();
        }
        let mut plan = Plan {
            prior: current,
            planned: state.clone(),
            ..Plan::default()
        };
        // The protection comes last, because the next apply must be able to replace a VM whose
        // creation has failed.
        let is_protected = plan.planned["deletion_protection"].take() == true;
        update::apply(cluster, &plan).await?;
        if is_protected {
            let (endpoint, request) = (&endpoints::vm_update, json!({"deletion_protection": true}));
            cluster.change(&endpoint.info, &[&id], &request).await?;
        }
        Ok(())
    }

    async fn update(&self, cluster: &Cluster, plan: &mut Plan) -> Result<()> {
        update::apply(cluster, plan).await
    }

    async fn delete(&self, cluster: &Cluster, plan: &mut Plan) -> Result<()> {
        let (prior, warnings) = (&plan.prior, &mut plan.warnings);
        let id = text(&prior["id"]);
        let mut own = Vec::new();
        let managed = items(&plan.seen["volume_resources"]);
        for key in disks::owned(prior) {
            if managed.contains(&json!(key)) {
                continue;
            }
            match found(cluster.get(&endpoints::volume_get.info, &[key]).await)? {
                Some(volume) if volume["created_for"] == id => own.push(key),
                Some(volume) => warnings.push(format!(
                    "Volume {} is kept, because the cluster has no record that it was created for \
                     VM {}. Delete it with `lqx volume delete` if it is not needed.",
                    volume["name"], prior["name"]
                )),
                None => {}
            }
        }
        if let Some(vm) = found(cluster.get(&endpoints::vm_get.info, &[id]).await)? {
            // A guest must flush what outlives the VM. If nothing does, it need not be asked.
            let has_others = (items(&vm["disks"]).iter())
                .any(|it| !own.contains(&text(&it["volume"])))
                || ["folders", "passthrough"]
                    .iter()
                    .any(|it| !items(&vm[it]).is_empty());
            if has_others {
                update::set_power(cluster, id, "stopped", prior).await?;
            } else if power(&vm) != "stopped" {
                let kill = &endpoints::vm_kill.info;
                cluster.change(kill, &[id], &Value::Null).await?;
            }
        }
        for volume in &own {
            volumes::wait_until_created(cluster, volume).await?;
        }
        // Once the VM is gone, a refresh would forget its volumes. So these steps go together.
        let cluster = cluster.uninterruptible();
        found(
            cluster
                .change(&endpoints::vm_delete.info, &[id], &Value::Null)
                .await,
        )?;
        for volume in own {
            match volumes::delete(&cluster, volume).await {
                Err(error) if error.code() == Some(ErrorCode::InUse) => {
                    warnings.push(format!("A disk of VM {} is kept: {error}.", prior["name"]));
                }
                other => other?,
            }
        }
        Ok(())
    }
}

/// Fails for a protected VM. The host would refuse only after the VM has been powered off.
pub async fn check_unprotected(cluster: &Cluster, id: &str) -> Result<()> {
    let vm = found(cluster.get(&endpoints::vm_get.info, &[id]).await)?.unwrap_or_default();
    if vm["deletion_protection"] != true {
        return Ok(());
    }
    let error = Error::Config(format!(
        "VM {} and its volumes are protected from deletion",
        vm["name"]
    ));
    Err(error.advise(
        "First set the VM's `deletion_protection = false` in an apply that destroys and replaces \
         neither the VM nor its volumes.",
    ))
}

fn power(vm: &Value) -> &'static str {
    match text(&vm["phase"]) {
        "stopped" | "stopping" | "failed" | "deleting" => "stopped",
        "suspending" | "suspended" => "suspended",
        // A phase of a newer host can have a running guest.
        _ => "running",
    }
}

/// The settings that both a creation and a deployment take.
fn settings(state: &Value) -> Value {
    let mut initial = attributes::settings();
    initial.retain(|it| it.name != "deletion_protection");
    let mut settings = to_request(&initial, state);
    if given(&state["nics"]).is_some() {
        let spec = |nic: &Value| to_request(&attributes::nic(), nic);
        settings["nics"] = items(&state["nics"]).iter().map(spec).collect();
    }
    if given(&state["cdrom_image_ids"]).is_some() {
        settings["cdroms"] = devices::drives(&state["cdrom_image_ids"]);
    }
    settings
}

async fn deploy(cluster: &Cluster, state: &mut Value) -> Result<()> {
    let mut settings = settings(state);
    let name = settings.as_object_mut().and_then(|it| it.remove("name"));
    let mut request = to_request(&attributes::customization(), state);
    (request["name"], request["settings"]) = (name.into(), settings);
    let host = disks::host_of_local_disks(cluster, state).await?;
    let disk = &state["boot_disk"];
    let fields = [
        ("host", &host),
        ("pool", &disk["pool_id"]),
        ("local", &disk["local"]),
        ("clone", &disk["clone"]),
        ("disk_size", &disk["size_mib"]),
    ];
    for (field, value) in fields {
        if let Some(value) = given(value) {
            request[field] = value.clone();
        }
    }
    let template = [text(&state["template_id"])];
    let reply = cluster
        .send(&endpoints::template_deploy.info, &template, &request)
        .await?;
    let made = &reply["vms"][0];
    state["id"] = made["vm"]["id"].clone();
    let volumes: Vec<_> = items(&made["vm"]["disks"])
        .iter()
        .map(|it| &it["volume"])
        .collect();
    if let Some((first, others)) = volumes.split_first() {
        disks::set_boot_volume(state, first);
        state["template_volume_ids"] = json!(others);
    }
    for task in items(&made["tasks"]) {
        cluster.wait(task).await?;
    }
    Ok(())
}

async fn create_from_parts(cluster: &Cluster, state: &mut Value) -> Result<()> {
    let mut request = settings(state);
    for (field, value) in to_request(&attributes::customization(), state)
        .as_object()
        .into_iter()
        .flatten()
    {
        request[field] = value.clone();
    }
    if request["boot"].is_null() {
        request["boot"] = json!({"firmware": {}});
    }
    if let Some(host) = given(&state["host_id"]) {
        request["host"] = host.clone();
    }
    request["disks"] = items(&state["disks"]).iter().map(disks::spec).collect();
    // The VM comes first: its placement chooses the boot disk's host, and its state records the
    // volume even if the copy is interrupted.
    let vm = cluster
        .send(&endpoints::vm_create.info, &[], &request)
        .await?;
    state["id"] = vm["id"].clone();
    if given(&state["boot_disk"]).is_none() {
        return Ok(());
    }
    let id = [text(&vm["id"])];
    let mut boot = begin_boot_volume(cluster, state, &vm["host"]).await;
    // If its host is full or lacks the pool, the VM follows the volume to another host.
    let refusal = boot.as_ref().err().and_then(Error::code);
    let follows = given(&state["host_id"]).is_none()
        && matches!(refusal, Some(ErrorCode::Exhausted | ErrorCode::NotReady));
    if follows {
        boot = begin_boot_volume(cluster, state, &Value::Null).await;
    }
    let boot = boot?;
    let volume = &boot["object"];
    disks::set_boot_volume(state, &volume["id"]);
    if follows && volume["host"] != vm["host"] {
        let request = json!({"host": volume["host"]});
        let moved = cluster
            .send(&endpoints::vm_move.info, &id, &request)
            .await?;
        cluster.wait(&moved["migration_task"]).await?;
    }
    cluster.wait(&boot["task"]).await
}

/// Starts to create the boot disk under a free name. A volume of an earlier VM is never reused.
async fn begin_boot_volume(cluster: &Cluster, state: &Value, host: &Value) -> Result<Value> {
    let mut number = 1;
    loop {
        let name = disks::boot_volume_name(state, number);
        match volumes::begin(cluster, &name, host, &state["id"], &state["boot_disk"]).await {
            Err(error) if error.code() == Some(ErrorCode::Exists) && number < 100 => number += 1,
            other => return other,
        }
    }
}

/// The addresses that the cluster assigned to the NICs, and those that the guest's agent reports.
async fn addresses(cluster: &Cluster, vm: &Value) -> Vec<String> {
    let agent = match vm["phase"] == "running" {
        // A guest without an agent is normal, and a silent agent must not delay a plan.
        true => {
            cluster
                .try_get(&endpoints::vm_agent.info, &[text(&vm["id"])])
                .await
        }
        false => Value::Null,
    };
    let (nics, interfaces) = (items(&vm["nics"]), items(&agent["interfaces"]));
    let position = |it: &Value| {
        nics.iter()
            .position(|nic| devices::same_mac(&nic["mac"], &it["mac"]))
    };
    // Container bridges and tunnels are left out, unless the guest has changed every MAC address.
    let mut interfaces: Vec<_> = interfaces.iter().map(|it| (position(it), it)).collect();
    if interfaces.iter().any(|(position, _)| position.is_some()) {
        interfaces.retain(|(position, _)| position.is_some());
    }
    interfaces.sort_by_key(|(position, _)| *position);
    let reported = interfaces
        .iter()
        .flat_map(|(_, it)| items(&it["addresses"]));
    let mut addresses = Vec::new();
    for entry in nics.iter().chain(reported) {
        // The guest chooses this text, so only an address gets into the state.
        match text(&entry["address"])
            .split('/')
            .next()
            .unwrap_or_default()
            .parse()
        {
            Ok(IpAddr::V4(address)) if address.is_link_local() => {}
            Ok(IpAddr::V6(address)) if address.is_unicast_link_local() => {}
            Ok(address) if !address.is_loopback() && !addresses.contains(&address) => {
                addresses.push(address)
            }
            _ => {}
        }
    }
    addresses.sort_by_key(IpAddr::is_ipv6);
    addresses.iter().map(ToString::to_string).collect()
}

async fn wait_for_address(cluster: &Cluster, id: &str, seconds: u64) -> Result<()> {
    let started = Instant::now();
    loop {
        let vm = cluster.get(&endpoints::vm_get.info, &[id]).await?;
        if !addresses(cluster, &vm).await.is_empty() {
            return Ok(());
        }
        if started.elapsed().as_secs() >= seconds {
            let error = Error::Config(format!(
                "VM {} has no address after {seconds} s",
                vm["name"]
            ));
            return Err(
                error.advise("Check that the guest runs an agent and has configured its NIC.")
            );
        }
        cluster
            .interruptible(tokio::time::sleep(Duration::from_secs(1)))
            .await?;
    }
}
