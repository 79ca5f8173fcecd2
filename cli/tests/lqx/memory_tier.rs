//! Memory tiers and guarantees.

use std::fs;

use hostd_fake::{DESCRIPTION, ova};

use crate::lab::Lab;

#[test]
fn a_tier_is_added_and_removed_and_a_reservation_is_imported() {
    let lab = Lab::start(1);
    lab.prints(1, "host memory-tier add dev-1 sim-9", "has no disk");
    lab.prints(1, "host memory-tier add dev-1 sim-3", "holds data");
    let host = lab.json("host memory-tier add dev-1 sim-3 --erase");
    assert_eq!(host["memory_tier"]["phase"], "ready");
    lab.prints(1, "host memory-tier add dev-1 sim-1", "already has");
    lab.prints(0, "host memory-tier remove dev-1", "none");

    let memory = "<VirtualHardwareSection><Item><ResourceType>4</ResourceType>\
        <VirtualQuantity>192</VirtualQuantity><Reservation>64</Reservation></Item>";
    let descriptor = DESCRIPTION.replace("<VirtualHardwareSection>", memory);
    fs::write(lab.file("web.ova"), ova(&descriptor, [b"a", b"b"])).unwrap();
    lab.ok("network create lan --subnet 10.9.0.0/24");
    for (line, expected) in [
        ("vm import web.ova web --network lan", Some(34)),
        ("vm set web --memory-guarantee 0%", Some(0)),
        ("vm set web --clear memory-guarantee", None),
    ] {
        lab.ok(line);
        let vm = lab.json("vm show web");
        assert_eq!(vm["memory_guarantee_percent"].as_u64(), expected, "{line}");
    }
}
