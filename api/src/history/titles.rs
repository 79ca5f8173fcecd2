//! Readable names of operations: `vm_nic_add` is "Add VM NIC".

/// Operations whose name is not a noun followed by a plain verb.
const TITLES: &[(&str, &str)] = &[
    ("address_set", "Set cluster address"),
    ("authority_renew", "Rotate cluster CA"),
    ("backup_create", "Back up cluster"),
    ("backup_export_create", "Open backup export"),
    ("backup_file_download", "Download file from backup"),
    ("backup_file_get", "Browse backup"),
    ("backup_file_tar", "Download folder from backup"),
    ("backup_file_zip", "Download folder from backup"),
    ("balancing_set", "Set load balancing mode"),
    ("certificate_site_delete", "Remove custom certificate"),
    ("certificate_site_set", "Install custom certificate"),
    ("cluster_recovery_keys", "Show recovery keys of all hosts"),
    ("console_unlock", "Unlock host console"),
    ("email_delete", "Remove alert email"),
    ("email_set", "Configure alert email"),
    ("email_test", "Send test email"),
    ("host_lost", "Fail over VMs of failed host"),
    ("host_lun_scan", "Scan for LUNs"),
    ("host_maintenance_set", "Change maintenance mode"),
    ("host_power", "Reboot or power off host"),
    ("host_recovery_key", "Show host recovery key"),
    ("host_rollback", "Roll back host update"),
    ("host_tpm_suspend", "Suspend host TPM checks"),
    ("host_update_activate", "Activate host update"),
    ("image_pull", "Download image"),
    ("import_plan_cutover", "Request import cutover"),
    ("import_plan_cutover_cancel", "Cancel import cutover"),
    ("import_plan_rollback", "Roll back import"),
    ("oidc_device_poll", "Sign in with single sign-on"),
    ("oidc_terminal_finish", "Sign in with single sign-on"),
    ("oidc_finish", "Sign in with single sign-on"),
    ("pool_evacuate_cancel", "Cancel pool evacuation"),
    ("pool_evacuation_plan", "Preview pool evacuation"),
    ("pool_lost", "Fail over VMs after storage loss"),
    ("pool_plan", "Preview replicated pool"),
    ("pool_vm_register", "Register VM"),
    ("project_move", "Move objects to project"),
    ("recovery_plan_cleanup", "Clean up recovery test"),
    ("recovery_plan_failback", "Fail back recovery plan"),
    ("recovery_plan_failover", "Fail over recovery plan"),
    ("recovery_plan_take_back", "Fail back and replicate"),
    ("reserve_set", "Set failover reserve"),
    ("session_cookie_create", "Sign in"),
    ("session_create", "Sign in"),
    ("session_delete", "Sign out"),
    ("setup_create", "Create first administrator"),
    ("shutdown_cancel", "Cancel cluster shutdown"),
    ("shutdown_start", "Shut down cluster"),
    ("site_allow_start", "Allow protected VMs to start"),
    ("site_create", "Pair site"),
    ("site_delete", "Unpair site"),
    ("site_hand_back", "Hand back VMs"),
    ("site_release", "Release replicated VMs"),
    ("site_reprotect", "Reprotect VMs"),
    ("site_sync", "Replicate VMs now"),
    ("survey_adopt", "Adopt unknown data"),
    ("survey_delete", "Delete unknown data"),
    ("survey_start", "Survey storage"),
    ("system_join", "Join cluster"),
    ("system_join_cancel", "Cancel joining a cluster"),
    ("system_power", "Reboot or power off host"),
    ("system_recover", "Recover cluster"),
    ("system_restore", "Restore cluster backup"),
    ("system_restore_check", "Check cluster backup"),
    ("trash_restore", "Restore from trash"),
    ("ups_add", "Add UPS"),
    ("ups_policy_set", "Set UPS shutdown policy"),
    ("ups_remove", "Remove UPS"),
    ("verification_start", "Verify cluster"),
    ("vm_apply", "Reconfigure VM"),
    ("vm_backup_attach_disk", "Attach disk from backup"),
    ("vm_backup_create", "Back up VM"),
    ("vm_backup_restore_disk", "Restore disk from backup"),
    ("vm_backup_restore_mapped", "Restore VM backup"),
    ("vm_display", "Open VM display"),
    ("vm_dump", "Dump VM memory"),
    ("vm_exec", "Run program in guest"),
    ("vm_file_read", "Copy file from guest"),
    ("vm_file_write", "Copy file to guest"),
    ("vm_kill", "Power off VM"),
    ("vm_log", "Read VM console log"),
    ("vm_medium_set", "Change CD-ROM medium"),
    ("vm_migrate_cancel", "Cancel migration"),
    ("vm_nmi", "Send NMI to VM"),
    ("vm_pending_discard", "Discard pending VM changes"),
    ("vm_pending_update", "Store VM settings for next start"),
    ("vm_port", "Connect to guest port"),
    ("vm_renew", "Live-upgrade VMM"),
    ("vm_risk_update", "Dismiss or restore VM risks"),
    ("vm_screenshot", "Take VM screenshot"),
    ("vm_serial", "Open VM serial console"),
    ("vm_snapshot_revert", "Revert VM to snapshot"),
    ("vm_stop", "Shut down VM"),
    ("vm_vmm_log", "Read VMM log"),
    ("volume_move_cancel", "Cancel volume move"),
];

/// Words that are not written in lower case.
const SPELLINGS: &[&str] = &[
    "CA", "IP", "LUN", "NIC", "OIDC", "PCI", "SSH", "TOTP", "TPM", "vCPUs", "VM", "VPN",
];

/// The readable name of an operation ID or a task kind.
pub fn title(operation: &str) -> String {
    if let Some((_, title)) = TITLES.iter().find(|(name, _)| *name == operation) {
        return (*title).to_owned();
    }
    let mut words = operation.split('_');
    let mut verb = words.next_back().unwrap_or_default().chars();
    let mut title: String = verb.next().iter().flat_map(|c| c.to_uppercase()).collect();
    title.extend(verb);
    for word in words {
        let spelling = SPELLINGS.iter().find(|it| it.eq_ignore_ascii_case(word));
        title.push(' ');
        title.push_str(spelling.copied().unwrap_or(word));
    }
    title
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_title_starts_with_the_verb() {
        let titles = ["vm_nic_add", "vm_kill", "floating_ip_delete", ""].map(title);
        assert_eq!(
            titles,
            ["Add VM NIC", "Power off VM", "Delete floating IP", ""]
        );
    }

    #[test]
    fn every_exception_names_an_operation() {
        let rows = crate::endpoints::all();
        for (name, _) in TITLES.iter().filter(|(name, _)| !name.ends_with("_lost")) {
            assert!(rows.iter().any(|row| row.name == *name), "{name}");
        }
    }
}
