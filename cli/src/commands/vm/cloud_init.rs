//! `lqx vm cloud-init`, and the cloud-init options of `lqx vm create`.

use std::path::{Path, PathBuf};

use api::client::Client;
use api::cloud_init::{CloudInit, CloudInitStatus, normalize_user_data};
use api::names::Ref;
use api::users::Secret;
use clap::{Args, Subcommand};

use super::addresses;
use crate::args::CommaList;
use crate::failure::Failure;
use crate::output::{Details, Output, yes_no};
use crate::text;

pub(super) const HEADING: &str = "cloud-init";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show a VM's cloud-init settings, without the user data
    Show {
        /// VM name or ID
        vm: Ref,
    },
    /// Change a VM's cloud-init settings; omitted settings are kept
    ///
    /// A change gives the VM a new instance ID. At its next start, cloud-init then applies all
    /// settings again, reruns the user data and generates new SSH host keys.
    Set {
        /// VM name or ID
        vm: Ref,
        #[command(flatten)]
        options: Box<Options>,
        /// Remove all SSH keys from the settings
        #[arg(long, conflicts_with = "ssh_keys", help_heading = HEADING)]
        no_ssh_keys: bool,
        /// Remove the user data
        #[arg(long, conflicts_with = "user_data", help_heading = HEADING)]
        no_user_data: bool,
    },
    /// Remove the cloud-init settings and the seed of a stopped VM
    Delete {
        /// VM name or ID
        vm: Ref,
    },
}

#[derive(Debug, Default, PartialEq, Args)]
#[group(id = "cloud_init_options")]
pub(crate) struct Options {
    /// File with SSH public keys for the guest's default user (repeatable)
    #[arg(long = "ssh-key", value_name = "FILE", help_heading = HEADING)]
    ssh_keys: Vec<PathBuf>,
    /// File with user data, such as a #cloud-config document or a script
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    user_data: Option<PathBuf>,
    /// Host name, optionally with a domain (initially the VM's name)
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    hostname: Option<String>,
    /// Static address such as 192.0.2.10/24, or dhcp, optionally followed by a comma and an IPv6
    /// address; repeat for further NICs (initially dhcp)
    #[arg(long = "ip", value_name = "ADDRESS", help_heading = HEADING)]
    addresses: Vec<String>,
    /// Default gateway, on the NIC whose subnet contains it (repeatable); "" removes all
    #[arg(long, value_name = "ADDRESS", help_heading = HEADING)]
    gateway: Vec<String>,
    /// DNS servers
    #[arg(long, value_name = "ADDRESS,...", help_heading = HEADING)]
    dns: Option<CommaList<String>>,
    /// DNS search domains
    #[arg(long, value_name = "DOMAIN,...", help_heading = HEADING)]
    dns_search: Option<CommaList<String>>,
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::Show { vm } => {
            let status = client.vm_get(&vm).await?.cloud_init;
            let text = match &status {
                Some(status) => details(status).into(),
                None => format!("VM {vm} does not use cloud-init"),
            };
            output.object(&status, text)
        }
        Command::Set {
            vm,
            options,
            no_ssh_keys,
            no_user_data,
        } => {
            let vm = client.vm_get(&vm).await?;
            let mut config = options.over(vm.cloud_init.map(Into::into).unwrap_or_default())?;
            if no_ssh_keys {
                config.ssh_keys.clear();
            }
            if no_user_data {
                config.user_data = Some(Secret(String::new()));
            }
            let vm = client.vm_cloud_init_set(vm.id, &config).await?;
            let text = format!(
                "VM {}: cloud-init settings apply from its next start",
                vm.name
            );
            output.object(&vm, text)
        }
        Command::Delete { vm } => {
            let vm = client.vm_cloud_init_delete(&vm).await?;
            output.object(&vm, format!("VM {}: cloud-init settings removed", vm.name))
        }
    }
}

fn details(status: &CloudInitStatus) -> Details {
    let mut details = Details::default();
    details
        .add("Instance ID", &status.instance_id)
        .add("Host name", &status.hostname)
        .each("SSH key", &status.ssh_keys)
        .add("User data", yes_no(status.has_user_data));
    addresses::describe(&mut details, &status.interfaces);
    details
        .joined("DNS servers", &status.dns_servers)
        .joined("Search domains", &status.dns_search);
    details
}

impl Options {
    /// The settings of a new VM. `enabled` is the value of `--cloud-init`.
    pub(super) fn for_new_vm(
        &self,
        enabled: Option<bool>,
        by_default: bool,
    ) -> Result<Option<CloudInit>, Failure> {
        let is_given = *self != Self::default();
        match enabled.unwrap_or(by_default || is_given) {
            true => self.over(CloudInit::default()).map(Some),
            false if is_given => Err(Failure::Usage(
                "--cloud-init=no cannot be used with cloud-init options".to_owned(),
            )),
            false => Ok(None),
        }
    }

    /// Replaces the settings that were given.
    fn over(&self, mut config: CloudInit) -> Result<CloudInit, Failure> {
        if !self.ssh_keys.is_empty() {
            let files = self.ssh_keys.iter().map(|file| text::read_ssh_keys(file));
            config.ssh_keys = files.collect::<Result<Vec<_>, _>>()?.concat();
        }
        if let Some(file) = &self.user_data {
            config.user_data = Some(read_user_data(file)?);
        }
        config.hostname = self.hostname.clone().or(config.hostname);
        if !self.addresses.is_empty() {
            config.interfaces = addresses::interfaces(&self.addresses, &config.interfaces)?;
        }
        addresses::set_gateways(&mut config.interfaces, &self.gateway)?;
        config.dns_servers = self.dns.clone().map_or(config.dns_servers, |list| list.0);
        config.dns_search = self
            .dns_search
            .clone()
            .map_or(config.dns_search, |list| list.0);
        Ok(config)
    }
}

/// An empty file is refused, because the API would take it as the request to remove the user data.
fn read_user_data(file: &Path) -> Result<Secret, Failure> {
    let data = normalize_user_data(&text::read_file(file)?);
    let reason =
        "the file is empty; to remove the user data, use `lqx vm cloud-init set --no-user-data`";
    (data.map_err(|error| text::refused(file, &error))?).ok_or_else(|| text::unusable(file, reason))
}
