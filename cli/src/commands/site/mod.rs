//! `lqx site`: pairing and replication. Tests and failover are in `lqx recovery`.

mod protection;
pub(super) mod replicas;

use api::client::Client;
use api::names::{Name, Ref};
use api::sites::{Site, SiteCreate, SiteUpdate};
use api::units::Mib;
use api::users::Secret;
use clap::{Args, Subcommand};

use self::protection::{Protection, Selectors};
use self::replicas::{Override, Selection};
use super::backup::LongWait;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, cause, joined, note, time};
use crate::size;
use crate::terminal::{confirm, wrapped_code};

const EXAMPLES: &str = "At the recovery site, which prints a code:
  lqx site pair main

Then at the primary site:
  lqx site pair dr --code CODE --tag prod";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the other sites
    List,
    /// Show a site and its replication rules
    Show {
        /// Site name or ID
        site: Ref,
    },
    /// Create a pairing code, or pair with the cluster that created one
    #[command(aliases = ["create", "add"], after_help = EXAMPLES)]
    Pair(Box<Pair>),
    /// Change a site's limits, addresses or fingerprint
    #[command(alias = "update")]
    Set(Set),
    /// Stop all communication with a site, such as one that is compromised
    ///
    /// Standbys stay, and no recovery point expires. Tests and unplanned failovers still work.
    Pause {
        /// Site name or ID
        site: Ref,
    },
    /// Resume replication with a paused site, and the expiry of its recovery points
    Resume {
        /// Site name or ID
        site: Ref,
    },
    /// Remove a site and revoke its credential; run it at both sites
    #[command(aliases = ["delete", "rm", "remove"])]
    Unpair {
        /// Site name or ID
        site: Ref,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Replicate VMs to a site, and wait for their first recovery points
    ///
    /// The settings replace earlier ones for the selected VMs. A tag or project also selects VMs
    /// that are created later.
    Protect {
        /// Site name or ID
        site: Ref,
        #[command(flatten)]
        protection: Protection,
    },
    /// Stop replicating VMs; the other site keeps their standbys until `lqx site release`
    Unprotect {
        /// Site name or ID
        site: Ref,
        #[command(flatten)]
        selectors: Selectors,
    },
    /// Show the role and lag of each replicated VM
    Status {
        /// Site name or ID [default: all]
        site: Option<Ref>,
    },
    /// List the recovery points that this cluster holds of a VM, newest first
    Points {
        /// VM name or ID
        vm: Ref,
    },
    /// Send a new recovery point now
    Sync {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        wait: LongWait,
    },
    /// Replicate recovered VMs to their original site, and keep standbys once it has failed back
    HandBack(Selection),
    /// Reverse replication after a failover; run it at both sites
    ///
    /// Recovered VMs become sources. Outdated copies are shut down and backed up, and become
    /// standbys. Naming a source or standby only dismisses its `replication_review` alert.
    Reprotect {
        #[command(flatten)]
        selection: Selection,
        /// After a cluster recovery, overwrite the standbys without backing them up first
        #[arg(long)]
        force: bool,
    },
    /// Let replicated VMs start although the other site is unreachable
    ///
    /// First make sure that the other site has not failed them over.
    AllowStart(Override),
    /// End the replication of VMs in this cluster, and delete their recovery points
    ///
    /// Standby VMs are deleted with their volumes. All others become ordinary VMs. Deleting a
    /// standby or a point needs the action `destroy`.
    Release(Override),
}

#[derive(Debug, Args)]
pub(super) struct Pair {
    /// This cluster's name for the other site
    name: Name,
    /// Pairing code from the other site, or - to read it from standard input
    #[arg(long)]
    code: Option<String>,
    /// Where the other site reaches this cluster (repeatable) [default: the hosts' addresses]
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    local_address: Vec<String>,
    /// Host that stores received recovery points [default: the connected host]
    #[arg(long, value_name = "HOST", conflicts_with = "target")]
    storage_host: Option<Ref>,
    /// Store received recovery points on the server of this backup target
    #[arg(long)]
    target: Option<Ref>,
    /// Limit for received recovery points, and separately for standby volumes [default: none]
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    quota: Option<Mib>,
    /// Keep hourly recovery points for this long, whatever the other site requests [default: 24]
    #[arg(long, value_name = "HOURS")]
    lock_hours: Option<u32>,
    #[command(flatten)]
    protection: Protection,
}

