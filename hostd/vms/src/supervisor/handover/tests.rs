//! The real supervisor with either process slow, stopped or killed at each point of a handover.
//!
//! The processes are copies of this test binary. They have no guest, but use the VMM's control
//! server and its handover protocol, and record who got the VM.

use std::fs::{self, File};
use std::io::{IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::process::{Child, Command, Stdio};

use api::ids::VmId;
use futures_util::future::join_all;
use hostd_testing::until;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{
    self, RecvAncillaryBuffer, RecvAncillaryMessage, SendAncillaryBuffer, SendAncillaryMessage,
};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use vmm::control::server::Server;
use vmm::control::{Answer, Message, Outcome, Refusal, RefusalCode, Reply};
use vmm::event_loop::{EventLoop, Interest, Token};
use vmm::save::succession::{Predecessor, Successor};

use super::*;
use crate::launch::{Identity, LaunchConfig, VmFolder};
use crate::{Launcher, Phase, Supervisors, VmRequest};

const OLD: usize = 0;
const NEW: usize = 1;
/// The variable that makes a test a stand-in, and names the point at which it waits.
const HOLD: &str = "LQX_TEST_HANDOVER_HOLD";
/// Each point, with the process that passes it.
const POINTS: [(&str, usize); 7] = [
    ("started", NEW),
    ("asked", OLD),
    ("sent", OLD),
    ("restored", NEW),
    ("taken", NEW),
    ("confirmed", OLD),
    ("exiting", OLD),
];

fn pass(point: &str) {
    if std::env::var(HOLD).unwrap() == point {
        fs::write("reached", "").unwrap();
        io::stdin().read_exact(&mut [0]).unwrap();
    }
}

/// Becomes a VMM process if the test was started as one.
fn stand_in() {
    if std::env::var_os(HOLD).is_none() {
        return;
    }
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let (mut ancillary, mut byte) = (RecvAncillaryBuffer::new(&mut space), [0]);
    let bytes = &mut [IoSliceMut::new(&mut byte)];
    net::recvmsg(io::stdin(), bytes, &mut ancillary, net::RecvFlags::empty()).unwrap();
    let Some(RecvAncillaryMessage::ScmRights(mut fds)) = ancillary.drain().next() else {
        panic!("no descriptors");
    };
    let server = Server::new(fds.next().unwrap()).unwrap();
    if let Some(mut old) = fds.next().map(Predecessor::new) {
        io::stdin().read_exact(&mut [0]).unwrap();
        pass("started");
        old.ready().unwrap();
        old.read_exact(&mut [0; 5]).unwrap();
        pass("restored");
        assert!(!fs::exists("incompatible").unwrap(), "the layouts differ");
        old.take().unwrap();
        fs::write("taken", "").unwrap();
        pass("taken");
    }
    serve(server);
}

fn give(socket: OwnedFd) -> bool {
    pass("asked");
    let mut heir = Successor::new(socket).unwrap();
    let is_sent = heir.write_all(b"state").is_ok();
    pass("sent");
    let is_taken = is_sent && heir.has_taken();
    if is_taken {
        fs::write("taken", "").unwrap();
        pass("confirmed");
    }
    is_taken
}

/// Like the VMM, greets and refuses requests while another thread hands over.
fn serve(mut server: Server) -> ! {
    let mut events = EventLoop::new().unwrap();
    events
        .add(server.listener(), Token::Part(0), Interest::READ)
        .unwrap();
    let reply = |id, is_done| {
        let (code, message) = (RefusalCode::WrongState, "refused".to_owned());
        let outcome = match is_done {
            true => Outcome::Result(Answer::Done),
            false => Outcome::Error(Refusal { code, message }),
        };
        Message::Reply(Reply { id, outcome })
    };
    let mut giving = None;
    loop {
        for ready in events.wait(Some(Duration::from_millis(10))).unwrap() {
            let Token::Control(peer) = ready.token else {
                for peer in server.accept(&events) {
                    server.send(&events, peer, &Message::Event(vmm::control::Event::Running));
                }
                continue;
            };
            for mut asked in server.ready(&events, peer, ready) {
                let is_handover = asked.op != vmm::control::Operation::KeepLastScreen;
                match asked.fds.pop().filter(|_| is_handover) {
                    Some(fd) => giving = Some((peer, asked.id, std::thread::spawn(|| give(fd)))),
                    None => server.send(&events, peer, &reply(asked.id, giving.is_none())),
                }
            }
        }
        if let Some((peer, id, thread)) = giving.take_if(|it| it.2.is_finished()) {
            let is_taken = thread.join().unwrap();
            server.send(&events, peer, &reply(id, is_taken));
            if is_taken {
                pass("exiting");
                std::process::exit(0);
            }
        }
    }
}

struct StandIn {
    child: Child,
    identity: Identity,
    pidfd: OwnedFd,
    input: UnixStream,
}

impl StandIn {
    fn spawn(folder: &VmFolder, point: &str, fds: &[BorrowedFd<'_>]) -> Self {
        let (input, stdin) = UnixStream::pair().unwrap();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        ancillary.push(SendAncillaryMessage::ScmRights(fds));
        let bytes = [IoSlice::new(b"f")];
        net::sendmsg(&input, &bytes, &mut ancillary, net::SendFlags::empty()).unwrap();
        let log = File::options()
            .append(true)
            .create(true)
            .open(folder.log_path());
        let child = Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                std::thread::current().name().unwrap(),
                "--nocapture",
            ])
            .env_clear()
            .env(HOLD, point)
            .current_dir(folder.path())
            .stdin(OwnedFd::from(stdin))
            .stdout(Stdio::null())
            .stderr(log.unwrap())
            .spawn()
            .unwrap();
        Self {
            identity: Identity::of(child.id()).unwrap(),
            pidfd: pidfd_open(Pid::from_child(&child), PidfdFlags::NONBLOCK).unwrap(),
            child,
            input,
        }
    }

    /// The process may have exited.
    fn signal(&self, signal: Signal) {
        let _ = pidfd_send_signal(&self.pidfd, signal);
    }

    fn is_alive(&self) -> bool {
        let mut exit = [PollFd::new(&self.pidfd, PollFlags::IN)];
        poll(&mut exit, Some(&Timespec::default())).unwrap() == 0
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        // The supervisor may have reaped it.
        let _ = self.child.wait();
    }
}

