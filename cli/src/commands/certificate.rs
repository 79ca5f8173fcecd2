//! `lqx certificate`.

use std::path::PathBuf;

use api::certificates::{CertificateNamesSet, SiteCertificateSet};
use api::client::Client;
use api::users::Secret;
use clap::Subcommand;
use serde_json::json;

use crate::args::CommaList;
use crate::failure::Failure;
use crate::output::{Output, joined, time};
use crate::terminal::CERTIFICATE_PASSWORD;
pub(super) use crate::text::read_pem;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the CA fingerprint, additional DNS names and custom certificate
    Show,
    /// Print the cluster CA's certificate in PEM format
    Ca,
    /// Replace the additional DNS names in every host's certificate
    Names {
        /// Comma-separated DNS names; "" removes all
        names: CommaList<String>,
    },
    /// Install a custom certificate on all hosts
    Upload {
        /// Server certificate and intermediates, in any order: PEM, DER, PKCS#7 or PKCS#12 (.pfx)
        chain: PathBuf,
        /// Private key [default: the key in the first file]
        key: Option<PathBuf>,
        /// Read the password of an encrypted file from LQX_CERTIFICATE_PASSWORD or a prompt
        #[arg(long)]
        password: bool,
        /// Read the password of an encrypted file from standard input
        #[arg(long)]
        password_stdin: bool,
    },
    /// Remove the custom certificate
    Delete,
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    let settings = match command {
        Command::Show => client.certificate_get().await?,
        Command::Ca => {
            let pem = client.certificate_ca_get().await?;
            return output.object(&json!({"certificate": pem}), pem.trim_end());
        }
        Command::Names { names } => {
            client
                .certificate_names_set(&CertificateNamesSet { dns_names: names.0 })
                .await?
        }
        Command::Upload {
            chain,
            key,
            password,
            password_stdin,
        } => {
            let key = key.as_deref().map(read_pem).transpose()?;
            let password =
                (password || password_stdin).then(|| CERTIFICATE_PASSWORD.read(password_stdin));
            let request = SiteCertificateSet {
                certificate_chain: read_pem(&chain)?,
                private_key: Secret(key.unwrap_or_default()),
                password: password.transpose()?.map(Secret),
            };
            client.certificate_site_set(&request).await?
        }
        Command::Delete => client.certificate_site_delete().await?,
    };
    let mut text = format!("CA fingerprint: {}", settings.ca_fingerprint);
    if !settings.dns_names.is_empty() {
        text += &format!("\nDNS names: {}", joined(&settings.dns_names));
    }
    if let Some(site) = &settings.site {
        text += &format!(
            "\nCustom certificate: {} (expires {})",
            joined(&site.dns_names),
            time(site.expires_at)
        );
    }
    output.object(&settings, text)
}
