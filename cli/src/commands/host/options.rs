//! `lqx host options` and `lqx host clock`.

use api::client::Client;
use api::names::Ref;
use clap::Args;

use crate::args::CommaList;
use crate::failure::Failure;
use crate::output::{Details, Output, time, yes_no};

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
