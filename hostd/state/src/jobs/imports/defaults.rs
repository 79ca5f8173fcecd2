//! The defaults of imports, and the choices that have none.

use api::appliances::TIME_ZONE_REQUIRED;
use api::ids::ImportPlanId;
use api::import_plans::{ImportMappings, ImportMode, ImportPlanCreate, ImportPlanUpdate};
use api::names::{Name, Ref};
use api::vms::Os;

use super::limits::quoted;
use super::plans;
use crate::records::{Feature, Refused, State};

/// Checks the import of a VM for which the request has no time zone.
///
/// # Errors
/// The guest is Windows, which reads its clock as local time.
pub fn check_utc_clock(vm: &str, os: Os) -> Result<(), Refused> {
    if !os.knows_hyperv() {
        return Ok(());
    }
    Err(Refused {
        reason: Some(TIME_ZONE_REQUIRED.into()),
        ..Refused::invalid(
            format!("VM {} runs Windows, so it needs a time zone", quoted(vm)),
            "specify the guest's time zone, such as Europe/Berlin or UTC",
        )
    })
}

impl State {
    /// Completes the request for a new plan.
    ///
    /// # Errors
    /// As for [`Self::plan_defaults`].
    pub fn import_plan_defaults(&self, spec: &mut ImportPlanCreate) -> Result<(), Refused> {
        if spec.mode == ImportMode::Copy && self.has(Feature::GuardedImports) {
            spec.require_snapshot.get_or_insert(true);
        }
        self.plan_defaults(spec)
    }

    /// Completes the new mappings of a plan.
    ///
    /// # Errors
    /// The pool or the anti-spoofing needs a choice.
    pub fn import_update_defaults(
        &self,
        plan: ImportPlanId,
        update: &mut ImportPlanUpdate,
    ) -> Result<(), Refused> {
        let (plan, Some(mappings)) = (plans::get(self, plan)?, &mut update.mappings) else {
            return Ok(());
        };
        // Without a shared network, anti-spoofing may be off only by default.
        let is_open = plan.spec.anti_spoofing == Some(false)
            && update.anti_spoofing.is_none()
            && self.shared_network(&plan.spec.mappings).is_none();
        if let Some(name) = self.shared_network(mappings).filter(|_| is_open) {
            return Err(Refused::invalid(
                format!("network `{name}` is shared with other projects"),
                "choose `--anti-spoofing on`, or `off` for a DHCP server, router or VRRP",
            ));
        }
        self.default_pool(&mut mappings.pool, &mut mappings.local)
    }

    fn shared_network(&self, mappings: &ImportMappings) -> Option<&Name> {
        let mut shared = (self.networks.iter()).filter(|it| self.networks.is_shared(it.id.0));
        let found = shared.find(|network| {
            let mut targets = mappings.networks.values().chain(&mappings.network);
            targets.any(|target| match target {
                Ref::Id(id) => *id == network.id.0,
                Ref::Name(name) => *name == network.name,
            })
        });
        found.map(|it| &it.name)
    }
}