/// An upgrade that has reached a point.
struct Upgrade {
    vm: VmId,
    folder: VmFolder,
    daemon: Supervisors,
    both: [StandIn; 2],
    outcome: oneshot::Receiver<Result<(), RenewError>>,
    _root: tempfile::TempDir,
}

impl Upgrade {
    async fn at(point: &str) -> Self {
        let (root, vm) = (tempfile::tempdir().unwrap(), VmId::mint());
        let config = LaunchConfig {
            run: root.path().join("vms"),
            dumps: root.path().join("dumps"),
            cgroup_root: None,
            ..LaunchConfig::appliance()
        };
        let folder = VmFolder::of(&config.run, vm);
        fs::create_dir_all(folder.path()).unwrap();
        let (socket, both) = {
            let listener = UnixListener::bind(folder.control()).unwrap();
            let (socket, heirs) = UnixStream::pair().unwrap();
            let fds = [listener.as_fd(), heirs.as_fd()];
            (
                socket,
                [1, 2].map(|count| StandIn::spawn(&folder, point, &fds[..count])),
            )
        };
        write_released_record(&folder, vm, both[OLD].identity, None);
        let daemon = Supervisors::start(config).unwrap();
        until(async || daemon.list()[0].phase == Phase::Running).await;
        daemon.request(vm, VmRequest::ExtendLease(1)).await.unwrap();
        let heir = GatedProcess {
            identity: both[NEW].identity,
            pidfd: both[NEW].pidfd.try_clone().unwrap(),
            gate: both[NEW].input.try_clone().unwrap().into(),
        };
        let spawned = Event::Spawned(
            heir,
            Offer {
                socket,
                revision: 0,
            },
        );
        let outcome = daemon
            .begin_upgrade(vm, |_, _| Box::pin(async { spawned }))
            .unwrap();
        until(async || folder.path().join("reached").exists()).await;
        Self {
            vm,
            folder,
            daemon,
            both,
            outcome,
            _root: root,
        }
    }

    fn has_ended(&self) -> bool {
        matches!(self.daemon.list()[0].phase, Phase::Ended(_))
    }

    /// Lets the deadlines of this stage and the following ones pass.
    async fn expire(&self) {
        let events = self.daemon.shared.vms()[&self.vm].upgrades.clone();
        for _ in 0..5 {
            assert!(events.send(Event::Overdue).await.is_ok(), "the VM ended");
        }
    }

    fn release(&self) {
        for process in &self.both {
            process.signal(Signal::CONT);
            let _ = (&process.input).write_all(b"c");
        }
    }

    async fn is_settled(&self) -> bool {
        let is_idle = self.daemon.shared.vms()[&self.vm].is_at_work();
        self.has_ended()
            || is_idle
                && control::ask(&self.folder.control(), Operation::Devices)
                    .await
                    .is_ok()
    }
}

