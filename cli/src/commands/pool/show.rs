//! `lqx pool list` and `lqx pool show`.

use api::client::Client;
use api::names::Ref;
use api::pools::{Pool, PoolKind, SharedLun};

use super::{replication, shared_lun};
use crate::commands::space;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, cause, time, word};
use crate::{limits, size};

pub(super) async fn list(client: &Client, output: Output) -> Result<(), Failure> {
    let pools = client.pool_list().await?.items;
    let headers = ["name", "state", "location", "volumes", "message"];
    output.list(&pools, &headers, |pool| {
        vec![
            pool.name.to_string(),
            replication::state(pool),
            location(pool),
            pool.volumes.to_string(),
            match (&pool.condition, &pool.replication) {
                (None, Some(status)) => replication::summary(status),
                (condition, _) => cause(condition),
            },
        ]
    })
}

pub(super) async fn show(client: &Client, pool: Ref, output: Output) -> Result<(), Failure> {
    let pool = client.pool_get(&pool).await?;
    let mut details = Details::of(&pool.name, pool.id);
    details
        .add("State", replication::phase(&pool))
        .add("Location", location(&pool));
    describe_settings(&mut details, &pool);
    let vm_state = match pool.separate_vm_states {
        0 => None,
        1 => Some("1 VM whose first disk is elsewhere".to_owned()),
        count => Some(format!("{count} VMs whose first disks are elsewhere")),
    };
    details
        .add("Volumes", pool.volumes)
        .each(
            "Trash",
            (pool.trash_bytes > 0).then(|| size::bytes(pool.trash_bytes)),
        )
        .each("Encryption", pool.encryption_required.then_some("required"))
        .each("VM state", vm_state)
        .each("Evacuation", pool.evacuation.iter().map(|it| &it.activity))
        .joined("Limits", limits::show("", &pool.limits))
        .add("Created", time(pool.created_at))
        .joined("Unsupported", pool.unsupported.iter().map(word));
    let mut capacities = client.capacity_list().await?.items.into_iter();
    if let Some(storage) = capacities.find(|it| it.pool == Some(pool.id)) {
        space::describe(&mut details, &storage);
    } else if let Some(status) = pool.status.as_ref().filter(|_| pool.replication.is_some()) {
        details
            .add("Capacity", size::bytes(status.total_bytes))
            .add("Used", size::bytes(status.used_bytes));
    }
    if let Some(status) = &pool.status {
        details
            .joined(
                "Metadata used",
                status.metadata_percent.map(|it| format!("{it} %")),
            )
            .joined(
                "Free on the array",
                status.array_free_bytes.map(size::bytes),
            )
            .joined("Warning", &status.warning);
        if pool.datastore.is_none() {
            details.each("LUN", status.luns.iter().map(describe_lun));
        }
    }
    let mut hosts = Vec::from_iter(pool.paths.iter().map(|it| (Kind::Host, it.host.0)));
    if let Some(datastore) = &pool.datastore {
        hosts.extend(datastore.hosts.iter().map(|it| (Kind::Host, it.host.0)));
    }
    hosts.extend(pool.unreachable_hosts.iter().map(|it| (Kind::Host, it.0)));
    let names = Names::lookup(client, output, hosts).await?;
    shared_lun::describe(&mut details, &pool, &names);
    describe_paths(&mut details, &pool, &names);
    details.conditions(&pool.condition);
    output.object(&pool, replication::show(&pool, details))
}

fn describe_settings(details: &mut Details, pool: &Pool) {
    if let PoolKind::CephRbd(ceph) = &pool.kind {
        details
            .each("Data pool", &ceph.data_pool)
            .each("Namespace", &ceph.namespace)
            .add(
                "Encrypted traffic",
                if ceph.encrypt == Some(true) {
                    "yes"
                } else {
                    "no"
                },
            );
    }
    if let PoolKind::Iscsi(iscsi)
    | PoolKind::SharedLun(SharedLun {
        iscsi: Some(iscsi), ..
    }) = &pool.kind
    {
        details
            .joined("Further portals", iscsi.portals.iter().flatten())
            .each("Mutual CHAP user", &iscsi.mutual_user);
    }
    if let Some(it) = &pool.lock_revocation {
        details
            .add("Lock revocation", if it.enabled { "on" } else { "off" })
            .each("Revocation problem", &it.problem);
    }
}

fn describe_paths(details: &mut Details, pool: &Pool, names: &Names) {
    for report in &pool.paths {
        let host = names.of(report.host.0);
        for path in &report.paths {
            let cause = path.cause.as_ref().map(|it| format!(" ({it})"));
            let (state, cause) = (word(&path.state), cause.unwrap_or_default());
            details.add("Path", format!("{host} to {}: {state}{cause}", path.portal));
        }
    }
    if pool.kind.host().is_none() {
        let hosts = pool.unreachable_hosts.iter().map(|it| names.of(it.0));
        details.each("Path", hosts.map(|it| format!("{it}: host unreachable")));
    }
}

fn location(pool: &Pool) -> String {
    match &pool.kind {
        PoolKind::Nfs { server, export } => format!("{server}:{export}"),
        PoolKind::LvmThin(lvm) if lvm.mirrored => format!("lvm mirror {}", lvm.disks.join(",")),
        PoolKind::LvmThin(lvm) => format!("lvm {}", lvm.disks.join(",")),
        PoolKind::CephRbd(ceph) => format!("ceph {}/{}", ceph.monitors.join(","), ceph.pool),
        PoolKind::Iscsi(iscsi) => format!("iscsi {}/{}", iscsi.portal, iscsi.target),
        PoolKind::SharedLun(settings) => shared_lun::location(settings),
        PoolKind::Replicated(_) => match &pool.replication {
            Some(status) => format!("replicated, {}", replication::extent(status)),
            None => "replicated".to_owned(),
        },
    }
}

fn describe_lun(lun: &api::pools::Lun) -> String {
    let contents = match lun.volume {
        Some(volume) => format!("volume {volume}"),
        None if lun.blank => "blank".to_owned(),
        None => "holds data".to_owned(),
    };
    let fencing = if lun.reservations {
        ""
    } else {
        ", no persistent reservations"
    };
    format!(
        "{}: {}, {contents}{fencing}",
        lun.number,
        size::bytes(lun.size_bytes)
    )
}
