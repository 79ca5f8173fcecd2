//! One user's idempotency keys survive a flood of another's.

use api::ids::UserId;
use api::units::Millis;
use hostd_state::apply::REQUESTS_MAX;
use hostd_state::{Idempotency, Meta};
use uuid::Uuid;

use crate::common::{self, ANNA, WEB, World, raise, update};

const BOB: UserId = UserId(Uuid::from_u128(90));
const NOW: Millis = Millis(1);

fn send(world: &mut World, user: UserId, key: &str) {
    let meta = Meta {
        by: Some(user),
        request: Some(Idempotency {
            key: key.to_owned(),
            digest: String::new(),
        }),
        ..Meta::host(NOW)
    };
    let revision = world.state.revision() + 1;
    world
        .state
        .apply(revision, &meta, &update(WEB, Default::default()))
        .unwrap();
}

#[test]
fn a_full_table_forgets_the_keys_of_the_busiest_user() {
    let mut world = World::with_web();
    world.ok(raise());
    world.ok(common::viewer(BOB, "bob"));
    send(&mut world, ANNA, "precious");
    for number in 0..REQUESTS_MAX + 10 {
        send(&mut world, BOB, &number.to_string());
    }
    let remembers = |user, key| {
        world
            .state
            .remembered_request(Some(user), key, NOW)
            .is_some()
    };
    assert!(remembers(ANNA, "precious"));
    assert!(!remembers(BOB, "10") && remembers(BOB, "11"));
}
