//! Support bundles.
//!
//! A bundle has the replies of the endpoints that are listed here, never the replicated state
//! itself, so it cannot have a secret that the API withholds. Nothing is proposed, not even an
//! audit record, because the bundle is needed most when quorum is lost.

use std::io::{self, Write as _};
use std::time::Duration;

use api::ApiError;
use api::endpoints::{self as table, Info, LIMIT_MAX};
use api::ids::HostId;
use api::names::Name;
use api::system::LogLine;
use axum::body::{Body, to_bytes};
use axum::http::StatusCode;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::{BoxFuture, join_all};
use hostd_sys::tasks::spawn_blocking;
use serde_json::Value;

use crate::archive::archive;
use crate::host::time::utc;
use crate::http::call::{Call, Reply};
use crate::http::crash::{octets, vmm_log};
use crate::http::error::internal;
use crate::http::forwarding::internal_request;

const FILE_WITHIN: Duration = Duration::from_secs(10);
const HOST_WITHIN: Duration = Duration::from_secs(30);
const FILE_LEN_MAX: usize = 64 << 20;
/// Every archive has this file, with one line for each part that could not be collected.
const MISSING: &str = "missing.txt";

const CLUSTER_FILES: &[(&str, &Info)] = &[
    ("alerts.json", &table::alert_list.info),
    ("hosts.json", &table::host_list.info),
    ("capacity.json", &table::capacity_list.info),
    ("reserve.json", &table::reserve_get.info),
    ("balancing.json", &table::balancing_get.info),
    ("vms.json", &table::vm_list.info),
    ("volumes.json", &table::volume_list.info),
    ("images.json", &table::image_list.info),
    ("templates.json", &table::template_list.info),
    ("pools.json", &table::pool_list.info),
    ("encryption.json", &table::encryption_get.info),
    ("resource-pools.json", &table::resource_pool_list.info),
    ("networks.json", &table::network_list.info),
    ("routers.json", &table::router_list.info),
    ("overlay.json", &table::overlay_get.info),
    ("security-groups.json", &table::security_group_list.info),
    ("backup-targets.json", &table::backup_target_list.info),
    ("backup-schedules.json", &table::backup_schedule_list.info),
    ("schedules.json", &table::schedule_list.info),
    ("sites.json", &table::site_list.info),
    ("replicas.json", &table::replica_list.info),
    ("recovery-plans.json", &table::recovery_plan_list.info),
    ("import-plans.json", &table::import_plan_list.info),
    ("import-snapshots.json", &table::import_snapshot_list.info),
    ("tasks.json", &table::task_list.info),
    ("timeline.json", &table::timeline_list.info),
];

const HOST_FILES: &[(&str, &Info)] = &[
    ("system.json", &table::system_get.info),
    // In a partition, the hosts disagree about this.
    ("hosts.json", &table::host_list.info),
    ("health.json", &table::host_health_get.info),
    ("sensors.json", &table::host_sensors_get.info),
    ("boot.json", &table::host_boot_get.info),
    ("clock.json", &table::host_clock_get.info),
    ("options.json", &table::host_options_get.info),
    ("performance.json", &table::host_performance_get.info),
    ("network.json", &table::host_network_get.info),
    ("disks.json", &table::host_disk_list.info),
    ("metrics.txt", &table::metrics_get.info),
];

/// Fields that the API returns, but in which users may have put a secret.
const FREE_TEXT: [&str; 5] = [
    "access_key",
    "cmdline",
    "description",
    "notes",
    "source_url",
];
/// The API withholds fields with these names. They are removed in case it ever fails to.
const CREDENTIALS: [&str; 8] = [
    "guestinfo",
    "key",
    "mutual_secret",
    "passphrase",
    "password",
    "secret",
    "secret_key",
    "user_data",
];

/// A file's name, and its content or the reason why it is missing.
type File = (String, Result<Vec<u8>, String>);

pub(super) async fn support_bundle_get(call: Call) -> Result<Reply, ApiError> {
    let (hosts, _) = call.look(|state| {
        let hosts = state.hosts().map(|it| (it.id, label(it.id, &it.name)));
        hosts.collect::<Vec<_>>()
    })?;
    // Without quorum a host's phase is out of date, so every host is asked.
    let mut parts = Vec::new();
    for (host, label) in &hosts {
        let name = format!("hosts/{label}.tar.gz");
        parts.push(within(HOST_WITHIN, name, Box::pin(of_host(&call, *host))));
    }
    let cluster = Box::pin(of_cluster(&call));
    parts.push(within(HOST_WITHIN, "cluster.tar.gz".to_owned(), cluster));
    let files = join_all(parts).await;
    tracing::info!("created a support bundle");
    Ok(octets(Body::from(pack("", files))))
}

