//! Endpoints for importing VMs from vCenter and ESXi.

use crate::import_checks::{ImportSourceCheck, ImportSourceReport};
use crate::import_plans::{
    ImportPlan, ImportPlanCreate, ImportPlanCutover, ImportPlanCutoverCancel, ImportPlanPreview,
    ImportPlanRetry, ImportPlanRollback, ImportPlanStart, ImportPlanUpdate,
};
use crate::import_sources::{
    ImportSnapshot, ImportSnapshotAbandon, ImportSource, ImportSourceCertificate,
    ImportSourceCreate, ImportSourceProbe, ImportSourceUpdate, ImportSourceVm,
};

endpoints! {
    macro imports_endpoint_names;

    /// Lists import sources.
    import_source_list(): imports Get "/import-sources", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 JsonList<ImportSource>;
    /// Returns an import source.
    import_source_get(source): imports Get "/import-sources/{source}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<ImportSource>;
    /// Returns the fingerprint of a server's certificate, for the user to confirm.
    import_source_probe(): imports Post "/import-source-probes", [ClusterAdmin on Cluster], AnyHost, Run, Json<ImportSourceProbe> => 200 Json<ImportSourceCertificate>;
    /// Adds a vCenter server or ESXi host as an import source, after logging in to it.
    import_source_create(): imports Post "/import-sources", [ClusterAdmin on Cluster], AnyHost, Run, Json<ImportSourceCreate> => 201 Json<ImportSource> [secret];
    /// Updates an import source, after logging in with the new settings.
    import_source_update(source): imports Patch "/import-sources/{source}", [ClusterAdmin on Cluster], AnyHost, Run, Json<ImportSourceUpdate> => 200 Json<ImportSource> [secret];
    /// Removes an import source that no plan uses. Its credentials are kept until the snapshots of
    /// its imports have been removed.
    import_source_delete(source): imports Delete "/import-sources/{source}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;
    /// Lists the VMs that an import source has now.
    import_source_vm_list(source): imports Get "/import-sources/{source}/vms", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 JsonList<ImportSourceVm>;
    /// Checks a source's privileges, datastores and throughput, without changing anything on it.
    import_source_check(source): imports Post "/import-sources/{source}/check", [ClusterAdmin on Cluster], AnyHost, Run, Json<ImportSourceCheck> => 200 Json<ImportSourceReport>;

    /// Lists the snapshots that imports have on their sources.
    import_snapshot_list(): imports Get "/import-snapshots", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 JsonList<ImportSnapshot>;
    /// Stops trying to remove snapshots. They stay on their source.
    import_snapshot_abandon(): imports Post "/import-snapshots/abandon", [ClusterAdmin on Cluster], AnyHost, Run, Json<ImportSnapshotAbandon> => 204 NoBody;

    /// Lists import plans.
    import_plan_list(): imports Get "/import-plans", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 JsonList<ImportPlan>;
    /// Returns an import plan with the progress of its VMs.
    import_plan_get(plan): imports Get "/import-plans/{plan}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<ImportPlan>;
    /// Reports what a plan would keep, change and refuse for each VM, without creating it.
    import_plan_preview(): imports Post "/import-plan-previews", [ClusterAdmin on Cluster], AnyHost, Run, Json<ImportPlanCreate> => 200 Json<ImportPlanPreview>;
    /// Creates an import plan. Nothing is imported until the plan is started.
    import_plan_create(): imports Post "/import-plans", [ClusterAdmin on Cluster], AnyHost, Run, Json<ImportPlanCreate> => 201 Json<ImportPlan>;
    /// Changes a plan's mappings or limits.
    import_plan_update(plan): imports Patch "/import-plans/{plan}", [ClusterAdmin on Cluster], AnyHost, Run, Json<ImportPlanUpdate> => 200 Json<ImportPlan>;
    /// Begins the cutover of all or some of a plan's VMs. In `warm` mode, begins only their copy.
    import_plan_start(plan): imports Post "/import-plans/{plan}/start", [ClusterAdmin on Cluster], AnyHost, Run, Json<ImportPlanStart> => 202 Json<ImportPlan>;
    /// Starts or schedules the cutover of VMs in a `warm` plan.
    import_plan_cutover(plan): imports Post "/import-plans/{plan}/cutover", [ClusterAdmin on Cluster], AnyHost, Run, Json<ImportPlanCutover> => 202 Json<ImportPlan>;
    /// Cancels requested or running cutovers. Sources that they have shut down are started again,
    /// and the warm copies continue.
    import_plan_cutover_cancel(plan): imports Post "/import-plans/{plan}/cutover/cancel", [ClusterAdmin on Cluster], AnyHost, Run, Json<ImportPlanCutoverCancel> => 202 Json<ImportPlan>;
    /// Tries failed or rolled-back VMs again.
    import_plan_retry(plan): imports Post "/import-plans/{plan}/retry", [ClusterAdmin on Cluster], AnyHost, Run, Json<ImportPlanRetry> => 202 Json<ImportPlan>;
    /// Powers off imported VMs and starts their sources. What the guests wrote after the cutover
    /// does not reach the sources.
    import_plan_rollback(plan): imports Post "/import-plans/{plan}/rollback", [ClusterAdmin on Cluster], AnyHost, Run, Json<ImportPlanRollback> => 202 Json<ImportPlan>;
    /// Deletes a plan that no copy needs. Imported VMs are kept.
    import_plan_delete(plan): imports Delete "/import-plans/{plan}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;
}
