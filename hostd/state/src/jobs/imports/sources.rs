//! Creates, updates and deletes import sources.

use api::ids::ImportSourceId;
use api::import_sources::{IMPORT_SOURCES_MAX, ImportSourceCreate, ImportSourceUpdate};
use api::names::Ref;

use super::limits::one_line;
use crate::records::imports::SourceRecord;
use crate::records::{Outcome, Refused, State};
use crate::transitions::Step;

/// Longest product description that is kept, in bytes.
const PRODUCT_MAX: usize = 200;

pub(super) fn get<'s>(state: &'s State, reference: &Ref) -> Result<&'s SourceRecord, Refused> {
    let source = state.import_source_ref(reference);
    source.ok_or_else(|| Refused::not_found("import source", reference))
}

pub(super) fn create(
    step: &mut Step<'_>,
    id: ImportSourceId,
    spec: &ImportSourceCreate,
    product: &str,
) -> Result<Outcome, Refused> {
    let sources = &step.state.imports.sources;
    Step::fresh(sources, "import source", id.0, &spec.name)?;
    if sources.len() >= IMPORT_SOURCES_MAX {
        return Err(Refused::exhausted(
            format!("a cluster can have at most {IMPORT_SOURCES_MAX} import sources"),
            "remove a source that is no longer needed",
        ));
    }
    let source = SourceRecord {
        product: one_line(product, PRODUCT_MAX),
        created_at: step.at,
        revision: step.revision,
        ..SourceRecord::new(id, spec)?
    };
    step.state.imports.sources.put(source);
    Ok(Outcome::object(id.0))
}

pub(super) fn update(
    step: &mut Step<'_>,
    id: ImportSourceId,
    update: &ImportSourceUpdate,
    product: Option<&str>,
) -> Result<Outcome, Refused> {
    let mut source = get(step.state, &Ref::Id(id.0))?.updated(update)?;
    let namesake = step.state.imports.sources.named(&source.name);
    if namesake.is_some_and(|other| other.id != id) {
        return Err(Refused::exists("import source", &source.name));
    }
    if let Some(product) = product {
        source.product = one_line(product, PRODUCT_MAX);
    }
    source.revision = step.revision;
    step.state.imports.sources.put(source);
    Ok(Outcome::object(id.0))
}

pub(super) fn delete(step: &mut Step<'_>, id: ImportSourceId) -> Result<Outcome, Refused> {
    let source = get(step.state, &Ref::Id(id.0))?;
    if let Some(plan) = step.state.import_plans().find(|plan| plan.source == id) {
        return Err(Refused::in_use(
            format!(
                "import source `{}` is used by plan `{}`",
                source.name, plan.spec.name
            ),
            "delete the plan first",
        ));
    }
    let left: Vec<_> = step
        .state
        .import_snapshots()
        .filter(|it| it.source == id)
        .collect();
    // The credentials of a deleted source can no longer be corrected.
    if let Some(stuck) = left.iter().find(|it| it.problem.is_some()) {
        return Err(Refused::in_use(
            format!(
                "snapshot `{}` could not be removed from import source `{}`",
                stuck.name, source.name
            ),
            "correct the cause that `lqx import snapshot list` shows, or abandon the snapshot",
        ));
    }
    if !left.is_empty() {
        let source = source.clone();
        step.state.imports.deleted_sources.insert(id, source);
    }
    step.state.imports.sources.remove(id.0);
    Ok(Outcome::object(id.0))
}
