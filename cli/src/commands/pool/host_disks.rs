//! `lqx pool disks`: the disks that pools could use.

use api::client::Client;
use api::hosts::HostPhase;
use api::ids::HostId;
use api::names::{Name, Ref};
use api::pools::HostDisk;
use serde::Serialize;

use crate::failure::Failure;
use crate::output::{Output, note};
use crate::size;

const HEADERS: [&str; 7] = [
    "host", "id", "device", "size", "model", "contents", "unusable",
];

#[derive(Serialize)]
struct ClusterDisk {
    host: HostId,
    host_name: Name,
    #[serde(flatten)]
    disk: HostDisk,
}

pub(super) async fn of_host(client: &Client, host: &Ref, output: Output) -> Result<(), Failure> {
    let disks = client.host_disk_list(host).await?.items;
    output.list(&disks, &HEADERS[1..], row)
}

/// Lists the disks of all members, and warns about each member that does not answer.
pub(super) async fn of_cluster(client: &Client, output: Output) -> Result<(), Failure> {
    let mut hosts = client.host_list().await?.items;
    hosts.retain(|host| !host.witness);
    hosts.sort_by(|a, b| a.name.cmp(&b.name));
    let mut all = Vec::new();
    for host in hosts {
        let omitted = |cause: &str| {
            note(&format!(
                "warning: the disks of host {} are not listed: {cause}",
                host.name
            ));
        };
        match host.phase {
            HostPhase::Pending | HostPhase::Joining => {}
            HostPhase::Silent => omitted("the host is unreachable"),
            HostPhase::Up => match client.host_disk_list(host.id).await.map_err(Failure::from) {
                Ok(list) => all.extend(list.items.into_iter().map(|disk| ClusterDisk {
                    host: host.id,
                    host_name: host.name.clone(),
                    disk,
                })),
                Err(failure) if failure.is_transient() => omitted(&failure.to_string()),
                Err(failure) => return Err(failure),
            },
        }
    }
    output.list(&all, &HEADERS, |it| {
        [vec![it.host_name.to_string()], row(&it.disk)].concat()
    })
}

fn row(it: &HostDisk) -> Vec<String> {
    vec![
        it.id.clone().unwrap_or_default(),
        it.disk.name.clone(),
        size::bytes(it.disk.size_bytes),
        it.disk.model.clone(),
        it.disk.content.clone(),
        it.unusable.clone().unwrap_or_default(),
    ]
}
