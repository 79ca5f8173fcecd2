//! `lqx usage`.

use api::client::Client;
use api::monitoring::History;
use api::names::Ref;
use api::units::Millis;
use clap::{Args, Subcommand, ValueEnum};

use crate::failure::Failure;
use crate::output::{Output, joined, note, table, time};
use crate::size::bytes;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show a VM's CPU, memory, disk and network history
    Vm(Selection),
    /// Show a host's CPU, memory, disk and network history
    Host(Selection),
    /// Show the capacity and the used and provisioned space of pools and local storage
    Storage,
}

#[derive(Debug, Args)]
pub(super) struct Selection {
    /// Name or ID
    name: Ref,
    /// Period to show
    #[arg(long, default_value = "hour", value_name = "PERIOD")]
    last: Period,
}

/// The discriminant is the length in seconds.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Period {
    Hour = 3600,
    Day = 86_400,
    Month = 30 * 86_400,
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    let history = match command {
        Command::Vm(vm) => client.vm_history(vm.name, vm.last as u64).await?,
        Command::Host(host) => client.host_history(host.name, host.last as u64).await?,
        Command::Storage => return super::space::list(client, output).await,
    };
    if !history.unreachable_hosts.is_empty() {
        note(&format!(
            "warning: no history from {}",
            joined(&history.unreachable_hosts)
        ));
    }
    let headers = [
        "time",
        "cpu",
        "memory",
        "read/s",
        "written/s",
        "received/s",
        "sent/s",
    ];
    let rows = (0..history.times.len()).filter_map(|index| row(&history, index));
    output.object(&history, table(&headers, rows.collect()))
}

fn row(history: &History, index: usize) -> Option<Vec<String>> {
    let value = |series: &[Option<f32>]| *series.get(index)?;
    let size = |series| Some(bytes(value(series)? as u64));
    Some(vec![
        time(Millis(history.times[index].saturating_mul(1000))),
        format!("{:.1}%", value(&history.cpu_percent)?),
        size(&history.memory_bytes)?,
        size(&history.disk_read_bytes_per_second)?,
        size(&history.disk_write_bytes_per_second)?,
        size(&history.network_receive_bytes_per_second)?,
        size(&history.network_transmit_bytes_per_second)?,
    ])
}
