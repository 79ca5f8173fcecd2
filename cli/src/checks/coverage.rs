//! Every API endpoint has a command, or a stated reason for having none.

use std::fs;
use std::path::Path;

const NO_USERS_YET: &str = "used by the host's console before any user can log in";
const LISTED: &str = "for scripts; the list command shows every field";
const IN_THE_VM: &str = "the command reads the VM, which includes its snapshots";
const FOR_MENUS: &str = "disables dashboard controls; a command prints the same reason on failure";

const WITHOUT_COMMAND: &[(&str, &str)] = &[
    ("openapi_get", "public document for code generators"),
    ("host_join", "sent by a joining host to the cluster"),
    ("host_support_bundle_get", "part of `lqx support-bundle`"),
    ("console_unlock", "sent by the host's console"),
    ("system_network_status", "read by the host's console"),
    ("session_cookie_create", "signs in browsers"),
    ("oidc_start", "signs in browsers"),
    ("oidc_finish", "signs in browsers"),
    ("session_actions", FOR_MENUS),
    ("vm_actions", FOR_MENUS),
    ("volume_actions", FOR_MENUS),
    ("image_actions", FOR_MENUS),
    ("pool_actions", FOR_MENUS),
    ("network_actions", FOR_MENUS),
    ("user_actions", FOR_MENUS),
    ("grant_get", LISTED),
    ("alert_rule_get", LISTED),
    ("alert_silence_get", LISTED),
    ("alert_webhook_get", LISTED),
    ("token_get", LISTED),
    ("join_token_get", LISTED),
    ("backup_export_get", LISTED),
    ("network_reservation_get", LISTED),
    ("network_forward_get", LISTED),
    (
        "network_vpn_client_list",
        "`lqx network vpn show` lists them",
    ),
    ("network_vpn_client_get", LISTED),
    ("vm_snapshot_list", IN_THE_VM),
    ("vm_snapshot_get", IN_THE_VM),
    ("vm_snapshot_revert", "`vm_snapshot_restore` does the same"),
    (
        "recovery_plan_failback",
        "`recovery_plan_take_back` does the same",
    ),
    ("setup_get", NO_USERS_YET),
    ("system_join_get", NO_USERS_YET),
    ("system_join_cancel", NO_USERS_YET),
    ("install_get", NO_USERS_YET),
    ("install_seed_cancel", NO_USERS_YET),
    ("install_start", NO_USERS_YET),
];

/// The source code below `path`, without tests and comments.
fn code(path: &Path) -> String {
    if path.is_dir() {
        return fs::read_dir(path)
            .unwrap()
            .map(|entry| code(&entry.unwrap().path()))
            .collect();
    }
    let text = fs::read_to_string(path).unwrap();
    let lines = text
        .lines()
        .map(str::trim)
        .take_while(|line| *line != "#[cfg(test)]");
    lines.filter(|line| !line.starts_with("//")).collect()
}

/// A command names the endpoint, or calls the client method of that name, perhaps with `_with`.
/// The compiler reports unreachable callers.
#[test]
fn every_endpoint_has_a_command_or_a_reason() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let code = code(&root.join("src/commands")) + &code(&root.join("../hostd/verify/src"));
    let endpoints = api::endpoints::all().into_iter().map(|info| info.name);
    let mut unused: Vec<_> = endpoints
        .filter(|name| {
            let uses = [(".", "("), (".", "_with("), ("&endpoints::", ",")];
            !(uses.iter()).any(|(before, after)| code.contains(&format!("{before}{name}{after}")))
        })
        .collect();
    let mut excused: Vec<_> = WITHOUT_COMMAND.iter().map(|(name, _)| *name).collect();
    unused.sort_unstable();
    excused.sort_unstable();
    assert_eq!(unused, excused, "add a command, or update WITHOUT_COMMAND");
}