pub(super) async fn host_support_bundle_get(call: Call) -> Result<Reply, ApiError> {
    super::hosts::here(&call)?;
    let bundle = of_this_host(&call).await;
    let bundle = bundle.map_err(|cause| internal("could not create the bundle", &cause))?;
    Ok(octets(Body::from(bundle)))
}

/// Different names can have the same ASCII form, so the end of the ID is added.
fn label(host: HostId, name: &Name) -> String {
    format!("{}-{:08x}", name.hostname(), host.0.as_u128() & 0xffff_ffff)
}

async fn within(
    limit: Duration,
    name: String,
    content: BoxFuture<'_, Result<Vec<u8>, String>>,
) -> File {
    let content = tokio::time::timeout(limit, content).await;
    let late = |_| Err(format!("no answer within {limit:?}"));
    (name, content.unwrap_or_else(late))
}

async fn of_cluster(call: &Call) -> Result<Vec<u8>, String> {
    let files = replies(call, CLUSTER_FILES).await;
    compress("cluster/".to_owned(), files).await
}

async fn of_host(call: &Call, host: HostId) -> Result<Vec<u8>, String> {
    let services = call.services().map_err(|it| it.message)?;
    if services.host == host {
        return of_this_host(call).await;
    }
    let request = internal_request(&table::host_support_bundle_get.info, host)?;
    let reply = services.others.send(host, request).await?;
    match reply.status() {
        StatusCode::OK => bytes_of(Body::new(reply.into_body())).await,
        StatusCode::NOT_FOUND => Err("the host's version has no support bundles".to_owned()),
        status => Err(format!("the host answered with {status}")),
    }
}

async fn of_this_host(call: &Call) -> Result<Vec<u8>, String> {
    let context = &call.context;
    let services = call.services().map_err(|it| it.message)?;
    let (host, monitor) = (services.host, services.monitor.clone());
    let label = context.read(|state| state.host(host).map(|it| label(host, &it.name)));
    let mut files = replies(call, HOST_FILES).await;
    let log = log_text(&context.system.logs(None));
    files.push(("host.log".to_owned(), Ok(log.into_bytes())));
    match services.vms.vmm_logs() {
        Ok(vms) => files.extend(vms.into_iter().map(|vm| {
            let log = vmm_log(call, vm).map_err(|it| it.message);
            (format!("vmm/{vm}.log"), log.map(String::into_bytes))
        })),
        Err(error) => files.push(("vmm".to_owned(), Err(error.to_string()))),
    }
    let loops = serde_json::to_vec(&services.loops.status());
    files.push(("loops.json".to_owned(), loops.map_err(|it| it.to_string())));
    let evidence = spawn_blocking(move || monitor.health.evidence());
    // Reading the archived crashes hangs if the system disk does.
    match tokio::time::timeout(FILE_WITHIN, evidence).await {
        Ok(Ok(evidence)) => {
            for (name, content) in evidence {
                files.push((name, content.map(String::into_bytes)));
            }
        }
        _ => files.push((
            "kernel.log".to_owned(),
            Err("reading did not finish".to_owned()),
        )),
    }
    let folder = label.unwrap_or_else(|| host.to_string());
    compress(format!("{folder}/"), files).await
}

async fn replies(call: &Call, endpoints: &[(&'static str, &'static Info)]) -> Vec<File> {
    let mut files = Vec::new();
    for &(name, endpoint) in endpoints {
        let content = Box::pin(reply(call, endpoint));
        files.push(within(FILE_WITHIN, name.to_owned(), content));
    }
    join_all(files).await
}

/// Runs the handler of a read on this host, for all projects. The caller is an administrator.
async fn reply(call: &Call, endpoint: &'static Info) -> Result<Vec<u8>, String> {
    let mut routes = super::routes().into_iter();
    let route = routes.find(|it| it.endpoint.name == endpoint.name);
    let handler = route.ok_or("the endpoint has no handler")?.handler;
    let host = call.context.host().map_err(|it| it.message)?;
    let mut admission = call.admission.clone();
    admission.selected = None;
    // Tasks and the timeline have a smaller default. Other lists are complete without a limit.
    let is_history = ["task_list", "timeline_list"].contains(&endpoint.name);
    let inner = Call {
        path: vec![("host".to_owned(), host.to_string())],
        query: Vec::from_iter(is_history.then_some(("limit", LIMIT_MAX))),
        ..call.inner(endpoint, admission).map_err(|it| it.message)?
    };
    let body = match handler(inner).await.map_err(|it| it.message)? {
        Reply::Json { body, .. } => Body::from(body),
        Reply::Text { body, .. } => Body::from(body),
        Reply::Raw(response) | Reply::Forwarded(response) => response.into_body(),
        Reply::Empty { .. } => Body::empty(),
    };
    bytes_of(body).await
}

