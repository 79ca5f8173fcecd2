//! Runs a command within one project, and undoes it if the result is not allowed.

use std::sync::Arc;

use api::ids::{ProjectId, VmId};
use api::names::Ref;
use api::projects::{ObjectKind, Quota};
use api::vms::{VmSetting, VmUpdate};

use crate::apply::Command;
use crate::apply::command::Subject;
use crate::jobs::backups::BackupChange;
use crate::records::access::Restrictions;
use crate::records::table::Scope;
use crate::records::{Feature, Gather, Meta, Outcome, Refused, State};
use crate::rules::projects;
use crate::rules::projects::ownership::used_by;
use crate::rules::projects::restrictions::forbidden;
use crate::transitions::Step;
use crate::transitions::edits::Edit;
use crate::transitions::projects::get;
use crate::transitions::sdn::SdnChange;
use crate::transitions::step::{copy_without_logs, set_scope, swap_logs};
use crate::transitions::templates::TemplateChange;
use crate::transitions::vms::apply::pending::PendingChange;

impl Restrictions {
    fn check_command(
        &self,
        state: &State,
        quota: &Quota,
        command: &Command,
    ) -> Result<(), Refused> {
        if self.no_host_resources
            && matches!(command, Command::VmStart { from_reserve, .. } if *from_reserve)
        {
            return Err(forbidden("using the failover reserve", "cluster_operate"));
        }
        // Checked before the lookup, so that a refusal does not reveal which pools exist.
        if self.no_host_resources && names_resource_pool(state, command) {
            return Err(forbidden("choosing a resource pool", "cluster_operate"));
        }
        if !self.no_physical_networks {
            return Ok(());
        }
        let what = match command {
            // Hosts have addresses and routes in every other kind of network.
            Command::NetworkCreate { spec, .. } if !spec.options.overlay => {
                "creating a network other than an overlay"
            }
            Command::Edit { change } if reconfigures_host_network(state, change) => {
                "reconfiguring a network other than an overlay"
            }
            Command::Sdn { change } => match change {
                SdnChange::RouterCreate { id, spec } | SdnChange::RouterUpdate { id, spec }
                    if spec.gateway.is_some()
                        && (state.routers().get(id.0))
                            .is_none_or(|old| old.gateway != spec.gateway) =>
                {
                    "setting a router's external network"
                }
                SdnChange::FloatingIpCreate { .. } if quota.floating_ips.is_none() => {
                    "allocating a floating IP in a project without a floating IP quota"
                }
                _ => return Ok(()),
            },
            _ => return Ok(()),
        };
        Err(forbidden(what, "cluster_admin"))
    }
}

/// Runs `work` with all lookups limited to the command's project, which also owns the objects that
/// `work` creates.
pub(crate) fn scoped(
    step: &mut Step<'_>,
    meta: &Meta,
    command: &Command,
    work: impl FnOnce(&mut Step<'_>) -> Result<Outcome, Refused>,
) -> Result<Outcome, Refused> {
    let state = &*step.state;
    let project = project(state, meta, command)?;
    let limits = get(state, project)?.quota;
    check_source(state, project, command)?;
    meta.restrictions.check_command(state, &limits, command)?;
    let only = meta.restrictions.vm.map(|id| {
        let used = state.vm(id).into_iter().flat_map(used_by);
        Arc::new(used.map(|object| object.id).chain([id.0]).gather())
    });
    // A host's report states a fact, which no quota can refuse.
    let is_request = meta.by.is_some() || meta.audit.is_some() || meta.project.is_some();
    super::trash::check(step, command, is_request)?;
    let has_limits = limits != Quota::default() || meta.restrictions.no_host_resources;
    let is_checked = is_request && has_limits && !command.concerns_only_accounts();
    let before = is_checked.then(|| copy_without_logs(step.state));

    step.project = project;
    set_scope(step.state, Some(&Scope { project, only }));
    let outcome = work(step);
    set_scope(step.state, None);
    step.project = ProjectId::DEFAULT;

    let outcome = outcome?;
    let Some(mut before) = before else {
        return Ok(outcome);
    };
    let checked = (meta.restrictions)
        .check_vms(&before, step.state, &step.changes)
        .and_then(|()| projects::check_quota(&before, step.state, project))
        .and_then(|()| projects::check_trash_allowance(&before, step.state, project));
    if checked.is_err() {
        swap_logs(step.state, &mut before);
        *step.state = before;
        step.changes.clear();
    }
    checked.map(|()| outcome)
}

fn project(state: &State, meta: &Meta, command: &Command) -> Result<ProjectId, Refused> {
    let requested = meta.project.unwrap_or_default();
    let subject = command.subjects(state).iter().find_map(|it| match *it {
        Subject::Scope(id) => Some((id, state.project_of(id)?)),
        _ => None,
    });
    match subject {
        // The object has moved since the request was authorized.
        Some((id, project)) if project != requested && meta.restrictions.no_host_resources => {
            Err(Refused::not_found("object", id))
        }
        Some((_, project)) => Ok(project),
        None => Ok(requested),
    }
}

/// Refuses to create VMs from another project's OVA or template, unless it is shared.
fn check_source(state: &State, project: ProjectId, command: &Command) -> Result<(), Refused> {
    let (kind, id) = match command {
        Command::VmImport { image, .. } => (ObjectKind::Image, image.0),
        Command::Template {
            template,
            change: TemplateChange::Deploy { .. },
        } => (ObjectKind::Template, template.0),
        _ => return Ok(()),
    };
    match state.object(kind, id) {
        Some(source) if source.project != project && !source.shared => {
            Err(Refused::not_found(kind.noun(), id))
        }
        _ => Ok(()),
    }
}

fn reconfigures_host_network(state: &State, edit: &Edit) -> bool {
    let Edit::Network { id, update } = edit else {
        return false;
    };
    state.network(*id).is_some_and(|old| {
        let changes = update.kind.as_ref().is_some_and(|it| *it != old.kind)
            || update.options.as_ref().is_some_and(|it| *it != old.options);
        changes && !old.options.overlay
    })
}

fn names_resource_pool(state: &State, command: &Command) -> bool {
    match command {
        Command::VmCreate { spec, .. } => spec.resource_pool.is_some(),
        Command::VmUpdate { vm, update, .. } => changes_resource_pool(state, *vm, update),
        Command::Edit { change } => match &**change {
            Edit::VmApply(it) => {
                let changes = |update| changes_resource_pool(state, it.vm, update);
                changes(&it.spec.settings)
                    || (it.spec.next_start.as_ref()).is_some_and(|next| changes(&next.settings))
            }
            Edit::VmPending {
                vm,
                change: PendingChange::Settings(update),
            } => changes_resource_pool(state, *vm, update),
            _ => false,
        },
        Command::Template {
            change: TemplateChange::Deploy { spec, .. },
            ..
        } => spec.settings.resource_pool.is_some(),
        Command::Backup { change } => matches!(
            &**change,
            BackupChange::Restore { spec, .. } if spec.settings.resource_pool.is_some()
        ),
        _ => false,
    }
}

fn changes_resource_pool(state: &State, vm: VmId, update: &VmUpdate) -> bool {
    let present = state.vm(vm).and_then(|vm| vm.resource_pool);
    let is_present =
        |pool: &Ref| state.has(Feature::Edits) && present.is_some_and(|it| *pool == Ref::Id(it.0));
    let default = state.project_resource_pool(state.vms.project(vm.0));
    (update.resource_pool.as_ref()).is_some_and(|pool| !is_present(pool))
        || (update.clear.contains(&VmSetting::ResourcePool) && present != default.map(|it| it.id))
}
