//! The blockers and warnings that only a dry run reports. They describe the source at one moment,
//! so a plan does not store them.

use std::collections::{BTreeMap, BTreeSet};

use api::appliances::PortGroupPolicy;
use api::import_plans::{ImportMappings, ImportMethod};
use api::import_sources::{ImportSourcePower, ImportSourceVm};
use api::units::Bytes;

use super::limits::{self, quoted};
use super::{SourceDatastore, protection};
use crate::records::imports::Order;
use crate::records::{Fault, Feature, Refused, State};

const READ: &[&str] = &["Datastore.Browse", "Datastore.FileManagement"];
const EXPORT: &[&str] = &["VApp.Export"];
const POWER_OFF: &[&str] = &["VirtualMachine.Interact.PowerOff"];
const POWER_ON: &[&str] = &["VirtualMachine.Interact.PowerOn"];
const SNAPSHOT: &[&str] = &[
    "VirtualMachine.State.CreateSnapshot",
    "VirtualMachine.State.RemoveSnapshot",
];
/// Existing deltas of this size slow a copy down noticeably.
const LARGE_DELTA_BYTES: u64 = 1 << 30;
/// An export is a sparse VMDK, whose 32-bit sector numbers address this much.
const EXPORT_BYTES_MAX: u64 = 2 << 40;
/// vSphere allows 31 levels of snapshots, and a warm copy takes up to three.
const SNAPSHOT_DEPTH_MAX: u32 = 28;

/// What a dry run has found out about the selected VMs, by their ID on the source.
pub type Inspections = BTreeMap<String, Inspection>;

/// What a dry run has found out about one VM, beyond its description.
#[derive(Debug, Clone, Default)]
pub struct Inspection {
    /// The IDs of the privileges that the user lacks on the VM or its datastores.
    pub missing_privileges: BTreeSet<String>,
    /// The server's licence allows no changes through the API, as on free ESXi.
    pub is_read_only: bool,
    /// Why a descriptor on one of the VM's datastores could not be read.
    pub unreadable: Option<Fault>,
    /// The name of another VM that runs, and locks a file of this one.
    pub locked_by: Option<String>,
    /// The size of the delta files in the VM's chains.
    pub delta_bytes: u64,
    /// The number of deltas in its longest chain.
    pub snapshot_depth: u32,
    /// The datastores on which its snapshots would grow.
    pub datastores: Vec<SourceDatastore>,
    /// What the import changes about the VM's settings, devices and place in the inventory.
    pub changed: Vec<String>,
    /// The settings with which it must not be imported.
    pub blocking: Vec<String>,
    /// The policies of its port groups.
    pub port_groups: Vec<PortGroupPolicy>,
    /// Further warnings, such as a check that could not run.
    pub warnings: Vec<String>,
}

impl Inspection {
    fn lacks(&self, privileges: &[&str]) -> Option<String> {
        let mut missing = privileges.to_vec();
        missing.retain(|it| self.missing_privileges.contains(*it));
        (!missing.is_empty()).then(|| format!("the user lacks `{}`", missing.join("` and `")))
    }

    fn forbids(&self, privileges: &[&str]) -> Option<String> {
        match self.is_read_only {
            true => Some("the server's licence allows no changes through its API".to_owned()),
            false => self.lacks(privileges),
        }
    }
}

#[derive(Default)]
pub(super) struct Findings {
    pub(super) blocking: Vec<Refused>,
    /// Blocks the cutover, but not the plan: a user can still shut the source down.
    pub(super) running: Option<Refused>,
    pub(super) warnings: Vec<String>,
}

impl Findings {
    pub(super) fn of(state: &State, order: &Order<'_>, found: &Inspection) -> Self {
        let mut all = Self::default();
        all.access(order, found);
        all.export_size(order);
        all.snapshots(state, order, found);
        all.power(order, found);
        let is_mapped = |id: &String| order.spec.mappings.networks.contains_key(id);
        if !state.has(Feature::WarmImports) && order.source.network_ids.iter().any(is_mapped) {
            let message = "some hosts cannot map a network by its ID".to_owned();
            all.block(message, "update all hosts");
        }
        all.warnings
            .extend(found.warnings.iter().map(|it| limits::text(it)));
        all
    }

    fn block(&mut self, message: String, hint: &str) {
        self.blocking.push(Refused::invalid(message, hint));
    }

    fn access(&mut self, order: &Order<'_>, found: &Inspection) {
        const GRANT: &str = "grant the privilege in vSphere";
        if order.method() == ImportMethod::Export {
            if let Some(why) = found.lacks(EXPORT) {
                self.block(format!("the disks cannot be exported: {why}"), GRANT);
            }
            let text = "the disks can be read only through an export lease, so the VM is down for \
                        its whole copy";
            return self.warnings.push(text.to_owned());
        }
        if let Some(why) = found.lacks(READ) {
            self.block(format!("the disks cannot be read: {why}"), GRANT);
        } else if let Some(fault) = found.unreadable.as_ref().map(limits::fault) {
            self.block(
                format!("the disks cannot be read: {}", fault.cause),
                &fault.next,
            );
        }
        if let Some(other) = &found.locked_by {
            let message = format!(
                "the VM shares a disk file with running VM {}",
                quoted(other)
            );
            self.block(message, "shut that VM down, or make this one a full clone");
        }
        if found.delta_bytes >= LARGE_DELTA_BYTES {
            self.warnings.push(format!(
                "the VM's snapshots hold {}, which slows the copy; delete them first if you can",
                Bytes(found.delta_bytes)
            ));
        }
    }

