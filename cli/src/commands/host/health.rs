//! `lqx host health`.

use api::client::Client;
use api::health::{DiskHealth, KernelMessage};
use api::names::Ref;

use crate::failure::Failure;
use crate::output::{Details, Output, time, word};
use crate::size;

pub(super) async fn run(client: &Client, host: &Ref, output: Output) -> Result<(), Failure> {
    let health = client.host_health_get(host).await?;
    let space = health.state_partition.map(|it| {
        let total = size::bytes(it.total_bytes);
        format!("{}% of {total} used", it.used_percent())
    });
    let mut details = Details::default();
    details
        .conditions(&health.conditions)
        .each("State partition", space)
        .add("Last kernel crash", dated(health.last_crash.as_ref()))
        .add(
            "Last kernel error",
            dated(health.last_kernel_error.as_ref()),
        )
        .each("Disk", health.disks.iter().map(describe));
    output.object(&health, details)
}

fn dated(message: Option<&KernelMessage>) -> String {
    match message {
        Some(it) => format!("{}: {}", time(it.at), it.message),
        None => "none recorded".to_owned(),
    }
}

fn describe(disk: &DiskHealth) -> String {
    let mut facts = vec![word(&disk.status)];
    facts.extend(disk.temperature_celsius.map(|it| format!("{it} °C")));
    facts.extend(disk.wear_percent.map(|it| format!("{it}% worn")));
    facts.extend(disk.media_errors.map(|it| format!("{it} media errors")));
    facts.extend(disk.problems.iter().cloned());
    let (name, model, serial) = (&disk.name, &disk.model, &disk.serial);
    format!("{name} ({model}, serial {serial}): {}", facts.join(", "))
}
