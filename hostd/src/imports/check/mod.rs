//! Checks what imports assume about a source, without changing anything on it.
//!
//! A report is meant to be shared. It names datastores and datacenters, but no server, user, VM or
//! file. This file checks the server, and `datastore` reads from each datastore.

mod datastore;
mod results;

use std::time::Duration;

use api::ApiError;
use api::import_checks::{
    CHECK_DATASTORES_MAX, CHECK_READ_MIB_DEFAULT, CHECK_TIMEOUT_DEFAULT, ImportPrivilegeCheck,
    ImportSourceCheck, ImportSourceReport,
};
use api::units::Millis;
use hostd_state::State;
use hostd_state::jobs::imports::SNAPSHOT_PREFIX;
use hostd_state::records::imports::SourceRecord;
use hostd_vsphere::{Datastore, Entity, Snapshot, Vm, running_siblings};
use tokio::time::Instant;

use self::datastore::Samples;
use self::results::Results;
use super::probe::{Failure, PRIVILEGES, Probe};
use super::{Imports, log_out};
use crate::cluster::Cluster;

const GRANT: &str = "grant the user's role on the root of the inventory, and propagate it";
/// The most VM IDs in one message.
const IDS_MAX: usize = 10;

struct Check {
    probe: Probe,
    report: ImportSourceReport,
    results: Results,
}

impl Imports {
    /// Checks a source. Its failures, also that of the login, are results in the report.
    pub(crate) async fn check_source(
        &self,
        source: &SourceRecord,
        request: &ImportSourceCheck,
        version: &str,
    ) -> Result<ImportSourceReport, ApiError> {
        // A client of its own tests the login and the route to each host, and leaves the
        // connections of running imports to them.
        let mut session = self.session(source.id)?;
        session.client = self.client(source)?;
        let seconds = request.timeout_seconds.unwrap_or(CHECK_TIMEOUT_DEFAULT);
        let deadline = Instant::now() + Duration::from_secs(seconds.into());
        let mut check = Check {
            probe: Probe { session, deadline },
            report: ImportSourceReport {
                checked_at: Millis::now(),
                version: version.to_owned(),
                ..ImportSourceReport::default()
            },
            results: Results::default(),
        };
        Box::pin(check.run(&self.cluster, request)).await;
        log_out(check.probe.session.client.clone());
        check.report.checks = check.results.0;
        Ok(check.report)
    }
}

impl Check {
    /// Returns `None` after a result that rules out all further checks.
    async fn run(&mut self, cluster: &Cluster, request: &ImportSourceCheck) -> Option<()> {
        let client = self.probe.session.client.clone();
        let about = self.probe.run(client.login()).await;
        if matches!(about, Err(Failure::Timeout)) {
            let hint = "check that this host can reach the server, or raise the timeout";
            self.results
                .fail("login", "the server did not answer in time", hint);
            return None;
        }
        self.report.product = self.results.required("login", about)?.full_name;
        self.results
            .pass("login", "the certificate matches, and the login succeeds");
        self.licence().await;

        let vms = self.probe.run(client.list_vms()).await;
        let vms = self.results.required("inventory", vms)?;
        self.inventory(&vms);
        self.leftovers(&cluster.read(|state| with_unknown_snapshots(state, &vms)));
        let datastores = self.probe.run(client.list_datastores()).await;
        let datastores = self.results.required("datastores", datastores)?;
        let datastores = self.select(datastores, &request.datastores);

        let ids: Vec<String> = datastores.iter().map(|it| it.id.clone()).collect();
        self.privileges("datastore_privileges", Entity::Datastore, ids)
            .await;
        let ids: Vec<String> = vms.iter().map(|it| it.id.clone()).collect();
        self.privileges("vm_privileges", Entity::Vm, ids).await;
        self.results.skip(
            "snapshots_and_exports",
            "snapshots and export leases were not tried, because they change or block a VM",
            "rehearse a warm import with a test VM",
        );

        let bytes = u64::from(request.read_mib.unwrap_or(CHECK_READ_MIB_DEFAULT)) << 20;
        let siblings = running_siblings(&vms);
        // One at a time, so that the measurements do not compete.
        for store in &datastores {
            let samples = Samples::choose(store, &vms, &siblings, bytes);
            let checked = Box::pin(datastore::check(&self.probe, store, samples, bytes)).await;
            self.report.datastores.push(checked);
        }
        Some(())
    }

