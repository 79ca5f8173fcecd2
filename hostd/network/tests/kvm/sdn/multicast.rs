//! Control frames on both kinds of network: IGMP, MLD and spanning tree.

use super::lab::{Backend, Lab};
use super::namespace::passes;
use crate::frames::{Wire, frame, icmpv6, igmp, udp};

fn group_membership(backend: Backend) {
    let Some(mut lab) = Lab::new(backend, 1) else {
        return;
    };
    let guests = [0, 0].map(|host| lab.add_guest(host, 0));
    let [member, router] = guests.each_ref().map(|it| it.enter(|| Wire::open("eth0")));
    lab.hosts[0]
        .net
        .ip("link set lan type bridge mcast_snooping 0");
    lab.group(0, &[]);
    for guest in [0, 1] {
        lab.port(guest).anti_spoofing = false;
    }
    lab.apply();
    let (source, group) = ([10, 0, 0, 9], [239, 1, 1, 1]);
    let to_group = |body: Vec<u8>| frame([1, 0, 0x5e, 1, 1, 1], &[], &body);
    let query = frame(
        [1, 0, 0x5e, 0, 0, 1],
        &[],
        &igmp(source, [224, 0, 0, 1], 0x11, [0; 4]),
    );
    let mld = |kind| {
        let message = [&[kind][..], &[0; 23]].concat();
        frame([0x33, 0x33, 0, 0, 0, 1], &[], &icmpv6(&message))
    };
    passes(|| router.delivers(&query, &member));
    passes(|| member.delivers(&to_group(igmp(source, group, 0x16, group)), &router));
    passes(|| router.delivers(&mld(130), &member));
    passes(|| member.delivers(&mld(131), &router));
    assert!(!router.delivers(&to_group(udp(source, group)), &member));
    if backend == Backend::Bridge {
        assert!(!member.delivers(&query, &router));
    } else {
        // An overlay carries a guest's spanning-tree frames only inside its tunnels.
        let lan = lab.outside.enter(|| Wire::open("host0"));
        for to in [[1, 0x80, 0xc2, 0, 0, 0], [1, 0, 0x0c, 0xcc, 0xcc, 0xcd]] {
            assert!(!router.delivers(&frame(to, &[], &[0, 38, 0x42, 0x42, 3]), &lan));
        }
    }
}

#[test]
fn igmp_and_mld_pass_groups_on_bridges() {
    group_membership(Backend::Bridge);
}

#[test]
#[ignore = "needs OVN"]
fn igmp_and_mld_pass_groups_on_ovn() {
    group_membership(Backend::Ovn);
}
