//! `lqx resource-pool`.

use api::client::Client;
use api::ids::ResourcePoolId;
use api::names::{Name, Ref};
use api::resource_pools::{ResourcePool, ResourcePoolSpec, SHARES_NORMAL, VmResourcePoolSet};
use api::units::Mib;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::args::Clearable;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, joined};
use crate::size;

const EXAMPLES: &str = "\
Shares are low (2000), normal (4000), high (8000) or a number. CPU amounts are logical CPUs.

Examples:
  lqx resource-pool create prod --cpu-shares high --cpu-reservation 8 --memory-reservation 64G
  lqx resource-pool create test --cpu-limit 2.5 --memory-limit 32G
  lqx resource-pool set test --parent prod --cpu-limit none";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List resource pools as a tree
    List,
    /// Show a resource pool's settings and VMs
    Show {
        /// Resource pool name or ID
        pool: Ref,
    },
    /// Create a resource pool
    #[command(after_help = EXAMPLES)]
    Create {
        /// Name of the new resource pool
        name: Name,
        #[command(flatten)]
        settings: Settings,
    },
    /// Change a resource pool; the change applies to running VMs
    #[command(after_help = EXAMPLES)]
    Set {
        /// Resource pool name or ID
        pool: Ref,
        /// New name
        #[arg(long)]
        name: Option<Name>,
        #[command(flatten)]
        settings: Settings,
    },
    /// Delete an empty resource pool
    Delete {
        /// Resource pool name or ID
        pool: Ref,
    },
    /// Move VMs, which may be running, into a resource pool
    AddVm {
        /// Resource pool name or ID
        pool: Ref,
        /// VM names or IDs
        #[arg(required = true, value_name = "VM")]
        vms: Vec<Ref>,
    },
    /// Take VMs, which may be running, out of their pools, or back to their project's pool
    RemoveVm {
        /// VM names or IDs
        #[arg(required = true, value_name = "VM")]
        vms: Vec<Ref>,
    },
}

#[derive(Debug, Args)]
pub(super) struct Settings {
    /// Enclosing resource pool; --parent= moves the pool to the top level
    #[arg(long, value_name = "POOL")]
    parent: Option<Clearable<Ref>>,
    /// Keep all VMs of this project in the pool; --for-project= ends that
    #[arg(long, value_name = "PROJECT")]
    for_project: Option<Clearable<Ref>>,
    /// Weight among siblings when CPUs are contended
    #[arg(long, value_name = "SHARES", value_parser = shares)]
    cpu_shares: Option<u32>,
    /// Guaranteed CPUs, such as 0.5 or 8
    #[arg(long, value_name = "CPUS", value_parser = millicores)]
    cpu_reservation: Option<u64>,
    /// Most CPUs that the VMs use together, or none
    #[arg(long, value_name = "CPUS", value_parser = |text: &str| limit(text, millicores))]
    cpu_limit: Option<Clearable<u64>>,
    /// Weight among siblings when a host reclaims disk cache
    #[arg(long, value_name = "SHARES", value_parser = shares)]
    memory_shares: Option<u32>,
    /// Memory that other VMs cannot take, such as 64G
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    memory_reservation: Option<Mib>,
    /// Most memory that the running VMs have together, or none
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| limit(text, size::parse))]
    memory_limit: Option<Clearable<Mib>>,
    /// Memory guarantee of the VMs that set none, or none to inherit it
    #[arg(long, value_name = "PERCENT")]
    #[arg(value_parser = |text: &str| limit(text, crate::args::percent))]
    memory_guarantee: Option<Clearable<u8>>,
}

impl Settings {
    fn over(self, mut spec: ResourcePoolSpec) -> ResourcePoolSpec {
        let (cpu, memory) = (&mut spec.cpu, &mut spec.memory);
        cpu.shares = self.cpu_shares.unwrap_or(cpu.shares);
        cpu.reservation_millicores = self.cpu_reservation.unwrap_or(cpu.reservation_millicores);
        cpu.limit_millicores = self.cpu_limit.map_or(cpu.limit_millicores, |it| it.0);
        memory.shares = self.memory_shares.unwrap_or(memory.shares);
        memory.reservation = self.memory_reservation.unwrap_or(memory.reservation);
        memory.limit = self.memory_limit.map_or(memory.limit, |it| it.0);
        memory.guarantee_percent = self
            .memory_guarantee
            .map_or(memory.guarantee_percent, |it| it.0);
        if let Some(parent) = self.parent {
            spec.parent = parent.0;
        }
        if let Some(project) = self.for_project {
            spec.project = project.0;
        }
        spec
    }
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List => list(client, output).await,
        Command::Show { pool } => show(client, &pool, output).await,
        Command::Create { name, settings } => {
            let spec = settings.over(ResourcePoolSpec::new(name));
            let pool = client.resource_pool_create(&spec).await?;
            output.object(&pool, format!("resource pool {} created", pool.name))
        }
        Command::Set {
            pool,
            name,
            settings,
        } => {
            let old = client.resource_pool_get(&pool).await?;
            let spec = ResourcePoolSpec {
                name: name.unwrap_or_else(|| old.name.clone()),
                ..settings.over(old.to_spec())
            };
            let pool = client.resource_pool_update(old.id, &spec).await?;
            output.object(&pool, format!("resource pool {} updated", pool.name))
        }
        Command::Delete { pool } => {
            client.resource_pool_delete(&pool).await?;
            let text = format!("resource pool {pool} deleted");
            output.object(&json!({ "resource_pool": pool }), text)
        }
        Command::AddVm { pool, vms } => assign(client, Some(pool), &vms, output).await,
        Command::RemoveVm { vms } => assign(client, None, &vms, output).await,
    }
}