    async fn licence(&mut self) {
        let is_read_only = self
            .probe
            .run(self.probe.session.client.is_read_only())
            .await;
        match self.results.optional("licence", is_read_only) {
            Some(false) => self
                .results
                .pass("licence", "the server is not a free ESXi host"),
            Some(true) => self.results.warn(
                "licence",
                "free ESXi allows no power operations or snapshots through its API",
                "shut the VMs down yourself, and use the mode `copy`",
            ),
            None => {}
        }
    }

    fn inventory(&mut self, vms: &[Vm]) {
        self.report.vms = vms.len() as u32;
        let usable = vms
            .iter()
            .filter(|vm| vm.state.connected && vm.config.is_ok())
            .count();
        let message = format!("{usable} of {} VMs are accessible", vms.len());
        if vms.is_empty() {
            self.results.warn("inventory", "the user sees no VM", GRANT);
        } else if usable < vms.len() {
            self.results.warn(
                "inventory",
                &message,
                "`lqx import source vms` shows the causes",
            );
        } else {
            self.results.pass("inventory", &message);
        }
    }

    fn leftovers(&mut self, ids: &[String]) {
        let code = "leftover_snapshots";
        if ids.is_empty() {
            return self
                .results
                .pass(code, "no import has left an untracked snapshot");
        }
        let (count, shown) = (ids.len(), ids[..ids.len().min(IDS_MAX)].join(", "));
        let message = format!(
            "this cluster does not track a `{SNAPSHOT_PREFIX}*` snapshot on {count} of the VMs, \
             including {shown}"
        );
        let hint = "delete these snapshots in vSphere, unless another cluster is importing the VMs";
        self.results.warn(code, &message, hint);
    }

    fn select(&mut self, mut all: Vec<Datastore>, names: &[String]) -> Vec<Datastore> {
        let code = "datastores";
        if all.is_empty() {
            self.results.fail(code, "the user sees no datastore", GRANT);
        }
        for name in names {
            if all.iter().all(|it| it.name != *name) {
                let message = format!("the user sees no datastore `{}`", name.escape_debug());
                self.results
                    .fail(code, &message, "check its name and the user's privileges");
            }
        }
        all.retain(|it| names.is_empty() || names.contains(&it.name));
        all.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
        if all.len() > CHECK_DATASTORES_MAX {
            let message = format!("only the first {CHECK_DATASTORES_MAX} datastores were checked");
            self.results
                .skip(code, &message, "name the others in another check");
            all.truncate(CHECK_DATASTORES_MAX);
        }
        all
    }

    async fn privileges(&mut self, code: &str, entity: Entity, ids: Vec<String>) {
        if ids.is_empty() {
            return;
        }
        let missing = self.probe.missing_privileges(entity, ids).await;
        let Some(missing) = self.results.optional(code, missing) else {
            return;
        };
        let mut lacking = Vec::new();
        for (privilege, _, purpose) in PRIVILEGES.into_iter().filter(|row| row.1 == entity) {
            let missing_on = missing
                .values()
                .filter(|it| it.contains(&privilege))
                .count();
            lacking.extend((missing_on > 0).then_some(privilege.id()));
            self.report.privileges.push(ImportPrivilegeCheck {
                privilege: privilege.id().to_owned(),
                needed_for: purpose.to_owned(),
                granted_on: (missing.len() - missing_on) as u32,
                missing_on: missing_on as u32,
            });
        }
        if lacking.is_empty() {
            self.results.pass(code, "all are granted");
        } else {
            let message = format!("the user lacks {}", lacking.join(", "));
            self.results.warn(
                code,
                &message,
                "grant the privileges that your imports need",
            );
        }
    }
}

/// The IDs of the VMs with an import's snapshot of which the state has no record.
fn with_unknown_snapshots(state: &State, vms: &[Vm]) -> Vec<String> {
    let is_unknown = |snapshot: &Snapshot| {
        snapshot.name.starts_with(SNAPSHOT_PREFIX)
            && state.import_snapshot(&snapshot.name).is_none()
    };
    let found = vms.iter().filter(|vm| vm.snapshots.iter().any(is_unknown));
    found
        .map(|vm| vm.id.escape_debug().take(40).collect::<String>())
        .collect()
}
