//! The creators and parents of tokens, and rotation, with a clock that the test controls.

use api::ErrorCode;
use api::ids::{AuditId, HostId, JoinTokenId, TokenId, UserId};
use api::units::Millis;
use api::users::{Role, Secret, TokenKind, UserUpdate};
use hostd_state::apply::snapshot;
use hostd_state::transitions::tokens::TokenChange;
use hostd_state::{Command, Meta};
use serde_json::{from_value, json};
use uuid::Uuid;

use crate::common::*;

const DAY: u64 = 24 * 3600 * 1000;
const BOB: UserId = UserId(Uuid::from_u128(70));
const BETA: HostId = HostId(Uuid::from_u128(77));
const GAMMA: HostId = HostId(Uuid::from_u128(78));

fn id(n: u128) -> TokenId {
    TokenId(Uuid::from_u128(n))
}

fn secret(text: impl ToString) -> Secret {
    Secret(text.to_string())
}

/// A cluster at this level with a second administrator.
fn world(level: u32) -> World {
    let mut world = World::furnished();
    world.ok(Command::LevelRaise { level });
    world.ok(Command::UserCreate {
        user: BOB,
        name: name("bob"),
        role: Role::Admin,
        password_hash: secret("$argon2id$"),
    });
    world
}

/// Applies a request of Bob's.
fn request(world: &mut World, token: Option<u128>, command: Command) -> Result<(), ErrorCode> {
    let meta = Meta {
        by: Some(BOB),
        token: token.map(id),
        ..Meta::host(world.at)
    };
    let applied = world.apply_with(meta, command);
    let reopened = snapshot::decode(&snapshot::encode(&world.state).unwrap());
    assert!(reopened.unwrap() == world.state);
    applied.map(drop).map_err(|refused| refused.code)
}

fn create(world: &mut World, parent: Option<u128>, n: u128, days: u64) -> Result<(), ErrorCode> {
    let command = Command::TokenCreate {
        token: id(n),
        kind: TokenKind::Api,
        name: name("t"),
        user: BOB,
        role: Role::Admin,
        hash: secret(n),
        expires_at: Millis(world.at.0 + days * DAY),
    };
    request(world, parent, command)
}

fn join_token(world: &World, n: u128) -> Command {
    Command::JoinTokenCreate {
        token: JoinTokenId(Uuid::from_u128(n)),
        hash: secret(n),
        uses: 5,
        expires_at: Millis(world.at.0 + 30 * DAY),
    }
}

fn change(world: &mut World, n: u128, change: TokenChange) -> Result<(), ErrorCode> {
    let token = id(n);
    request(world, None, Command::Token { token, change })
}

fn renew(world: &mut World, n: u128, presented: &str, hash: &str) -> Result<(), ErrorCode> {
    let (presented, hash) = (secret(presented), secret(hash));
    change(world, n, TokenChange::Renew { hash, presented })
}

fn works(world: &World, hash: &str) -> bool {
    world.state.token_by_hash(hash, world.at).is_some()
}

fn expiry(world: &World, n: u128) -> u64 {
    world.state.token(id(n)).unwrap().expires_at.0
}

#[test]
fn a_request_in_flight_cannot_leave_a_token_behind_its_revoked_parent() {
    let world = &mut world(4);
    create(world, None, 1, 1).unwrap();
    create(world, Some(1), 2, 3650).unwrap();
    request(world, Some(2), join_token(world, 3)).unwrap();
    assert_eq!(expiry(world, 2), expiry(world, 1));
    world.ok(Command::TokenRevoke { token: id(1) });
    assert_eq!(
        create(world, Some(2), 4, 1),
        Err(ErrorCode::Unauthenticated)
    );
    assert_eq!(
        request(world, Some(2), join_token(world, 5)),
        Err(ErrorCode::Unauthenticated)
    );
    world.ok(Command::UserDelete { user: BOB });
    assert_eq!(
        request(world, None, join_token(world, 6)),
        Err(ErrorCode::NotFound)
    );
    assert_eq!(
        world.state.tokens().count() + world.state.join_tokens().count(),
        0
    );
}

