//! Endpoints for hosts and cluster membership.

use crate::affinity::ZoneSet;
use crate::balancing::{Balancing, BalancingSet};
use crate::boot::{
    HostBoot, HostDisksUnlock, HostKernelSettings, HostRecoveryKey, HostVmwareTools,
    StoredRecoveryKeys,
};
use crate::cluster_update::{ClusterUpdate, ClusterUpdatePlan, ClusterUpdateStart};
use crate::endpoints::Query;
use crate::failover::{HostLoss, Reserve, ReserveSet};
use crate::host_options::{HostClock, HostOptions};
use crate::host_performance::{CpuPolicy, HostPerformance};
use crate::hosts::{Host, HostRename, HostUpdate, MaintenanceSet};
use crate::joining::{
    AuthorityRenewed, HostRemoved, JoinAnswer, JoinRequest, JoinToken, JoinTokenCreate,
    JoinTokenCreated,
};
use crate::memory_tier::MemoryTierSet;
use crate::migration::EvacuationPlan;
use crate::placement::{ClusterAddress, ClusterAddressSet, PlacementSet};
use crate::shutdown::{ClusterShutdown, ShutdownRequest};
use crate::system::ClusterName;
use crate::system::PowerRequest;
use crate::ups::{UpsOverview, UpsPolicy, UpsSpec};

const GIVE_UP: Query = Query {
    name: "force",
    doc: "Set to 1 to remove an unreachable host and abandon the data stored only there.",
};

pub(super) const FORCE_STOP: Query = Query {
    name: "force",
    doc: "Set to 1 to continue even if a replicated pool becomes unavailable without this host. A forced reboot or power-off may also end the quorum, lose pending writes, and cut the power of guests that neither shut down nor can be suspended.",
};

