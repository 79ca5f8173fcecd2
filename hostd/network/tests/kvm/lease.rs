//! A host reuses its last DHCP lease while no server answers.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use api::system::{AddressMode, NetworkSettings};
use hostd_network::address::{Management, Phase};
use hostd_testing::until;

use crate::host::on_nic0;
use crate::lab::Node;

struct Server(Child);

impl Server {
    /// Starts a server that has no record of earlier leases, and has one address to offer.
    async fn start(node: &Node, last: u8) -> Self {
        let mut command = Command::new("dnsmasq");
        command
            .args([
                "--no-daemon",
                "--conf-file=/dev/null",
                "--port=0",
                "--no-ping",
            ])
            .args(["--dhcp-authoritative", "--leasefile-ro", "--pid-file"])
            .arg(format!("--dhcp-range=192.0.2.{last},192.0.2.{last},2m"))
            .stderr(Stdio::null());
        let server = Self(node.enter(|| command.spawn()).unwrap());
        let sockets = || node.enter(|| std::fs::read_to_string("/proc/thread-self/net/udp"));
        until(async || sockets().unwrap().contains(":0043 ")).await;
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Skips the waits for a server that does not exist.
#[track_caller]
fn skip_until(mut done: impl FnMut() -> bool) -> impl Future<Output = ()> {
    let waiting = until(async move || done());
    async {
        tokio::time::pause();
        waiting.await;
        tokio::time::resume();
    }
}

/// Skips to the host's next attempt to reach a server.
async fn until_asked(mut done: impl FnMut() -> bool) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(10)).await;
    tokio::time::resume();
    until(async || done()).await;
}

#[tokio::test]
async fn the_last_lease_is_used_until_a_server_or_its_new_owner_objects() {
    let host = Node::host();
    let lan = host.neighbour(&["nic0"], "addr add 192.0.2.1/24 dev eth0");
    let state = tempfile::tempdir().unwrap();
    let boot = || {
        host.ip("addr flush dev nic0 to 192.0.2.0/24");
        let address = AddressMode::Dhcp;
        let settings = NetworkSettings {
            address,
            ..on_nic0()
        };
        let (dns, state) = (state.path().join("dns"), state.path().to_owned());
        Management::start_with_state(settings, None, dns, Some(state)).unwrap()
    };
    let has = |management: &Management, last: u8| {
        let state = management.state();
        state.phase == Phase::Up && state.url() == Some(format!("https://192.0.2.{last}"))
    };
    let server = Server::start(&lan, 20).await;
    let (management, task) = boot();
    until(async || has(&management, 20)).await;

    // The lease expires while the server is down.
    drop(server);
    skip_until(|| management.problem().is_some()).await;
    assert!(has(&management, 20));

    // The power fails.
    task.abort();
    let _ = task.await;
    let (management, task) = boot();
    skip_until(|| has(&management, 20)).await;
    assert!(management.problem().unwrap().contains("last lease"));
    assert!(host.ip("route").contains("default via 192.0.2.1"));
    lan.reaches(&host, "192.0.2.20").await;

    // Another machine takes the address, and later leaves.
    lan.ip("addr add 192.0.2.20/32 dev eth0");
    skip_until(|| management.state().address.is_none()).await;
    assert!(!host.ip("addr").contains("192.0.2.20"));
    lan.ip("addr del 192.0.2.20/32 dev eth0");
    skip_until(|| has(&management, 20)).await;

    // The server returns and confirms the address.
    let server = Server::start(&lan, 20).await;
    until_asked(|| management.problem().is_none()).await;
    assert!(has(&management, 20));

    // After the next boot, the server rejects it.
    drop(server);
    task.abort();
    let _ = task.await;
    let server = Server::start(&lan, 21).await;
    let (management, task) = boot();
    until(async || has(&management, 21)).await;

    // A replacement NIC has no claim to the address.
    drop(server);
    task.abort();
    let _ = task.await;
    host.ip("link set nic0 address 02:00:00:00:00:08");
    let (management, _) = boot();
    skip_until(|| matches!(management.state().phase, Phase::Failed(_))).await;
    assert_eq!(management.state().address, None);
}
