//! `lqx encryption`, and the encryption policy of pools and projects.

use std::path::{Path, PathBuf};

use api::client::Client;
use api::encryption::{Encryption, EncryptionPolicy, HostKeys, KeyFile, KeyServer, KeyServerSet};
use api::users::Secret;
use clap::{Subcommand, ValueEnum};
use serde_json::json;

use crate::download;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, joined, note, time};
use crate::text::read_file;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the cluster keys, the hosts that have them, and the key server
    #[command(alias = "show")]
    Status,
    /// Create the first cluster key and save it, which allows encrypted volumes
    ///
    /// The file has no passphrase. Store it outside the cluster: cluster backups contain no keys.
    #[command(after_help = "Example:\n  lqx encryption init cluster.keys")]
    Init {
        /// Key file to create
        file: PathBuf,
    },
    /// Replace the cluster key without rewriting volumes, and save all keys
    Rotate {
        /// Key file to create; it supersedes earlier files
        file: PathBuf,
    },
    /// Save all cluster keys
    Export {
        /// Key file to create
        file: PathBuf,
    },
    /// Load a key file after a cluster restore, or to complete an interrupted init or rotate
    Import {
        /// Key file to read
        file: PathBuf,
    },
    /// Keep the cluster keys on a KMIP server
    #[command(subcommand)]
    KeyServer(ServerCommand),
}

#[derive(Debug, Subcommand)]
pub(super) enum ServerCommand {
    /// Move the cluster keys from the hosts' disks to a server, or change that server
    #[command(after_help = "Example:
  lqx encryption key-server set kms1,kms2 --ca ca.pem --certificate lqx.pem --key lqx.key")]
    #[command(override_usage = "lqx encryption key-server set <OPTIONS> <HOST[:PORT]>...")]
    Set {
        /// Replicas of one key store; the default port is 5696
        #[arg(required = true, value_name = "HOST[:PORT]", value_delimiter = ',')]
        addresses: Vec<String>,
        /// CA certificate of the server, in PEM
        #[arg(long, value_name = "FILE")]
        ca: PathBuf,
        /// Client certificate chain, in PEM
        #[arg(long, value_name = "FILE")]
        certificate: PathBuf,
        /// Unencrypted private key of the client certificate, in PEM
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
    },
    /// Store the cluster keys on the hosts again; the server keeps its copies
    Delete,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum Policy {
    /// Encrypt every new or moved volume
    Required,
    /// Encrypt volumes only on request
    Optional,
}

impl Policy {
    pub(super) fn request(self) -> EncryptionPolicy {
        EncryptionPolicy {
            required: matches!(self, Self::Required),
        }
    }

    pub(super) fn print(self, owner: &str, output: Output) -> Result<(), Failure> {
        let word = match self {
            Self::Required => "required",
            Self::Optional => "optional",
        };
        let text = format!("{owner}: encryption is {word}; existing volumes do not change");
        output.object(&self.request(), text)
    }
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    let before = client.encryption_get().await?;
    let status = match command {
        Command::Status => before,
        Command::Init { .. } if before.current_key.is_some() => {
            let text = "encryption is already set up; use `lqx encryption export` or `rotate`";
            return Err(Failure::Ended(text.to_owned()));
        }
        Command::Rotate { .. } if before.current_key.is_none() => {
            let text = "encryption is not set up; use `lqx encryption init`";
            return Err(Failure::Ended(text.to_owned()));
        }
        Command::Init { file } | Command::Rotate { file } => create_key(client, &file).await?,
        Command::Export { file } => {
            download::check_new(&file)?;
            let text = export(client, &file).await?;
            return output.object(&json!({"file": file.to_string_lossy()}), text);
        }
        Command::Import { file } => import(client, &file).await?,
        Command::KeyServer(command) => key_server(client, command).await?,
    };
    let hosts = Vec::from_iter(status.hosts.iter().map(|it| (Kind::Host, it.host.0)));
    let names = Names::lookup(client, output, hosts).await?;
    output.object(&status, details(&status, &names))
}

/// The new key becomes current only when it has been read back from the saved file.
async fn create_key(client: &Client, file: &Path) -> Result<Encryption, Failure> {
    download::check_new(file)?;
    client.cluster_key_create().await?;
    note(&export(client, file).await?);
    import(client, file).await.inspect_err(|_| {
        note(&format!(
            "keep the file, and activate its key with `lqx encryption import {}`",
            file.display()
        ));
    })
}

/// Returns the message to print.
async fn export(client: &Client, file: &Path) -> Result<String, Failure> {
    let keys = client.cluster_key_export().await?;
    download::save_bytes(keys.content.0.as_bytes(), file)?;
    Ok(format!(
        "keys saved to {}; store this file outside the cluster, and keep it secret",
        file.display()
    ))
}

async fn import(client: &Client, file: &Path) -> Result<Encryption, Failure> {
    let content = Secret(read_file(file)?);
    refuse_witness(client).await?;
    Ok(client.cluster_key_import(&KeyFile { content }).await?)
}

async fn key_server(client: &Client, command: ServerCommand) -> Result<Encryption, Failure> {
    match command {
        ServerCommand::Set {
            addresses,
            ca,
            certificate,
            key,
        } => {
            let request = KeyServerSet {
                server: KeyServer {
                    addresses,
                    ca_certificate: read_file(&ca)?,
                    client_certificate: read_file(&certificate)?,
                },
                client_key: Secret(read_file(&key)?),
            };
            refuse_witness(client).await?;
            Ok(client.key_server_set(&request).await?)
        }
        ServerCommand::Delete => {
            client.key_server_delete().await?;
            Ok(client.encryption_get().await?)
        }
    }
}

/// A witness refuses keys too, but only after it has received them.
async fn refuse_witness(client: &Client) -> Result<(), Failure> {
    if client.system_get().await?.witness {
        let text = "a witness must not receive keys; log in to another host";
        return Err(Failure::Ended(text.to_owned()));
    }
    Ok(())
}

fn details(status: &Encryption, names: &Names) -> Details {
    let mut details = Details::default();
    if status.current_key.is_none() {
        details.add("Encryption", "not set up; run `lqx encryption init FILE`");
    }
    for key in &status.keys {
        let (id, created) = (&key.id, time(key.created_at));
        let usage = format!("{id}, created {created}, data keys: {}", key.wrapped_keys);
        if status.pending_key.as_ref() == Some(id) {
            let text = format!("{id}, unused until you export and import the keys");
            details.add("Pending key", text);
        } else if status.current_key.as_ref() == Some(id) {
            details.add("Current key", usage);
        } else {
            details.add("Earlier key", usage);
        }
    }
    if let Some(server) = &status.key_server {
        details.joined("Key server", &server.addresses);
    }
    if let Some(at) = status.client_certificate_expires_at {
        details.add("Client certificate", format!("valid until {}", time(at)));
    }
    for host in &status.hosts {
        let name = names.of(host.host.0);
        details.add("Host", format!("{name}: {}", describe_host(status, host)));
    }
    details
}

fn describe_host(status: &Encryption, host: &HostKeys) -> String {
    let missing = status.keys.iter().filter(|it| !host.keys.contains(&it.id));
    let mut parts = vec![match joined(missing.map(|it| &it.id)).as_str() {
        "" => "has all keys".to_owned(),
        ids => format!("lacks {ids}"),
    }];
    if !host.sealed {
        parts.push("not sealed by a TPM".to_owned());
    }
    parts.extend(host.problem.clone());
    parts.join("; ")
}