endpoints! {
    macro hosts_endpoint_names;

    /// Lists hosts.
    host_list(): hosts Get "/hosts", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<Host>;
    /// Returns a host.
    host_get(host): hosts Get "/hosts/{host}", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<Host>;
    /// Approves a join request. Requires the verification code from the host's console.
    host_approve(host): hosts Post "/hosts/{host}/approve", [ClusterAdmin on Cluster], AnyHost, Run, Json<crate::hosts::HostApproval> => 200 Json<Host>;
    /// Enters or exits maintenance mode. VMs are evacuated where possible, and nothing is placed or
    /// started on the host. Entering again retries failed evacuations.
    host_maintenance_set(host): hosts Put "/hosts/{host}/maintenance", [ClusterAdmin on Cluster], AnyHost, Run, Json<MaintenanceSet> => 200 Json<Host>, FORCE_STOP;
    /// Renames a host without interrupting its VMs.
    host_rename(host): hosts Put "/hosts/{host}/name", [ClusterAdmin on Cluster], AnyHost, Run, Json<HostRename> => 200 Json<Host>;
    /// Returns a host's options, such as its NTP servers.
    host_options_get(host): hosts Get "/hosts/{host}/options", [ClusterView on Cluster], NamedHost, Run, NoBody => 200 Json<HostOptions>;
    /// Replaces a host's options. No reboot is needed.
    host_options_set(host): hosts Put "/hosts/{host}/options", [ClusterAdmin on Cluster], NamedHost, Run, Json<HostOptions> => 200 Json<HostOptions>;
    /// Returns a host's CPU policy, and the resources that the platform itself uses.
    host_performance_get(host): hosts Get "/hosts/{host}/performance", [ClusterView on Cluster], NamedHost, Run, NoBody => 200 Json<HostPerformance>;
    /// Replaces a host's power policy and its use of core scheduling. No reboot is needed.
    host_performance_set(host): hosts Put "/hosts/{host}/performance", [ClusterAdmin on Cluster], NamedHost, Run, Json<CpuPolicy> => 200 Json<HostPerformance>;
    /// Returns a host's time synchronization status.
    host_clock_get(host): hosts Get "/hosts/{host}/clock", [ClusterView on Cluster], NamedHost, Run, NoBody => 200 Json<HostClock>;
    /// Sets a host's zone, used for VM placement and for choosing Raft voters.
    host_zone_set(host): hosts Put "/hosts/{host}/zone", [ClusterAdmin on Cluster], AnyHost, Run, Json<ZoneSet> => 200 Json<Host>;
    /// Makes a local disk the host's memory tier, or replaces a failed tier. The host's
    /// `memory_tier` shows the progress.
    host_memory_tier_set(host): hosts Put "/hosts/{host}/memory-tier", [ClusterAdmin on Cluster], NamedHost, Run, Json<MemoryTierSet> => 200 Json<Host>;
    /// Moves tiered memory back into RAM and releases the disk. The running VMs must fit in RAM.
    host_memory_tier_remove(host): hosts Delete "/hosts/{host}/memory-tier", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<Host>;
    /// Stages an operating system update beside the running version. The body is a
    /// `limiquantix.efi` file.
    host_update(..): hosts Put "/hosts/{host}/version", [ClusterAdmin on Cluster], NamedHost, Run, Octets => 200 Json<HostUpdate>;
    /// Starts a host's staged update without a reboot. VMs keep running. The host's boot status
    /// shows the trial, and then the live upgrades of the VMs or the rollback.
    host_update_activate(host): hosts Post "/hosts/{host}/version/activate", [ClusterAdmin on Cluster], NamedHost, Run, NoBody => 202 Json<HostUpdate>;
    /// Returns a host's installed versions, Secure Boot state and disk encryption.
    host_boot_get(host): hosts Get "/hosts/{host}/boot", [ClusterView on Cluster], NamedHost, Run, NoBody => 200 Json<HostBoot>;
    /// Reboots a host into its previous version after asking its guests to shut down. Guests that do not are
    /// suspended, and resume afterwards.
    host_rollback(host): hosts Post "/hosts/{host}/rollback", [ClusterAdmin on Cluster], NamedHost, Run, NoBody => 202 Json<HostUpdate>, FORCE_STOP;
    /// Returns the recovery key of a host's state partition and records the access in the audit log.
    /// The cluster stores the keys, so the host can be down or removed.
    host_recovery_key(host): hosts Post "/hosts/{host}/recovery-key", [ClusterAdmin on Cluster], NamedHost, Run, NoBody => 200 Json<HostRecoveryKey>;
    /// Returns the recovery keys of all present and former hosts, and records the access in the
    /// audit log.
    cluster_recovery_keys(): hosts Post "/cluster/recovery-keys", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<StoredRecoveryKeys>;
    /// Replaces the recovery key of a host's state partition and encrypted disks, and returns the
    /// new key.
    host_recovery_key_rotate(host): hosts Post "/hosts/{host}/recovery-key/rotate", [ClusterAdmin on Cluster], NamedHost, Run, NoBody => 200 Json<HostRecoveryKey> [secret];
    /// Unlocks the replicated pool's disks after a reinstall or a move to another host. The disks
    /// then use this host's keys.
    host_disks_unlock(host): hosts Post "/hosts/{host}/disks/unlock", [ClusterAdmin on Cluster], NamedHost, Run, Json<HostDisksUnlock> => 200 Json<HostBoot> [secret];
    /// Lets a host's TPM unlock the next boot regardless of firmware and Secure Boot changes.
    host_tpm_suspend(host): hosts Post "/hosts/{host}/tpm/suspend", [ClusterAdmin on Cluster], NamedHost, Run, NoBody => 200 Json<HostBoot>;
    /// Replaces the kernel settings that a host applies from its next boot.
    host_kernel_settings_set(host): hosts Put "/hosts/{host}/kernel-settings", [ClusterAdmin on Cluster], NamedHost, Run, Json<HostKernelSettings> => 200 Json<HostBoot>;
    /// Chooses whether a host supports VMware Tools from its next boot.
    host_vmware_tools_set(host): hosts Put "/hosts/{host}/vmware-tools", [ClusterAdmin on Cluster], NamedHost, Run, Json<HostVmwareTools> => 200 Json<HostBoot>;
    /// Reboots or powers off a host after asking its guests to shut down. Guests that do not are
    /// suspended, and resume afterwards. If one cannot be suspended, the host stays in service. Its
    /// health shows `stopping_guests` until the outcome is known, and `power_abandoned` in that case.
    host_power(host): hosts Post "/hosts/{host}/power", [ClusterAdmin on Cluster], NamedHost, Run, Json<PowerRequest> => 202 NoBody, FORCE_STOP;
    /// Predicts what would happen to a host's VMs if the host failed now.
    host_loss_get(host): hosts Get "/hosts/{host}/loss", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<HostLoss>;
    /// Shows how maintenance mode would evacuate a host: order, destinations and blockers.
    host_evacuation_plan(host): hosts Get "/hosts/{host}/evacuation-plan", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<EvacuationPlan>;
    /// Removes a host from the cluster, or rejects its join request.
    host_remove(..): hosts Delete "/hosts/{host}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<HostRemoved>, GIVE_UP;

    /// Returns the failover reserve and whether it is met.
    reserve_get(): hosts Get "/reserve", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<Reserve>;
    /// Sets the number of simultaneous host failures to reserve memory for.
    reserve_set(): hosts Put "/reserve", [ClusterAdmin on Cluster], AnyHost, Run, Json<ReserveSet> => 200 Json<Reserve>;
    /// Returns the placement policy.
    placement_get(): hosts Get "/placement", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<PlacementSet>;
    /// Sets the placement policy.
    placement_set(): hosts Put "/placement", [ClusterAdmin on Cluster], AnyHost, Run, Json<PlacementSet> => 200 Json<PlacementSet>;
    /// Returns the load balancing mode, each host's load and the recommended migrations.
    balancing_get(): hosts Get "/balancing", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<Balancing>;
    /// Sets the load balancing mode.
    balancing_set(): hosts Put "/balancing", [ClusterAdmin on Cluster], AnyHost, Run, Json<BalancingSet> => 200 Json<BalancingSet>;
    /// Returns the cluster's virtual IP address and the host that holds it.
    address_get(): hosts Get "/address", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<ClusterAddress>;
    /// Sets or removes the cluster's virtual IP address, which follows the leader.
    address_set(): hosts Put "/address", [ClusterAdmin on Cluster], AnyHost, Run, Json<ClusterAddressSet> => 200 Json<ClusterAddress>;
    /// Returns the cluster's name.
    cluster_name_get(): hosts Get "/cluster-name", [Authenticated], AnyHost, Run, NoBody => 200 Json<ClusterName>;
    /// Sets or removes the cluster's name.
    cluster_name_set(): hosts Put "/cluster-name", [ClusterAdmin on Cluster], AnyHost, Run, Json<ClusterName> => 200 Json<ClusterName>;

    /// Returns the progress of a cluster shutdown, or a preview if none is in progress.
    shutdown_get(): hosts Get "/shutdown", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<ClusterShutdown>;
    /// Shuts down all VMs and then powers off all hosts. The VMs start again after power-on.
    /// During a shutdown, a request can only turn on `skip_unreachable`.
    shutdown_start(): hosts Post "/shutdown", [ClusterAdmin on Cluster], AnyHost, Run, Json<ShutdownRequest> => 202 Json<ClusterShutdown>;
    /// Cancels a cluster shutdown before the hosts power off, and starts the VMs again. After
    /// power-on, ends the wait for missing hosts.
    shutdown_cancel(): hosts Delete "/shutdown", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<ClusterShutdown>;

    /// Returns the watched UPS devices with their readings, and the shutdown policy.
    ups_get(): hosts Get "/ups", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<UpsOverview>;
    /// Reads a UPS from its Network UPS Tools server, and watches it from then on.
    ups_add(): hosts Post "/ups", [ClusterAdmin on Cluster], AnyHost, Run, Json<UpsSpec> => 200 Json<UpsOverview>;
    /// Stops watching a UPS. Removing the last one ends a shutdown that a power failure began.
    ups_remove(ups): hosts Delete "/ups/{ups}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;
    /// Sets when and how the cluster shuts down in a power failure.
    ups_policy_set(): hosts Put "/ups-policy", [ClusterAdmin on Cluster], AnyHost, Run, Json<UpsPolicy> => 200 Json<UpsOverview>;

    /// Returns the current or last cluster update.
    cluster_update_get(): hosts Get "/update", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<ClusterUpdate>;
    /// Stores a `limiquantix.efi` file for a cluster update. Every host fetches and verifies it,
    /// but installs nothing yet.
    cluster_update_upload(..): hosts Put "/update/image", [ClusterAdmin on Cluster], AnyHost, Run, Octets => 200 Json<ClusterUpdate>;
    /// Deletes the stored system image from all hosts, and forgets the last update.
    cluster_update_discard(): hosts Delete "/update/image", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<ClusterUpdate>;
    /// Returns what an update with the stored image would do.
    cluster_update_plan(): hosts Get "/update/plan", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<ClusterUpdatePlan>;
    /// Updates the hosts to the stored image, one at a time.
    cluster_update_start(): hosts Post "/update", [ClusterAdmin on Cluster], AnyHost, Run, Json<ClusterUpdateStart> => 202 Json<ClusterUpdate>;
    /// Pauses the cluster update after the current host.
    cluster_update_pause(): hosts Post "/update/pause", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<ClusterUpdate>;
    /// Resumes a paused cluster update.
    cluster_update_resume(): hosts Post "/update/resume", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<ClusterUpdate>;

    /// Rotates the cluster's API certificate authority. The old key is no longer trusted, and
    /// clients must pin the new fingerprint.
    authority_renew(): hosts Post "/authority", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<AuthorityRenewed>;

    /// Lists join tokens.
    join_token_list(): joining Get "/join-tokens", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 JsonList<JoinToken>;
    /// Returns a join token, without its secret.
    join_token_get(token): joining Get "/join-tokens/{token}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<JoinToken>;
    /// Creates a token that lets hosts join without approval. The secret is returned only once.
    join_token_create(): joining Post "/join-tokens", [ClusterAdmin on Cluster], AnyHost, Run, Json<JoinTokenCreate> => 201 Json<JoinTokenCreated> [secret];
    /// Revokes a join token. Hosts that already joined are unaffected.
    join_token_delete(token): joining Delete "/join-tokens/{token}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;
    /// Requests cluster membership. A joining host repeats this call until it is admitted.
    host_join(): joining Post "/join", [Public], AnyHost, Run, Json<JoinRequest> => 200 Json<JoinAnswer> [secret];
}
