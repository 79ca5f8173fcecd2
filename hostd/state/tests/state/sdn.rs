//! NIC security across cluster levels, and the placement of OVN's central services.

use hostd_state::Command;
use hostd_state::apply::snapshot;
use hostd_state::transitions::sdn::SdnChange;
use serde_json::{from_value, json};

use crate::common::three::{self, BETA, GAMMA};
use crate::common::*;

#[test]
fn only_new_nics_get_anti_spoofing() {
    let mut world = World::with_web();
    let protected = |world: &mut World, count: u8| {
        let nics = (0..count)
            .map(|last| json!({"network": LAN, "mac": format!("02:00:00:00:01:0{last}")}));
        world.ok(update(
            WEB,
            from_value(json!({"nics": Vec::from_iter(nics)})).unwrap(),
        ));
        Vec::from_iter(
            world
                .vm(WEB)
                .nics
                .iter()
                .map(|nic| nic.security.anti_spoofing),
        )
    };
    assert_eq!(protected(&mut world, 1), [false]);
    world.ok(raise());
    assert_eq!(protected(&mut world, 2), [false, true]);
}

#[test]
fn ovn_central_services_move_only_when_their_host_is_lost() {
    let mut world = three::world();
    world.ok(raise());
    let promote = |host| Command::Sdn {
        change: SdnChange::CentralReady { host },
    };
    let register = |host| Command::Sdn {
        change: SdnChange::ChassisReady {
            host,
            certificate: "PEM".to_owned(),
        },
    };
    world.ok(register(BETA));
    world.ok(promote(BETA));
    world.ok(register(HOST));
    assert!(world.refused(promote(HOST)).starts_with("wrong_phase"));
    world.ok(Command::HostSilent { host: BETA });
    world.ok(promote(HOST));
    world.ok(Command::HostHeard { host: BETA });
    let restored = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    assert_eq!(restored, world.state);
    assert_eq!(restored.ovn_central_candidate(), Some(HOST));
}

#[test]
fn ovn_central_services_stay_on_the_oldest_version() {
    let sdn = |change| Command::Sdn { change };
    let updated = |host, text: &str, to: &str| {
        let mut command = register(host, text, 2048);
        if let Command::HostRegister { version, .. } = &mut command {
            to.clone_into(version);
        }
        command
    };
    // Below level 4, the result must equal that of a released host.
    for (level, expected) in [(3, BETA), (4, GAMMA)] {
        let mut world = three::world();
        world.ok(Command::LevelRaise { level });
        for (host, text) in [(BETA, "beta"), (GAMMA, "gamma")] {
            world.ok(updated(host, text, "0.9.0"));
            let certificate = "PEM".to_owned();
            world.ok(sdn(SdnChange::ChassisReady { host, certificate }));
        }
        world.ok(sdn(SdnChange::CentralReady { host: BETA }));
        world.ok(updated(BETA, "beta", "0.10.0"));
        assert_eq!(world.state.ovn_central_candidate(), Some(expected));
        world.ok(sdn(SdnChange::CentralReady { host: expected }));
        world.ok(updated(GAMMA, "gamma", "0.10.0"));
        assert_eq!(world.state.ovn_central_candidate(), Some(expected));
    }
}
