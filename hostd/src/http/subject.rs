//! Finds the object that a request is about, so that its audit record keeps the object's name.

use api::history::HistorySubject;
use api::names::Ref;
use hostd_state::records::table::Record as _;
use hostd_state::rules::access::Resource;
use hostd_state::{Feature, State};
use uuid::Uuid;

use super::call::Call;

impl Call {
    /// `None` for an object that the request creates: the state machine fills that in.
    pub(super) fn subject(&self, state: &State) -> Option<HistorySubject> {
        if !state.has(Feature::History) {
            return None;
        }
        state.subject(match self.admission.resource {
            Resource::Object(_, id) => id,
            Resource::Project(_) => return None,
            _ if self.endpoint.path.starts_with("/system/") => self.context.installed()?.host.0,
            Resource::Cluster | Resource::Anywhere => self.cluster_object(state)?,
        })
    }

    fn cluster_object(&self, state: &State) -> Option<Uuid> {
        let (noun, text) = self.path.first()?;
        let reference: Ref = text.parse().ok()?;
        Some(match noun.as_str() {
            "host" => match state.host_ref(&reference) {
                Some(host) => host.id(),
                None => state.applicant_ref(&reference)?.id.0,
            },
            "role" => state.role_ref(&reference)?.id.0,
            "group" => state.groups().find(&reference)?.id.0,
            "provider" => state.identity_provider_ref(&reference)?.id.0,
            "source" => state.import_source_ref(&reference)?.id.0,
            "site" => state.site_ref(&reference)?.id.0,
            "plan" if self.endpoint.tag == "sites" => state.recovery_plan_ref(&reference)?.id.0,
            "plan" => state.import_plan_ref(&reference)?.id.0,
            "pool" => state.pool_ref(&reference)?.id(),
            "user" => state.user_ref(&reference)?.id(),
            "project" => state.project_ref(&reference)?.id(),
            "resource_pool" => state.resource_pools().find(&reference)?.id(),
            "target" => state.backup_target_ref(&reference)?.id(),
            "schedule" if self.endpoint.tag == "schedules" => return None,
            "schedule" => state.backup_schedule_ref(&reference)?.id(),
            _ => return None,
        })
    }
}
