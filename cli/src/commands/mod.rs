//! The command tree. Each noun has one module with its arguments, help and implementation.
//!
//! Doc comments on commands and arguments are the help text and the source of `docs/cli/`.

mod alert_policy;
mod alerts;
mod audit;
mod backup;
mod balancing;
mod certificate;
mod cluster;
mod deletion;
mod dry_run;
mod email;
mod encryption;
mod export;
mod floating_ip;
mod grant;
mod group;
mod host;
mod identity_provider;
mod image;
mod import;
mod man_pages;
mod network;
mod pool;
mod project;
mod recovery;
mod resource_pool;
mod role;
mod router;
mod schedule;
mod security_group;
mod session;
mod site;
mod space;
mod status;
mod support;
mod syslog;
mod task;
mod timeline;
mod token;
mod totp;
mod trash;
mod ups;
mod usage;
mod user;
mod vm;
mod volume;
mod webhook;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;

use crate::config::Profile;
use crate::failure::Failure;
use crate::output::{Format, Output, say};

/// Help is wrapped to the terminal, and never wider than this.
pub(crate) const HELP_WIDTH: usize = 100;

/// A command with one of these names also accepts the others in its row, on every noun.
const SYNONYMS: [&[&str]; 4] = [
    &["list", "ls"],
    &["show", "get", "info"],
    &["create", "add"],
    &["delete", "rm", "remove"],
];

const CONVENTIONS: &str = "\
Getting started:
  lqx setup 192.0.2.10 --token TOKEN
  lqx network create lan --uplink eth0
  lqx vm create web --memory 2G --cdrom debian.iso --disk-size 20G --network lan --start

Conventions:
  Verbs    list (ls), show (get, info), create (add), delete (rm, remove)
  Names    case-insensitive; an ID works in place of a name
  Sizes    binary units: 512M, 1.5G, \"1 GiB\"; a plain number is MiB
  Logins   saved in ~/.config/limiquantix/config.toml, or in $LQX_CONFIG;
           on Windows, in %LOCALAPPDATA%\\limiquantix
  Tokens   $LQX_TOKEN, with $LQX_ADDRESS and $LQX_FINGERPRINT, is used instead of a saved login

Exit status:
  0 success, 1 refused or failed, 2 usage error, 3 unreachable or wrong certificate, 4 timeout";

