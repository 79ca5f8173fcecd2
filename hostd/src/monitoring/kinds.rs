//! The kinds of alerts, so that a silence with a mistyped kind can be refused.

use api::alert_policy::AlertMetric;

const BUILT_IN: &str = "\
    address_conflict backup_boot_test_failed backup_catalog_nearly_full backup_damaged \
    backup_expiring backup_failed backup_missed backup_missing backup_not_quiesced \
    backup_target_failed bmc_log_full bmc_unresponsive certificate_expiring clock_skew \
    clock_unsynchronized clock_wrong cluster_outdated configuration_backup_old disk_failing \
    disk_unresponsive disk_warning failover_capacity_short failover_not_in_effect fan_failing \
    fan_warning guest_may_be_frozen hardware_failing hardware_warning host_crashed host_down \
    host_kernel_error hosts_use_dhcp import_cutover_failed import_failed import_snapshot_left \
    import_source_running import_source_space import_source_unprotected import_source_unreachable \
    key_export_outdated key_missing key_server_certificate_expiring key_server_unreachable \
    key_unsealed many_purges \
    memory_failing memory_tier_failed memory_warning network_settings no_link \
    no_virtualization placement_rule_violated pool_array_nearly_full pool_clock_skew pool_damaged \
    pool_degraded pool_disk_failed pool_disk_nearly_full pool_fence_overdue pool_full \
    pool_fully_provisioned pool_host_fenced pool_lost_writes pool_metadata_blocked \
    pool_metadata_nearly_full pool_nearly_full pool_overcommitted pool_path_failed \
    pool_quorum_at_risk pool_rebuild_blocked pool_slow pool_unavailable pool_warning \
    power_abandoned power_supply_failing power_supply_warning quorum_at_risk recovery_key_unsaved \
    recovery_plan_problem recovery_test_failed replication_failed replication_review \
    replication_rpo_missed replication_split_brain replication_start_held replication_unprotected \
    restore_unconfirmed schedule_missed site_unreachable state_partition_nearly_full \
    temperature_critical temperature_warning token_expiring uplink_degraded ups_degraded \
    ups_on_battery ups_shutdown ups_unreachable vm_crashed vm_definition_outdated \
    vm_device_stopped vm_firmware_state_conflict vm_host_unreachable vm_memory_stalled vm_stuck \
    vmm_outdated";

pub(crate) fn is_known(kind: &str) -> bool {
    match kind.strip_prefix("rule_") {
        Some(metric) => AlertMetric::ALL.iter().any(|it| it.name() == metric),
        None => BUILT_IN.split(' ').any(|it| it == kind),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_in_the_manual_is_known() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/alerts.md");
        let page = std::fs::read_to_string(path).unwrap();
        let section = page.split("\n## ").find(|it| it.starts_with("Kinds\n"));
        let rows = section.unwrap().lines();
        let cells = rows.filter_map(|it| it.strip_prefix('|')?.split('|').next());
        let kinds = cells.flat_map(|it| it.split('`').skip(1).step_by(2));
        let (known, unknown): (Vec<_>, Vec<_>) =
            (kinds.filter(|it| !it.ends_with('…'))).partition(|it| is_known(it));
        assert!(known.len() > 50 && unknown.is_empty(), "{unknown:?}");
        assert!(is_known("rule_disk_iops") && !is_known("rule_disk") && !is_known(""));
    }
}
