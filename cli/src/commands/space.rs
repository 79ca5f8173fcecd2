//! `lqx pool overcommit`, `lqx host overcommit`, and the space figures that other commands show.

use api::client::Client;
use api::hosts::HostPhase;
use api::monitoring::StorageCapacity;
use api::names::Ref;
use api::space::OvercommitSet;
use clap::Args;

use crate::failure::Failure;
use crate::output::{Details, Output};
use crate::size::bytes;

#[derive(Debug, Args)]
pub(crate) struct Overcommit {
    /// Name or ID
    name: Ref,
    /// How much may be provisioned, in percent of the capacity, such as 200; or `default`
    #[arg(value_name = "PERCENT", value_parser = limit)]
    limit: OvercommitSet,
}

fn limit(text: &str) -> Result<OvercommitSet, String> {
    if text.trim().eq_ignore_ascii_case("default") {
        return Ok(OvercommitSet::default());
    }
    match text.trim().trim_end_matches('%').trim_end().parse() {
        Ok(percent) => Ok(OvercommitSet {
            percent: Some(percent),
        }),
        Err(_) => Err("use a whole percentage such as 200, or `default`".to_owned()),
    }
}

impl Overcommit {
    pub(super) async fn of_pool(self, client: &Client, output: Output) -> Result<(), Failure> {
        client.pool_overcommit_set(&self.name, &self.limit).await?;
        self.report("pool", output)
    }

    pub(super) async fn of_host(self, client: &Client, output: Output) -> Result<(), Failure> {
        client.host_overcommit_set(&self.name, &self.limit).await?;
        self.report("local storage of host", output)
    }

    fn report(&self, noun: &str, output: Output) -> Result<(), Failure> {
        let limit = (self.limit.percent).map_or("the default".to_owned(), |it| format!("{it} %"));
        let text = format!("{noun} {}: overcommit limit set to {limit}", self.name);
        output.object(&self.limit, text)
    }
}

/// `lqx usage storage`.
pub(super) async fn list(client: &Client, output: Output) -> Result<(), Failure> {
    let all = client.capacity_list().await?.items;
    if output.is_json() {
        return output.object(&all, "");
    }
    let headers = [
        "name",
        "type",
        "size",
        "free",
        "used",
        "provisioned",
        "available",
        "limit",
        "trash",
    ];
    let measured = all.iter().map(|storage| {
        vec![
            storage.name.to_string(),
            storage.pool.map_or("local", |_| "pool").to_owned(),
            bytes(storage.total_bytes),
            bytes(storage.free_bytes),
            used(storage),
            bytes(storage.provisioned_bytes),
            storage.available_bytes.map(bytes).unwrap_or_default(),
            percent(storage).unwrap_or_default(),
            bytes(storage.trash_bytes),
        ]
    });
    let mut rows: Vec<_> = measured.collect();
    // An unreachable host reports no measurements.
    for host in client.host_list().await?.items {
        if host.phase == HostPhase::Silent && !host.witness {
            let mut row = vec![host.name.to_string(), "local".into(), "unreachable".into()];
            row.resize(headers.len(), String::new());
            rows.push(row);
        }
    }
    output.list(&rows, &headers, Vec::clone)
}

pub(super) fn describe(details: &mut Details, storage: &StorageCapacity) {
    details
        .add("Capacity", bytes(storage.total_bytes))
        .add("Used", used(storage))
        .add("Provisioned", bytes(storage.provisioned_bytes))
        .each("Available", storage.available_bytes.map(bytes))
        .each("Overcommit limit", percent(storage));
}

fn used(storage: &StorageCapacity) -> String {
    bytes(storage.total_bytes.saturating_sub(storage.free_bytes))
}

fn percent(storage: &StorageCapacity) -> Option<String> {
    storage.overcommit_percent.map(|it| format!("{it} %"))
}