/// Manage limiquantix hosts, clusters and virtual machines
#[derive(Debug, Parser)]
#[command(name = "lqx", version, propagate_version = true, max_term_width = HELP_WIDTH, after_help = CONVENTIONS)]
pub(crate) struct Options {
    /// Output format; csv applies to lists
    #[arg(
        long,
        short,
        global = true,
        default_value = "table",
        value_name = "FORMAT"
    )]
    #[arg(
        env = "LQX_OUTPUT",
        hide_env_values = true,
        help_heading = "Global options"
    )]
    output: Format,
    /// Saved login to use [default: the most recent]
    #[arg(long, global = true, value_name = "NAME")]
    #[arg(
        env = "LQX_APPLIANCE",
        hide_env_values = true,
        help_heading = "Global options"
    )]
    appliance: Option<String>,
    /// Project in which to create objects, resolve names and list
    #[arg(long, global = true, value_name = "PROJECT")]
    #[arg(
        env = "LQX_PROJECT",
        hide_env_values = true,
        help_heading = "Global options"
    )]
    project: Option<api::names::Ref>,
    /// Continue even if the request ends a protection, such as HA or scheduled backups
    #[arg(long, global = true, help_heading = "Global options")]
    accept_risk: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create the first administrator on a new host and log in
    Setup(session::Setup),
    /// Log in to a host or cluster and pin its certificate
    Login(session::Login),
    /// End the session and remove the saved login
    Logout,
    /// Show the current user and role
    Whoami,
    /// Show the version, capacity and warnings of the connected host
    Status,
    /// Manage virtual machines
    #[command(subcommand)]
    Vm(vm::Command),
    /// Manage VM templates
    #[command(subcommand)]
    Template(vm::template::Command),
    /// Back up and restore VMs, and manage backup targets and schedules
    #[command(subcommand)]
    Backup(backup::Command),
    /// Take snapshots of VMs, or start and stop them, at set times
    #[command(subcommand)]
    Schedule(schedule::Command),
    /// Pair with another cluster and replicate VMs to it
    #[command(subcommand)]
    Site(site::Command),
    /// Test, fail over and fail back the VMs of another site
    #[command(subcommand)]
    Recovery(recovery::Command),
    /// Import VMs from vCenter or ESXi
    #[command(subcommand)]
    Import(import::Command),
    /// Manage ISOs, disk images, OVAs and kernels
    #[command(subcommand)]
    Image(image::Command),
    /// Manage volumes (virtual disks and shared folders)
    #[command(subcommand)]
    Volume(volume::Command),
    /// Restore deleted VMs, volumes, templates, images and backups, or delete them permanently
    #[command(subcommand)]
    Trash(trash::Command),
    /// Manage storage pools (datastores)
    #[command(subcommand)]
    Pool(pool::Command),
    /// Manage the keys of encrypted volumes
    #[command(subcommand)]
    Encryption(encryption::Command),
    /// Manage CPU and memory shares, reservations and limits of groups of VMs
    #[command(subcommand)]
    ResourcePool(resource_pool::Command),
    /// Manage security groups (distributed firewall)
    #[command(subcommand)]
    SecurityGroup(security_group::Command),
    /// Manage routers between overlay networks
    #[command(subcommand)]
    Router(router::Command),
    /// Manage external addresses of VMs on overlay networks
    #[command(subcommand)]
    FloatingIp(floating_ip::Command),
    /// Show the hosts that run OVN for overlay networks
    Overlay,
    /// Manage virtual networks
    #[command(subcommand)]
    Network(network::Command),
    /// Manage hosts
    #[command(subcommand)]
    Host(host::Command),
    /// Configure, update, back up and recover the cluster
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Show host load and recommended migrations, or set the load balancing mode (DRS)
    Balancing {
        #[command(subcommand)]
        command: Option<balancing::Command>,
    },
    /// Show, silence and acknowledge alerts, or configure their rules and delivery
    #[command(alias = "alert")]
    Alerts {
        #[command(subcommand)]
        command: Option<alerts::Command>,
    },
    /// List VMs without a backup, HA or agent, or with old snapshots or pending changes
    #[command(alias = "risk")]
    Risks(vm::risks::Risks),
    /// Forward audit records and host logs to a syslog server
    #[command(subcommand)]
    Syslog(syslog::Command),
    /// Shut down the cluster when its UPS batteries run out
    #[command(subcommand)]
    Ups(ups::Command),
    /// Show performance history and storage capacity
    #[command(subcommand)]
    Usage(usage::Command),
    /// Manage the certificates that browsers see
    #[command(subcommand)]
    Certificate(certificate::Command),
    /// Predict the effect of a failure without changing anything
    #[command(subcommand)]
    Simulate(cluster::Simulate),
    /// Inspect and wait for long-running operations
    #[command(subcommand)]
    Task(task::Command),
    /// Manage projects, their quotas and shared objects
    #[command(subcommand)]
    Project(project::Command),
    /// Manage custom roles
    #[command(subcommand)]
    Role(role::Command),
    /// Manage groups of users
    #[command(subcommand)]
    Group(group::Command),
    /// Grant roles on the cluster, a project or a VM
    #[command(subcommand)]
    Grant(grant::Command),
    /// Manage users and passwords
    #[command(subcommand)]
    User(user::Command),
    /// Manage single sign-on with OpenID Connect, LDAP and Active Directory
    #[command(subcommand, alias = "idp")]
    IdentityProvider(identity_provider::Command),
    /// Manage two-factor authentication of local users
    #[command(subcommand)]
    Totp(totp::Command),
    /// Manage API tokens
    #[command(subcommand)]
    Token(token::Command),
    /// Show who did what and what happened, newest first
    #[command(alias = "history")]
    Timeline(timeline::Timeline),
    /// Show the audit log, newest first
    Audit(audit::Audit),
    /// Stream changes as they happen
    Events(task::Events),
    /// Print the connected host's Prometheus metrics
    Metrics,
    /// Save the logs and configuration of all hosts for a bug report
    ///
    /// The bundle has no passwords, keys or tokens, but it does have names and addresses. The
    /// command works without quorum, and names the hosts that did not answer.
    SupportBundle(support::SupportBundle),
    /// Show the client and server versions
    Version,
    /// Print a shell completion script
    Completions {
        /// Shell to generate the script for
        shell: Shell,
    },
    /// Write a man page for every command
    ManPages {
        /// Folder for the pages, such as ~/.local/share/man/man1
        folder: std::path::PathBuf,
    },
}

/// The complete command tree, including verb synonyms.
pub(crate) fn tree() -> clap::Command {
    with_synonyms(Options::command())
}

fn with_synonyms(command: clap::Command) -> clap::Command {
    let name = command.get_name().to_owned();
    let row = SYNONYMS
        .into_iter()
        .find(|row| row.contains(&name.as_str()));
    let others = row.unwrap_or_default().iter().filter(|verb| **verb != name);
    command
        .aliases(others.copied())
        .mut_subcommands(with_synonyms)
}

/// Parses a command line whose first word is the program name.
pub(crate) fn parse(
    words: impl IntoIterator<Item = impl Into<std::ffi::OsString> + Clone>,
) -> Result<Options, clap::Error> {
    Options::from_arg_matches(&tree().try_get_matches_from(words).map_err(with_tip)?)
}

