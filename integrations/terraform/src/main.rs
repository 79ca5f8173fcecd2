//! The Terraform and OpenTofu provider for limiquantix.
//!
//! `plugin` speaks the plugin protocol, `provider` answers its calls, and `resources` maps each
//! resource to the API. `schema`, `plan` and `replace` hold what all resources share.

mod cluster;
mod error;
mod plan;
mod plugin;
mod protocol;
mod provider;
mod replace;
mod resources;
mod run;
mod schema;
mod spelling;
mod value;

use std::process::ExitCode;

#[tokio::main(worker_threads = 2)]
async fn main() -> ExitCode {
    if std::env::var_os("TF_PLUGIN_MAGIC_COOKIE").is_none() {
        eprintln!("This program is a plugin, which Terraform or OpenTofu starts.");
        return ExitCode::FAILURE;
    }
    match plugin::serve().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
