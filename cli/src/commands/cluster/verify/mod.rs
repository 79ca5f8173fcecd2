//! `lqx cluster verify`: an acceptance test for hosts, storage and networks.

use std::time::Duration;

use api::client::Client;
use api::names::Ref;
use api::units::Mib;
use api::verification::{
    SIZE_MAX_MIB, SIZE_UNIT_MIB, VerificationGroup, VerificationReport, VerificationRequest,
};
use clap::{Args, ValueEnum};
use hostd_verify::Event;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::args::seconds;
use crate::failure::Failure;
use crate::output::{Output, escaped, note};
use crate::size;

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
        Mib(mib @ SIZE_UNIT_MIB..=SIZE_MAX_MIB) => Ok(Mib(mib)),
        _ => Err("expected 8M to 64G".to_owned()),
    }
}

impl Verify {
    fn request(&self) -> VerificationRequest {
        let only = self.only.iter().map(|group| match group {
            Group::Hosts => VerificationGroup::Hosts,
            Group::Storage => VerificationGroup::Storage,
            Group::Networks => VerificationGroup::Networks,
        });
        VerificationRequest {
            only: only.collect(),
            hosts: self.hosts.clone(),
            pools: self.pools.clone(),
            networks: self.networks.clone(),
            size: Some(self.size),
            timeout_seconds: Some(u32::try_from(self.timeout.as_secs()).unwrap_or(u32::MAX)),
        }
    }
}

pub(super) async fn run(client: Client, options: &Verify, output: Output) -> Result<(), Failure> {
    // Test objects always belong to the default project, where the cleanup looks for them.
    let client = client.with_project(None);
    let request = options.request();
    let selection = hostd_verify::select(&client, &request).await?;
    let handle = |kind| signal(kind).map_err(Failure::here("could not handle Ctrl-C"));
    let mut interrupt = handle(SignalKind::interrupt())?;
    let mut terminate = handle(SignalKind::terminate())?;
    let interrupted = async || {
        tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {} }
    };
    let selection = (!options.clean).then_some(selection);
    let running = hostd_verify::run(&client, &request, selection, Box::new(show), interrupted);
    let summary = running.await;
    conclude(&summary.report, summary.failure, output)
}

fn show(event: Event) {
    match event {
        Event::Line(line) => note(&escaped(&line, &[])),
        Event::Interrupted => {
            note("interrupted; removing the test objects (press Ctrl-C again to leave them)");
        }
    }
}

fn conclude(
    report: &VerificationReport,
    failure: Option<String>,
    output: Output,
) -> Result<(), Failure> {
    let (passed, failed, skipped) = (report.passed, report.failed, report.skipped);
    if output.is_json() {
        output.object(&json!(report), "")?;
    } else {
        let headers = ["result", "check", "host", "object", "detail"];
        output.list(&report.checks, &headers, hostd_verify::row)?;
        note(&format!(
            "{passed} passed, {failed} failed, {skipped} skipped"
        ));
    }
    failure.map_or(Ok(()), |cause| Err(Failure::Ended(cause)))
}
