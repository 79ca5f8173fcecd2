//! `lqx cluster verify`: an acceptance test for hosts, storage and networks.
//!
//! `hosts`, `storage` and `network` make the checks, the latter two through a `guest`. They record
//! results in the `report`. `cleanup` finds the run's objects by name, so it needs no record.

mod cleanup;
mod guest;
mod hosts;
mod network;
mod report;
mod storage;

use std::time::{Duration, Instant};

use api::ErrorCode;
use api::client::{Client, ClientError};
use api::hosts::Host;
use api::names::{Name, Ref};
use api::networks::Network;
use api::pools::Pool;
use api::units::Mib;
use clap::{Args, ValueEnum};
use tokio::signal::unix::{SignalKind, signal};

use self::report::{Passed, Report, Subject};
use crate::args::seconds;
use crate::failure::Failure;
use crate::output::{Output, note};
use crate::size;
use crate::waiting::POLL_EVERY;

/// The guest writes copies of a pattern of this size.
const SIZE_UNIT_MIB: u64 = 8;
const SIZE_MAX_MIB: u64 = 64 << 10;
/// How long a request is repeated while the cluster reports a temporary obstacle.
const READY_WITHIN: Duration = Duration::from_secs(30);
/// Lets an interrupted request commit, so that the cleanup sees its object.
const SETTLE_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(crate) struct Verify {
    /// Run only these groups of checks, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "GROUPS")]
    only: Vec<Group>,
    /// Check only this host; can be repeated
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<Ref>,
    /// Check only this pool, and no local storage; can be repeated
    #[arg(long = "pool", value_name = "POOL")]
    pools: Vec<Ref>,
    /// Check only this network; can be repeated
    #[arg(long = "network", value_name = "NETWORK")]
    networks: Vec<Ref>,
    /// Amount of data for each throughput measurement, 8M to 64G
    #[arg(long, default_value = "256M", value_parser = amount)]
    size: Mib,
    /// Maximum time for each step
    #[arg(long, default_value = "300", value_name = "SECONDS", value_parser = seconds)]
    timeout: Duration,
    /// Only remove the objects of an interrupted verification
    #[arg(long, conflicts_with_all = ["only", "hosts", "pools", "networks"])]
    clean: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Group {
    /// Clocks and host network settings
    Hosts,
    /// Booting, disk I/O, flushes and live migration
    Storage,
    /// VLANs, MTUs and throughput between hosts
    Networks,
}

fn amount(text: &str) -> Result<Mib, String> {
    match size::parse(text)? {
        Mib(mib @ SIZE_UNIT_MIB..=SIZE_MAX_MIB) => Ok(Mib(mib.next_multiple_of(SIZE_UNIT_MIB))),
        _ => Err("expected 8M to 64G".to_owned()),
    }
}

/// What all checks share.
struct Run<'a> {
    client: &'a Client,
    options: &'a Verify,
    report: Report,
    /// Distinguishes this run's objects from those that an earlier run is still deleting.
    id: u32,
    objects: u32,
}

impl Run<'_> {
    fn new_name(&mut self) -> Name {
        self.objects += 1;
        cleanup::name(self.id, self.objects)
    }

    /// Frees the memory and space of finished checks. The final cleanup reports what remains.
    async fn remove(&self, names: &[Name]) {
        let selected = |name: &Name| names.contains(name);
        if let Err(problem) = cleanup::remove(self.client, &selected, self.options.timeout).await {
            note(&problem.to_string());
        }
    }
}

/// The objects to check.
struct Selection {
    hosts: Vec<Host>,
    pools: Vec<Pool>,
    networks: Vec<Network>,
}

pub(super) async fn run(client: Client, options: &Verify, output: Output) -> Result<(), Failure> {
    // Test objects always belong to the default project, where the cleanup looks for them.
    let client = client.with_project(None);
    let selection = select(&client, options).await?;
    let handle = |kind| signal(kind).map_err(Failure::here("could not handle Ctrl-C"));
    let mut interrupt = handle(SignalKind::interrupt())?;
    let mut terminate = handle(SignalKind::terminate())?;
    let mut interrupted = async || {
        tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {} }
    };
    let mut run = Run {
        client: &client,
        options,
        report: Report::new(),
        id: uuid::Uuid::new_v4().as_fields().0,
        objects: 0,
    };

    let completed = options.clean
        || tokio::select! {
            () = Box::pin(check(&mut run, selection)) => true,
            () = interrupted() => false,
        };
    let verified_something = options.clean || run.report.has_passed();
    let cleanup = async {
        if !completed {
            note("interrupted; removing the test objects (press Ctrl-C again to leave them)");
            tokio::time::sleep(SETTLE_TIME).await;
        }
        cleanup::remove(&client, &|_| true, options.timeout).await
    };
    let removed = tokio::select! {
        removed = cleanup => removed,
        () = interrupted() => Err(cleanup::unfinished("interrupted")),
    };
    let removed = removed.map(|_| Passed::new("no test objects remain"));
    run.report.add("cleanup", &Subject::default(), removed);
    run.report.print(output, completed)?;
    match run.report.failures() {
        _ if !completed => Err(Failure::Ended(
            "the verification was interrupted".to_owned(),
        )),
        0 if verified_something => Ok(()),
        0 => Err(Failure::Ended("no check could run".to_owned())),
        count => Err(Failure::Ended(format!("{count} check(s) failed"))),
    }
}

async fn select(client: &Client, options: &Verify) -> Result<Selection, Failure> {
    let mut selection = Selection {
        hosts: client.host_list().await?.items,
        pools: client.pool_list().await?.items,
        networks: client.network_list().await?.items,
    };
    let mut named = Vec::new();
    for host in &options.hosts {
        named.push(client.host_get(host).await?.id.0);
    }
    for pool in &options.pools {
        named.push(client.pool_get(pool).await?.id.0);
    }
    for network in &options.networks {
        named.push(client.network_get(network).await?.id.0);
    }
    let wanted = |filter: &[Ref], id| filter.is_empty() || named.contains(&id);
    selection.hosts.retain(|it| wanted(&options.hosts, it.id.0));
    selection.pools.retain(|it| wanted(&options.pools, it.id.0));
    let networks = &mut selection.networks;
    networks.retain(|it| wanted(&options.networks, it.id.0));
    Ok(selection)
}

async fn check(run: &mut Run<'_>, selection: Selection) {
    match cleanup::remove(run.client, &|_| true, run.options.timeout).await {
        Ok(0) => {}
        Ok(count) => note(&format!("removed {count} object(s) of an earlier run")),
        Err(problem) => note(&problem.to_string()),
    }
    let only = &run.options.only;
    let [hosts, storage, networks] = [Group::Hosts, Group::Storage, Group::Networks]
        .map(|group| only.is_empty() || only.contains(&group));
    if hosts {
        hosts::check(run, &selection.hosts).await;
    }
    if !storage && !networks {
        return;
    }
    let sites = hosts::prepare(run, selection.hosts).await;
    if storage {
        storage::check(run, &sites, &selection.pools).await;
    }
    if networks {
        network::check(run, &sites, &selection.networks).await;
    }
}

/// Repeats a request while something is not ready yet, as in a cluster that was just formed.
async fn when_ready<T>(
    mut request: impl AsyncFnMut() -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let started = Instant::now();
    loop {
        match request().await {
            Err(error)
                if error.code() == Some(ErrorCode::NotReady)
                    && started.elapsed() < READY_WITHIN => {}
            result => return result,
        }
        tokio::time::sleep(POLL_EVERY * 2).await;
    }
}
