//! `lqx host options`, `lqx host performance`, `lqx host routing` and `lqx host clock`.

use api::client::Client;
use api::host_performance::PowerPolicy;
use api::names::Ref;
use clap::Args;

use crate::args::{Clearable, CommaList, choices};
use crate::failure::Failure;
use crate::output::{Details, Output, time, word, yes_no};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Host name or ID
    host: Ref,
    /// NTP servers; empty for those from DHCP, or else the cluster leader
    #[arg(long, value_name = "SERVER,...")]
    ntp: Option<CommaList<String>>,
    /// Whether the host kernel processes the packets of VMs that start from now on
    #[arg(long, value_name = "BOOL")]
    vhost_net: Option<bool>,
}

#[derive(Debug, Args)]
pub(crate) struct Routing {
    /// Host name or ID
    host: Ref,
    /// All static IPv4 routes; empty for none
    #[arg(long, value_name = "SUBNET=GATEWAY,...")]
    routes: Option<CommaList<String>>,
    /// Proxy for downloads, S3, webhooks and single sign-on; empty for none
    #[arg(long, value_name = "URL")]
    http_proxy: Option<Clearable<String>>,
    /// Domains and IP addresses to reach without the proxy
    #[arg(long, value_name = "SERVER,...")]
    no_proxy: Option<CommaList<String>>,
}

choices! {
    Power => PowerPolicy { Performance, Balanced, }
}

#[derive(Debug, Args)]
pub(crate) struct Performance {
    /// Host name or ID
    host: Ref,
    /// Whether the CPUs always run at their highest frequency, or follow the load
    #[arg(long, value_name = "POLICY")]
    power: Option<Power>,
    /// Whether VMs that start from now on never share the threads of one core
    #[arg(long, value_name = "yes|no", value_parser = crate::args::yes_or_no)]
    core_scheduling: Option<bool>,
}

pub(super) async fn performance(
    client: &Client,
    change: Performance,
    output: Output,
) -> Result<(), Failure> {
    let mut status = client.host_performance_get(&change.host).await?;
    let mut policy = status.policy;
    if change.power.is_some() || change.core_scheduling.is_some() {
        policy.power = change.power.map_or(policy.power, Into::into);
        policy.core_scheduling = change.core_scheduling.unwrap_or(policy.core_scheduling);
        status = client.host_performance_set(&change.host, &policy).await?;
    }
    let mut details = Details::default();
    details.add("Power policy", word(&policy.power));
    match status.governors.is_empty() {
        true => details.add("Governor", "none; the firmware controls the frequency"),
        false => details.joined("Governor", &status.governors),
    };
    match policy.core_scheduling && status.shares_cores {
        true => details.add("Core scheduling", "no; the kernel lacks it"),
        false => details.add("Core scheduling", yes_no(policy.core_scheduling)),
    };
    output.object(&status, details)
}

pub(super) async fn run(client: &Client, change: Options, output: Output) -> Result<(), Failure> {
    let mut options = client.host_options_get(&change.host).await?;
    if change.ntp.is_some() || change.vhost_net.is_some() {
        options.ntp_servers = change.ntp.map_or(options.ntp_servers, |servers| servers.0);
        options.disable_vhost_net = change.vhost_net.map_or(options.disable_vhost_net, |on| !on);
        options = client.host_options_set(&change.host, &options).await?;
    }
    let mut details = Details::default();
    match options.ntp_servers.is_empty() {
        true => details.add("NTP servers", "automatic"),
        false => details.joined("NTP servers", &options.ntp_servers),
    };
    details.add("vhost-net", yes_no(!options.disable_vhost_net));
    output.object(&options, details)
}

pub(super) async fn clock(client: &Client, host: &Ref, output: Output) -> Result<(), Failure> {
    let clock = client.host_clock_get(host).await?;
    let selected = clock.sources.iter().find(|source| source.selected);
    let sources = clock
        .sources
        .iter()
        .map(|source| match source.offset_microseconds {
            Some(offset) => format!("{}, offset {:+.3} ms", source.address, offset as f64 / 1e3),
            None => format!("{}, not responding", source.address),
        });
    let mut details = Details::default();
    details.each("Time", clock.time.map(time)).add(
        "Synchronized to",
        selected.map_or("none", |source| &source.address),
    );
    details.each("Source", sources).conditions(&clock.condition);
    output.object(&clock, details)
}

pub(super) async fn routing(client: &Client, set: Routing, output: Output) -> Result<(), Failure> {
    let before = client.host_routing_get(&set.host).await?;
    let mut routing = before.clone();
    routing.routes = set.routes.map_or(routing.routes, |it| it.0);
    routing.http_proxy = set.http_proxy.map_or(routing.http_proxy, |it| it.0);
    routing.no_proxy = set.no_proxy.map_or(routing.no_proxy, |it| it.0);
    if routing != before {
        client.host_routing_set(&set.host, &routing).await?;
    }
    let mut details = Details::default();
    details
        .each("Route", &routing.routes)
        .add("Proxy", routing.http_proxy.as_deref().unwrap_or("none"))
        .joined("No proxy for", &routing.no_proxy);
    output.object(&routing, details)
}
