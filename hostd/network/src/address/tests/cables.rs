//! Cables that are plugged in late, or moved.

use api::FaultCode;

use super::*;

pub(super) fn with_gateway() -> AddressMode {
    AddressMode::Static {
        address: "192.0.2.7/24".into(),
        gateway: Some("192.0.2.1".into()),
    }
}

pub(super) fn at_switch(commands: &str) {
    for command in commands.split(';') {
        ip(&format!("-n {} {command}", server_namespace()));
    }
}

#[tokio::test]
async fn another_subnet_gives_a_new_lease() {
    if !in_a_namespace("cables::another_subnet_gives_a_new_lease") || !have_dnsmasq() {
        return;
    }
    links();
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start_with(folder.path(), "12h", &["--no-ping"]);
    let management = start(on_nic0(AddressMode::Dhcp), folder.path());
    until(&management, is_up).await;
    drop(server);
    at_switch("link set srv0 down;addr flush dev srv0");
    at_switch("addr add 198.51.100.1/24 dev srv0;link set srv0 up;route add default dev srv0");
    // The first requests are lost, as on a port that spanning tree still blocks.
    comes_true("no server answers", || management.problem().is_some()).await;
    assert!(is_up(&management.state()));
    let options = ["--no-ping", "--dhcp-range=198.51.100.9,198.51.100.9,12h"];
    let _server = Server::start_with(folder.path(), "12h", &options);
    until(&management, |it| {
        it.address == Ipv4Net::parse("198.51.100.9/24")
    })
    .await;
    assert!(!ip_shows("route").contains("192.0.2."));
}

#[tokio::test]
async fn a_static_address_follows_its_gateway() {
    if !in_a_namespace("cables::a_static_address_follows_its_gateway") {
        return;
    }
    links();
    at_switch("link set srv0 down");
    ip("link add peer1 up type veth peer name nic1");
    mark_physical(&["nic0", "nic1"]);
    let folder = tempfile::tempdir().unwrap();
    let settings = NetworkSettings {
        address: with_gateway(),
        ..NetworkSettings::default()
    };
    let (dns, state) = (folder.path().join("dns"), folder.path().to_owned());
    let (management, _) = Management::start_with_state(settings, None, dns, Some(state)).unwrap();
    assert_eq!(until(&management, is_up).await.nic.unwrap(), "nic1");
    at_switch("link set srv0 up");
    until(&management, |it| {
        is_up(it) && it.nic.as_deref() == Some("nic0")
    })
    .await;
    assert!(!ip_shows("route").contains("nic1"));
    assert_eq!(
        hostd_sys::text(folder.path().join("management-nic")),
        "nic0"
    );

    // The cable moves to the other NIC.
    ip(&format!("link set peer1 netns {}", server_namespace()));
    at_switch("link set srv0 down;addr add 192.0.2.1/24 dev peer1;link set peer1 up");
    until(&management, |it| {
        is_up(it) && it.nic.as_deref() == Some("nic1")
    })
    .await;
}

/// Leases an address without a gateway on `nic0`. Then pulls that cable, and gives `nic1` a link
/// to another subnet with a DHCP server.
async fn swap_links(folder: &Path, spare_at_first: &str) -> (Management, Server) {
    links();
    let switch = server_namespace();
    ip(&format!(
        "link add nic1 up type veth peer name srv1 netns {switch}"
    ));
    at_switch(&format!(
        "addr add 198.51.100.1/24 dev srv1;link set srv1 {spare_at_first}"
    ));
    mark_physical(&["nic0", "nic1"]);
    std::fs::write(folder.join("management-nic"), "nic0").unwrap();
    let server = Server::start_with(folder, "12h", &["--no-ping", "--dhcp-option=3"]);
    let (dns, state) = (folder.join("dns"), Some(folder.to_owned()));
    let (management, _) =
        Management::start_with_state(NetworkSettings::default(), None, dns, state).unwrap();
    let first = until(&management, is_up).await;
    assert_eq!((first.nic.as_deref(), first.gateway), (Some("nic0"), None));
    drop(server);
    at_switch("link set srv1 down;link set srv0 down");
    comes_true("no link", || {
        management
            .conditions()
            .iter()
            .any(|it| it.code == FaultCode::NoLink)
    })
    .await;
    at_switch("link set srv1 up");
    let options = [
        "--no-ping",
        "--interface=srv1",
        "--dhcp-range=198.51.100.9,198.51.100.9,12h",
    ];
    (management, Server::start_with(folder, "12h", &options))
}

#[tokio::test]
async fn dhcp_follows_a_moved_cable() {
    if !in_a_namespace("cables::dhcp_follows_a_moved_cable") || !have_dnsmasq() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let (management, _server) = swap_links(folder.path(), "down").await;
    let moved = until(&management, |it| {
        it.address == Ipv4Net::parse("198.51.100.9/24")
    })
    .await;
    assert_eq!(moved.nic.as_deref(), Some("nic1"));
    assert!(!ip_shows("addr").contains("192.0.2."));
}

#[tokio::test]
async fn a_switch_reboot_moves_nothing() {
    if !in_a_namespace("cables::a_switch_reboot_moves_nothing") || !have_dnsmasq() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let (management, _server) = swap_links(folder.path(), "up").await;
    // Covers the wait for the link and the next probe.
    sleep(task::PREFERRED_WAIT * 2).await;
    assert_eq!(management.state().nic.as_deref(), Some("nic0"));
}
