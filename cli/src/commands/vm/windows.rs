//! `lqx vm answer-file`, and the Windows options of `lqx vm create --template`.

use std::path::PathBuf;

use api::client::Client;
use api::names::Ref;
use api::windows::{DomainJoin, WindowsCustomization, WindowsStatus};
use clap::{Args, Subcommand};

use super::{addresses, cloud_init};
use crate::failure::Failure;
use crate::output::{Details, Output, yes_no};
use crate::text::read_secret;

const HEADING: &str = "Windows";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the Windows settings that a VM was deployed with, without passwords
    Show {
        /// VM name or ID
        vm: Ref,
    },
    /// Delete the answer file and its passwords now, instead of automatically after the setup
    Delete {
        /// VM name or ID
        vm: Ref,
    },
}

#[derive(Debug, Args)]
#[group(id = "windows_options")]
pub(crate) struct Options {
    /// Configure a sysprepped Windows with an answer file instead of cloud-init, with the
    /// Administrator password from this file; --hostname, --ip, --gateway, --dns and --time-zone apply
    #[arg(long, value_name = "FILE", requires = "template", help_heading = HEADING)]
    #[arg(conflicts_with_all = ["cloud_init", "ssh_keys", "user_data"])]
    admin_password_file: Option<PathBuf>,
    /// Active Directory domain to join
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    #[arg(requires_all = ["admin_password_file", "domain_user", "domain_password_file"])]
    domain: Option<String>,
    /// Account that joins the domain
    #[arg(long, value_name = "USER", requires = "domain", help_heading = HEADING)]
    domain_user: Option<String>,
    /// File with the password of --domain-user
    #[arg(long, value_name = "FILE", requires = "domain", help_heading = HEADING)]
    domain_password_file: Option<PathBuf>,
    /// Organizational unit for the computer, such as OU=Servers,DC=example,DC=org
    #[arg(long, value_name = "DN", requires = "domain", help_heading = HEADING)]
    domain_ou: Option<String>,
    /// Language, formats and keyboard layout [default: en-US]
    #[arg(long, requires = "admin_password_file", help_heading = HEADING)]
    locale: Option<String>,
    /// File with the product key
    #[arg(long, value_name = "FILE", requires = "admin_password_file", help_heading = HEADING)]
    product_key_file: Option<PathBuf>,
    /// Windows' name of the time zone [default: the one that corresponds to --time-zone]
    #[arg(long, value_name = "NAME", requires = "admin_password_file", help_heading = HEADING)]
    windows_time_zone: Option<String>,
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::Show { vm } => {
            let status = client.vm_get(&vm).await?.windows;
            let text = match &status {
                Some(status) => details(status).into(),
                None => format!("VM {vm} was not deployed with Windows settings"),
            };
            output.object(&status, text)
        }
        Command::Delete { vm } => {
            let vm = client.vm_answer_file_delete(&vm).await?;
            let text = format!("VM {}: answer file deleted", vm.name);
            output.object(&vm, text)
        }
    }
}

fn details(status: &WindowsStatus) -> Details {
    let mut details = Details::default();
    details
        .add("Computer name", &status.computer_name)
        .each("Domain", &status.domain)
        .each("Time zone", &status.time_zone_id);
    addresses::describe(&mut details, &status.interfaces);
    details
        .joined("DNS servers", &status.dns_servers)
        .joined("Search domains", &status.dns_search)
        .add("Answer file", yes_no(status.has_answer_file));
    details
}

impl Options {
    /// The Windows settings, if they were asked for. The name and addresses are among `seed`.
    pub(super) fn request(
        &self,
        seed: &cloud_init::Options,
    ) -> Result<Option<WindowsCustomization>, Failure> {
        let Some(password) = &self.admin_password_file else {
            return Ok(None);
        };
        let network = seed.for_new_vm(None, true)?.unwrap_or_default();
        let domain = match (&self.domain, &self.domain_user, &self.domain_password_file) {
            (Some(name), Some(user), Some(password)) => Some(DomainJoin {
                name: name.clone(),
                user: user.clone(),
                password: read_secret(password)?,
                organizational_unit: self.domain_ou.clone(),
            }),
            _ => None,
        };
        let product_key = self.product_key_file.as_deref().map(read_secret);
        Ok(Some(WindowsCustomization {
            computer_name: network.hostname,
            administrator_password: read_secret(password)?,
            interfaces: network.interfaces,
            dns_servers: network.dns_servers,
            dns_search: network.dns_search,
            time_zone_id: self.windows_time_zone.clone(),
            locale: self.locale.clone(),
            product_key: product_key.transpose()?,
            domain,
        }))
    }
}
