//! `lqx host memory-tier`.

use std::time::{Duration, Instant};

use api::client::Client;
use api::hosts::Host;
use api::memory_tier::{MemoryTierPhase, MemoryTierSet};
use api::names::Ref;
use clap::Subcommand;

use crate::args::Wait;
use crate::failure::Failure;
use crate::output::{Output, word};
use crate::size;
use crate::waiting::retry;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Make a local disk the host's memory tier, or replace a failed tier
    Add {
        /// Host name or ID
        host: Ref,
        /// Disk ID from `lqx pool disks`
        disk: String,
        /// Destroy the data on a disk that is not blank
        #[arg(long)]
        erase: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Move tiered memory back into RAM and release the disk
    Remove {
        /// Host name or ID
        host: Ref,
        #[command(flatten)]
        wait: Wait,
    },
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    let (mut host, wait) = match command {
        Command::Add {
            host,
            disk,
            erase,
            wait,
        } => {
            let request = MemoryTierSet { disk, erase };
            (client.host_memory_tier_set(&host, &request).await?, wait)
        }
        Command::Remove { host, wait } => (client.host_memory_tier_remove(&host).await?, wait),
    };
    let (id, started) = (host.id, Instant::now());
    while !wait.no_wait && !is_settled(&host)? {
        if started.elapsed() > wait.timeout {
            let message = "the memory tier is still changing; see `lqx host show`";
            return Err(Failure::Timeout(message.to_owned()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        host = retry(async || client.host_get(id).await).await?;
    }
    let tier = describe(&host).unwrap_or_else(|| "none".to_owned());
    output.object(&host, format!("memory tier of host {}: {tier}", host.name))
}

pub(super) fn describe(host: &Host) -> Option<String> {
    let tier = host.memory_tier.as_ref()?;
    Some(match tier.phase {
        MemoryTierPhase::Ready => format!("{} on disk {}", size::mib(tier.size), tier.disk),
        phase => format!("disk {} ({})", tier.disk, word(&phase)),
    })
}

fn is_settled(host: &Host) -> Result<bool, Failure> {
    let Some(tier) = &host.memory_tier else {
        return Ok(true);
    };
    match &tier.condition {
        Some(problem) => Err(Failure::Ended(format!(
            "{}; {}",
            problem.cause, problem.next
        ))),
        None => Ok(tier.phase == MemoryTierPhase::Ready),
    }
}
