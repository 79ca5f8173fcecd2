//! Changes a VM in place: its configuration with one call, then its placement and power state.

use api::ErrorCode;
use api::client::ClientError;
use api::endpoints;
use serde_json::{Value, json};

use super::{desired, guestinfo, power, wait_for_address};
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::resources::{Plan, changes, follow_project, images, volumes};
use crate::value::{given, is_known, is_unknown, items, text};

const ALLOW_RESTART: &str = "Set `allow_restart = true`, or `power = \"stopped\"`.";
const FORCE_SHUTDOWN: &str = "Shut it down from inside the guest. To accept the loss of unwritten \
                              data, use `lqx vm power-off`, or apply `shutdown_timeout_seconds`.";

/// Warns of a restart and of a new run of cloud-init, which the host's dry run reports.
pub async fn preview(cluster: &Cluster, plan: &mut Plan) {
    let name = plan.prior["name"].clone();
    // The dry run would judge a VM that is about to be resumed as a suspended one.
    let is_resumed = plan.prior["power"] == "suspended" && plan.planned["power"] == "running";
    let mut reply = None;
    if is_known(&plan.config) && !is_resumed {
        match dry_run(cluster, plan).await {
            Ok(applied) => reply = Some(applied),
            // The token may only view, or the plan depends on other changes of the same run.
            Err(error) => plan.warnings.push(format!(
                "The changes to VM {name} could not be checked in advance: {error}."
            )),
        }
    }
    let (prior, planned) = (
        plan.prior["boot_disk"].clone(),
        plan.planned["boot_disk"].clone(),
    );
    if given(&planned).is_some() {
        volumes::preview_move(cluster, plan, &prior["volume_id"], [&prior, &planned]).await;
    }
    let stays_up = plan.prior["power"] != "stopped" && plan.planned["power"] != "stopped";
    let may_restart = plan.planned["allow_restart"] != false;
    let has_seed = !plan.planned["cloud_init"].is_null();
    let rerun = "run cloud-init again and get new SSH host keys";
    let Some(reply) = reply else {
        if stays_up && may_restart {
            let warning = format!("VM {name} may be shut down and started.");
            plan.warnings.push(warning);
        }
        if has_seed && plan.prior["cloud_init"] != plan.planned["cloud_init"] {
            let warning = format!("At its next start, VM {name} may {rerun}.");
            plan.warnings.push(warning);
        }
        return;
    };
    let differences = items(&reply["changes"]);
    let cause = differences.iter().find(|it| it["needs_restart"] == true);
    match cause
        .filter(|_| stays_up)
        .map(|it| text(&it["description"]))
    {
        Some(cause) if may_restart => {
            let warning = format!("VM {name} will be shut down and started to {cause}.");
            plan.warnings.push(warning);
        }
        Some(cause) => {
            let error = Error::Config(format!("VM {name} must be shut down to {cause}"));
            plan.warn_of(&error.advise(ALLOW_RESTART));
        }
        None => {}
    }
    if has_seed && differences.iter().any(|it| it["field"] == "cloud_init") {
        let warning = format!("At its next start, VM {name} will {rerun}.");
        plan.warnings.push(warning);
    }
}

/// The host's reply, or null if the configuration stays as it is. Also warns of risks.
async fn dry_run(cluster: &Cluster, plan: &mut Plan) -> Result<Value> {
    let (endpoint, id) = (
        &endpoints::vm_apply.info,
        text(&plan.prior["id"]).to_owned(),
    );
    let Some(mut request) = desired::request(plan, &get(cluster, &id).await?)? else {
        return Ok(Value::Null);
    };
    // A request that is refused for its restart would have no effects.
    let mut restarting = request.clone();
    restarting["allow_restart"] = true.into();
    plan.warn_of_risks(cluster, endpoint, json!({"vm": id}), &restarting)
        .await;
    request["dry_run"] = true.into();
    cluster.send(endpoint, &[&id], &request).await
}

