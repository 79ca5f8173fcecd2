//! Decides when a loop's next pass is due.

use std::fmt::Display;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use api::ids::HostId;
use futures_util::future::{BoxFuture, select_all};
use hostd_state::records::parts::{Part, Stamp};
use hostd_sys::background;
use hostd_sys::timers;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::Agreed;
use super::table::{Place, Row};

/// A pass waits this long after a change, because changes come in bursts.
pub(crate) const SETTLE: Duration = Duration::from_millis(10);
/// The pause after a failed pass. It doubles with each further failure.
pub(crate) const BACK_OFF_FIRST: Duration = Duration::from_millis(250);
const BACK_OFF_MAX: Duration = Duration::from_secs(30);

/// The timer and the events of one loop.
pub(crate) struct Pacer {
    row: &'static Row,
    view: Arc<dyn HostView>,
    commits: watch::Receiver<u64>,
    /// The stamp of the row's parts when the last pass began.
    seen: Stamp,
    events: Vec<Box<dyn Event>>,
    phase: Phase,
    /// The last back-off, while passes keep failing.
    back_off: Option<Duration>,
}

#[derive(Clone, Copy)]
enum Phase {
    /// A pass is running. The fields describe the wait that follows it.
    Running {
        pause: Option<Duration>,
        is_held: bool,
        has_failed: bool,
    },
    /// While `is_held`, changes do not bring the next pass forward.
    Waiting { due: Option<Instant>, is_held: bool },
}

impl Pacer {
    /// A pacer for a loop that its caller runs without a driver.
    pub(crate) fn new(row: &'static Row, agreed: &impl Agreed, host: HostId) -> Self {
        Self::with_view(row, Arc::new((agreed.clone(), host)))
    }

    pub(super) fn with_view(row: &'static Row, view: Arc<dyn HostView>) -> Self {
        let delay = row.period.filter(|_| row.is_delayed).unwrap_or_default();
        Self {
            row,
            commits: view.commits(),
            view,
            seen: Stamp::default(),
            events: Vec::new(),
            phase: Phase::Waiting {
                due: Some(Instant::now() + timers::period(delay)),
                is_held: true,
            },
            back_off: None,
        }
    }

