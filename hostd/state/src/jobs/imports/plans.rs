//! Creates, changes and deletes plans.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::ids::ImportPlanId;
use api::import_plans::{IMPORT_PLANS_MAX, ImportPlanCreate, ImportPlanUpdate};
use api::import_sources::ImportSourceVm;

use super::{findings, limits, requests, selection, snapshots, sources};
use crate::records::backups::ZoneRules;
use crate::records::imports::{Entry, PlanRecord};
use crate::records::{Outcome, Refused, State};
use crate::transitions::Step;

/// A plan that can be read while the state changes.
pub(super) fn get(state: &State, id: ImportPlanId) -> Result<Arc<PlanRecord>, Refused> {
    let plan = state.imports.plans.share(id.0);
    plan.ok_or_else(|| Refused::not_found("import plan", id))
}

/// Stores a plan with some entries replaced, by their index.
pub(super) fn put_entries(step: &mut Step<'_>, plan: &PlanRecord, entries: Vec<(usize, Entry)>) {
    if entries.is_empty() {
        return;
    }
    let mut plan = plan.clone();
    for (index, entry) in entries {
        if let Some(stored) = plan.entries.get_mut(index) {
            *stored = entry;
        }
    }
    step.state.imports.plans.put(plan);
}

pub(super) fn create(
    step: &mut Step<'_>,
    id: ImportPlanId,
    spec: &ImportPlanCreate,
    vms: &[ImportSourceVm],
    zone: Option<&ZoneRules>,
) -> Result<Outcome, Refused> {
    let plans = &step.state.imports.plans;
    Step::fresh(plans, "import plan", id.0, &spec.name)?;
    if plans.len() >= IMPORT_PLANS_MAX {
        return Err(Refused::exhausted(
            format!("a cluster can have at most {IMPORT_PLANS_MAX} import plans"),
            "delete a finished plan; its VMs are kept",
        ));
    }
    let source = sources::get(step.state, &spec.source)?.id;
    limits::check_settings_in(step.state, spec)?;
    limits::check_vms(vms)?;
    let mut ids = BTreeSet::new();
    if let Some(twice) = vms.iter().find(|vm| !ids.insert(vm.id.clone())) {
        return Err(Refused::invalid(
            format!("the plan has VM {} twice", limits::quoted(&twice.id)),
            "select each VM once",
        ));
    }
    let entry = |vm| Entry::new(limits::stored(vm), selection::name(&spec.mappings, vm));
    step.state.imports.plans.put(PlanRecord {
        id,
        source,
        spec: spec.clone(),
        zone: ZoneRules::checked(spec.time_zone.as_ref(), zone)?,
        entries: vms.iter().map(entry).collect(),
        created_at: step.at,
        revision: step.revision,
    });
    Ok(Outcome::object(id.0))
}

pub(super) fn update(
    step: &mut Step<'_>,
    id: ImportPlanId,
    update: &ImportPlanUpdate,
    zone: Option<&ZoneRules>,
) -> Result<Outcome, Refused> {
    let mut plan = Arc::unwrap_or_clone(get(step.state, id)?);
    let spec = &mut plan.spec;
    Refused::if_changed("import plan", &spec.name, update.revision, plan.revision)?;
    if let Some(mappings) = &update.mappings {
        let all: Vec<_> = plan.entries.iter().map(|it| &it.source).collect();
        for entry in plan.entries.iter().filter(|it| it.vm.is_none()) {
            findings::unambiguous_networks(mappings, &entry.source, &all)?;
        }
        spec.mappings = mappings.clone();
        for entry in &mut plan.entries {
            entry.name = selection::name(mappings, &entry.source);
        }
    }
    spec.shut_down_sources = update.shut_down_sources.unwrap_or(spec.shut_down_sources);
    let may_power_off = spec.force_power_off && spec.shut_down_sources;
    spec.force_power_off = update.force_power_off.unwrap_or(may_power_off);
    spec.concurrency = update.concurrency.or(spec.concurrency);
    spec.sync_interval_seconds = update.sync_interval_seconds.or(spec.sync_interval_seconds);
    spec.require_snapshot = (update.require_snapshot.or(spec.require_snapshot)).filter(|it| *it);
    if let Some(limit) = update.bandwidth_mib_per_second {
        spec.bandwidth_mib_per_second = (limit > 0).then_some(limit);
    }
    spec.anti_spoofing = update.anti_spoofing.or(spec.anti_spoofing);
    if let Some(zone) = ZoneRules::checked(update.time_zone.as_ref(), zone)? {
        (spec.time_zone, plan.zone) = (Some(zone.name.clone()), Some(zone));
    }
    limits::check_settings_in(step.state, spec)?;
    plan.revision = step.revision;
    step.state.imports.plans.put(plan);
    Ok(Outcome::object(id.0))
}

pub(super) fn delete(step: &mut Step<'_>, id: ImportPlanId) -> Result<Outcome, Refused> {
    let plan = get(step.state, id)?;
    for entry in &plan.entries {
        let (why, hint) = if entry.phase.is_active() {
            requests::in_progress(&plan, entry)
        } else if entry.needs_source(step.state) {
            let hint = "retry the import, or delete the VM together with its volumes";
            ("has incomplete disks", hint)
        } else {
            continue;
        };
        let (vm, plan) = (&entry.name, &plan.spec.name);
        let message = format!("the import of VM `{vm}` by plan `{plan}` {why}");
        return Err(Refused::in_use(message, hint));
    }
    snapshots::release(
        step,
        plan.entries.iter().flat_map(|it| it.snapshots.clone()),
    );
    let tables = &mut step.state.imports;
    tables.created.retain(|_, (plan, _)| *plan != id);
    tables.plans.remove(id.0);
    Ok(Outcome::object(id.0))
}
