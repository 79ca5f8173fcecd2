//! The dry run: imports the selected VMs one after another into a copy of the state.

use std::collections::BTreeSet;

use api::ErrorCode;
use api::ids::{HostId, ImportPlanId};
use api::import_plans::{
    ImportMappings, ImportPhase, ImportPlanCreate, ImportPlanPreview, ImportVmPreview,
};
use api::import_sources::ImportSourceVm;
use api::units::Mib;
use uuid::Uuid;

use super::blueprint::{self, Blueprint};
use super::findings::{self, Findings};
use super::limits::{self, quoted};
use super::{ImportIds, Inspection, Inspections, blockers, differences, selection, sources, views};
use crate::records::imports::Order;
use crate::records::{self, Feature, Gather, Meta, Refused, State};
use crate::rules::placement;
use crate::transitions::Step;
use crate::transitions::vms::import::Differences;
use crate::transitions::vms::life;

impl State {
    /// The IDs of the VMs that a dry run has to inspect.
    ///
    /// # Errors
    /// The settings or the selection are invalid.
    pub fn import_selection(
        spec: &ImportPlanCreate,
        listed: &[ImportSourceVm],
    ) -> Result<BTreeSet<String>, Refused> {
        limits::check_settings(spec)?;
        let selected = selection::select(&spec.selection, listed, &mut Vec::new())?;
        limits::check_count(selected.len())?;
        Ok(selected.iter().map(|vm| vm.id.clone()).gather())
    }

    /// What a plan would do with the VMs that its source has `listed`. Among equal hosts, `near` is
    /// preferred.
    ///
    /// # Errors
    /// The settings or the selection are invalid. A blocked VM is no error.
    pub fn import_preview(
        &self,
        near: HostId,
        spec: &ImportPlanCreate,
        listed: &[ImportSourceVm],
        inspections: &Inspections,
    ) -> Result<ImportPlanPreview, Refused> {
        Ok(dry_run(self, near, spec, listed, inspections)?.0)
    }

    /// The VMs for the command that creates a plan.
    ///
    /// # Errors
    /// The dry run fails, a VM is blocked and not to be skipped, or the VMs exceed a limit.
    pub fn import_plan_vms(
        &self,
        near: HostId,
        spec: &ImportPlanCreate,
        listed: &[ImportSourceVm],
        inspections: &Inspections,
    ) -> Result<Vec<ImportSourceVm>, Refused> {
        let (preview, selected) = dry_run(self, near, spec, listed, inspections)?;
        let is_blocked =
            |vm: &&ImportVmPreview| !vm.blocking.is_empty() && !vm.needs_manual_shutdown;
        let blocked: Vec<_> = preview.vms.iter().filter(is_blocked).collect();
        if let Some(first) = blocked.first()
            && (!spec.skip_blocked || blocked.len() == selected.len())
        {
            return Err(Refused::invalid(
                format!(
                    "{} of {} VMs cannot be imported; {}: {}",
                    blocked.len(),
                    selected.len(),
                    quoted(&first.source_name),
                    first.blocking.join("; ")
                ),
                "a dry run shows all reasons; remove them, or exclude or skip the blocked VMs",
            ));
        }
        let vms = selected.into_iter().zip(&preview.vms);
        let vms = vms.filter(|(_, preview)| !is_blocked(preview));
        let vms = vms.map(|(vm, _)| self.known_part(limits::stored(vm)));
        let vms: Vec<_> = vms.collect();
        limits::check_vms(&vms)?;
        Ok(vms)
    }
}