    /// Makes each value that `event` announces end the pause too.
    pub(crate) fn wake_on<T: Send + Sync + 'static>(&mut self, event: watch::Receiver<T>) {
        self.events.push(Box::new(event));
    }

    /// Checks the row's parts after the commits that `commits` announces. By default, reports of
    /// progress and completed backups are not among them.
    pub(crate) fn follow(&mut self, commits: watch::Receiver<u64>) {
        self.commits = commits;
    }

    /// Ends the running pass, and returns when the next is due. Cancel safe.
    pub(crate) async fn next(&mut self) {
        let (mut due, mut is_held) = self.end_pass();
        loop {
            self.phase = Phase::Waiting { due, is_held };
            let timer = async {
                match due {
                    Some(due) if due <= Instant::now() => tokio::task::yield_now().await,
                    Some(due) => sleep_until(due).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                () = timer => {
                    if self.row.place != Place::Coordinator || self.view.is_coordinator() {
                        return self.begin_pass();
                    }
                    self.begin_pass();
                    (due, is_held) = self.end_pass();
                }
                () = self.changed(), if !is_held => {
                    let soon = Instant::now() + SETTLE;
                    (due, is_held) = (Some(due.map_or(soon, |it| it.min(soon))), true);
                }
            }
        }
    }

    /// Replaces the row's period for the pause after this pass. Between passes, it can only bring
    /// the next one forward.
    pub(crate) fn pause(&mut self, length: Duration) {
        match &mut self.phase {
            Phase::Running { pause, .. } => *pause = Some(length),
            Phase::Waiting { due, .. } => {
                let new = Instant::now() + timers::period(length);
                *due = Some(due.map_or(new, |it| it.min(new)));
            }
        }
    }

    /// Like [`Self::pause`], but no change shortens this pause.
    pub(crate) fn hold(&mut self, length: Duration) {
        self.pause(length);
        let (Phase::Running { is_held, .. } | Phase::Waiting { is_held, .. }) = &mut self.phase;
        *is_held = true;
    }

    /// Reports that the running pass has failed, and returns the pause before it is repeated.
    pub(crate) fn back_off(&mut self, error: &dyn Display) -> Duration {
        background::failed(error);
        let pause = (self.back_off).map_or(BACK_OFF_FIRST, |it| BACK_OFF_MAX.min(it * 2));
        self.back_off = Some(pause);
        self.hold(pause);
        if let Phase::Running { has_failed, .. } = &mut self.phase {
            *has_failed = true;
        }
        pause
    }

    /// Returns at an event, or when a part that the row reads has changed since the last call or
    /// the start of the last pass. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        let Self {
            row,
            view,
            commits,
            seen,
            events,
            ..
        } = self;
        let state = async {
            while !row.reads.is_empty() && commits.changed().await.is_ok() {
                let stamp = view.stamp(row.reads);
                if std::mem::replace(seen, stamp) != stamp {
                    return;
                }
            }
            pending().await
        };
        let events = events.iter_mut().map(|it| it.next());
        select_all(events.chain([Box::pin(state) as BoxFuture<'_, ()>])).await;
    }

    /// Whatever changes from here on causes another pass.
    fn begin_pass(&mut self) {
        self.events.iter_mut().for_each(|it| it.mark_seen());
        self.commits.mark_unchanged();
        if !self.row.reads.is_empty() {
            self.seen = self.view.stamp(self.row.reads);
        }
        self.phase = Phase::Running {
            pause: self.row.period,
            is_held: false,
            has_failed: false,
        };
    }

    /// Reports a running pass as ended. Returns when the next is due, and whether that is fixed.
    fn end_pass(&mut self) -> (Option<Instant>, bool) {
        match self.phase {
            Phase::Waiting { due, is_held } => (due, is_held),
            Phase::Running {
                pause,
                is_held,
                has_failed,
            } => {
                background::end_pass(pause);
                self.back_off = self.back_off.filter(|_| has_failed);
                (pause.map(|it| Instant::now() + timers::period(it)), is_held)
            }
        }
    }
}

/// The cluster as one host sees it, without the type of its handle.
pub(super) trait HostView: Send + Sync {
    fn commits(&self) -> watch::Receiver<u64>;
    fn stamp(&self, parts: &[Part]) -> Stamp;
    fn is_coordinator(&self) -> bool;
}

impl<A: Agreed> HostView for (A, HostId) {
    fn commits(&self) -> watch::Receiver<u64> {
        self.0.watch()
    }

    fn stamp(&self, parts: &[Part]) -> Stamp {
        self.0.read(|state| state.stamp(parts, self.1))
    }

    fn is_coordinator(&self) -> bool {
        self.0.is_coordinator(self.1)
    }
}

/// A channel of any type of value.
trait Event: Send + Sync {
    /// Never returns once the sender is gone.
    fn next(&mut self) -> BoxFuture<'_, ()>;
    fn mark_seen(&mut self);
}

impl<T: Send + Sync> Event for watch::Receiver<T> {
    fn next(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if self.changed().await.is_err() {
                pending().await
            }
        })
    }

    fn mark_seen(&mut self) {
        self.mark_unchanged();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use api::ids::VolumeId;
    use api::units::Millis;
    use hostd_state::{Command, Meta, Report, State};
    use hostd_sys::lock;
    use tokio::time::sleep;

    use super::*;
    use crate::loops::table::{BACKUP_SCHEDULES, IMAGES, REPAIR};

    #[derive(Default)]
    struct Host {
        state: Mutex<State>,
        commits: watch::Sender<u64>,
        coordinates: Mutex<bool>,
    }

    impl HostView for Host {
        fn commits(&self) -> watch::Receiver<u64> {
            self.commits.subscribe()
        }

        fn stamp(&self, parts: &[Part]) -> Stamp {
            lock(&self.state).stamp(parts, HostId(Default::default()))
        }

        fn is_coordinator(&self) -> bool {
            *lock(&self.coordinates)
        }
    }

    impl Host {
        fn commit(&self, command: Command) {
            let mut state = lock(&self.state);
            let revision = state.revision() + 1;
            drop(state.apply(revision, &Meta::host(Millis(0)), &command));
            self.commits.send_replace(revision);
        }

        fn change_cluster(&self) {
            let task = api::ids::TaskId::mint();
            self.commit(Command::TaskCancel { task });
        }
    }

    async fn wait(pacer: &mut Pacer) -> Duration {
        let began = Instant::now();
        pacer.next().await;
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_change_of_the_rows_parts_or_an_event_ends_the_pause() {
        let (host, event) = (Arc::new(Host::default()), watch::Sender::new(()));
        let mut pacer = Pacer::with_view(&IMAGES, host.clone());
        pacer.wake_on(event.subscribe());
        assert_eq!(wait(&mut pacer).await, Duration::ZERO);

        let (volume, report) = (VolumeId::mint(), Report::Ready);
        host.commit(Command::VolumeObserved { volume, report });
        assert_eq!(wait(&mut pacer).await, REPAIR);

        host.change_cluster();
        assert_eq!(wait(&mut pacer).await, SETTLE);
        event.send_replace(());
        assert_eq!(wait(&mut pacer).await, SETTLE);
        assert_eq!(wait(&mut pacer).await, REPAIR);
    }

    #[tokio::test(start_paused = true)]
    async fn failures_double_the_pause_despite_changes_until_a_pass_succeeds() {
        let host = Arc::new(Host::default());
        let mut pacer = Pacer::with_view(&IMAGES, host.clone());
        pacer.next().await;
        for doubled in [1, 2, 4] {
            pacer.back_off(&"no quorum");
            host.change_cluster();
            assert_eq!(wait(&mut pacer).await, BACK_OFF_FIRST * doubled);
        }
        assert_eq!(wait(&mut pacer).await, REPAIR);
        assert_eq!(pacer.back_off(&"no quorum"), BACK_OFF_FIRST);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_wait_keeps_its_deadline_and_its_change() {
        let host = Arc::new(Host::default());
        let mut pacer = Pacer::with_view(&IMAGES, host.clone());
        pacer.next().await;
        let half = REPAIR / 2;
        assert!(tokio::time::timeout(half, pacer.next()).await.is_err());
        assert_eq!(wait(&mut pacer).await, half);

        host.change_cluster();
        let half = SETTLE / 2;
        assert!(tokio::time::timeout(half, pacer.next()).await.is_err());
        assert_eq!(wait(&mut pacer).await, half);
    }

    #[tokio::test(start_paused = true)]
    async fn a_coordinators_loop_has_no_pass_on_other_hosts() {
        let host = Arc::new(Host::default());
        let mut pacer = Pacer::with_view(&BACKUP_SCHEDULES, host.clone());
        let election = async {
            sleep(Duration::from_secs(12)).await;
            *lock(&host.coordinates) = true;
        };
        let (waited, ()) = tokio::join!(wait(&mut pacer), election);
        assert_eq!(waited, Duration::from_secs(15));
    }
}
