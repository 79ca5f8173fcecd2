//! Power cuts at every write: nothing that was acknowledged is lost, nothing is half done, and after the first failed
//! write nothing is acknowledged any more.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use api::units::Millis;
use hostd_state::{Command, Meta};
use hostd_testing::Random;
use openraft::{CommittedLeaderId, EntryPayload};

use super::disk::{Backend, Files, open};
use crate::log::Log;
use crate::types::{Batch, Entry, LogId, Member, Proposal, Vote};
use crate::writer::WriteError;

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term, Member::from(1)), index)
}

fn entry(term: u64, index: u64) -> Entry {
    Entry {
        log_id: log_id(term, index),
        payload: EntryPayload::Normal(Batch::new(vec![Proposal {
            meta: Meta::host(Millis(index)),
            command: Command::AuditNote,
        }])),
    }
}

/// What a log holds: vote, the last entry purged, entries.
#[derive(Debug, Clone, Default, PartialEq)]
struct Model {
    vote: Option<Vote>,
    purged: Option<u64>,
    entries: BTreeMap<u64, u64>,
}

impl Model {
    fn of(log: &Log) -> Self {
        let entries = log.entries_read(0, u64::MAX).unwrap();
        let entries: BTreeMap<u64, u64> = entries
            .iter()
            .map(|e| (e.log_id.index, e.log_id.leader_id.term))
            .collect();
        Self {
            vote: log.vote(),
            purged: log.purged().map(|id| id.index),
            entries,
        }
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Vote(term) => self.vote = Some(Vote::new(*term, Member::from(1))),
            Step::Append(term, from, count) => {
                self.entries
                    .extend((*from..from + count).map(|index| (index, *term)));
            }
            Step::Truncate(from) => {
                self.entries.split_off(from);
            }
            Step::Purge(upto) => {
                self.entries = self.entries.split_off(&(upto + 1));
                self.purged = Some(*upto);
            }
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Vote(u64),
    Append(u64, u64, u64),
    Truncate(u64),
    Purge(u64),
}

/// A life with everything in it: elections, appends, a conflict that truncates, purges.
const LIFE: &[Step] = &[
    Step::Vote(1),
    Step::Append(1, 0, 1),
    Step::Append(1, 1, 3),
    Step::Append(1, 4, 4),
    Step::Vote(2),
    Step::Truncate(6),
    Step::Append(2, 6, 2),
    Step::Purge(3),
    Step::Append(2, 8, 3),
    Step::Vote(3),
    Step::Truncate(9),
    Step::Append(3, 9, 1),
    Step::Purge(8),
    Step::Append(3, 10, 2),
];

/// Lives that life until the power fails. Gives how many steps were acknowledged: all up to the last acknowledgement,
/// for the log has one order.
async fn live(log: &Log) -> usize {
    let mut acknowledged = 0;
    for (at, step) in LIFE.iter().enumerate() {
        // As openraft: after the first error there is no next step.
        let done = match step {
            Step::Vote(term) => log
                .vote_save(&Vote::new(*term, Member::from(1)))
                .await
                .is_ok(),
            Step::Append(term, from, count) => {
                let entries = (*from..from + count)
                    .map(|index| entry(*term, index))
                    .collect();
                append(log, entries).await.is_ok()
            }
            Step::Truncate(from) => {
                log.entries_truncate(*from).unwrap();
                continue;
            }
            Step::Purge(upto) => {
                let term = Model::of(log).entries.get(upto).copied().unwrap();
                log.entries_purge(log_id(term, *upto)).unwrap();
                continue;
            }
        };
        if !done {
            break;
        }
        acknowledged = at + 1;
    }
    acknowledged
}

async fn append(log: &Log, entries: Vec<Entry>) -> Result<(), WriteError> {
    let (tell, told) = tokio::sync::oneshot::channel();
    log.entries_append(entries, move |result| drop(tell.send(result)))?;
    told.await.unwrap()
}

#[tokio::test]
async fn a_power_cut_at_any_write_loses_nothing_acknowledged() {
    let cut_lives = cut_everywhere(false).await;
    assert!(cut_lives > 50, "only {cut_lives} writes were cut");
}

#[tokio::test]
async fn nor_does_one_while_the_journal_is_used() {
    let cut_lives = cut_everywhere(true).await;
    assert!(cut_lives > 30, "only {cut_lives} writes were cut");
}

/// Gives how many writes were cut.
async fn cut_everywhere(ahead: bool) -> usize {
    // The states the log goes through, one after each step.
    let mut states = vec![Model::default()];
    for step in LIFE {
        let mut next = states.last().unwrap().clone();
        next.step(step);
        states.push(next);
    }
    // `Log::open` makes the file under another name: what has its name is whole.
    let fresh = {
        let backend = Backend::new(Files::default(), usize::MAX);
        drop(open(backend.clone()).unwrap());
        backend.now()
    };
    for left in 0.. {
        let backend = Backend::new(fresh.clone(), left);
        let acknowledged = match open(backend.clone()) {
            Some(log) => {
                if ahead {
                    log.write_ahead();
                }
                let acknowledged = live(&log).await;
                drop(log);
                acknowledged
            }
            None => 0,
        };
        let whole = backend.left.load(Ordering::SeqCst) > 0;
        // Several fates of the same cut: what the disk still had in its cache.
        for fate in 1..=4 {
            let mut random = Random(left as u64 * 7 + fate);
            let disk = backend.after_cut(&mut random);
            let reopened = Backend::new(disk, usize::MAX);
            let log = open(reopened.clone());
            let log = log.unwrap_or_else(|| panic!("cut {left}.{fate}: does not open"));
            let found = Model::of(&log);
            let possible = states.get(acknowledged..).unwrap();
            assert!(
                possible.contains(&found),
                "cut {left}.{fate}: {acknowledged} steps were acknowledged, but found {found:?}"
            );
            // And life goes on, through another cut.
            if ahead {
                log.write_ahead();
            }
            let vote = Vote::new(9, Member::from(1));
            assert!(log.vote_save(&vote).await.is_ok());
            let again = Backend::new(reopened.after_cut(&mut random), usize::MAX);
            assert_eq!(open(again).unwrap().vote(), Some(vote));
        }
        if whole {
            assert_eq!(acknowledged, LIFE.len());
            return left;
        }
    }
    unreachable!()
}

#[tokio::test]
async fn what_has_rotted_is_told_from_what_was_never_whole() {
    let backend = Backend::new(Files::default(), usize::MAX);
    let log = open(backend.clone()).unwrap();
    log.write_ahead();
    for term in 1..=3 {
        let vote = Vote::new(term, Member::from(1));
        log.vote_save(&vote).await.unwrap();
    }
    let files = backend.now();
    let with_bad_frame = |number: usize| {
        let mut files = files.clone();
        files[1][number * 4096 + 20] ^= 1;
        open(Backend::new(files, usize::MAX))
    };
    let vote = |log: Option<Log>| log.map(|log| log.vote().unwrap().leader_id.term);
    assert_eq!(vote(open(Backend::new(files.clone(), usize::MAX))), Some(3));
    // Nobody could tell this one from one that was torn.
    assert_eq!(vote(with_bad_frame(2)), Some(2));
    assert_eq!(vote(with_bad_frame(1)), None);
    assert_eq!(vote(with_bad_frame(0)), None);
}

#[tokio::test]
async fn after_the_first_failed_write_nothing_is_acknowledged() {
    let backend = Backend::new(Files::default(), usize::MAX);
    let log = open(backend.clone()).unwrap();
    append(&log, vec![entry(1, 0)]).await.unwrap();
    backend.left.store(0, Ordering::SeqCst);
    append(&log, vec![entry(1, 1)]).await.unwrap_err();
    // The disk is well again, but who knows what it has dropped.
    backend.left.store(usize::MAX, Ordering::SeqCst);
    append(&log, vec![entry(1, 2)]).await.unwrap_err();
    log.vote_save(&Vote::new(2, Member::from(1)))
        .await
        .unwrap_err();
    drop(log);
    let found = Model::of(&open(Backend::new(backend.now(), usize::MAX)).unwrap());
    assert_eq!(found.entries, BTreeMap::from([(0, 1)]));
    assert_eq!(found.vote, None);
}

#[tokio::test]
async fn what_is_appended_can_be_read_before_it_is_durable_and_acknowledgements_come_in_order() {
    let log = open(Backend::new(Files::default(), usize::MAX)).unwrap();
    let order = Arc::new(Mutex::new(Vec::new()));
    let mut told = Vec::new();
    for index in 0..2000 {
        let (tell, telling) = tokio::sync::oneshot::channel();
        told.push(telling);
        let order = order.clone();
        let done = move |result: Result<(), WriteError>| {
            order.lock().unwrap().push(index);
            drop(tell.send(result));
        };
        log.entries_append(vec![entry(1, index)], done).unwrap();
        let read = log
            .entries_read(index.saturating_sub(1), index + 1)
            .unwrap();
        assert_eq!(read.last(), Some(&entry(1, index)));
    }
    for told in told {
        told.await.unwrap().unwrap();
    }
    assert_eq!(*order.lock().unwrap(), (0..2000).collect::<Vec<u64>>());
    // The older ones left the cache and come from the disk, without a seam.
    let all = log.entries_read(0, u64::MAX).unwrap();
    assert_eq!(
        all,
        (0..2000).map(|index| entry(1, index)).collect::<Vec<_>>()
    );
}
