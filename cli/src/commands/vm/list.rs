//! The search, order and columns of `lqx vm list`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use api::client::Client;
use api::ids::VmId;
use api::sites::{Replica, ReplicaRole};
use api::units::Millis;
use api::vm_usage::{VmUsage, canonical_address};
use api::vms::Vm;
use clap::{Args, ValueEnum};

use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Output, cause, duration, joined, word};
use crate::size;

#[derive(Debug, Args)]
pub(super) struct View {
    /// Only VMs whose name, notes, tags, IP or MAC addresses contain this text
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Sort by this column, with the largest numbers first; it is shown too
    #[arg(long, value_name = "COLUMN", hide_possible_values = true)]
    sort: Option<Column>,
    /// Columns to show [default: name, state, vcpus, memory, host, addresses, tags, message]
    #[arg(long, value_name = "COLUMN", value_delimiter = ',')]
    columns: Vec<Column>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Column {
    Name,
    State,
    Vcpus,
    Cpu,
    Memory,
    MemoryUsed,
    MemoryActive,
    MemoryTiered,
    MemoryStall,
    Storage,
    StorageUsed,
    Host,
    Addresses,
    Macs,
    Uptime,
    Tags,
    Notes,
    Message,
}

const DEFAULT_COLUMNS: [Column; 8] = [
    Column::Name,
    Column::State,
    Column::Vcpus,
    Column::Memory,
    Column::Host,
    Column::Addresses,
    Column::Tags,
    Column::Message,
];

struct Cells {
    names: Names,
    usage: BTreeMap<VmId, VmUsage>,
    replicas: Vec<Replica>,
    now: Millis,
}

impl View {
    pub(super) async fn print(
        self,
        client: &Client,
        mut vms: Vec<Vm>,
        output: Output,
    ) -> Result<(), Failure> {
        let needs_usage = !output.is_json() || self.search.is_some() || self.sort.is_some();
        let cells = Cells {
            names: Names::load(client, output, &[Kind::Host, Kind::Project]).await?,
            usage: match needs_usage {
                true => usage(client).await?,
                false => BTreeMap::new(),
            },
            replicas: match output.is_json() {
                true => Vec::new(),
                false => client.replica_list().await?.items,
            },
            now: Millis::now(),
        };
        if let Some(search) = &self.search {
            let spellings = [Some(search.to_lowercase()), canonical_address(search)];
            vms.retain(|vm| {
                let text = cells.searchable(vm);
                spellings.iter().flatten().any(|it| text.contains(it))
            });
        }
        let mut columns = match self.columns.is_empty() {
            true => DEFAULT_COLUMNS.to_vec(),
            false => self.columns,
        };
        if let Some(column) = self.sort {
            vms.sort_by_cached_key(|vm| {
                let text = cells.text(vm, column).to_lowercase();
                (Reverse(cells.number(vm, column)), text)
            });
            if !columns.contains(&column) {
                columns.insert(1, column);
            }
        }
        let values = columns.iter().filter_map(ValueEnum::to_possible_value);
        let values: Vec<_> = values.collect();
        let headers: Vec<_> = values.iter().map(|it| it.get_name()).collect();
        output.list(&vms, &headers, |vm| {
            columns.iter().map(|it| cells.text(vm, *it)).collect()
        })
    }
}

/// The VM's phase, unless that may be outdated.
pub(super) fn state(vm: &Vm) -> String {
    match vm.host_unreachable {
        true => "unknown".to_owned(),
        false => word(&vm.phase),
    }
}

async fn usage(client: &Client) -> Result<BTreeMap<VmId, VmUsage>, Failure> {
    let all = client.vm_usage_list().await?.items;
    Ok(all.into_iter().map(|it| (it.vm, it)).collect())
}

impl Cells {
    /// Tenths of a percent, bytes, seconds or a count.
    fn number(&self, vm: &Vm, column: Column) -> Option<u64> {
        let usage = self.usage.get(&vm.id);
        match column {
            Column::Vcpus => Some(vm.vcpus.into()),
            Column::Cpu => Some((usage?.cpu_percent? * 10.0).round() as u64),
            Column::Memory => vm.memory.bytes(),
            Column::MemoryUsed => usage?.memory_bytes,
            Column::MemoryActive => usage?.memory_active_bytes,
            Column::MemoryTiered => usage?.memory_tiered_bytes,
            Column::MemoryStall => Some((usage?.memory_stall_percent? * 10.0).round() as u64),
            Column::Storage => Some(vm.storage.provisioned_bytes),
            Column::StorageUsed => vm.storage.used_bytes,
            Column::Uptime => Some(self.now.0.saturating_sub(usage?.started_at?.0) / 1000),
            _ => None,
        }
    }

    fn text(&self, vm: &Vm, column: Column) -> String {
        let number =
            |format: fn(u64) -> String| self.number(vm, column).map(format).unwrap_or_default();
        match column {
            Column::Name => self.names.qualified(vm.project, &vm.name),
            Column::State => state(vm),
            Column::Vcpus => vm.vcpus.to_string(),
            Column::Cpu | Column::MemoryStall => {
                number(|tenths| format!("{}.{}%", tenths / 10, tenths % 10))
            }
            Column::Memory => size::mib(vm.memory),
            Column::MemoryUsed | Column::Storage | Column::StorageUsed => number(size::bytes),
            Column::MemoryActive | Column::MemoryTiered => number(size::bytes),
            Column::Host => self.names.of(vm.host.0),
            Column::Addresses => match self.usage.get(&vm.id).filter(|it| !it.addresses.is_empty())
            {
                Some(usage) => joined(&usage.addresses),
                None => joined(vm.nics.iter().filter_map(|nic| nic.address.as_ref())),
            },
            Column::Macs => joined(vm.nics.iter().map(|nic| &nic.mac)),
            Column::Uptime => number(duration),
            Column::Tags => joined(&vm.tags),
            Column::Notes => vm.notes.clone(),
            Column::Message if vm.needs_source => match &vm.condition {
                Some(condition) => format!("needs its source; {}", condition.cause),
                None => "needs its source".to_owned(),
            },
            Column::Message if vm.migration_task.is_some() && vm.condition.is_none() => {
                "migrating".to_owned()
            }
            Column::Message => match self.replicas.iter().find(|it| it.vm == vm.id) {
                Some(it) if it.role == ReplicaRole::Standby && vm.condition.is_none() => {
                    format!("standby for site {}", it.site_name)
                }
                _ => cause(&vm.condition),
            },
        }
    }

    fn searchable(&self, vm: &Vm) -> String {
        use Column::{Addresses, Macs, Name, Notes, Tags};
        let own = [Name, Notes, Tags, Addresses, Macs].map(|column| self.text(vm, column));
        let guest_macs = self.usage.get(&vm.id).map(|it| &it.guest_macs);
        joined(own.iter().chain(guest_macs.into_iter().flatten())).to_lowercase()
    }
}

#[cfg(test)]
pub(super) fn default_row(vm: &Vm, names: Names) -> [String; 8] {
    let (usage, now) = (BTreeMap::new(), Millis(0));
    let cells = Cells {
        names,
        usage,
        replicas: Vec::new(),
        now,
    };
    DEFAULT_COLUMNS.map(|column| cells.text(vm, column))
}