/// The record of releases up to 0.4.0, which names the heir until one process has exited.
fn write_released_record(folder: &VmFolder, vm: VmId, old: Identity, heir: Option<Identity>) {
    let record = serde_json::json!({
        "vm": vm, "generation": 1, "pid": old.pid, "start_time": old.start_time, "uid": 70_000,
        "leased": true,
        "heir": heir.map(|it| serde_json::json!({"pid": it.pid, "start_time": it.start_time})),
    });
    fs::write(folder.path().join("process.json"), record.to_string()).unwrap();
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// The process stays at its point beyond all deadlines.
    Slow,
    Stop(usize),
    Kill(usize),
    PowerOff,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Daemon {
    Stays,
    Restarts,
    ReplacesRelease,
}

async fn check((point, actor): (&str, usize), fault: Fault, daemon: Daemon) {
    let case = format!("{point}, {fault:?}, {daemon:?}");
    println!("{case}");
    let mut it = Upgrade::at(point).await;
    let [old, new] = it.both.each_ref().map(|it| it.identity);
    // While the heir waits at `taken`, the old process is free to finish and exit.
    assert!(point == "taken" || it.daemon.has_adopted_leases(), "{case}");
    if daemon != Daemon::Stays {
        it.daemon.shutdown().await;
    }
    match fault {
        Fault::Stop(victim) => it.both[victim].signal(Signal::STOP),
        Fault::Kill(victim) => it.both[victim].signal(Signal::KILL),
        Fault::Slow | Fault::PowerOff => {}
    }
    if daemon == Daemon::ReplacesRelease {
        write_released_record(&it.folder, it.vm, old, Some(new));
    }
    if daemon != Daemon::Stays {
        it.daemon = Supervisors::start(it.daemon.shared.config.clone()).unwrap();
    }
    match fault {
        Fault::Slow | Fault::Stop(_) => {
            it.expire().await;
            if point == "started" && daemon != Daemon::ReplacesRelease {
                until(async || !it.both[NEW].is_alive()).await;
            }
            // A running heir is recognized without any help from the old process.
            if fault == Fault::Stop(OLD) && actor == OLD && point != "asked" {
                until(async || it.daemon.pid(it.vm) == Some(new.pid)).await;
                it.expire().await;
                until(async || !it.both[OLD].is_alive()).await;
            }
        }
        Fault::Kill(victim) => until(async || !it.both[victim].is_alive()).await,
        Fault::PowerOff => {
            it.daemon.kill(it.vm);
            until(async || it.has_ended()).await;
        }
    }
    it.release();
    until(async || it.is_settled().await).await;

    let holder = usize::from(it.folder.path().join("taken").exists());
    let survives = fault != Fault::Kill(holder) && fault != Fault::PowerOff;
    let alive = it.both.each_ref().map(StandIn::is_alive);
    assert_eq!(
        alive,
        [OLD, NEW].map(|it| survives && it == holder),
        "{case}"
    );
    let pid = survives.then_some([old, new][holder].pid);
    assert_eq!(it.daemon.pid(it.vm), pid, "{case}");
    let is_adopted = survives && (holder == OLD || daemon != Daemon::Stays);
    assert_eq!(it.daemon.has_adopted_leases(), is_adopted, "{case}");
    if fault == Fault::Kill(OLD) {
        assert_eq!(survives, !["started", "asked"].contains(&point), "{case}");
    }
    match it.outcome.try_recv() {
        Ok(Ok(())) => assert_eq!(holder, NEW, "{case}"),
        Ok(Err(RenewError::Undecided)) => assert!(!matches!(fault, Fault::Kill(_)), "{case}"),
        Ok(Err(RenewError::Ended(_))) => assert!(!survives, "{case}"),
        Ok(Err(_)) => assert_eq!(holder, OLD, "{case}"),
        Err(_) => assert_ne!(daemon, Daemon::Stays, "{case}"),
    }
    it.daemon.shutdown().await;
    let next = Supervisors::start(it.daemon.shared.config.clone()).unwrap();
    assert_eq!(next.pid(it.vm), pid, "{case}");
    next.shutdown().await;
}

async fn check_everywhere(faults: &[Fault]) {
    stand_in();
    for fault in faults {
        let daemons = [Daemon::Stays, Daemon::Restarts, Daemon::ReplacesRelease];
        let cases = POINTS.map(|point| daemons.map(|it| Box::pin(check(point, *fault, it))));
        join_all(cases.into_iter().flatten()).await;
    }
}

#[tokio::test]
async fn a_slow_or_stopped_process_never_costs_the_vm() {
    check_everywhere(&[Fault::Slow, Fault::Stop(OLD), Fault::Stop(NEW)]).await;
}

#[tokio::test]
async fn a_vm_ends_only_with_the_process_that_holds_it() {
    check_everywhere(&[Fault::Kill(OLD), Fault::Kill(NEW)]).await;
}

#[tokio::test]
async fn a_power_off_ends_both_processes() {
    check_everywhere(&[Fault::PowerOff]).await;
}

#[tokio::test]
async fn the_cause_of_a_failed_upgrade_is_in_the_error_and_outlives_the_vm() {
    stand_in();
    let mut it = Upgrade::at("restored").await;
    fs::write(it.folder.path().join("incompatible"), "").unwrap();
    it.release();
    let error = chain(&(&mut it.outcome).await.unwrap().unwrap_err());
    assert!(error.contains("stays in its old process"), "{error}");
    assert!(error.contains("the layouts differ"), "{error}");

    it.both[OLD].signal(Signal::KILL);
    until(async || it.has_ended()).await;
    let status = "killed by signal 9".to_owned();
    assert_eq!(
        it.daemon.list()[0].phase,
        Phase::Ended(VmExit::ProcessDied { status })
    );
    it.daemon.forget(it.vm).await.unwrap();
    let log = vmm_log::read(&it.daemon.shared.config.run, it.vm).unwrap();
    let log = String::from_utf8(log).unwrap();
    assert!(log.contains(&error) && log.contains("signal 9"), "{log}");
}
