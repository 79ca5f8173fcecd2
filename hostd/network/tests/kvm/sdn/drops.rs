//! What the firewall records of the frames that anti-spoofing drops.

use hostd_state::records::vms::DropReason::{
    DhcpReply, DoubleTag, IpAddress, MacAddress, RouterAdvertisement, Storage,
};
use hostd_state::records::vms::{DropReason, NicDrops};

use super::lab::{Backend, Lab};
use super::namespace::{Namespace, passes};
use crate::frames::{Wire, frame, icmpv6, ipv4, udp};

const MAC: [u8; 6] = [2, 0, 0, 0, 0, 2];
const EVERYONE: [u8; 4] = [255; 4];

fn recorded(lab: &Lab) -> Vec<NicDrops> {
    let host = &lab.hosts[0];
    Vec::from_iter(host.net.enter(|| host.firewall.recent_drops()).unwrap())
}

fn drops(reason: DropReason) -> NicDrops {
    NicDrops::new("02:00:00:00:00:02", reason)
}

/// A broadcast from the first guest's own MAC address.
fn own(tags: &[u16], body: &[u8]) -> Vec<u8> {
    let mut frame = frame([255; 6], tags, body);
    frame[6..12].copy_from_slice(&MAC);
    frame
}

fn wire(guest: &Namespace) -> Wire {
    guest.enter(|| Wire::open("eth0"))
}

#[test]
fn each_kind_of_dropped_frame_is_recorded_for_its_nic() {
    let Some(mut lab) = Lab::new(Backend::Bridge, 1) else {
        return;
    };
    let guests = [0, 0].map(|host| lab.add_guest(host, 0));
    let [sender, receiver] = guests.each_ref().map(wire);
    lab.apply();
    let ordinary = udp([10, 0, 0, 2], EVERYONE);
    passes(|| sender.delivers(&own(&[], &ordinary), &receiver));
    assert_eq!(recorded(&lab), []);

    let offer = ipv4([10, 0, 0, 2], EVERYONE, 17, &[0, 67, 0, 68, 0, 8, 0, 0]);
    let advertisement = icmpv6(&[134, 0, 0, 0, 64, 0, 0, 30, 0, 0, 0, 0, 0, 0, 0, 0]);
    let mut expected = Vec::new();
    for (reason, frame) in [
        (MacAddress, frame([255; 6], &[], &ordinary)),
        (DhcpReply, own(&[], &offer)),
        (RouterAdvertisement, own(&[], &advertisement)),
        (DoubleTag, own(&[20, 30], &ordinary)),
        (IpAddress, own(&[], &udp([10, 0, 0, 99], EVERYONE))),
    ] {
        assert!(!sender.delivers(&frame, &receiver), "{reason:?}");
        expected.push(drops(reason));
        assert_eq!(recorded(&lab), expected);
    }

    // The records outlast other changes of the rules, but not the NIC's anti-spoofing.
    lab.add_port(0, 0);
    lab.apply();
    assert_eq!(recorded(&lab), expected);
    for port in 0..3 {
        lab.port(port).anti_spoofing = false;
        lab.apply();
        assert_eq!(recorded(&lab), []);
    }
}

#[test]
fn the_address_of_a_neighbor_is_recorded_and_a_free_one_is_not() {
    let Some(mut lab) = Lab::new(Backend::Bridge, 1) else {
        return;
    };
    let guests = [0, 0].map(|host| lab.add_guest(host, 0));
    let [sender, receiver] = guests.each_ref().map(wire);
    lab.port(0).declared.clear();
    lab.apply();
    let from = |last| own(&[], &udp([10, 0, 0, last], EVERYONE));
    passes(|| sender.delivers(&from(99), &receiver));
    assert_eq!(recorded(&lab), []);
    assert!(!sender.delivers(&from(3), &receiver));
    assert_eq!(recorded(&lab), [drops(IpAddress)]);
}

#[test]
fn a_guest_neither_poses_as_a_server_of_the_hosts_nor_uses_its_storage() {
    let Some(mut lab) = Lab::new(Backend::Bridge, 1) else {
        return;
    };
    let guests = [0, 0].map(|host| lab.add_guest(host, 0));
    let [sender, receiver] = guests.each_ref().map(wire);
    lab.port(0).declared.clear();
    lab.apply();
    let (guest, nas) = ([10, 0, 0, 2], [10, 0, 0, 50]);
    let to_port = |[high, low]: [u8; 2]| ipv4(guest, nas, 17, &[4, 0, high, low, 0, 8, 0, 0]);
    let [nfs, smb] = [2049_u16, 445].map(|port| own(&[], &to_port(port.to_be_bytes())));
    let as_nas = own(&[], &udp(nas, EVERYONE));
    passes(|| sender.delivers(&nfs, &receiver) && sender.delivers(&as_nas, &receiver));

    let guard = |lab: &mut Lab| {
        let mut plan = lab.firewall_plan(0);
        plan.servers.addresses.insert(nas.into());
        plan.servers.storage.insert((nas.into(), 2049));
        plan.kept_from_servers.insert("02:00:00:00:00:02".into());
        let host = &mut lab.hosts[0];
        host.net.enter(|| host.firewall.apply(&plan)).unwrap();
    };
    guard(&mut lab);
    assert!(!sender.delivers(&nfs, &receiver) && !sender.delivers(&as_nas, &receiver));
    assert_eq!(recorded(&lab), [drops(IpAddress), drops(Storage)]);
    assert!(sender.delivers(&smb, &receiver));

    lab.port(0).declared.push("10.0.0.50/32".parse().unwrap());
    guard(&mut lab);
    assert!(sender.delivers(&as_nas, &receiver));
}

#[test]
fn the_traffic_of_a_booting_guest_is_not_recorded() {
    let Some(mut lab) = Lab::new(Backend::Bridge, 1) else {
        return;
    };
    let [guest, _neighbor] = [0, 0].map(|host| lab.add_guest(host, 0));
    lab.apply();
    // Duplicate address detection, MLD, router solicitations, DHCP, and the link-local address that
    // a guest takes when no server answers.
    guest.ip("link set eth0 down; addr flush dev eth0");
    guest.run("echo 1 >/proc/sys/net/ipv6/conf/eth0/accept_dad; ip link set eth0 up");
    let requests = guest.shell("busybox udhcpc -i eth0 -n -t 2 -T 1 -s /bin/true");
    let log = String::from_utf8_lossy(&requests.stderr);
    assert!(log.contains("discover"), "{log}");
    let report = crate::frames::igmp([0; 4], [224, 0, 0, 251], 0x16, [224, 0, 0, 251]);
    wire(&guest).send(&own(&[], &report));
    guest.run("busybox arping -D -c1 -w1 -I eth0 169.254.7.7");
    guest.ip("addr add 169.254.7.7/16 dev eth0");
    guest.shell("busybox arping -U -c1 -w1 -I eth0 169.254.7.7");
    wire(&guest).send(&own(&[], &udp([169, 254, 7, 7], EVERYONE)));
    guest.ip("addr add 10.0.0.2/16 dev eth0");
    passes(|| guest.ping("10.0.0.3") && guest.ping("-I eth0 ff02::1"));
    assert_eq!(recorded(&lab), []);
}
