//! One user's flood of requests disturbs neither the cluster nor other users.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use api::client::Client;
use api::hosts::Voting;
use api::ids::HostId;
use api::names::Ref;
use api::vms::{Vm, VmPhase};
use api::{ErrorCode, endpoints};
use futures_util::future::try_join_all;
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{Value, from_value, json};
use sha2::{Digest as _, Sha256};

use super::TIMEOUT;

const ACCEPTED: &str = "accepted-marker";
const REFUSED: &str = "refused-marker";
/// Parallel requests to each host. More than a user can have in flight.
const PARALLEL: usize = 72;

/// Starts a VM on each host, with its disk in a shared pool, and waits until HA protects them.
async fn protected_vms(cluster: &DevCluster, admin: &Client) -> Result<Vec<Vm>> {
    let nfs = json!({"nfs": {"server": "127.0.0.1", "export": "/vms"}});
    let spec = from_value(json!({"name": "nas", "kind": nfs}))?;
    let pool = admin.pool_create(&spec).await?;
    admin.task_wait(pool.task, TIMEOUT).await?;
    let sha256 = format!("{:x}", Sha256::digest([1]));
    let spec = json!({"name": "kernel", "kind": "kernel", "size_bytes": 1, "sha256": sha256});
    admin.image_create(&from_value(spec)?).await?;
    let kernel = std::io::Cursor::new([1_u8]);
    admin.image_upload("kernel", kernel, 1, None).await?;
    try_join_all(cluster.hosts.iter().map(|host| async move {
        let name = format!("on-{}", host.name);
        let spec = from_value(json!({"name": name, "size": 1, "pool": "nas"}))?;
        let volume = admin.volume_create(&spec).await?;
        admin.task_wait(volume.task, TIMEOUT).await?;
        let spec = from_value(json!({
            "name": name, "host": host.name, "memory": 64, "vcpus": 1,
            "boot": {"kernel": {"kernel": "kernel"}}, "disks": [{"volume": name}],
        }))?;
        // The pool and the kernel may not have reached this host yet.
        retry(async || Ok(admin.vm_create(&spec).await?)).await?;
        let started = retry(async || Ok(admin.vm_start(&name).await?)).await?;
        admin.task_wait(started.task, TIMEOUT).await?;
        retry(async || {
            let vm = admin.vm_get(&name).await?;
            ensure!(vm.leased && vm.unprotected.is_none(), "{vm:?}");
            Ok(vm)
        })
        .await
    }))
    .await
}

/// A client for each host, of a user who only operates one project. That has the VM `target`.
async fn operator(cluster: &DevCluster, admin: &Client) -> Result<Vec<Client>> {
    let spec = from_value(json!({"name": "shop"}))?;
    admin.project_create(&spec).await?;
    let password = "a long enough password";
    let spec = from_value(json!({"name": "olga", "password": password, "role": "none"}))?;
    admin.user_create(&spec).await?;
    let spec = from_value(json!({
        "subject_kind": "user", "subject": "olga", "role": "operator",
        "scope_kind": "project", "scope": "shop",
    }))?;
    admin.grant_create(&spec).await?;
    let spec = from_value(json!({"name": "olga", "password": password}))?;
    let token = admin.session_create(&spec).await?.secret;
    let project: Ref = "shop".parse()?;
    let mut clients = Vec::new();
    for index in 0..cluster.hosts.len() {
        let client = cluster.client(index)?.with_token(token.clone());
        clients.push(client.with_project(project.clone()));
    }
    let spec = json!({"name": "target", "memory": 64, "vcpus": 1, "boot": {"firmware": {}}});
    clients[0].vm_create(&from_value(spec)?).await?;
    for client in &clients {
        retry(async || Ok(client.vm_get("target").await?)).await?;
    }
    Ok(clients)
}

/// Returns the code of the refusal, if the update is refused.
async fn update(client: &Client, body: &Value) -> Result<Option<ErrorCode>> {
    let endpoint = &endpoints::vm_update.info;
    let call = client.call_untyped(endpoint, &["target"], &[], Some(body), None);
    match call.await {
        Ok(_) => Ok(None),
        Err(error) if error.code().is_some() => Ok(error.code()),
        Err(error) => Err(error.into()),
    }
}

/// Every twelfth request is oversized. Any request may be turned away to limit the load.
async fn flood(clients: &[Client]) -> Result<()> {
    let valid = json!({"notes": ACCEPTED.repeat(200)});
    let oversized = [
        json!({"notes": REFUSED.repeat(15_000)}),
        json!({"tags": vec![REFUSED; 12_000]}),
    ];
    let mut requests = Vec::new();
    for client in clients {
        for number in 0..PARALLEL {
            requests.push(match number % 12 {
                0 => (
                    client,
                    &oversized[number / 12 % 2],
                    Some(ErrorCode::Invalid),
                ),
                _ => (client, &valid, None),
            });
        }
    }
    let results = try_join_all(requests.iter().map(|it| update(it.0, it.1))).await?;
    for ((_, _, expected), result) in requests.iter().zip(&results) {
        let is_shed = matches!(
            result,
            Some(ErrorCode::RateLimited | ErrorCode::Unavailable)
        );
        ensure!(
            result == expected || is_shed,
            "{result:?}, not {expected:?}"
        );
    }
    ensure!(results.contains(&None) && results.contains(&Some(ErrorCode::Invalid)));
    Ok(())
}

async fn leader(admin: &Client) -> Result<HostId> {
    let hosts = admin.host_list().await?.items;
    let leader = hosts.iter().find(|it| it.voting == Some(Voting::Leads));
    Ok(leader.context("no leader")?.id)
}

/// Writes and watches the leader, until either fails.
async fn bystand(admin: &Client, first_leader: HostId, writes: &mut u32) -> Result<()> {
    loop {
        let spec = from_value(json!({"notes": writes.to_string()}))?;
        admin.vm_update("on-dev-1", &spec).await?;
        *writes += 1;
        ensure!(leader(admin).await? == first_leader, "the leader changed");
    }
}

fn files_with(text: &str, dir: &Path) -> Result<String> {
    let mut grep = Command::new("grep");
    let output = grep.args(["-rlsF", text]).arg(dir).output()?;
    Ok(String::from_utf8(output.stdout)?)
}

#[tokio::test]
async fn a_flood_of_valid_and_oversized_writes_causes_no_failover() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = DevCluster::start(dir.path(), 3).await?;
    let admin = cluster.client(0)?;
    let vms = protected_vms(&cluster, &admin).await?;
    let clients = operator(&cluster, &admin).await?;
    let first_leader = leader(&admin).await?;

    let mut writes = 0;
    tokio::select! {
        flooded = flood(&clients) => flooded?,
        stopped = bystand(&admin, first_leader, &mut writes) => bail!("bystander: {stopped:?}"),
    }
    assert!(writes > 0, "another user had to wait for the flood to end");

    // This write follows all of the flood's in the log.
    let last = from_value(json!({"notes": "done"}))?;
    admin.vm_update("on-dev-1", &last).await?;
    assert_eq!(leader(&admin).await?, first_leader);
    for before in vms {
        let vm = admin.vm_get(before.id).await?;
        let expected = (VmPhase::Running, before.host, before.generation);
        assert_eq!((vm.phase, vm.host, vm.generation), expected, "{vm:?}");
    }
    assert_ne!(files_with(ACCEPTED, dir.path())?, "", "the search is blind");
    assert_eq!(files_with(REFUSED, dir.path())?, "");
    Ok(())
}
