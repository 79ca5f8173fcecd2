//! Import sources, and the snapshots and space that imports use on them.

use api::client::Fingerprint;
use api::condition::Condition;
use api::ids::{ImportPlanId, ImportSourceId};
use api::import_sources::{
    ImportSnapshot, ImportSource, ImportSourceCreate, ImportSourceUpdate, ImportSourceVm,
    SOURCE_TEXT_MAX,
};
use api::names::{Name, Ref};
use api::units::Millis;
use api::users::Secret;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Entry, PlanRecord};
use crate::records::table::Record;
use crate::records::{Refused, State};

/// A vCenter server or ESXi host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceRecord {
    /// Its ID.
    pub id: ImportSourceId,
    /// Its name.
    pub name: Name,
    /// Its URL.
    pub url: String,
    /// The user name.
    pub user: String,
    /// The password.
    pub password: Secret,
    /// The SHA-256 of its certificate, as 64 lower-case hexadecimal digits.
    pub fingerprint: String,
    /// What the server says it is.
    pub product: String,
    /// When it was added.
    pub created_at: Millis,
    /// The revision of its last change.
    pub revision: u64,
}

impl SourceRecord {
    /// The record that a request would create. A handler logs in with it before it proposes.
    ///
    /// # Errors
    /// A setting is invalid.
    pub fn new(id: ImportSourceId, spec: &ImportSourceCreate) -> Result<Self, Refused> {
        let source = Self {
            id,
            name: spec.name.clone(),
            url: spec.url.clone(),
            user: spec.user.clone(),
            password: spec.password.clone(),
            fingerprint: spec.fingerprint.clone(),
            product: String::new(),
            created_at: Millis(0),
            revision: 0,
        };
        source.checked()
    }

    /// The record after an update. A handler logs in with it before it proposes.
    ///
    /// # Errors
    /// A setting is invalid, or the stored password would be sent to another server.
    pub fn updated(&self, update: &ImportSourceUpdate) -> Result<Self, Refused> {
        Refused::if_changed("import source", &self.name, update.revision, self.revision)?;
        let (old, new) = (self.clone(), update.clone());
        if new.url.as_ref().is_some_and(|url| *url != old.url) && new.password.is_none() {
            return Err(Refused::invalid(
                "the stored password is not sent to a new URL",
                "specify `password` together with `url`",
            ));
        }
        let source = Self {
            name: new.name.unwrap_or(old.name),
            url: new.url.unwrap_or(old.url),
            user: new.user.unwrap_or(old.user),
            password: new.password.unwrap_or(old.password),
            fingerprint: new.fingerprint.unwrap_or(old.fingerprint),
            ..old
        };
        source.checked()
    }

    fn checked(mut self) -> Result<Self, Refused> {
        let texts = [
            ("URL", &self.url),
            ("user name", &self.user),
            ("password", &self.password.0),
        ];
        for (what, text) in texts {
            if !(1..=SOURCE_TEXT_MAX).contains(&text.len()) || text.contains(char::is_control) {
                return Err(Refused::invalid(
                    format!("the {what} must be one line of 1 to {SOURCE_TEXT_MAX} bytes"),
                    format!("check the {what}"),
                ));
            }
        }
        if self.url.contains('@') {
            return Err(Refused::invalid(
                "the URL must not contain credentials",
                "specify them as `user` and `password`",
            ));
        }
        let fingerprint = self.fingerprint.parse::<Fingerprint>().map_err(|error| {
            let hint = "use the certificate's SHA-256 fingerprint, not its SHA-1 thumbprint";
            Refused::invalid(error.to_string(), hint)
        })?;
        self.fingerprint = fingerprint.to_string();
        Ok(self)
    }

    /// The source as the API shows it.
    pub fn view(&self) -> ImportSource {
        ImportSource {
            id: self.id,
            name: self.name.clone(),
            url: self.url.clone(),
            user: self.user.clone(),
            fingerprint: self.fingerprint.clone(),
            product: self.product.clone(),
            created_at: self.created_at,
            revision: self.revision,
        }
    }
}

impl Record for SourceRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