#[test]
fn renewal_restarts_the_lifetime_but_not_beyond_the_parent_or_for_an_old_secret() {
    let world = &mut world(4);
    create(world, None, 1, 5).unwrap();
    create(world, Some(1), 2, 3).unwrap();
    assert_eq!(renew(world, 2, "2", "a"), Err(ErrorCode::Forbidden));
    change(
        world,
        2,
        TokenChange::Renewable {
            on: true,
            revision: None,
        },
    )
    .unwrap();

    world.at.0 += DAY;
    let expected = world.at.0 + 3 * DAY;
    renew(world, 2, "2", "a").unwrap();
    assert_eq!(expiry(world, 2), expected);
    // A late confirmation of a secret that has been replaced again ends nothing.
    renew(world, 2, "2", "b").unwrap();
    change(world, 2, TokenChange::Confirm { hash: secret("a") }).unwrap();
    assert_eq!(
        ["2", "a", "b"].map(|it| works(world, it)),
        [true, false, true]
    );

    world.at.0 += 2 * DAY + DAY / 2;
    assert_eq!(["2", "b"].map(|it| works(world, it)), [false, true]);
    assert_eq!(renew(world, 2, "2", "c"), Err(ErrorCode::Unauthenticated));
    renew(world, 2, "b", "c").unwrap();
    assert_eq!(expiry(world, 2), expiry(world, 1));

    world.at.0 += 2 * DAY;
    let revive = TokenChange::Rotate { hash: secret("d") };
    assert_eq!(change(world, 2, revive), Err(ErrorCode::Invalid));
}

#[test]
fn a_join_token_needs_a_creator_who_is_still_an_administrator() {
    let world = &mut world(4);
    request(world, None, join_token(world, 1)).unwrap();
    let update = UserUpdate {
        role: Some(Role::Operator),
        ..UserUpdate::default()
    };
    world.ok(Command::UserUpdate { user: BOB, update });
    assert!(
        world
            .refused(join(BETA, "beta", "b", Some("1")))
            .starts_with("unauthenticated")
    );
    world.ok(Command::UserPasswordSet {
        user: BOB,
        password_hash: secret("$argon2id$new"),
        own_token: None,
    });
    assert_eq!(world.state.join_tokens().count(), 0);
}

#[test]
fn deleting_a_user_cancels_only_the_unfinished_joins_that_the_user_admitted() {
    let world = &mut world(4);
    request(world, None, join_token(world, 1)).unwrap();
    world.ok(join(BETA, "beta", "b", Some("1")));
    world.ok(register(BETA, "beta", 2048));
    world.ok(join(GAMMA, "gamma", "g", None));
    request(world, None, Command::HostApprove { host: GAMMA }).unwrap();
    let delta = HostId(Uuid::from_u128(79));
    world.ok(join(delta, "delta", "d", None));
    world.ok(Command::HostApprove { host: delta });
    world.ok(Command::UserDelete { user: BOB });
    let members = [BETA, GAMMA, delta].map(|host| world.state.host(host).is_some());
    assert_eq!(members, [true, false, true]);
}

#[test]
fn older_join_tokens_get_their_creators_from_the_audit_log_at_the_upgrade() {
    let world = &mut world(3);
    for (n, who) in [(1, "anna"), (2, "bob"), (3, "console"), (4, "")] {
        let record = json!({
            "id": AuditId(Uuid::from_u128(n)), "at": world.at, "who": who, "from": "",
            "action": "join_token_create", "object": Uuid::from_u128(n), "outcome": "",
            "request_id": "",
        });
        let meta = Meta {
            by: Some(BOB),
            audit: (!who.is_empty()).then(|| from_value(record).unwrap()),
            ..Meta::host(world.at)
        };
        world.apply_with(meta, join_token(world, n)).unwrap();
    }
    let creators = |world: &World| -> Vec<_> {
        let views = world
            .state
            .join_tokens()
            .map(|it| world.state.join_token_view(it));
        views.map(|it| it.created_by.unwrap_or_default()).collect()
    };
    // Older hosts record no creator and revoke nothing, so this host must not either.
    world.ok(Command::UserDelete { user: BOB });
    assert_eq!(creators(world), [""; 4]);
    world.ok(raise());
    assert_eq!(creators(world), ["anna", "console", ""]);
    world.ok(join(BETA, "beta", "b", Some("4")));
}
