//! The network between simulated hosts: connections that break, calls that come late, twice or never.
//!
//! As with TCP, what is sent into a cut is sent again until the caller gives the connection up. A call that failed before there was a
//! connection was surely not carried out; of one that failed later nobody knows.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard};

use api::ids::HostId;
use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::FutureExt as _;
use hostd_testing::Random;
use tokio::sync::oneshot;

use super::past::{Past, Time};
use crate::peers::{PeerError, Wire};
use crate::wire;

/// A connection on which nothing arrives for so long breaks.
const SILENT_MAX: Time = 3000;
/// And none comes up in longer than this.
const CONNECT_WITHIN: Time = 5000;
/// Between two attempts to get something through.
const AGAIN: Time = 200;

pub(super) type Answer = Result<Bytes, PeerError>;

pub(super) struct Call {
    pub(super) from: HostId,
    pub(super) to: HostId,
    pub(super) path: String,
    pub(super) body: Bytes,
    since: Time,
    /// Nobody waits for the answer to a call that comes a second time.
    tell: Option<oneshot::Sender<Answer>>,
}

enum Letter {
    Call(Call),
    Answer {
        from: HostId,
        to: HostId,
        since: Time,
        answer: Answer,
        tell: oneshot::Sender<Answer>,
    },
    /// The caller finds out by itself.
    Failure(Answer, oneshot::Sender<Answer>),
}

/// Clones share it.
#[derive(Clone)]
pub(super) struct Net(Arc<Mutex<Inner>>);

struct Inner {
    past: Past,
    random: Random,
    letters: u64,
    under_way: BTreeMap<(Time, u64), Letter>,
    connected: BTreeSet<(HostId, HostId)>,
    /// From, to.
    cuts: BTreeSet<(HostId, HostId)>,
    /// One in so many letters comes late or twice.
    odd: Option<u64>,
    /// Has just asked for a lease.
    asks: Option<HostId>,
    /// Bytes per millisecond of the slow links, by receiver.
    widths: BTreeMap<HostId, u64>,
    /// Added to every message's time.
    latency: Time,
}

impl Inner {
    fn send(&mut self, at: Time, letter: Letter) {
        self.letters += 1;
        self.under_way.insert((at, self.letters), letter);
    }

    /// When something arrives that is sent now.
    fn arrival(&mut self) -> Time {
        let now = self.past.now() + self.latency;
        match self.odd {
            Some(odd) if self.random.once_in(odd) => now + self.random.below_u64(2500),
            _ => now + 1 + self.random.below_u64(12),
        }
    }
}