#[derive(Debug, Args)]
pub(super) struct Set {
    /// Site name or ID
    site: Ref,
    /// Limit for sending to the site per second, such as 50M; 0 removes the limit
    #[arg(long, value_name = "SIZE", value_parser = size::rate)]
    bandwidth: Option<u32>,
    /// Limit for received recovery points, and separately for standby volumes; 0 removes the limit
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    quota: Option<Mib>,
    /// Keep hourly recovery points for this long, whatever the other site requests
    #[arg(long, value_name = "HOURS")]
    lock_hours: Option<u32>,
    /// Replace the other site's addresses (repeatable)
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    peer_address: Option<Vec<String>>,
    /// The other site's fingerprint after it has rotated its CA
    #[arg(long, value_name = "FINGERPRINT")]
    peer_fingerprint: Option<String>,
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List => {
            let sites = client.site_list().await?.items;
            let headers = ["name", "state", "addresses", "last contact", "message"];
            output.list(&sites, &headers, |site| {
                vec![
                    site.name.to_string(),
                    state(site).to_owned(),
                    joined(&site.addresses),
                    site.contact_at.map(time).unwrap_or_default(),
                    cause(&site.condition),
                ]
            })
        }
        Command::Show { site } => {
            let site = client.site_get(&site).await?;
            let kinds = [Kind::Host, Kind::BackupTarget, Kind::Vm, Kind::Project];
            let names = Names::load(&all_projects(client), output, &kinds).await?;
            output.object(&site, details(&site, &names))
        }
        Command::Pair(options) => pair(client, *options, output).await,
        Command::Set(options) => {
            let update = SiteUpdate {
                bandwidth_mib_per_second: options.bandwidth,
                quota: options.quota,
                lock_hours: options.lock_hours,
                addresses: options.peer_address,
                fingerprint: options.peer_fingerprint,
                ..SiteUpdate::default()
            };
            let site = client.site_update(&options.site, &update).await?;
            output.object(&site, format!("site {} updated", site.name))
        }
        Command::Pause { site } => set_paused(client, &site, true, output).await,
        Command::Resume { site } => set_paused(client, &site, false, output).await,
        Command::Unpair { site, yes } => {
            let site = client.site_get(&site).await?;
            let name = &site.name;
            let question = format!("End replication with site {name} and delete its plans?");
            confirm(yes, &question)?;
            client.site_delete(site.id).await?;
            output.object(&site, format!("site {name} unpaired"))
        }
        Command::Protect { site, protection } => {
            let rule = protection.rule(client).await?;
            let site = client.site_get(&site).await?;
            let (site, text) = protection.apply(client, site, rule).await?;
            output.object(&site, text)
        }
        Command::Unprotect { site, selectors } => {
            protection::unprotect(client, &site, &selectors, output).await
        }
        Command::Status { site } => replicas::status(client, site, output).await,
        Command::Points { vm } => replicas::points(client, &vm, output).await,
        Command::Sync { selection, wait } => {
            replicas::sync(client, &selection, &wait, output).await
        }
        Command::Reprotect { selection, force } => {
            replicas::reprotect(client, &selection, force, output).await
        }
        Command::HandBack(selection) => replicas::hand_back(client, &selection, output).await,
        Command::AllowStart(options) => replicas::allow_start(client, &options, output).await,
        Command::Release(options) => replicas::release(client, &options, output).await,
    }
}

/// A client that ignores `--project`, because a site has VMs of all projects.
pub(super) fn all_projects(client: &Client) -> Client {
    client.clone().with_project(None::<Ref>)
}

async fn pair(client: &Client, options: Pair, output: Output) -> Result<(), Failure> {
    let protection = options.protection;
    // Resolved first, so that a mistyped name does not use up the code.
    let rule = match (protection.is_requested(), &options.code) {
        (false, _) => None,
        (true, Some(_)) => Some(protection.rule(client).await?),
        (true, None) => {
            return Err(Failure::Usage(
                "replicating VMs requires --code; run `lqx site pair NAME` at the other site first"
                    .to_owned(),
            ));
        }
    };
    let code = match options.code {
        Some(code) if code == "-" => Some(wrapped_code()?),
        code => code,
    };
    let request = SiteCreate {
        name: options.name,
        code: code.map(|code| Secret(code.trim_start_matches('\u{feff}').trim().to_owned())),
        local_addresses: options.local_address,
        host: options.storage_host,
        target: options.target,
        quota: options.quota,
        lock_hours: options.lock_hours,
    };
    let mut created = client.site_create(&request).await?;
    let mut text = match &created.code {
        Some(Secret(code)) => format!(
            "Run this at site {} within an hour; `dr` is its name for this cluster:\n\n  \
             lqx site pair dr --code {code}\n\n\
             Add --vm, --tag or --in-project to protect VMs. Keep the code secret.",
            request.name
        ),
        None => format!("site {} paired", request.name),
    };
    if let Some(rule) = rule {
        note(&format!(
            "{text}; `lqx site protect` changes what is replicated"
        ));
        (created.site, text) = protection.apply(client, created.site.clone(), rule).await?;
    }
    output.object(&created, text)
}

async fn set_paused(
    client: &Client,
    site: &Ref,
    paused: bool,
    output: Output,
) -> Result<(), Failure> {
    let update = SiteUpdate {
        paused: Some(paused),
        ..SiteUpdate::default()
    };
    let site = client.site_update(site, &update).await?;
    let verb = if paused { "paused" } else { "resumed" };
    output.object(&site, format!("site {} {verb}", site.name))
}

fn state(site: &Site) -> &'static str {
    match (site.paired, &site.condition) {
        (false, _) => "pairing",
        (true, _) if site.paused => "paused",
        (true, None) => "paired",
        (true, Some(_)) => "error",
    }
}

fn details(site: &Site, names: &Names) -> Details {
    let bandwidth = site.bandwidth_mib_per_second;
    let rules = site.rules.iter();
    let mut details = Details::of(&site.name, site.id);
    details
        .add("State", state(site))
        .conditions(&site.condition)
        .joined("Addresses", &site.addresses)
        .each("Fingerprint", &site.fingerprint)
        .each("Last contact", site.contact_at.map(time))
        .each("Storage host", site.host.map(|it| names.of(it.0)))
        .each("Storage target", site.target.map(|it| names.of(it.0)))
        .each("Quota", site.quota.map(size::mib))
        .add("Retention lock", format!("{} h", site.lock_hours))
        .each("Bandwidth", bandwidth.map(|mib| format!("{mib} MiB/s")))
        .each(
            "Replicates",
            rules.map(|it| protection::describe(it, names)),
        )
        .add("Created", time(site.created_at));
    details
}