async fn bytes_of(body: Body) -> Result<Vec<u8>, String> {
    let bytes = to_bytes(body, FILE_LEN_MAX).await;
    bytes.map(Vec::from).map_err(|it| it.to_string())
}

fn log_text(lines: &[LogLine]) -> String {
    let mut text = String::new();
    for line in lines {
        text += &format!("{}.{:03}Z ", utc(line.at), line.at.0 % 1000);
        text += &format!("{} {}\n", line.level, line.message);
    }
    text
}

/// Redacts the JSON files, and returns all files as a `.tar.gz`.
async fn compress(folder: String, files: Vec<File>) -> Result<Vec<u8>, String> {
    let work = move || -> io::Result<Vec<u8>> {
        let files = files.into_iter().map(|(name, content)| match content {
            Ok(json) if name.ends_with(".json") => (name, redacted(&json)),
            content => (name, content),
        });
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&pack(&folder, files.collect()))?;
        encoder.finish()
    };
    let compressed = spawn_blocking(work).await.map_err(|it| it.to_string())?;
    compressed.map_err(|it| it.to_string())
}

fn pack(folder: &str, files: Vec<File>) -> Vec<u8> {
    let (mut present, mut missing) = (Vec::new(), String::new());
    for (name, content) in files {
        match content {
            Ok(bytes) => present.push((format!("{folder}{name}"), bytes)),
            Err(cause) => missing += &format!("{name}: {}\n", cause.replace('\n', " ")),
        }
    }
    present.push((format!("{folder}{MISSING}"), missing.into_bytes()));
    let entries = present.iter().map(|(name, it)| (name.as_str(), &it[..]));
    archive(&entries.collect::<Vec<_>>())
}

fn redacted(json: &[u8]) -> Result<Vec<u8>, String> {
    let mut value = serde_json::from_slice(json).map_err(|it| it.to_string())?;
    redact(&mut value);
    serde_json::to_vec_pretty(&value).map_err(|it| it.to_string())
}

fn redact(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(redact),
        Value::Object(fields) => {
            for (name, field) in fields {
                let name = name.as_str();
                let is_private = FREE_TEXT.contains(&name) || CREDENTIALS.contains(&name);
                match field {
                    Value::String(text) if is_private && !text.is_empty() => {
                        "(removed)".clone_into(text);
                    }
                    _ => redact(field),
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Collects the names of the fields below `schema` that have the type `Secret`.
    fn find_secrets(
        document: &Value,
        (field, schema): (&str, &Value),
        seen: &mut BTreeSet<String>,
        found: &mut BTreeSet<String>,
    ) {
        if let Some(reference) = schema["$ref"].as_str() {
            if reference.ends_with("/Secret") {
                found.insert(field.to_owned());
            } else if seen.insert(reference.to_owned()) {
                let target = document.pointer(&reference[1..]).unwrap();
                find_secrets(document, (field, target), seen, found);
            }
        }
        for item in schema.as_array().into_iter().flatten() {
            find_secrets(document, (field, item), seen, found);
        }
        for (key, inner) in schema.as_object().into_iter().flatten() {
            let is_field = schema.get("type").is_none_or(Value::is_object)
                && !["oneOf", "allOf", "anyOf"].contains(&key.as_str());
            let field = if is_field { key.as_str() } else { field };
            find_secrets(document, (field, inner), seen, found);
        }
    }

    #[test]
    fn a_bundle_only_reads_and_removes_every_field_that_can_hold_a_secret() {
        let document = api::openapi::document();
        let (mut seen, mut found) = (BTreeSet::new(), BTreeSet::new());
        for (_, endpoint) in CLUSTER_FILES.iter().chain(HOST_FILES) {
            assert!(!endpoint.writes(), "{}", endpoint.name);
            let reply = &document["paths"][endpoint.full_path()]["get"]["responses"]["200"];
            find_secrets(&document, ("", reply), &mut seen, &mut found);
        }
        assert!(found.contains("secret_key"), "{found:?}");
        for field in found {
            let json = format!(r#"{{"items": [{{"kind": {{"{field}": "hush"}}}}]}}"#);
            let text = String::from_utf8(redacted(json.as_bytes()).unwrap()).unwrap();
            assert!(!text.contains("hush"), "add `{field}` to CREDENTIALS");
        }
    }
}