impl Net {
    pub(super) fn new(past: Past, random: Random) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            past,
            random,
            letters: 0,
            under_way: BTreeMap::new(),
            connected: BTreeSet::new(),
            cuts: BTreeSet::new(),
            odd: None,
            asks: None,
            widths: BTreeMap::new(),
            latency: 0,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap()
    }

    /// What a host calls the others with.
    pub(super) fn wire(&self, from: HostId) -> Wire {
        let net = self.clone();
        Arc::new(move |to, path, body| {
            let (tell, told) = oneshot::channel();
            net.call(from, to, path, body, tell);
            async move { told.await.unwrap_or_else(|_| Err(broken(to))) }.boxed()
        })
    }

    fn call(
        &self,
        from: HostId,
        to: HostId,
        path: String,
        body: Bytes,
        tell: oneshot::Sender<Answer>,
    ) {
        let mut inner = self.lock();
        inner.past.digest((from, to, &path, &body));
        if path == wire::LEASE {
            inner.asks = Some(from);
        }
        let since = inner.past.now();
        let repeatable = [
            wire::APPEND,
            wire::VOTE,
            wire::SNAPSHOT,
            wire::READ,
            wire::LEASE,
        ];
        let twice = inner.odd.is_some_and(|odd| inner.random.once_in(odd));
        if twice && repeatable.contains(&path.as_str()) {
            let again = Call {
                from,
                to,
                path: path.clone(),
                body: body.clone(),
                since,
                tell: None,
            };
            let at = since + 1 + inner.random.below_u64(2500);
            inner.send(at, Letter::Call(again));
        }
        let width = inner.widths.get(&to).copied();
        let at = inner.arrival() + width.map_or(0, |width| body.len() as u64 / width);
        let call = Call {
            from,
            to,
            path,
            body,
            since,
            tell: Some(tell),
        };
        inner.send(at, Letter::Call(call));
    }

    /// Moves on what is due; gives the calls that arrive. Only those of `serving` take any.
    pub(super) fn due(&self, now: Time, serving: &BTreeSet<HostId>) -> Vec<(Call, Reply)> {
        let mut arrived = Vec::new();
        let mut tell = Vec::new();
        let mut inner = self.lock();
        let later = inner.under_way.split_off(&(now + 1, 0));
        for ((_, _), letter) in mem::replace(&mut inner.under_way, later) {
            match letter {
                Letter::Failure(answer, to) => tell.push((answer, to)),
                Letter::Answer {
                    from,
                    to,
                    answer,
                    tell: told,
                    ..
                } if !inner.cuts.contains(&(from, to)) => {
                    tell.push((answer, told));
                }
                Letter::Answer {
                    from,
                    to,
                    since,
                    tell: told,
                    ..
                } if now >= since + SILENT_MAX => {
                    inner.connected.remove(&(to, from));
                    tell.push((Err(broken(from)), told));
                }
                answer @ Letter::Answer { .. } => inner.send(now + AGAIN, answer),
                Letter::Call(call) => {
                    let line = (call.from, call.to);
                    let through = !inner.cuts.contains(&line) && serving.contains(&call.to);
                    let back = !inner.cuts.contains(&(call.to, call.from));
                    let connected = inner.connected.contains(&line);
                    if through && (connected || back) {
                        inner.connected.insert(line);
                        arrived.push(call);
                    } else if connected && now < call.since + SILENT_MAX {
                        inner.send(now + AGAIN, Letter::Call(call));
                    } else if let Some(told) = call.tell {
                        inner.connected.remove(&line);
                        match connected {
                            true => tell.push((Err(broken(call.to)), told)),
                            false => {
                                // Refused at once where only the daemon is away.
                                let refused = inner.cuts.is_empty() && inner.random.once_in(2);
                                let at = if refused { now } else { now + CONNECT_WITHIN };
                                let failure = Err(PeerError::Unreachable {
                                    host: call.to,
                                    why: "no connection".into(),
                                });
                                inner.send(at + 1, Letter::Failure(failure, told));
                            }
                        }
                    }
                }
            }
        }
        drop(inner);
        for (answer, told) in tell {
            let _ = told.send(answer);
        }
        let reply = |mut call: Call| {
            let reply = Reply {
                net: self.clone(),
                from: call.to,
                to: call.from,
                tell: call.tell.take(),
            };
            (call, reply)
        };
        arrived.into_iter().map(reply).collect()
    }

    /// A host that lost power knows no connections any more.
    pub(super) fn forget(&self, host: HostId) {
        self.lock()
            .connected
            .retain(|(a, b)| *a != host && *b != host);
    }

    /// From now on nothing gets from the first to the second.
    pub(super) fn cut(&self, from: HostId, to: HostId) {
        self.lock().cuts.insert((from, to));
    }

    /// From now on the links to a host carry so many bytes in a millisecond.
    pub(super) fn narrow(&self, to: HostId, width: u64) {
        self.lock().widths.insert(to, width);
    }

    /// From now on every message takes so much longer.
    pub(super) fn delay(&self, latency: Time) {
        self.lock().latency = latency;
    }

    /// From now on one in so many letters comes late or twice.
    pub(super) fn odd(&self, odd: Option<u64>) {
        self.lock().odd = odd;
    }

    /// The host that has asked for a lease since the last look, and has no answer yet.
    pub(super) fn asks_for_lease(&self) -> Option<HostId> {
        self.lock().asks.take()
    }

    /// All cuts are mended.
    pub(super) fn mend(&self) {
        self.lock().cuts.clear();
    }
}

fn broken(host: HostId) -> PeerError {
    PeerError::Broken {
        host,
        why: "the connection broke".into(),
    }
}

/// Whoever has it owes the caller an answer. Lost with its host, it is a broken connection.
pub(super) struct Reply {
    net: Net,
    from: HostId,
    to: HostId,
    tell: Option<oneshot::Sender<Answer>>,
}

impl Reply {
    /// `None`: the handshake failed.
    pub(super) fn send(mut self, answer: Option<Result<Bytes, StatusCode>>) {
        let host = self.from;
        let answer = match answer {
            Some(Ok(bytes)) => Ok(bytes),
            Some(Err(status)) => Err(PeerError::Refused { host, status }),
            None => Err(PeerError::Unreachable {
                host,
                why: "it does not know this host".into(),
            }),
        };
        let Some(tell) = self.tell.take() else { return };
        let mut inner = self.net.lock();
        inner.past.digest((host, self.to, answer.as_ref().ok()));
        let since = inner.past.now();
        let at = inner.arrival();
        inner.send(
            at,
            Letter::Answer {
                from: host,
                to: self.to,
                since,
                answer,
                tell,
            },
        );
    }

    /// Waits until the caller has given up.
    pub(super) async fn unwanted(&mut self) {
        match &mut self.tell {
            Some(tell) => tell.closed().await,
            None => std::future::pending().await,
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if let Some(tell) = self.tell.take().filter(|tell| !tell.is_closed()) {
            let mut inner = self.net.lock();
            let at = inner.past.now() + 1 + inner.random.below_u64(SILENT_MAX);
            inner.send(at, Letter::Failure(Err(broken(self.from)), tell));
        }
    }
}