    fn export_size(&mut self, order: &Order<'_>) {
        let advice = match order.method() {
            ImportMethod::Export => "move the VM to a VMFS or NFS datastore first",
            ImportMethod::Warm => {
                "a warm copy exports locked files, so prefer the mode `copy` or `instant`"
            }
            ImportMethod::Cold | ImportMethod::Instant => return,
        };
        let largest = order.source.disks.iter().map(|it| it.size_bytes).max();
        if let Some(bytes) = largest.filter(|it| *it > EXPORT_BYTES_MAX) {
            self.warnings.push(format!(
                "a disk has {}, but an export may fail beyond 2 TiB of data, and starts again \
                 after an interruption; {advice}",
                Bytes(bytes)
            ));
        }
    }

    fn snapshots(&mut self, state: &State, order: &Order<'_>, found: &Inspection) {
        let is_deep = found.snapshot_depth > SNAPSHOT_DEPTH_MAX;
        let obstacle = (found.forbids(SNAPSHOT))
            .or_else(|| protection::obstacle(order.source))
            .or_else(|| is_deep.then(|| "the VM has too many snapshots".to_owned()))
            .or_else(|| {
                (!state.has(Feature::WarmImports)).then(|| "not all hosts are updated".to_owned())
            });
        if let Some(why) = obstacle {
            let message = format!("the source VM cannot be frozen by a snapshot: {why}");
            if order.requires_snapshot() {
                self.block(message, "correct that, or use the mode `copy`");
            } else if order.method() == ImportMethod::Instant {
                self.warnings
                    .push(format!("{message}; {}", protection::RISK));
            }
        }
        let is_warm = order.method() == ImportMethod::Warm;
        // The snapshot of an instant cutover grows only if somebody powers the source on.
        let check = match is_warm {
            true => SourceDatastore::admits_copy,
            false => SourceDatastore::sustains_copy,
        };
        let datastores = (found.datastores.iter()).filter(|_| order.requires_snapshot());
        for fault in datastores.filter_map(|it| check(it).err()) {
            self.block(fault.cause, &fault.next);
        }
        if let Some(why) = found.lacks(EXPORT).filter(|_| is_warm) {
            let text = "the copy fails if the running VM locks its files, as it can on VMFS";
            self.warnings.push(format!("{text}: {why}"));
        }
    }

    fn power(&mut self, order: &Order<'_>, found: &Inspection) {
        let (source, spec) = (order.source, order.spec);
        let is_on = source.power == ImportSourcePower::On;
        if let Some(reason) = &source.infrastructure {
            let message = format!("the VM is part of vSphere itself: {}", limits::text(reason));
            if is_on && (spec.shut_down_sources || order.method() == ImportMethod::Warm) {
                let hint = "exclude it, or shut it down yourself if vSphere does not need it";
                return self.block(message, hint);
            }
            self.warnings.push(message);
        }
        if !is_on {
            return;
        }
        let obstacle = if !spec.shut_down_sources {
            Some("`shut_down_sources` is not set".to_owned())
        } else if !source.tools_running && !spec.force_power_off {
            Some("VMware Tools is not running, and `force_power_off` is not set".to_owned())
        } else {
            found.forbids(POWER_OFF)
        };
        self.running = obstacle.map(|why| {
            Refused::invalid(
                format!("the source VM is running, and the plan cannot shut it down: {why}"),
                "correct that, or shut it down yourself before the cutover",
            )
        });
        if let Some(why) = found.forbids(POWER_ON) {
            let text = "a rollback or a failed cutover cannot start the source VM";
            self.warnings.push(format!("{text}: {why}"));
        }
    }
}

/// Refuses a VM with a NIC that is mapped by a name which several networks of the plan's VMs have.
pub(super) fn unambiguous_networks(
    mappings: &ImportMappings,
    vm: &ImportSourceVm,
    all: &[&ImportSourceVm],
) -> Result<(), Refused> {
    for (name, id) in mapped_by_name(mappings, vm) {
        let mut others = all.iter().flat_map(|vm| mapped_by_name(mappings, vm));
        if let Some((_, other)) = others.find(|it| it.0 == name && it.1 != id) {
            return Err(Refused::invalid(
                format!("the source has several networks named {}", quoted(name)),
                format!(
                    "map each by its ID, such as {} and {}",
                    quoted(id),
                    quoted(other)
                ),
            ));
        }
    }
    Ok(())
}

/// The names and IDs of the VM's networks that only their name maps.
fn mapped_by_name<'a>(
    mappings: &'a ImportMappings,
    vm: &'a ImportSourceVm,
) -> impl Iterator<Item = (&'a String, &'a String)> {
    let networks = vm.nics.iter().map(|nic| &nic.network).zip(&vm.network_ids);
    networks.filter(move |(name, id)| {
        !id.is_empty()
            && mappings.networks.contains_key(*name)
            && !mappings.networks.contains_key(*id)
    })
}
