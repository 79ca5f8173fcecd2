//! Commands with wrong dates. Level 5 keeps its decisions, so that old logs replay identically.

use api::access::SubjectKind;
use api::ids::{GrantId, JoinTokenId, TokenId};
use api::units::Millis;
use api::users::{Role, Secret, TokenKind};
use api::vms::VmExit;
use hostd_state::records::access::{GrantRecord, GrantScope};
use hostd_state::records::clock::EARLIEST;
use hostd_state::transitions::access::AccessChange;
use hostd_state::transitions::users::API_TOKENS_MAX;
use hostd_state::{Command, Meta, StopMode, VmReport};
use uuid::Uuid;

use crate::common::*;

const DAY: u64 = 86_400_000;

fn at_level(level: u32) -> World {
    let mut world = World::with_web_running();
    world.at = EARLIEST;
    world.ok(Command::LevelRaise { level });
    world
}

fn create_token(world: &mut World, number: u128, kind: TokenKind) {
    let user = world.state.users().next().unwrap().id;
    world.ok(Command::TokenCreate {
        token: TokenId(Uuid::from_u128(number)),
        kind,
        name: name("t"),
        user,
        role: Role::Admin,
        hash: Secret(number.to_string()),
        expires_at: Millis(world.at.0 + DAY),
    });
}

#[test]
fn a_shutdown_is_replicated_as_a_duration() {
    for level in [5, 6] {
        let mut world = at_level(level);
        let (vm, task, deadline) = (WEB, world.task(), Millis(world.at.0 + 60_000));
        world.ok(Command::VmReboot { vm, task, deadline });
        let expected = match level {
            5 => StopMode::Graceful { deadline },
            _ => StopMode::Within {
                timeout_ms: 60_000,
                revision: world.state.revision(),
            },
        };
        assert_eq!(world.vm(WEB).stop, Some(expected));
    }
}

#[test]
fn a_sign_in_in_the_future_deletes_no_token_and_does_not_last() {
    for level in [5, 6] {
        let mut world = at_level(level);
        create_token(&mut world, 0, TokenKind::Api);
        for number in [1, 2] {
            create_token(&mut world, number, TokenKind::Session);
            world.ok(Command::JoinTokenCreate {
                token: JoinTokenId(Uuid::from_u128(number)),
                hash: Secret(number.to_string()),
                uses: 1,
                expires_at: Millis(world.at.0 + DAY),
            });
            world.at.0 += 3650 * DAY;
        }
        let works = ["0", "1", "2"].map(|it| world.state.token_by_hash(it, EARLIEST).is_some());
        assert_eq!(works, [level == 6, level == 6, false]);
        assert_eq!(world.state.join_tokens().count() == 2, level == 6);
    }
}

#[test]
fn the_token_that_expired_first_makes_room_at_the_limits() {
    let mut world = at_level(6);
    let roles: Vec<_> = world.state.roles().map(|it| it.id).take(2).collect();
    for number in 1000..=1000 + API_TOKENS_MAX as u128 {
        create_token(&mut world, number, TokenKind::Api);
        for role in &roles {
            let grant = GrantRecord {
                id: GrantId::mint(),
                subject_kind: SubjectKind::Token,
                subject: Uuid::from_u128(number),
                role: *role,
                scope: GrantScope::Cluster,
            };
            let change = AccessChange::Grant { grant };
            world.ok(Command::Access { change });
        }
        world.at.0 += 2 * DAY;
    }
    assert_eq!(world.state.tokens().count(), API_TOKENS_MAX);
    assert!(world.state.token(TokenId(Uuid::from_u128(1000))).is_none());
}

#[test]
fn task_results_are_forgotten_in_order_whatever_their_dates() {
    for level in [5, 6] {
        let mut world = at_level(level);
        let mut generation = 0;
        // Bypasses the check of all invariants after each command.
        let mut restart = |world: &mut World, at| {
            generation += 1;
            let (vm, task) = (WEB, world.task());
            let ended = observed(vm, generation, VmReport::Ended(VmExit::Stopped));
            for command in [Command::VmKill { vm, task }, ended, world.start(vm)] {
                let (revision, meta) = (world.state.revision() + 1, Meta::host(at));
                world.state.apply(revision, &meta, &command).unwrap();
            }
            task
        };
        let tasks: Vec<_> = (0..510).map(|_| restart(&mut world, EARLIEST)).collect();
        let in_the_past = restart(&mut world, Millis(0));
        assert_eq!(world.state.task(in_the_past).is_some(), level == 6);
        restart(&mut world, Millis(EARLIEST.0 + 30 * DAY));
        assert_eq!(world.state.task(tasks[509]).is_some(), level == 6);
        assert!(world.state.task(tasks[0]).is_none());
    }
}
