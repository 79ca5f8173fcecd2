//! The admission of the VMs that browse backups.

use hostd_state::rules::placement;

use super::*;
use crate::common::three::GAMMA;

fn open(world: &mut World, backup: BackupId, host: HostId) -> Command {
    let reader = world.task();
    change(BackupChange::ReaderOpen {
        reader,
        backup,
        host,
    })
}

fn opened(world: &mut World, backup: BackupId, host: HostId) -> TaskId {
    let command = open(world, backup, host);
    world.ok(command);
    *world.state.file_readers_on(host).last().unwrap()
}

fn close(world: &mut World, reader: TaskId) {
    let readers = vec![reader];
    world.ok(change(BackupChange::ReadersClose { readers }));
}

fn free(world: &World) -> u64 {
    placement::free(&world.state, world.state.host(HOST).unwrap()).0
}

#[test]
fn readers_take_memory_and_are_limited_for_each_project() {
    let (mut world, backup) = backed_up();
    let before = free(&world);
    let first = opened(&mut world, backup, HOST);
    assert_eq!(free(&world), before - READER_MEMORY.0);
    opened(&mut world, backup, HOST);
    let start = world.start(WEB);
    assert_refused(&mut world, start, "left for guests");
    let third = open(&mut world, backup, HOST);
    assert_refused(&mut world, third, "browsing a backup needs");

    opened(&mut world, backup, BETA);
    opened(&mut world, backup, BETA);
    let fifth = open(&mut world, backup, GAMMA);
    assert_refused(&mut world, fifth.clone(), "this project already browses 4");
    world.ok(Command::HostSilent { host: BETA });
    assert!(world.state.file_readers_on(BETA).is_empty());
    world.ok(fifth);

    close(&mut world, first);
    assert_eq!(free(&world), before - READER_MEMORY.0);
    assert_eq!(world.state.is_file_reader_unwanted(first), None);
}

#[test]
fn requests_go_to_the_host_that_reads_the_backup_or_can_start_to() {
    let (mut world, backup) = backed_up();
    assert_eq!(world.state.file_reader_host(backup, GAMMA), GAMMA);
    let reader = opened(&mut world, backup, BETA);
    assert_eq!(world.state.file_reader_host(backup, GAMMA), BETA);

    let (host, on) = (BETA, true);
    world.ok(Command::HostMaintenance { host, on });
    assert_eq!(world.state.is_file_reader_unwanted(reader), Some(true));
    let other = world.state.file_reader_host(backup, BETA);
    assert_ne!(other, BETA);
    assert_eq!(world.state.file_reader_host(backup, other), other);
    let command = open(&mut world, backup, BETA);
    assert_refused(&mut world, command, "maintenance");
}

#[test]
fn a_reader_returns_a_prune_to_the_queue_and_then_yields_to_it() {
    let (mut world, backup) = backed_up();
    let reader = opened(&mut world, backup, BETA);
    assert_eq!(world.state.is_file_reader_unwanted(reader), Some(false));
    close(&mut world, reader);

    let (target, task, host) = (TARGET, world.task(), HOST);
    world.ok(change(BackupChange::TargetPrune { target, task, host }));
    start(&mut world);
    let reader = opened(&mut world, backup, BETA);
    assert!(!world.state.backup_job(task).unwrap().started);
    assert!(world.state.next_backup_job(HOST).is_none());
    assert_eq!(world.state.is_file_reader_unwanted(reader), Some(true));
    close(&mut world, reader);
    assert_eq!(start(&mut world).task, task);
}

#[test]
fn an_overdue_prune_admits_no_new_reader() {
    let (mut world, backup) = backed_up();
    let reader = opened(&mut world, backup, BETA);
    let (target, task, host) = (TARGET, world.task(), HOST);
    world.ok(change(BackupChange::TargetPrune { target, task, host }));
    world.pass(6 * 60 + 1);
    let command = open(&mut world, backup, BETA);
    assert_refused(&mut world, command.clone(), "overdue prune");
    close(&mut world, reader);
    let prune = start(&mut world);
    assert_refused(&mut world, command.clone(), "overdue prune");
    succeed(&mut world, &prune);
    world.ok(command);
}

#[test]
fn readers_give_their_memory_to_a_vm_of_a_failed_host() {
    let (mut world, backup) = backed_up();
    let spec = VmCreate {
        memory: Mib(800),
        host: Some(by_name("alpha")),
        ..three::on_disks("db", &["root"])
    };
    three::runs(&mut world, DB, spec);
    opened(&mut world, backup, BETA);
    let last = open(&mut world, backup, GAMMA);
    assert_refused(&mut world, last.clone(), "failover reserve");
    world.ok(Command::ReserveSet { hosts: 0 });
    world.ok(last);

    let (host, term) = (HOST, 0);
    world.ok(Command::HostSilent { host });
    world.ok(Command::HostLost { host, term });
    assert!(world.vm(DB).is_stranded());
    assert!(world.state.file_readers_on(BETA).is_empty());
    let again = open(&mut world, backup, BETA);
    assert_refused(&mut world, again, "a VM of a failed host");
    world.ok(Command::HostLost { host, term });
    assert_ne!(world.vm(DB).host, HOST);
}