fn dry_run<'v>(
    state: &State,
    near: HostId,
    spec: &ImportPlanCreate,
    listed: &'v [ImportSourceVm],
    inspections: &Inspections,
) -> Result<(ImportPlanPreview, Vec<&'v ImportSourceVm>), Refused> {
    limits::check_settings_in(state, spec)?;
    let plan = (
        ImportPlanId(Uuid::max()),
        sources::get(state, &spec.source)?.id,
    );
    let mut warnings = Vec::new();
    let selected = selection::select(&spec.selection, listed, &mut warnings)?;
    limits::check_count(selected.len())?;
    if spec.time_zone.is_none() && state.has(Feature::GuardedImports) {
        (selected.iter()).try_for_each(|vm| super::check_utc_clock(&vm.name, vm.os))?;
    }
    warnings.extend(unused_mappings(&spec.mappings, &selected));

    let mut future = state.clone();
    let mut step = Step::begin(&mut future, state.revision + 1, &Meta::default());
    let (mut vms, mut port_groups, mut fits) = (Vec::new(), Vec::new(), true);
    let uninspected = Inspection::default();
    for (number, source) in (0..).zip(selected.iter().copied()) {
        let name = &selection::name(&spec.mappings, source);
        let order = Order {
            plan,
            spec,
            source,
            name,
        };
        let inspection = inspections.get(&source.id).unwrap_or(&uninspected);
        let mut found = Findings::of(state, &order, inspection);
        let mut refusals = blockers::unsupported(state, &order);
        // The description already shows most of these, such as a shared disk.
        if refusals.is_empty() {
            let refusal = |it: &String| Refused::invalid(limits::text(it), "change it in vSphere");
            refusals.extend(inspection.blocking.iter().map(refusal));
        }
        refusals.extend(found.blocking);
        for policy in &inspection.port_groups {
            if !port_groups.contains(policy) {
                port_groups.push(policy.clone());
            }
        }
        match findings::unambiguous_networks(&spec.mappings, source, &selected) {
            // Older hosts cannot map by ID, so a refusal would have no remedy.
            Err(refused) if !state.has(Feature::WarmImports) => {
                found.warnings.push(refused.message)
            }
            result => refusals.extend(result.err()),
        }
        let (mut host, mut differences) = (None, Differences::default());
        if refusals.is_empty() {
            let ids = ImportIds::placeholders(step.state, source, number);
            match blueprint::design(&mut step, &order, Some(near), &ids) {
                Ok(blueprint) => {
                    host = Some(blueprint.vm.host);
                    differences = differences::of(step.state, &order, &blueprint, inspection);
                    simulate(&mut step, blueprint, order.starts());
                }
                Err(refused) => refusals.push(refused),
            }
        }
        fits &= refusals.iter().all(|it| it.code != ErrorCode::Exhausted);
        for (other, entry) in blockers::other_entries(state, plan, source) {
            if matches!(entry.phase, ImportPhase::Pending | ImportPhase::Queued) {
                let (vm, other) = (quoted(&source.name), &other.spec.name);
                warnings.push(format!("VM {vm} is also waiting in plan `{other}`"));
            }
        }
        let needs_manual_shutdown = refusals.is_empty() && found.running.is_some();
        refusals.extend(found.running);
        let reason = |refused: &Refused| format!("{}; {}", refused.message, refused.hint);
        vms.push(ImportVmPreview {
            source_id: source.id.clone(),
            source_name: source.name.clone(),
            folder: source.folder.clone(),
            power: source.power,
            name: name.clone(),
            project: selection::project(state, &spec.mappings, source).unwrap_or_default(),
            host,
            disk_bytes: records::imports::disk_bytes(source),
            kept: differences.kept,
            changed: differences.changed,
            blocking: refusals.iter().map(reason).collect(),
            needs_manual_shutdown,
            warnings: found.warnings,
            method: Some(order.method()),
            expected_downtime: views::downtime(&order, None, None),
        });
    }
    warnings.extend(overfull_hosts(&future, &vms));
    let sum = |amount: fn(&ImportSourceVm) -> u64| {
        let amounts = selected.iter().map(|vm| amount(vm));
        amounts.fold(0, u64::saturating_add)
    };
    let preview = ImportPlanPreview {
        vms,
        fits,
        vcpus: sum(|vm| vm.vcpus.into()),
        memory: Mib(sum(|vm| vm.memory.0)),
        storage: Mib(sum(|vm| records::imports::disk_bytes(vm).div_ceil(1 << 20))),
        warnings,
        port_groups,
    };
    Ok((preview, selected))
}

/// Takes the VM's name, addresses, space, quota and memory, so that later VMs cannot have them.
fn simulate(step: &mut Step<'_>, mut blueprint: Blueprint, starts: bool) {
    if starts {
        life::launch(step.state, &mut blueprint.vm);
    }
    step.within(blueprint.project, |step| {
        for volume in blueprint.volumes {
            step.put_volume(volume);
        }
        step.put_vm(blueprint.vm);
    });
    step.changes.clear();
}

fn overfull_hosts(future: &State, vms: &[ImportVmPreview]) -> Vec<String> {
    let hosts: BTreeSet<HostId> = vms.iter().filter_map(|vm| vm.host).gather();
    let overfull = hosts.into_iter().filter_map(|id| {
        let host = future.host(id)?;
        let missing = future.placed(id).charge() - placement::capacity(future, host);
        let missing = Mib(missing.ram.max(missing.total));
        let name = &host.name;
        (missing > Mib(0))
            .then(|| format!("host `{name}` lacks {missing} of memory to run all its VMs at once"))
    });
    overfull.collect()
}

/// A mapping that applies to nothing is probably misspelled.
fn unused_mappings(mappings: &ImportMappings, vms: &[&ImportSourceVm]) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut check = |kind: &str, key: &str, applies: &dyn Fn(&ImportSourceVm) -> bool| {
        if !vms.iter().any(|vm| applies(vm)) {
            let key = quoted(key);
            warnings.push(format!(
                "the mapping of {kind} {key} applies to no selected VM"
            ));
        }
    };
    for key in mappings.networks.keys() {
        check("network", key, &|vm| {
            vm.nics.iter().any(|it| it.network == *key) || vm.network_ids.contains(key)
        });
    }
    for key in mappings.datastores.keys() {
        check("datastore", key, &|vm| {
            vm.disks.iter().any(|it| it.datastore == *key)
        });
    }
    for key in mappings.folders.keys() {
        check("folder", key, &|vm| {
            selection::depth(key, &vm.folder).is_some()
        });
    }
    for key in mappings.names.keys() {
        check("name", key, &|vm| vm.name == *key || vm.id == *key);
    }
    warnings
}
