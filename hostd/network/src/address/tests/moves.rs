//! Moves of the management address that are interrupted, restarted or reverted.

use super::*;

/// Creates `nic0` and `br0`, and returns settings with a static address for the NIC.
fn nic_and_bridge() -> NetworkSettings {
    links();
    ip("link add br0 up type bridge");
    on_nic0(AddressMode::Static {
        address: "192.0.2.7/24".into(),
        gateway: Some("192.0.2.1".into()),
    })
}

fn with_ipv6(settings: NetworkSettings) -> NetworkSettings {
    NetworkSettings {
        ipv6: Some(api::host_network::Ipv6Settings {
            address: "2001:db8::7/64".into(),
            gateway: Some("2001:db8::1".into()),
        }),
        ..settings
    }
}

#[tokio::test]
async fn an_interrupted_move_leaves_no_route_on_the_old_interface() {
    if !in_a_namespace("moves::an_interrupted_move_leaves_no_route_on_the_old_interface") {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let management = start(nic_and_bridge(), folder.path());
    until(&management, is_up).await;
    interrupt_moves(&management).await;
}

async fn interrupt_moves(management: &Management) {
    for turns in 0..40 {
        for (change, from, to) in [("master br0", "nic0", "br0"), ("nomaster", "br0", "nic0")] {
            ip(&format!("link set nic0 {change}"));
            // `set` starts the move, and `move_to` restarts the task at a later point each time.
            management.set(management.settings()).unwrap();
            for _ in 0..turns {
                tokio::task::yield_now().await;
            }
            management.move_to(to).await.unwrap();
            let routes = ip_shows("route");
            assert!(routes.contains(to), "after {turns} turns: {routes}");
            assert!(!routes.contains(from), "after {turns} turns: {routes}");
        }
    }
}

#[tokio::test]
async fn a_restarted_daemon_removes_the_address_from_a_bridge_port() {
    if !in_a_namespace("moves::a_restarted_daemon_removes_the_address_from_a_bridge_port") {
        return;
    }
    let settings = nic_and_bridge();
    ip("addr add 192.0.2.7/24 dev nic0");
    ip("link set nic0 up master br0");
    ip("link add storage up type bridge");
    ip("addr add 198.51.100.7/24 dev storage");
    let folder = tempfile::tempdir().unwrap();
    let management = start(settings, folder.path());
    until(&management, is_up).await;
    // The neighbor's reset proves that packets pass in both directions.
    let neighbor = "192.0.2.1:9".parse().unwrap();
    let error = std::net::TcpStream::connect_timeout(&neighbor, Duration::from_secs(10));
    assert_eq!(error.unwrap_err().raw_os_error(), Some(libc::ECONNREFUSED));
    assert!(ip_shows("addr show dev storage").contains("198.51.100.7/24"));
}

#[tokio::test]
async fn a_cancelled_dump_does_not_fail_the_next_dump() {
    use futures_util::FutureExt as _;
    if !in_a_namespace("moves::a_cancelled_dump_does_not_fail_the_next_dump") {
        return;
    }
    // The reply must not fit into one datagram.
    for number in 0..40 {
        ip(&format!("link add br{number} type bridge"));
    }
    let kernel = Kernel::open().unwrap();
    assert!(kernel.links().now_or_never().is_none());
    assert!(kernel.links().await.unwrap().len() > 40);
    let netlink = Netlink::open().unwrap();
    assert!(netlink.links().now_or_never().is_none());
    assert!(netlink.links().await.unwrap().len() > 40);
}

/// Creates a NIC with a link to another network, and moves the address there without confirming.
async fn try_wrong_nic(management: &Management) {
    until(management, is_up).await;
    ip("link add peer1 up type veth peer name nic1");
    let wrong = NetworkSettings {
        nic: Some("nic1".into()),
        ..management.settings()
    };
    management
        .try_settings(wrong, Duration::from_secs(600))
        .unwrap();
    until(management, |it| {
        is_up(it) && it.nic.as_deref() == Some("nic1")
    })
    .await;
}

#[tokio::test]
async fn a_restart_during_a_trial_clears_the_tried_nic() {
    if !in_a_namespace("moves::a_restart_during_a_trial_clears_the_tried_nic") {
        return;
    }
    let (settings, folder) = (nic_and_bridge(), tempfile::tempdir().unwrap());
    let resolv = folder.path().join("resolv.conf");
    let (management, task) = Management::start(settings.clone(), None, resolv).unwrap();
    try_wrong_nic(&management).await;
    task.abort();
    until(&start(settings, folder.path()), is_up).await;
    let routes = ip_shows("route");
    assert!(
        routes.contains("nic0") && !routes.contains("nic1"),
        "{routes}"
    );
}

#[tokio::test]
async fn only_a_confirmed_nic_becomes_the_preferred_nic() {
    if !in_a_namespace("moves::only_a_confirmed_nic_becomes_the_preferred_nic") {
        return;
    }
    let settings = NetworkSettings {
        nic: None,
        ..nic_and_bridge()
    };
    mark_physical(&["nic0", "nic1"]);
    let folder = tempfile::tempdir().unwrap();
    let (resolv, state) = (folder.path().join("dns"), folder.path().to_owned());
    let (management, _) =
        Management::start_with_state(settings, None, resolv, Some(state)).unwrap();
    try_wrong_nic(&management).await;
    let preferred = || std::fs::read_to_string(folder.path().join("management-nic")).unwrap();
    assert_eq!(preferred(), "nic0");
    management.set(management.settings()).unwrap();
    comes_true("the NIC is recorded", || preferred() == "nic1").await;
}

#[tokio::test]
async fn an_interrupted_move_needs_no_dhcp_server() {
    if !in_a_namespace("moves::an_interrupted_move_needs_no_dhcp_server") || !have_dnsmasq() {
        return;
    }
    nic_and_bridge();
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start_with(folder.path(), "1h", &["--no-ping"]);
    let management = start(on_nic0(AddressMode::Dhcp), folder.path());
    until(&management, is_up).await;
    drop(server);
    interrupt_moves(&management).await;
}

#[tokio::test]
async fn a_restart_during_a_trial_removes_its_ipv6_address() {
    if !in_a_namespace("moves::a_restart_during_a_trial_removes_its_ipv6_address") {
        return;
    }
    let (settings, folder) = (nic_and_bridge(), tempfile::tempdir().unwrap());
    let resolv = folder.path().join("resolv.conf");
    let (management, task) = Management::start(settings.clone(), None, resolv).unwrap();
    let tried = with_ipv6(settings.clone());
    management
        .try_settings(tried, Duration::from_secs(600))
        .unwrap();
    let shown = || ip_shows("-6 route") + &ip_shows("-6 addr");
    comes_true("the gateway is set", || shown().contains("via 2001:db8::1")).await;
    task.abort();
    let _restarted = start(settings, folder.path());
    comes_true("IPv6 is removed", || !shown().contains("2001:db8")).await;
}

#[tokio::test]
async fn a_restarted_daemon_removes_outdated_dhcp_routes() {
    if !in_a_namespace("moves::a_restarted_daemon_removes_outdated_dhcp_routes") || !have_dnsmasq()
    {
        return;
    }
    links();
    let folder = tempfile::tempdir().unwrap();
    let option = "--dhcp-option=121,198.51.100.0/25,192.0.2.2,198.51.100.128/25,0.0.0.0";
    let _server = Server::start_with(folder.path(), "1h", &["--no-ping", option]);
    let resolv = folder.path().join("resolv.conf");
    let (management, task) = Management::start(on_nic0(AddressMode::Dhcp), None, resolv).unwrap();
    let leased = until(&management, is_up).await.address.unwrap();
    assert_eq!(ip_shows("route").matches("198.51.100.").count(), 2);
    task.abort();
    ip("route add 203.0.113.0/24 via 192.0.2.2");
    // With another address, the kernel would remove the routes.
    let same_address = on_nic0(AddressMode::Static {
        address: leased.to_string(),
        gateway: None,
    });
    until(&start(same_address, folder.path()), is_up).await;
    let routes = ip_shows("route");
    assert!(!routes.contains("198.51.100."), "{routes}");
    assert!(routes.contains("203.0.113.0/24"), "{routes}");
}

#[tokio::test]
async fn a_restart_keeps_the_saved_ipv6_address() {
    if !in_a_namespace("moves::a_restart_keeps_the_saved_ipv6_address") {
        return;
    }
    let (settings, folder) = (with_ipv6(nic_and_bridge()), tempfile::tempdir().unwrap());
    let netlink = Netlink::open().unwrap();
    ip("link set nic0 up");
    // A new daemon applies the settings before it has chosen the management interface.
    for device in [Some("nic0".into()), None] {
        let mut ipv6 = ManagementIpv6::open(folder.path().join("record"));
        ipv6.apply(&netlink, &settings, device).await.unwrap();
        assert!(ip_shows("addr show dev nic0").contains("2001:db8::7/64"));
    }
}
