//! `hostd-dev`: runs a development cluster until it is interrupted.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result};
use api::joining::Invitation;
use clap::Parser;
use futures_util::{TryStreamExt as _, stream};
use hostd::http::assets::Assets;
use hostd_dev::{ADMIN, DevCluster, DevHost};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

/// Describes the running cluster to scripts.
const READY_FILE: &str = "cluster.json";

/// Run a development cluster with simulated VMs on 127.0.0.1
#[derive(Parser)]
struct Options {
    /// Directory for the cluster's files; an existing cluster is resumed
    #[arg(long)]
    dir: PathBuf,
    /// Number of hosts, 1 to 32
    #[arg(long, default_value_t = 3)]
    hosts: usize,
    /// Serve the dashboard from this directory
    #[arg(long, value_name = "DIR")]
    dashboard: Option<PathBuf>,
    /// Start a single host without an administrator and print its setup token
    #[arg(long)]
    first_visit: bool,
    /// Start one more host that waits for approval
    #[arg(long, conflicts_with = "first_visit")]
    pending_host: bool,
    /// Create stopped VMs until the cluster has this many
    #[arg(long, default_value_t = 0, conflicts_with = "first_visit")]
    vms: usize,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    hostd_sys::heap::release_large_blocks();
    let options = Options::parse();
    if let Some(dir) = options.dashboard {
        Assets::Directory(dir).install();
    }
    hostd_dev::Timers::REAL.store(&options.dir)?;
    if options.first_visit {
        return first_visit(&options.dir).await;
    }
    let started = Instant::now();
    let cluster = DevCluster::start(&options.dir, options.hosts).await?;
    create_vms(&cluster, options.vms).await?;
    let invitation = Invitation {
        address: Some(cluster.hosts[0].address.to_string()),
        fingerprint: cluster.fingerprint.to_string(),
        token: None,
    };
    let pending = match options.pending_host {
        true => Some(DevHost::start(&options.dir, "dev-new", Some(invitation)).await?),
        false => None,
    };
    let code = match &pending {
        Some(host) => await_join_code(host).await,
        None => None,
    };
    let dir = options.dir.display();
    println!("Development cluster ready in {:.1?}.", started.elapsed());
    println!("VMs, networks, hardware and load are SIMULATED: no guest code runs.\n");
    for host in &cluster.hosts {
        println!("  {:<12} https://{}", host.name, host.address);
    }
    println!("  fingerprint  {}", cluster.fingerprint);
    println!("  user         {ADMIN} (password in {dir}/password)");
    if let Some(code) = &code {
        println!("  join code    {code} (of dev-new)");
    }
    println!("  logs         {dir}/*/hostd.log");
    println!("\nIn another terminal:\n");
    if let Some(programs) = std::env::current_exe()?.parent() {
        println!("  export PATH=\"{}:$PATH\"", programs.display());
    }
    println!("  export LQX_CONFIG=\"{}\"", cluster.lqx_config.display());
    println!("  lqx host list\n\nPress Ctrl-C to stop. Delete {dir} to start over.");
    let login = json!({"user": ADMIN, "password": cluster.password, "join_code": code});
    serve(&options.dir, &cluster.hosts, login).await
}

/// A host that was approved in an earlier run has no code.
async fn await_join_code(host: &DevHost) -> Option<String> {
    for _ in 0..200 {
        if let Ok(Some(code)) = host.join_code() {
            return Some(code);
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    None
}

async fn first_visit(dir: &Path) -> Result<()> {
    let host = DevHost::start(dir, "dev-1", None).await?;
    let token = host
        .setup_token()
        .await?
        .context("the host is already set up: use another directory")?;
    println!(
        "SIMULATED host at https://{}, setup token {}",
        host.address, token.0
    );
    serve(dir, &[host], json!({"setup_token": token})).await
}

async fn create_vms(cluster: &DevCluster, count: usize) -> Result<()> {
    let api = &cluster.client(0)?;
    let missing = api.vm_list().await?.items.len()..count;
    stream::iter(missing.map(Ok))
        .try_for_each_concurrent(16, |number| async move {
            let name = format!("vm-{number:05}");
            let spec = json!({"name": name, "memory": 512, "vcpus": 1, "boot": {"firmware": {}}});
            api.vm_create(&serde_json::from_value(spec)?).await?;
            Ok(())
        })
        .await
}

/// Publishes the addresses and credentials, and waits for a signal.
async fn serve(dir: &Path, hosts: &[DevHost], mut description: Value) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    description["urls"] = hosts
        .iter()
        .map(|host| format!("https://{}", host.address))
        .collect();
    hostd::http::tls::write_private(&dir.join(READY_FILE), description.to_string().as_bytes())?;
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted?,
        _ = terminate.recv() => {}
    }
    // The directory may have been deleted already.
    let _ = std::fs::remove_file(dir.join(READY_FILE));
    Ok(())
}