async fn list(client: &Client, output: Output) -> Result<(), Failure> {
    let mut pools = client.resource_pool_list().await?.items;
    let all = pools.clone();
    // The names from the top level down to the pool.
    let path = |pool: &ResourcePool| {
        let get = |id: Option<ResourcePoolId>| all.iter().find(|other| Some(other.id) == id);
        let upwards = std::iter::successors(get(Some(pool.id)), |pool| get(pool.parent));
        let mut names: Vec<_> = upwards.take(all.len()).map(|it| it.name.clone()).collect();
        names.reverse();
        names
    };
    pools.sort_by_cached_key(path);
    let headers = [
        "name",
        "cpu shares",
        "cpu reserved",
        "cpu limit",
        "memory reserved",
        "memory limit",
        "running vms",
        "memory",
    ];
    output.list(&pools, &headers, |pool| {
        let indent = "  ".repeat(path(pool).len().saturating_sub(1));
        vec![
            format!("{indent}{}", pool.name),
            pool.cpu.shares.to_string(),
            cpus(pool.cpu.reservation_millicores),
            or_none(pool.cpu.limit_millicores.map(cpus)),
            size::mib(pool.memory.reservation),
            or_none(pool.memory.limit.map(size::mib)),
            pool.running_vms.to_string(),
            size::mib(pool.running_memory),
        ]
    })
}

async fn show(client: &Client, pool: &Ref, output: Output) -> Result<(), Failure> {
    let pool = client.resource_pool_get(pool).await?;
    let names = Names::load(client, output, &[Kind::ResourcePool, Kind::Project]).await?;
    let vms = client.vm_list().await?.items;
    let members = vms.iter().filter(|vm| vm.resource_pool == Some(pool.id));
    let (cpu, memory) = (pool.cpu, pool.memory);
    let mut details = Details::of(&pool.name, pool.id);
    details
        .each("Parent", pool.parent.map(|parent| names.of(parent.0)))
        .each("Project", pool.project.map(|project| names.of(project.0)))
        .add("CPU shares", cpu.shares)
        .add("CPU reservation", cpus(cpu.reservation_millicores))
        .add("CPU limit", or_none(cpu.limit_millicores.map(cpus)))
        .add("Memory shares", memory.shares)
        .add("Memory reservation", size::mib(memory.reservation))
        .add("Memory limit", or_none(memory.limit.map(size::mib)))
        .each(
            "Memory guarantee",
            memory.guarantee_percent.map(|it| format!("{it}%")),
        )
        .add("Running VMs", pool.running_vms)
        .add("Running vCPUs", pool.running_vcpus)
        .add("Running memory", size::mib(pool.running_memory))
        .joined("VMs", members.map(|vm| &vm.name));
    output.object(&pool, details)
}

async fn assign(
    client: &Client,
    resource_pool: Option<Ref>,
    vms: &[Ref],
    output: Output,
) -> Result<(), Failure> {
    let done = match &resource_pool {
        Some(pool) => format!("moved to resource pool {pool}"),
        None => "returned to their default resource pool".to_owned(),
    };
    let request = VmResourcePoolSet { resource_pool };
    let mut moved = Vec::new();
    for vm in vms {
        moved.push(client.vm_resource_pool_set(vm, &request).await?);
    }
    output.object(&moved, format!("VMs {done}: {}", joined(vms)))
}

fn cpus(millicores: u64) -> String {
    (millicores as f64 / 1000.0).to_string()
}

fn or_none(limit: Option<String>) -> String {
    limit.unwrap_or_else(|| "none".to_owned())
}

fn shares(text: &str) -> Result<u32, &'static str> {
    match text.to_ascii_lowercase().as_str() {
        "low" => Ok(SHARES_NORMAL / 2),
        "normal" => Ok(SHARES_NORMAL),
        "high" => Ok(SHARES_NORMAL * 2),
        number => number
            .parse()
            .map_err(|_| "expected low, normal, high or a whole number"),
    }
}

fn millicores(text: &str) -> Result<u64, String> {
    match text.parse::<f64>() {
        Ok(cpus) if (0.0..1e9).contains(&cpus) => Ok((cpus * 1000.0).round() as u64),
        _ => Err(format!(
            "`{text}` is not a number of CPUs; examples: 0.5, 8"
        )),
    }
}

fn limit<T>(text: &str, parse: fn(&str) -> Result<T, String>) -> Result<Clearable<T>, String> {
    match text {
        "" | "none" => Ok(Clearable(None)),
        _ => parse(text).map(|value| Clearable(Some(value))),
    }
}
