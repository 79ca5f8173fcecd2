//! An acceptance test for hosts, storage and networks. It is an API client and prints nothing.
//!
//! `hosts`, `storage`, `network` and `hardware` make the checks, all but the first through a
//! `guest`. They record results in the `report`. `cleanup` finds the run's objects by name, so it
//! needs no record.

mod cleanup;
mod guest;
mod hardware;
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
use api::verification::{
    SIZE_UNIT_MIB, VerificationGroup as Group, VerificationReport, VerificationRequest,
};

pub use self::cleanup::clean_once;
pub use self::report::{Event, row};
use self::report::{Passed, Report, Subject};

const POLL_EVERY: Duration = Duration::from_millis(500);
/// How long a request is repeated while the cluster reports a temporary obstacle.
const READY_WITHIN: Duration = Duration::from_secs(30);
/// Lets an interrupted request commit, so that the cleanup sees its object.
pub const SETTLE_TIME: Duration = Duration::from_secs(2);

/// A request with its defaults filled in.
#[derive(Debug)]
struct Options {
    only: Vec<Group>,
    has_named_pools: bool,
    size: Mib,
    timeout: Duration,
}

/// How a run ended.
#[derive(Debug)]
pub struct Summary {
    /// All results.
    pub report: VerificationReport,
    /// Whether all test objects were removed.
    pub is_clean: bool,
    /// Why the verification did not pass.
    pub failure: Option<String>,
}

/// What all checks share.
struct Run<'a> {
    client: &'a Client,
    options: &'a Options,
    report: Report,
    /// Distinguishes this run's objects from those that an earlier run is still deleting.
    id: u16,
    objects: u16,
}

impl Run<'_> {
    fn new_name(&mut self) -> Name {
        self.objects = self.objects.wrapping_add(1);
        api::verification::object_name(self.id, self.objects)
    }

    /// Frees the memory and space of finished checks. The final cleanup reports what remains.
    async fn remove(&self, names: &[Name]) {
        let selected = |name: &Name| names.contains(name);
        if let Err(problem) = cleanup::remove(self.client, &selected, self.options.timeout).await {
            self.report.note(problem.to_string());
        }
    }
}

/// The objects to check.
#[derive(Debug)]
pub struct Selection {
    hosts: Vec<Host>,
    pools: Vec<Pool>,
    networks: Vec<Network>,
}

/// Checks the selection, if there is one, and removes all test objects. `client` must have no
/// project selected. One call of `interrupted` ends the checks, and another ends the cleanup.
pub async fn run(
    client: &Client,
    request: &VerificationRequest,
    selection: Option<Selection>,
    observer: Box<dyn Fn(Event)>,
    mut interrupted: impl AsyncFnMut(),
) -> Summary {
    let options = Options {
        only: request.only.clone(),
        has_named_pools: !request.pools.is_empty(),
        size: Mib(request
            .size
            .map_or(256, |it| it.0.next_multiple_of(SIZE_UNIT_MIB))),
        timeout: Duration::from_secs(request.timeout_seconds.unwrap_or(300).into()),
    };
    let mut run = Run {
        client,
        options: &options,
        report: Report::new(observer),
        id: uuid::Uuid::new_v4().as_fields().1,
        objects: 0,
    };

    // This comes first, because such a VM can block the removal of the test images.
    match cleanup::legacy_objects(client).await {
        Ok(kept) if kept.is_empty() => {}
        Ok(kept) => run.report.note(format!(
            "keeping {}; delete them if lqx 0.3.0 left them behind",
            kept.join(", ")
        )),
        Err(error) => run
            .report
            .note(format!("could not list older test objects: {error}")),
    }
    let only_cleans = selection.is_none();
    let completed = match selection {
        None => true,
        Some(selection) => tokio::select! {
            () = Box::pin(check(&mut run, selection)) => true,
            () = interrupted() => false,
        },
    };
    let verified_something = only_cleans || run.report.results.passed > 0;
    let cleanup = async {
        if !completed {
            run.report.send(Event::Interrupted);
            tokio::time::sleep(SETTLE_TIME).await;
        }
        cleanup::remove(client, &|_| true, options.timeout).await
    };
    let removed = tokio::select! {
        removed = cleanup => removed,
        () = interrupted() => Err(cleanup::unfinished("interrupted")),
    };
    let removed = removed.map(|_| Passed::new("no test objects remain"));
    let is_clean = run.report.add("cleanup", &Subject::default(), removed);
    let mut report = run.report.results;
    report.completed = completed;
    let failure = match report.failed {
        _ if !completed => Some("the verification was interrupted".to_owned()),
        0 if verified_something => None,
        0 => Some("no check could run".to_owned()),
        count => Some(format!("{count} check(s) failed")),
    };
    Summary {
        report,
        is_clean,
        failure,
    }
}

/// Looks up the objects that a request selects.
pub async fn select(
    client: &Client,
    options: &VerificationRequest,
) -> Result<Selection, ClientError> {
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
        Ok(count) => run
            .report
            .note(format!("removed {count} object(s) of an earlier run")),
        Err(problem) => run.report.note(problem.to_string()),
    }
    let only = &run.options.only;
    let is_selected = |group| only.is_empty() || only.contains(&group);
    // Each group that needs guests, with its share of the progress.
    let mut groups = vec![
        (Group::Storage, 2),
        (Group::Networks, 1),
        (Group::Hardware, 3),
    ];
    groups.retain(|(group, _)| is_selected(*group));
    if is_selected(Group::Hosts) {
        hosts::check(run, &selection.hosts).await;
    }
    if groups.is_empty() {
        return;
    }
    let sites = hosts::prepare(run, selection.hosts).await;
    let (mut start, total) = (5, groups.iter().map(|(_, share)| share).sum::<usize>());
    for (group, share) in groups {
        run.report.stage = (start, start + 90 * share / total);
        start = run.report.stage.1;
        let (pools, networks) = (&selection.pools, &selection.networks);
        match group {
            Group::Storage => storage::check(run, &sites, pools).await,
            Group::Networks => network::check(run, &sites, networks).await,
            Group::Hardware => hardware::check(run, &sites, pools, networks).await,
            Group::Hosts => {}
        }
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