/// Suggests our command for a noun that users know from other products.
fn with_tip(mut error: clap::Error) -> clap::Error {
    use clap::error::{ContextKind, ContextValue};
    let typed = error.get(ContextKind::InvalidSubcommand);
    let meant = match typed.map(ToString::to_string).as_deref() {
        Some("snapshot" | "snapshots") => "lqx vm snapshot",
        Some("datastore" | "datastores") => "lqx pool",
        _ => return error,
    };
    let tip = ContextValue::String(meant.to_owned());
    error.insert(ContextKind::SuggestedSubcommand, tip);
    error
}

pub(crate) async fn run(options: Options) -> Result<(), Failure> {
    let output = Output(options.output);
    let profile = Profile(
        options.appliance.as_deref(),
        options.project.as_ref(),
        options.accept_risk,
    );
    match options.command {
        Command::Setup(setup) => session::setup(setup, output).await,
        Command::Login(login) => session::login(login, output).await,
        Command::Logout => session::logout(profile, output).await,
        Command::Whoami => user::whoami(&profile.client()?, output).await,
        Command::Status => status::run(&profile.client()?, output).await,
        Command::Vm(command) => vm::run(&profile.client()?, command, output).await,
        Command::Template(command) => vm::template::run(&profile.client()?, command, output).await,
        Command::Backup(command) => backup::run(&profile.client()?, command, output).await,
        Command::Schedule(command) => schedule::run(&profile.client()?, command, output).await,
        Command::Site(command) => site::run(&profile.client()?, command, output).await,
        Command::Recovery(command) => recovery::run(&profile.client()?, command, output).await,
        Command::Import(command) => import::run(profile, command, output).await,
        Command::Image(command) => image::run(&profile.client()?, command, output).await,
        Command::Volume(command) => volume::run(&profile.client()?, command, output).await,
        Command::Trash(command) => trash::run(&profile.client()?, command, output).await,
        Command::Pool(command) => pool::run(&profile.client()?, command, output).await,
        Command::Encryption(command) => encryption::run(&profile.client()?, command, output).await,
        Command::ResourcePool(command) => {
            resource_pool::run(&profile.client()?, command, output).await
        }
        Command::SecurityGroup(command) => {
            security_group::run(&profile.client()?, command, output).await
        }
        Command::Router(command) => router::run(&profile.client()?, command, output).await,
        Command::FloatingIp(command) => floating_ip::run(&profile.client()?, command, output).await,
        Command::Overlay => router::overlay(&profile.client()?, output).await,
        Command::Network(command) => network::run(&profile.client()?, command, output).await,
        Command::Host(command) => host::run(profile, command, output).await,
        Command::Cluster(command) => cluster::run(profile, command, output).await,
        Command::Balancing { command } => balancing::run(&profile.client()?, command, output).await,
        Command::Alerts { command } => alerts::run(&profile.client()?, command, output).await,
        Command::Risks(options) => vm::risks::run(&profile.client()?, options, output).await,
        Command::Ups(command) => ups::run(&profile.client()?, command, output).await,
        Command::Syslog(command) => syslog::run(&profile.client()?, command, output).await,
        Command::Usage(command) => usage::run(&profile.client()?, command, output).await,
        Command::Certificate(command) => {
            certificate::run(&profile.client()?, command, output).await
        }
        Command::Simulate(command) => cluster::simulate(&profile.client()?, command, output).await,
        Command::Task(command) => task::run(&profile.client()?, command, output).await,
        Command::Project(command) => project::run(&profile.client()?, command, output).await,
        Command::Role(command) => role::run(&profile.client()?, command, output).await,
        Command::Group(command) => group::run(&profile.client()?, command, output).await,
        Command::Grant(command) => grant::run(&profile.client()?, command, output).await,
        Command::User(command) => user::run(&profile.client()?, command, output).await,
        Command::IdentityProvider(command) => {
            identity_provider::run(&profile.client()?, command, output).await
        }
        Command::Totp(command) => totp::run(&profile.client()?, command, output).await,
        Command::Token(command) => token::run(profile, command, output).await,
        Command::Timeline(options) => timeline::run(&profile.client()?, &options, output).await,
        Command::Audit(audit) => audit::run(&profile.client()?, &audit, output).await,
        Command::Events(events) => task::events(&profile.client()?, &events, output).await,
        Command::Metrics => status::metrics(&profile.client()?, output).await,
        Command::SupportBundle(bundle) => support::run(&profile.client()?, bundle, output).await,
        Command::Version => status::version(profile.client().ok(), output).await,
        Command::ManPages { folder } => man_pages::write(&folder, output),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut tree(), "lqx", &mut script);
            say(String::from_utf8_lossy(&script).trim_end())
        }
    }
}