pub async fn apply(cluster: &Cluster, plan: &Plan) -> Result<()> {
    let (prior, planned) = (&plan.prior, &plan.planned);
    let (id, wanted) = (text(&prior["id"]), text(&planned["power"]));
    let vm = get(cluster, id).await?;
    let request = desired::request(plan, &vm)?;
    // This comes first, so that a guest that is started or restarted finds the new values.
    if let Some(update) = guestinfo::request(&prior["guestinfo"], &planned["guestinfo"]) {
        let (endpoint, path) = (&endpoints::vm_guestinfo_update.info, [id]);
        cluster.send(endpoint, &path, &update).await?;
    }
    if wanted == "stopped" || (wanted == "running" && power(&vm) == "suspended") {
        set_power(cluster, id, wanted, planned).await?;
    }
    if let Some(request) = request {
        let may_restart = planned["allow_restart"] == true;
        let outcome = configure(cluster, id, request, may_restart).await;
        outcome.map_err(|error| advise(error, !may_restart && wanted != "stopped"))?;
        images::delete_superseded(cluster).await;
    }
    place(cluster, id, prior, planned).await?;
    set_power(cluster, id, wanted, planned).await?;
    match planned["wait_for_address_seconds"].as_u64() {
        Some(seconds @ 1..) if wanted == "running" && is_unknown(&planned["addresses"]) => {
            wait_for_address(cluster, id, seconds).await
        }
        _ => Ok(()),
    }
}

async fn get(cluster: &Cluster, id: &str) -> Result<Value> {
    cluster.get(&endpoints::vm_get.info, &[id]).await
}

async fn configure(cluster: &Cluster, id: &str, mut body: Value, may_restart: bool) -> Result<()> {
    body["allow_restart"] = may_restart.into();
    let (endpoint, path) = (&endpoints::vm_apply.info, [id]);
    let outcome = cluster.change(endpoint, &path, &body).await;
    let refusal = outcome.as_ref().err().and_then(Error::code);
    // The host restarts only a running VM.
    if may_restart
        && refusal == Some(ErrorCode::WrongPhase)
        && power(&get(cluster, id).await?) == "suspended"
    {
        set_power(cluster, id, "running", &Value::Null).await?;
        return cluster.change(endpoint, &path, &body).await.map(drop);
    }
    outcome.map(drop)
}

fn advise(error: Error, is_restart_forbidden: bool) -> Error {
    let has_failed_live = matches!(error, Error::Api(ClientError::TaskFailed(_)));
    let code = error.code();
    if is_restart_forbidden && (has_failed_live || code == Some(ErrorCode::WrongPhase)) {
        return error.advise(ALLOW_RESTART);
    }
    error
}

/// `state` has the attributes that allow a power-off.
pub async fn set_power(cluster: &Cluster, id: &str, wanted: &str, state: &Value) -> Result<()> {
    let (current, path) = (power(&get(cluster, id).await?), [id]);
    if current == wanted {
        return Ok(());
    }
    // A suspended guest is resumed first, so that it can shut down cleanly.
    if current != "running" {
        let start = &endpoints::vm_start.info;
        cluster.change(start, &path, &Value::Null).await?;
    }
    match wanted {
        "stopped" => {
            let timeout = state["shutdown_timeout_seconds"].as_u64();
            let outcome = cluster.shut_down(id, timeout).await;
            outcome.map_err(|error| match error.reason() {
                Some("shutdown_ignored") => error.advise(FORCE_SHUTDOWN),
                _ => error,
            })
        }
        "suspended" => {
            let suspend = &endpoints::vm_suspend.info;
            cluster.change(suspend, &path, &Value::Null).await.map(drop)
        }
        _ => Ok(()),
    }
}

/// Changes the boot disk's pool and size, the host and the project.
async fn place(cluster: &Cluster, id: &str, prior: &Value, planned: &Value) -> Result<()> {
    if let Some(volume) = planned["boot_disk"]["volume_id"].as_str() {
        volumes::move_and_grow(cluster, volume, &prior["boot_disk"], &planned["boot_disk"]).await?;
    }
    if changes("host_id", prior, planned) {
        move_to(cluster, id, &planned["host_id"]).await?;
    }
    follow_project(cluster, prior, planned, &[("vm", id)]).await
}

async fn move_to(cluster: &Cluster, id: &str, host: &Value) -> Result<()> {
    let (vm, path) = (get(cluster, id).await?, [id]);
    if vm["host"] == *host {
        return Ok(());
    }
    if power(&vm) == "running" {
        let (migrate, request) = (&endpoints::vm_migrate.info, json!({"to": host}));
        return cluster.change(migrate, &path, &request).await.map(drop);
    }
    let (endpoint, request) = (&endpoints::vm_move.info, json!({"host": host}));
    let moved = cluster.send(endpoint, &path, &request).await?;
    cluster.wait(&moved["migration_task"]).await
}
