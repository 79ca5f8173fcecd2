//! `lqx vm firmware-state`.

use api::client::Client;
use api::names::Ref;
use api::space::FirmwareStateSelect;
use clap::{ArgGroup, Args};

use crate::failure::Failure;
use crate::output::Output;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("location").required(true)))]
pub(crate) struct Select {
    /// VM name or ID
    vm: Ref,
    /// Use the state in this pool
    #[arg(long, group = "location")]
    pool: Option<Ref>,
    /// Use the state on the local storage of the VM's host
    #[arg(long, group = "location")]
    local: bool,
    /// End the alert, and let later moves overwrite the other states
    #[arg(long)]
    abandon_others: bool,
}

pub(super) async fn run(client: &Client, options: Select, output: Output) -> Result<(), Failure> {
    let (vm, mut request) = (options.vm, FirmwareStateSelect::default());
    (request.pool, request.abandon_others) = (options.pool, options.abandon_others);
    client.vm_firmware_state_set(&vm, &request).await?;
    let place = match &request.pool {
        Some(pool) => format!("pool {pool}"),
        None => "local storage".to_owned(),
    };
    let done = format!("VM {vm} uses the UEFI variables and TPM state in {place}");
    output.object(&request, done)
}
