//! `lqx status`, `lqx metrics` and `lqx version`.

use api::client::Client;
use serde_json::json;

use crate::failure::Failure;
use crate::output::{Details, Output, duration, yes_no};
use crate::size;

pub(super) async fn run(client: &Client, output: Output) -> Result<(), Failure> {
    let system = client.system_get().await?;
    let (reserved, total) = (
        size::mib(system.memory_promised),
        size::mib(system.memory_total),
    );
    let mut details = Details::default();
    details
        .each("Host", &system.hostname)
        .add("Version", &system.version)
        .add("Kernel", &system.kernel)
        .add("Uptime", duration(system.uptime_seconds))
        .each("Address", &system.addresses)
        .each("Fingerprint", &system.fingerprint)
        .add("Memory", format!("{reserved} of {total} reserved"))
        .add(
            "VMs",
            format!("{} of {} running", system.vms.running, system.vms.all),
        )
        .each(
            "VMs in unknown state",
            Some(system.vms.unknown).filter(|it| *it > 0),
        )
        .add("Secure Boot", yes_no(system.secure_boot))
        .add("TPM", yes_no(system.tpm))
        .conditions(&system.conditions);
    output.object(&system, details)
}

pub(super) async fn metrics(client: &Client, output: Output) -> Result<(), Failure> {
    let metrics = client.metrics_get().await?;
    output.object(&json!({ "metrics": metrics }), metrics.trim_end())
}

pub(super) async fn version(client: Option<Client>, output: Output) -> Result<(), Failure> {
    let own = env!("CARGO_PKG_VERSION");
    let server = match &client {
        Some(client) => client.health_get().await.ok().map(|health| health.version),
        None => None,
    };
    let text = match (&server, client) {
        (Some(server), _) => format!("lqx {own}, server {server}"),
        (None, Some(_)) => format!("lqx {own}, server unreachable"),
        (None, None) => format!("lqx {own}, not logged in"),
    };
    output.object(&json!({ "lqx": own, "appliance": server }), text)
}
