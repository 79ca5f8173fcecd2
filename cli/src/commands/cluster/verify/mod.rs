//! `lqx cluster verify`: an acceptance test for hosts, storage and networks.
//!
//! `hosted` follows a run on the hosts. For a user who may not start one, the checks run here.

mod hosted;

use std::time::Duration;

use api::ErrorCode;
use api::client::Client;
use api::names::Ref;
use api::units::Mib;
use api::verification::{
    SIZE_MAX_MIB, SIZE_UNIT_MIB, VerificationGroup, VerificationReport, VerificationRequest,
};
use clap::{Args, ValueEnum};
use hostd_verify::Event;
use serde_json::json;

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
    /// Only cancel a running verification and remove all test objects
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
    /// Migration, suspension and live upgrade of a busy guest with Windows' virtual hardware
    Hardware,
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
            Group::Hardware => VerificationGroup::Hardware,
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
    let last = client.verification_get().await?.last;
    let running = last.filter(|it| it.ended_at.is_none());
    if let Some(running) = running.filter(|_| options.clean) {
        note("cancelling the running verification");
        hosted::cancel(&client, running.task).await?;
        hosted::follow(&client, running.task, &mut 0).await?;
    }
    let unhandled = || Failure::here("could not handle Ctrl-C");
    let mut interrupt = crate::platform::interrupts().map_err(unhandled())?;
    let mut terminate = crate::platform::terminations().map_err(unhandled())?;
    let mut interrupted = async || {
        tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {} }
    };
    if !options.clean {
        match hosted::start(&client, &request, &mut interrupted).await {
            // A viewer can run the checks of the hosts, which only read.
            Err(Failure::Client(error)) if error.code() == Some(ErrorCode::Forbidden) => {
                note("you cannot start a verification task, so lqx runs the checks");
            }
            started => return hosted::run(&client, started?, output, interrupted).await,
        }
    }
    let selection = (!options.clean).then_some(selection);
    let running = hostd_verify::run(&client, &request, selection, Box::new(show), interrupted);
    let summary = running.await;
    conclude(&summary.report, summary.failure, output)
}

fn show(event: Event) {
    match event {
        Event::Line(line) => note(&escaped(&line, &[])),
        Event::Checked(_) | Event::Advanced(_) => {}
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
    let omitted = ((passed + failed + skipped) as usize).saturating_sub(report.checks.len());
    if omitted > 0 {
        note(&format!(
            "the report omits {omitted} check(s); select fewer objects to see them"
        ));
    }
    failure.map_or(Ok(()), |cause| Err(Failure::Ended(cause)))
}
