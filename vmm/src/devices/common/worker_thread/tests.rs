//! The order in which the event loop calls a worker.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::{DeviceWorker, WorkerThread};
use crate::devices::common::event_loop::{self, EventHandler, Events, Next, WAKE};
use crate::devices::common::wait::Trigger;

/// The token of an event that [`Recorder`] fails to handle.
const FAULT: u64 = 13;

/// A worker that logs what the loop calls.
struct Recorder {
    events: Events,
    log: Sender<String>,
    /// The result of the next `process`. Later ones return `Wait`.
    next: Next,
}

impl Recorder {
    fn new() -> (Self, Receiver<String>) {
        let (log, entries) = channel();
        let (events, next) = (Events::new().unwrap(), Next::Wait);
        (Self { events, log, next }, entries)
    }

    fn note(&self, entry: &str) {
        self.log.send(entry.to_owned()).unwrap();
    }

    fn watch(&self, token: u64) -> EventFd {
        let event = EventFd::new(EFD_NONBLOCK).unwrap();
        let waiter = &self.events.waiter;
        waiter.add(&event, token, Trigger::Edge).unwrap();
        event
    }

    fn spawn(self) -> WorkerThread<Self> {
        let bell = Arc::new(EventFd::new(EFD_NONBLOCK).unwrap());
        WorkerThread::spawn("recorder", self, bell).unwrap()
    }
}

impl EventHandler for Recorder {
    type Error = io::Error;

    fn events(&mut self) -> &mut Events {
        &mut self.events
    }

    fn process(&mut self) -> io::Result<Next> {
        self.note("process");
        Ok(std::mem::replace(&mut self.next, Next::Wait))
    }

    fn event(&mut self, token: u64) -> io::Result<()> {
        self.note(&format!("event {token}"));
        match token {
            FAULT => Err(io::Error::other("fault")),
            _ => Ok(()),
        }
    }
}

impl DeviceWorker for Recorder {
    fn exit(&mut self, result: io::Result<()>) {
        self.note(&format!("exit {:?}", result.map_err(|it| it.to_string())));
    }
}

#[track_caller]
fn assert_logged(entries: &Receiver<String>, expected: &[&str]) {
    for expected in expected {
        let entry = entries.recv_timeout(Duration::from_secs(60)).unwrap();
        assert_eq!(entry, *expected);
    }
}

#[test]
fn every_kind_of_wait_reports_each_event_once() {
    for next in [Next::Wait, Next::WaitMs(1), Next::Poll, Next::Continue] {
        let (mut recorder, entries) = Recorder::new();
        let sources = [1, WAKE, 2].map(|token| recorder.watch(token));
        sources.iter().for_each(|it| it.write(1).unwrap());
        for next in [Next::Repeat, next, Next::Resubscribe, Next::Continue] {
            event_loop::wait(&mut recorder, next).unwrap();
        }
        assert_eq!(Vec::from_iter(entries.try_iter()), ["event 1", "event 2"]);
    }
}

#[test]
fn only_a_shallow_queue_polls() {
    let expected = [Next::Poll, Next::Poll, Next::Wait];
    assert_eq!([0, 8, 9].map(Next::for_disk), expected);
}

#[test]
fn a_worker_with_pending_work_runs_again_without_an_event() {
    for next in [Next::Repeat, Next::Continue, Next::WaitMs(1)] {
        let (recorder, entries) = Recorder::new();
        let _thread = Recorder { next, ..recorder }.spawn();
        assert_logged(&entries, &["process", "process"]);
    }
}

#[test]
fn a_wake_up_and_a_call_are_followed_by_processing() {
    let (recorder, entries) = Recorder::new();
    let thread = recorder.spawn();
    assert_logged(&entries, &["process"]);
    thread.wake();
    assert_logged(&entries, &["process"]);
    thread.post(|it| it.note("call"));
    assert_logged(&entries, &["call", "process"]);
}

#[test]
fn dropping_the_original_handle_runs_earlier_calls_and_joins_the_thread() {
    let (recorder, entries) = Recorder::new();
    let thread = recorder.spawn();
    drop(thread.share());
    assert_eq!(thread.call(|_| 7), Some(7));
    let shared = thread.share();
    shared.post(|it| it.note("first"));
    thread.post(|it| it.note("second"));
    drop(thread);
    let entries = entries.try_iter().filter(|it| it != "process");
    assert_eq!(Vec::from_iter(entries), ["first", "second", "exit Ok(())"]);
    assert_eq!(shared.call(|_| 7), None);
}

#[test]
fn an_error_ends_the_thread_and_fails_later_calls() {
    let (recorder, entries) = Recorder::new();
    let fault = recorder.watch(FAULT);
    let thread = recorder.spawn();
    fault.write(1).unwrap();
    assert_logged(&entries, &["process", "event 13", r#"exit Err("fault")"#]);
    assert_eq!(thread.call(|_| 7), None);
}
