//! The automatic choice between two NICs, of which only `nic0` is on the management network.

use super::*;

fn static_address() -> NetworkSettings {
    NetworkSettings {
        address: AddressMode::Static {
            address: "192.0.2.7/24".into(),
            gateway: None,
        },
        ..NetworkSettings::default()
    }
}

fn two_nics() -> tempfile::TempDir {
    links();
    ip("link add peer1 up type veth peer name nic1");
    mark_physical(&["nic0", "nic1"]);
    tempfile::tempdir().unwrap()
}

fn start_preferring(nic: &str, settings: NetworkSettings, folder: &Path) -> Management {
    std::fs::write(folder.join("management-nic"), nic).unwrap();
    let started =
        Management::start_with_state(settings, None, folder.join("dns"), Some(folder.to_owned()));
    started.unwrap().0
}

async fn up_on(management: &Management, nic: &str) {
    until(management, |it| is_up(it) && it.nic.as_deref() == Some(nic)).await;
}

#[tokio::test]
async fn a_static_address_returns_to_its_nic() {
    if !in_a_namespace("fallback::a_static_address_returns_to_its_nic") {
        return;
    }
    let folder = two_nics();
    ip(&format!("-n {} link set srv0 down", server_namespace()));
    let management = start_preferring("nic0", static_address(), folder.path());
    up_on(&management, "nic1").await;
    ip(&format!("-n {} link set srv0 up", server_namespace()));
    up_on(&management, "nic0").await;
    assert!(!ip_shows("route").contains("nic1"));
}

#[tokio::test]
async fn a_failed_dhcp_trial_does_not_move_a_static_address() {
    if !in_a_namespace("fallback::a_failed_dhcp_trial_does_not_move_a_static_address") {
        return;
    }
    let folder = two_nics();
    let management = start_preferring("nic0", static_address(), folder.path());
    up_on(&management, "nic0").await;
    management
        .try_settings(NetworkSettings::default(), Duration::from_secs(600))
        .unwrap();
    until(&management, |it| it.nic.as_deref() == Some("nic1")).await;
    management.set(static_address()).unwrap();
    assert_eq!(until(&management, is_up).await.nic.unwrap(), "nic0");
}

#[tokio::test]
async fn a_lease_stays_on_the_second_nic_that_was_tried() {
    if !in_a_namespace("fallback::a_lease_stays_on_the_second_nic_that_was_tried")
        || !have_dnsmasq()
    {
        return;
    }
    let folder = two_nics();
    let _server = Server::start_with(folder.path(), "1h", &["--no-ping"]);
    let management = start_preferring("nic1", NetworkSettings::default(), folder.path());
    up_on(&management, "nic0").await;
    let mut state = management.watch();
    state.mark_unchanged();
    management.set(management.settings()).unwrap();
    state.changed().await.unwrap();
    assert_eq!(management.state().nic.unwrap(), "nic0");
}
