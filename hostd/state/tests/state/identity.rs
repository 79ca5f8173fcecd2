//! External accounts, their tokens, and single-use codes.

use api::ids::{IdentityProviderId, TokenId, UserId};
use api::units::Millis;
use api::users::{Role, Secret, TokenKind, UserUpdate};
use hostd_state::Command;
use hostd_state::transitions::identity::{ProviderChange, VerifiedUser};
use hostd_state::transitions::totp::{TotpChange, TotpProof};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::common::{ANNA, World, by_name, name};

const BOB: UserId = UserId(Uuid::from_u128(100));
const OTHER: UserId = UserId(Uuid::from_u128(101));
const DAY: u64 = 86_400_000;

fn change(change: ProviderChange) -> Command {
    let provider = IdentityProviderId(Uuid::from_u128(99));
    Command::IdentityProvider { provider, change }
}

fn spec(issuer: &str, extra: Value) -> api::identity::IdentityProviderSpec {
    let mut spec = extra;
    spec["name"] = json!("corp");
    spec["settings"] = json!({"oidc": {"issuer": issuer, "client_id": "c"}});
    serde_json::from_value(spec).unwrap()
}

fn update(issuer: &str, extra: Value) -> Command {
    let spec = spec(issuer, extra);
    change(ProviderChange::Update { spec })
}

fn sign_in(world: &World, id: UserId, subject: &str, names: &[&str], group: &str) -> Command {
    let provider = world.state.identity_provider_ref(&by_name("corp"));
    change(ProviderChange::SignIn(VerifiedUser {
        provider_revision: provider.unwrap().revision,
        subject: subject.to_owned(),
        groups: [group.to_owned()].into(),
        id,
        names: names.iter().map(|text| name(text)).collect(),
    }))
}

fn with_provider() -> World {
    let mut world = World::furnished();
    world.ok(change(ProviderChange::Create {
        spec: spec("https://a", json!({"secret": "s"})),
        flow_key: Secret("k".into()),
    }));
    world
}

fn with_bob() -> World {
    let mut world = with_provider();
    world.ok(sign_in(&world, BOB, "s1", &["bob@corp"], "dev"));
    world
}

fn token(number: u128, user: UserId, kind: TokenKind, days: u64, world: &World) -> Command {
    let account = world.state.user(user).unwrap();
    Command::TokenCreate {
        token: TokenId(Uuid::from_u128(number)),
        kind,
        name: name("t"),
        user,
        role: account.role,
        hash: Secret(number.to_string()),
        expires_at: Millis(account.created_at.0 + days * DAY),
    }
}

#[track_caller]
fn refuses(world: &mut World, command: Command, expected: &str) {
    let refusal = world.refused(command);
    assert!(refusal.contains(expected), "{refusal}");
}

#[test]
fn an_account_is_found_by_its_subject_and_never_by_its_name() {
    let mut world = with_bob();
    world.ok(sign_in(&world, OTHER, "s1", &["renamed@corp"], "ops"));
    let bob = world.state.user(BOB).unwrap();
    assert_eq!(bob.role, Role::None);
    assert_eq!(bob.provider_groups().collect::<Vec<_>>(), ["corp:ops"]);
    assert!(world.state.user(OTHER).is_none());

    let names = ["anna", "bob@corp", "unused"];
    world.ok(sign_in(&world, OTHER, "s2", &names, "dev"));
    assert_eq!(world.state.user(OTHER).unwrap().name, name("unused"));
    assert_eq!(world.state.user(ANNA).unwrap().external, None);

    let stale = sign_in(&world, BOB, "s1", &[], "dev");
    world.ok(update("https://a", json!({})));
    refuses(&mut world, stale, "revision_conflict");
    let moved = update("https://b", json!({"secret": "t"}));
    refuses(&mut world, moved, "cannot change");
}

#[test]
fn an_external_user_has_no_local_credentials_and_is_no_fallback_administrator() {
    let mut world = with_bob();
    let update = UserUpdate {
        role: Some(Role::Admin),
        ..UserUpdate::default()
    };
    world.ok(Command::UserUpdate { user: BOB, update });
    let delete = Command::UserDelete { user: ANNA };
    refuses(&mut world, delete, "last administrator");
    let reset = Command::UserPasswordSet {
        user: BOB,
        password_hash: Secret("h".into()),
        own_token: None,
    };
    refuses(&mut world, reset, "no local credentials");
    world.ok(change(ProviderChange::Delete));
    assert!(world.state.user(BOB).is_none());
}

#[test]
fn a_stored_secret_is_not_sent_to_another_server() {
    let mut world = with_provider();
    refuses(&mut world, update("https://b", json!({})), "secret again");
    world.ok(update("https://b", json!({"secret": "t"})));
    world.ok(update("https://b", json!({})));
    let provider = world.state.identity_providers().next().unwrap();
    assert_eq!(provider.spec.secret, Some(Secret("t".into())));
}

#[test]
fn the_provider_bounds_the_tokens_of_its_users() {
    let mut world = with_bob();
    let too_long = token(1, BOB, TokenKind::Api, 32, &world);
    refuses(&mut world, too_long, "30 days");
    world.ok(token(2, BOB, TokenKind::Api, 30, &world));
    world.ok(token(3, BOB, TokenKind::Api, 2, &world));
    world.ok(token(4, BOB, TokenKind::Session, 1, &world));
    world.ok(token(5, ANNA, TokenKind::Api, 900, &world));
    for (settings, left) in [
        (json!({"max_token_days": 7}), &[3, 4, 5][..]),
        (json!({"max_token_days": 0}), &[4, 5]),
        (json!({"disabled": true}), &[5]),
    ] {
        world.ok(update("https://a", settings));
        let tokens: Vec<_> = world.state.tokens().map(|it| it.id.0.as_u128()).collect();
        assert_eq!(tokens, left);
    }
    let session = token(6, BOB, TokenKind::Session, 1, &world);
    refuses(&mut world, session, "disabled");
}

#[test]
fn each_code_is_accepted_once() {
    let mut world = World::furnished();
    let totp = |change| Command::UserTotp { user: ANNA, change };
    let (key, recovery) = (Secret("key".into()), Secret("hash".into()));
    world.ok(token(1, ANNA, TokenKind::Session, 1, &world));
    world.ok(totp(TotpChange::Enroll { key: key.clone() }));
    world.ok(totp(TotpChange::Confirm {
        key,
        step: 10,
        recovery_hashes: vec![recovery.clone()],
        own_token: TokenId(Uuid::from_u128(1)),
    }));
    for (proof, accepted) in [
        (TotpProof::Step(10), false),
        (TotpProof::Step(12), true),
        (TotpProof::Step(12), false),
        (TotpProof::Step(11), false),
        (TotpProof::Recovery(recovery.clone()), true),
        (TotpProof::Recovery(recovery), false),
    ] {
        let result = world.apply(totp(TotpChange::Use(proof.clone())));
        assert_eq!(result.is_ok(), accepted, "{proof:?}");
    }
}
