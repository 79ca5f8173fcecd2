//! One file per noun; each function is one command.

mod access;
mod cluster;
mod connect;
mod console;
mod crash;
mod devices;
mod display;
mod host;
mod image;
mod limits;
mod network;
mod pci;
mod pool;
mod renew;
mod snapshot;
mod task;
mod update;
mod vm;
mod volume;

use api::client::Client;
use api::ids::TaskId;
use api::joining::Invitation;
use api::placement::ClusterAddressSet;
use api::users::Secret;
use clap::CommandFactory;

use crate::config::Config;
use crate::failure::Failure;
use crate::options::{Cluster, Command, Host, Options, Simulate, Wait};
use crate::output::{Output, say};
use crate::waiting;

/// Does what was said.
pub(crate) async fn run(options: Options) -> Result<(), Failure> {
    let output = Output(options.output);
    let signed_in = || -> Result<Client, Failure> {
        let config = Config::read(&Config::path()?)?;
        config.appliance(options.appliance.as_deref())?.1.client()
    };
    match options.command {
        Command::Setup(setup) => access::setup(setup, output).await,
        Command::Login(login) => access::login(login, output).await,
        Command::Logout => access::logout(options.appliance.as_deref(), output).await,
        Command::Token(token) => access::token(&signed_in()?, token, output).await,
        Command::Vm(vm) => vm::run(&signed_in()?, vm, output).await,
        Command::Image(image) => image::run(&signed_in()?, image, output).await,
        Command::Volume(volume) => volume::run(&signed_in()?, volume, output).await,
        Command::Pool(pool) => pool::run(&signed_in()?, pool, output).await,
        Command::Network(network) => network::run(&signed_in()?, network, output).await,
        Command::Host(Host::Join {
            machine,
            cluster,
            fingerprint,
            token,
        }) => {
            let to = Invitation {
                address: Some(cluster),
                fingerprint,
                token: token.map(Secret),
            };
            host::join(machine, to, output).await
        }
        Command::Host(host) => host::run(&signed_in()?, host, output).await,
        Command::Cluster(Cluster::Recover(recover)) => cluster::recover(recover, output).await,
        Command::Cluster(Cluster::Backup { file, phrase }) => {
            cluster::backup(&signed_in()?, &file, &phrase, output).await
        }
        Command::Cluster(Cluster::Restore {
            file,
            machine,
            phrase,
        }) => cluster::restore(&file, machine, &phrase, output).await,
        Command::Cluster(Cluster::Reserve { hosts }) => {
            cluster::reserve(&signed_in()?, hosts, output).await
        }
        Command::Cluster(Cluster::Placement { placement }) => {
            cluster::placement(&signed_in()?, placement, output).await
        }
        Command::Cluster(Cluster::Address { address, none }) => {
            let change = none || address.is_some();
            let set = change.then_some(ClusterAddressSet { address });
            cluster::address(&signed_in()?, set, output).await
        }
        Command::Cluster(Cluster::Rekey) => {
            access::rekey(options.appliance.as_deref(), output).await
        }
        Command::Simulate(Simulate::HostLoss { host }) => {
            cluster::host_loss(&signed_in()?, &host, output).await
        }
        Command::Cluster(Cluster::Update(asked)) => {
            update::all(&signed_in()?, &asked, output).await
        }
        Command::Task(task) => task::run(&signed_in()?, task, output).await,
        Command::Events(events) => task::events(&signed_in()?, &events, output).await,
        Command::Version => host::version(signed_in().ok(), output).await,
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Options::command(), "lqx", &mut script);
            say(String::from_utf8_lossy(&script).trim_end())
        }
    }
}

/// Waits for the task unless told not to.
pub(crate) async fn finish(
    client: &Client,
    task: TaskId,
    wait: &Wait,
    what: &str,
) -> Result<(), Failure> {
    if wait.no_wait {
        return Ok(());
    }
    waiting::task(client, task, wait.timeout, what)
        .await
        .map(drop)
}
