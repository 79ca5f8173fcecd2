//! Keeps a job within the rights of its request, although other commands trigger its steps.

use std::sync::Arc;

use api::ids::VmId;

use crate::records::Refused;
use crate::records::table::Scope;
use crate::records::vms::changes::Caller;
use crate::transitions::Step;
use crate::transitions::vms::life;

impl Caller {
    pub(super) fn of(step: &Step<'_>) -> Self {
        let only = step.state.vms.scope().and_then(|scope| scope.only);
        Self {
            user: step.by,
            restrictions: step.restrictions,
            objects: only.map(Arc::unwrap_or_clone),
        }
    }

    /// Runs `work` for this caller, in the VM's project.
    pub(super) fn act<T>(
        self,
        step: &mut Step<'_>,
        id: VmId,
        work: impl FnOnce(&mut Step<'_>) -> T,
    ) -> T {
        let scope = Scope {
            project: step.state.vms.project(id.0),
            only: self.objects.map(Arc::new),
        };
        let outer = (step.by, step.restrictions);
        (step.by, step.restrictions) = (self.user, self.restrictions);
        let result = step.in_scope(&scope, work);
        (step.by, step.restrictions) = outer;
        result
    }
}

/// Runs `work` only if it succeeds with a VM that the caller may have. The request was checked
/// too, but the VM's security and cloud-init settings can have changed since.
pub(super) fn if_allowed(
    step: &mut Step<'_>,
    id: VmId,
    work: impl Fn(&mut Step<'_>) -> Result<(), Refused>,
) -> Result<(), Refused> {
    let before = life::get(step, id)?;
    step.all_or_nothing(|step| {
        work(step)?;
        let after = life::get(step, id)?;
        (step.restrictions).check_vm(step.state, Some(&before), &after)
    })
}
