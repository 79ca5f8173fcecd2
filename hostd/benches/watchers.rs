//! How soon all who watch know of a change.
//!
//! `cargo bench --workspace --bench watchers`; `docs/benchmarks/cluster.md` says what came of it.

use std::time::{Duration, Instant};

use anyhow::Result;
use api::hosts::Inventory;
use api::ids::HostId;
use api::units::Millis;
use futures_util::StreamExt as _;
use hostd::cluster::{Cluster, ClusterConfig, Founding};
use hostd::peers::Peers;
use hostd_state::apply::level::LEVEL;
use hostd_state::{Command, Meta};

const WATCHERS: usize = 1000;
const CHANGES: usize = 200;
/// Between two changes.
const PACE: Duration = Duration::from_millis(20);

#[tokio::main]
async fn main() -> Result<()> {
    // The harness is asked for its tests: there are none here.
    if std::env::args().any(|argument| argument == "--list") {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let me = HostId::mint();
    let cluster = Cluster::start(ClusterConfig {
        dir: dir.path().join("raft"),
        host: me,
        founding: Founding::Alone,
        peers: Peers::ephemeral(me)?,
        heartbeat: Duration::from_millis(250),
        election_min: Duration::from_secs(1),
        election_max: Duration::from_secs(2),
        level: LEVEL,
        lease: Duration::from_secs(10),
    })
    .await?;
    let tell = |command| cluster.propose(Meta::host(Millis::now()), command);
    tell(register(me, 0)).await?;
    let from = cluster.revision();
    let watching = (0..WATCHERS).map(|_| {
        let mut changes = Box::pin(cluster.changes().since(from)?);
        Ok(tokio::spawn(async move {
            let mut seen = Vec::with_capacity(CHANGES);
            while seen.len() < CHANGES && changes.next().await.is_some() {
                seen.push(Instant::now());
            }
            seen
        }))
    });
    let watching = watching.collect::<Result<Vec<_>>>()?;
    let mut told = Vec::with_capacity(CHANGES);
    for number in 0..CHANGES {
        tell(register(me, number + 1)).await?;
        told.push(Instant::now());
        tokio::time::sleep(PACE).await;
    }
    let mut last = told.clone();
    for watcher in watching {
        for (last, seen) in last.iter_mut().zip(watcher.await?) {
            *last = seen.max(*last);
        }
    }
    let mut took: Vec<Duration> = last
        .iter()
        .zip(&told)
        .map(|(last, told)| *last - *told)
        .collect();
    took.sort_unstable();
    println!(
        "{WATCHERS} watchers know of a change {:.1?} after its command is answered in the median, {:.1?} at the 99th percentile",
        took[CHANGES / 2],
        took[CHANGES * 99 / 100]
    );
    cluster.shutdown().await;
    Ok(())
}

fn register(host: HostId, version: usize) -> Command {
    Command::HostRegister {
        host,
        name: "alpha".parse().expect("a name"),
        version: version.to_string(),
        inventory: Inventory::default(),
        fingerprint: String::new(),
    }
}
