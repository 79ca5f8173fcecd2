//! Endpoints for site replication and recovery plans.

use crate::recovery_plans::{RecoveryPlan, RecoveryPlanSpec, RecoveryStart};
use crate::sites::{
    RecoveryPoint, Replica, ReplicaSelection, Site, SiteCreate, SiteCreated, SiteUpdate,
};

endpoints! {
    macro sites_endpoint_names;

    /// Lists sites.
    site_list(): sites Get "/sites", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<Site>;
    /// Returns a site.
    site_get(site): sites Get "/sites/{site}", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<Site>;
    /// Creates a pairing code, or pairs with the cluster that created one.
    site_create(): sites Post "/sites", [ClusterAdmin on Cluster], AnyHost, Run, Json<SiteCreate> => 201 Json<SiteCreated> [secret];
    /// Changes a site's protection rules, limits or addresses.
    site_update(site): sites Patch "/sites/{site}", [ClusterAdmin on Cluster], AnyHost, Run, Json<SiteUpdate> => 200 Json<Site>;
    /// Unpairs a site and revokes its credential. Its standby VMs must be released first.
    site_delete(site): sites Delete "/sites/{site}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;
    /// Sends a new recovery point of protected VMs now.
    site_sync(site): sites Post "/sites/{site}/sync", [ClusterOperate on Cluster], AnyHost, Run, Json<ReplicaSelection> => 204 NoBody;
    /// Reverses replication after a failover; required at both sites. Recovered VMs become sources.
    /// Outdated copies are shut down and backed up, and become standbys. Naming a VM that is
    /// already a source or standby dismisses its `replication_review` alert.
    site_reprotect(site): sites Post "/sites/{site}/reprotect", [ClusterAdmin on Cluster], AnyHost, Run, Json<ReplicaSelection> => 204 NoBody;
    /// Replicates recovered VMs to their original site. Once that site has failed back with all
    /// their data and replicates them, the copies here become standbys. Reprotecting a VM by name
    /// withdraws that consent.
    site_hand_back(site): sites Post "/sites/{site}/hand-back", [ClusterAdmin on Cluster], AnyHost, Run, Json<ReplicaSelection> => 204 NoBody;
    /// Lets protected VMs start although the other site cannot confirm that it has not taken over.
    site_allow_start(site): sites Post "/sites/{site}/allow-start", [ClusterAdmin on Cluster], AnyHost, Run, Json<ReplicaSelection> => 204 NoBody;
    /// Ends the replication of VMs in this cluster, and deletes their recovery points. Standby VMs
    /// are deleted, and all others become ordinary VMs.
    site_release(site): sites Post "/sites/{site}/release", [ClusterAdmin on Cluster], AnyHost, Run, Json<ReplicaSelection> => 204 NoBody;
    /// Lists replicated VMs with their lag.
    replica_list(): sites Get "/replicas", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<Replica>;
    /// Lists the recovery points that this cluster holds of a VM, newest first.
    recovery_point_list(replica): sites Get "/replicas/{replica}/points", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<RecoveryPoint>;
    /// Lists recovery plans.
    recovery_plan_list(): sites Get "/recovery-plans", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<RecoveryPlan>;
    /// Returns a recovery plan with its latest reports.
    recovery_plan_get(plan): sites Get "/recovery-plans/{plan}", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<RecoveryPlan>;
    /// Creates a recovery plan.
    recovery_plan_create(): sites Post "/recovery-plans", [ClusterAdmin on Cluster], AnyHost, Run, Json<RecoveryPlanSpec> => 201 Json<RecoveryPlan>;
    /// Replaces the settings of a recovery plan.
    recovery_plan_update(plan): sites Put "/recovery-plans/{plan}", [ClusterAdmin on Cluster], AnyHost, Run, Json<RecoveryPlanSpec> => 200 Json<RecoveryPlan>;
    /// Deletes a recovery plan. Replication continues.
    recovery_plan_delete(plan): sites Delete "/recovery-plans/{plan}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;
    /// Starts copies of a plan's VMs on an isolated network, and reports which guests come up.
    recovery_plan_test(plan): sites Post "/recovery-plans/{plan}/test", [ClusterAdmin on Cluster], AnyHost, Run, Json<RecoveryStart> => 202 JsonAccepted<RecoveryPlan>;
    /// Ends a test, and begins to delete its VMs, volumes and networks.
    recovery_plan_cleanup(plan): sites Post "/recovery-plans/{plan}/cleanup", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 202 Json<RecoveryPlan>;
    /// Takes over a plan's VMs from the other site, and starts them.
    recovery_plan_failover(plan): sites Post "/recovery-plans/{plan}/failover", [ClusterAdmin on Cluster], AnyHost, Run, Json<RecoveryStart> => 202 JsonAccepted<RecoveryPlan>;
    /// Brings back VMs that were failed over, and replicates them again. The other site must hand
    /// them back or reprotect them.
    recovery_plan_failback(plan): sites Post "/recovery-plans/{plan}/failback", [ClusterAdmin on Cluster], AnyHost, Run, Json<RecoveryStart> => 202 JsonAccepted<RecoveryPlan>;
    /// The same as a failback.
    recovery_plan_take_back(plan): sites Post "/recovery-plans/{plan}/take-back", [ClusterAdmin on Cluster], AnyHost, Run, Json<RecoveryStart> => 202 JsonAccepted<RecoveryPlan>;
}