/// A snapshot that may exist on a source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceSnapshot {
    /// The prefix, the ID of our VM, and the revision of the request.
    pub name: String,
    /// The import source.
    pub source: ImportSourceId,
    /// The plan.
    pub plan: ImportPlanId,
    /// The source VM.
    pub vm: ImportSourceVm,
    /// When the record was committed.
    pub requested_at: Millis,
    /// When the source confirmed the snapshot.
    pub created_at: Option<Millis>,
    /// Since when the snapshot is to be removed. Never unset again.
    pub released_at: Option<Millis>,
    /// Why the removal has not succeeded yet.
    pub problem: Option<Condition>,
}

impl SourceSnapshot {
    /// The snapshot as the API shows it.
    pub fn view(&self) -> ImportSnapshot {
        ImportSnapshot {
            name: self.name.clone(),
            source: self.source,
            plan: self.plan,
            source_id: self.vm.id.clone(),
            source_name: self.vm.name.clone(),
            requested_at: self.requested_at,
            created_at: self.created_at,
            released_at: self.released_at,
            condition: self.problem.clone(),
        }
    }

    pub(crate) fn is_on(&self, plan: &PlanRecord, entry: &Entry) -> bool {
        self.source == plan.source && self.vm.id == entry.source.id
    }
}

/// What the runner has measured on the source of a warm copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct SourceUsage {
    /// The size of all delta files that are newer than the import's oldest snapshot.
    pub pending_bytes: u64,
    /// A datastore has too little space for a new warm copy, so this one may soon give up.
    pub is_space_low: bool,
    /// The VM's CPUs, memory, firmware or NICs differ from those that were imported.
    pub is_reconfigured: bool,
}

impl Entry {
    /// Whether a snapshot freezes the files of `identity`, so that the source may run.
    pub fn is_protected(&self, state: &State) -> bool {
        self.passes.is_none() && self.newest_snapshot_at(state).is_some()
    }

    pub(crate) fn newest_snapshot_at(&self, state: &State) -> Option<Millis> {
        state.import_snapshot(self.snapshots.last()?)?.created_at
    }

    pub(crate) fn awaits_snapshot(&self, state: &State) -> bool {
        !self.snapshots.is_empty() && self.newest_snapshot_at(state).is_none()
    }
}

impl State {
    /// An import source, even a deleted one while its snapshots are being removed.
    pub fn import_source(&self, id: ImportSourceId) -> Option<&SourceRecord> {
        let source = self.imports.sources.get(id.0);
        source.or_else(|| self.imports.deleted_sources.get(&id))
    }

    /// An import source by ID or name.
    pub fn import_source_ref(&self, reference: &Ref) -> Option<&SourceRecord> {
        self.imports.sources.find(reference)
    }

    /// All import sources.
    pub fn import_sources(&self) -> impl Iterator<Item = &SourceRecord> {
        self.imports.sources.iter()
    }

    /// A snapshot on a source, by name.
    pub fn import_snapshot(&self, name: &str) -> Option<&SourceSnapshot> {
        self.imports.snapshots.get(name)
    }

    /// All snapshots on sources. The runner removes those that are released.
    pub fn import_snapshots(&self) -> impl Iterator<Item = &SourceSnapshot> {
        self.imports.snapshots.values()
    }

    /// The size of the deltas of the other warm copies that share a datastore with `vm`. All give
    /// up together, so their consolidations must fit together. A VM with several datastores counts
    /// in full on each.
    pub fn other_delta_bytes(
        &self,
        source: ImportSourceId,
        vm: &ImportSourceVm,
        datastore: &str,
    ) -> u64 {
        let plans = self.import_plans().filter(|it| it.source == source);
        let others = plans.flat_map(|it| &it.entries).filter(|it| {
            !it.snapshots.is_empty()
                && it.source.id != vm.id
                && it.source.datacenter == vm.datacenter
                && it.source.disks.iter().any(|it| it.datastore == datastore)
        });
        let sizes = others.filter_map(|it| Some(it.warm()?.usage?.pending_bytes));
        sizes.fold(0, u64::saturating_add)
    }
}
