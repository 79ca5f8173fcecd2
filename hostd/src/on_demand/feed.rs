//! The source of one copy: opens it on first use, and again after a temporary error.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use api::FaultCode;
use api::ids::VolumeId;
use api::units::Bytes;
use hostd_state::Fault;
use hostd_state::records::volumes::on_demand::OnDemand;
use tracing::{info, warn};
use vmm::disk::on_demand::wire::IN_FLIGHT_MAX;

use super::source::{BlockSource, SourceError, Sources, Urgency};
use crate::vms::fault;

/// The pause before the source is opened again. It doubles with each failure.
const BACK_OFF_FIRST: Duration = Duration::from_secs(1);
const BACK_OFF_MAX: Duration = Duration::from_secs(15);

pub(super) struct Feed {
    sources: Arc<dyn Sources>,
    volume: VolumeId,
    volume_bytes: u64,
    copy: OnDemand,
    /// Held while the source is opened, so that concurrent requests share one attempt.
    opening: tokio::sync::Mutex<()>,
    status: Mutex<Status>,
    /// The latest faults of damaged ranges, newest last. The writer reports one of them.
    damage: Mutex<VecDeque<Fault>>,
}

#[derive(Default)]
struct Status {
    source: Option<Arc<dyn BlockSource>>,
    /// A [reusable](BlockSource::is_reusable) source during the pause after its error.
    paused: Option<Arc<dyn BlockSource>>,
    /// The last error, until the source has answered again. A permanent one stays until `resume`.
    error: Option<SourceError>,
    failed_at: Option<Instant>,
    back_off: Duration,
    /// A request has failed since [`Feed::take_recovery`] last returned true.
    has_failed: bool,
}

impl Status {
    fn check_not_halted(&self) -> Result<(), SourceError> {
        match &self.error {
            Some(error @ SourceError::Permanent(_)) => Err(error.clone()),
            _ => Ok(()),
        }
    }

    fn is_current(&self, source: &Arc<dyn BlockSource>) -> bool {
        (self.source.as_ref()).is_some_and(|it| Arc::ptr_eq(it, source))
    }
}

fn mismatch(cause: String) -> SourceError {
    let next = "delete the VM with its volumes, then copy it again";
    SourceError::Permanent(fault(FaultCode::SourceChanged, cause, next))
}

impl Feed {
    pub(super) fn new(
        sources: Arc<dyn Sources>,
        volume: VolumeId,
        volume_bytes: u64,
        copy: OnDemand,
    ) -> Self {
        Self {
            sources,
            volume,
            volume_bytes,
            copy,
            opening: tokio::sync::Mutex::default(),
            status: Mutex::default(),
            damage: Mutex::default(),
        }
    }

    fn status(&self) -> MutexGuard<'_, Status> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Why the source does not answer.
    pub(super) fn error(&self) -> Option<SourceError> {
        self.status().error.clone()
    }

    /// The fault of a damaged range, if that is what the writer's error `cause` repeats.
    pub(super) fn damage(&self, cause: &str) -> Option<Fault> {
        let damage = self.damage.lock().unwrap_or_else(PoisonError::into_inner);
        damage.iter().find(|it| it.cause == cause).cloned()
    }

    fn note_damage(&self, fault: &Fault) {
        let mut damage = self.damage.lock().unwrap_or_else(PoisonError::into_inner);
        if damage.len() > 2 * IN_FLIGHT_MAX {
            damage.pop_front();
        }
        damage.push_back(fault.clone());
    }

    /// Closes the source, and fails every request with `fault`.
    pub(super) fn halt(&self, fault: Fault) {
        let mut status = self.status();
        (status.source, status.error) = (None, Some(SourceError::Permanent(fault)));
        status.paused = None;
    }

    /// Closes the source, and ends a halt.
    pub(super) fn resume(&self) {
        *self.status() = Status {
            has_failed: true,
            ..Status::default()
        };
    }

    /// True once, when the source answers again after an error.
    pub(super) fn take_recovery(&self) -> bool {
        let mut status = self.status();
        status.error.is_none() && std::mem::take(&mut status.has_failed)
    }

    /// Reads a range within the volume. `None` stands for zeroes.
    pub(super) async fn read(
        &self,
        offset: u64,
        length: u32,
        urgency: Urgency,
    ) -> Result<Option<Vec<u8>>, SourceError> {
        let source = self.source().await?;
        let stored = (source.size_bytes().saturating_sub(offset)).min(length.into());
        let read = async {
            if stored == 0 || source.zeroes_at(offset, stored).await? >= stored {
                return Ok(None);
            }
            let mut bytes = source.read(offset, stored as usize, urgency).await?;
            if bytes.len() as u64 != stored {
                let cause = format!(
                    "the source returned {} bytes at offset {offset} instead of {stored}",
                    bytes.len()
                );
                let next = "the host retries automatically";
                return Err(SourceError::Temporary(fault(
                    FaultCode::SourceError,
                    cause,
                    next,
                )));
            }
            bytes.resize(length as usize, 0);
            Ok(Some(bytes))
        };
        let result = read.await;
        let failure = match &result {
            // The source has answered, and can serve all other ranges.
            Err(SourceError::Damaged(fault)) => {
                self.note_damage(fault);
                None
            }
            other => other.as_ref().err(),
        };
        self.note(&source, failure).and(result)
    }

    /// See [`BlockSource::verify`].
    pub(super) async fn verify(&self) -> Result<(), SourceError> {
        let source = self.source().await?;
        let result = source.verify().await;
        self.note(&source, result.as_ref().err()).and(result)
    }

    async fn source(&self) -> Result<Arc<dyn BlockSource>, SourceError> {
        let _opening = self.opening.lock().await;
        {
            let status = self.status();
            status.check_not_halted()?;
            let is_early = (status.failed_at).is_some_and(|at| at.elapsed() < status.back_off);
            match (&status.source, &status.error) {
                (Some(source), _) => return Ok(Arc::clone(source)),
                (None, Some(error)) if is_early => return Err(error.clone()),
                (None, _) => {}
            }
        }
        let paused = self.status().paused.take();
        let opened = match paused.filter(|it| it.is_reusable()) {
            Some(source) => Ok(source),
            None => self.sources.open(&self.copy).await,
        };
        let opened = opened.and_then(|source| match source.size_bytes() <= self.volume_bytes {
            true => Ok(source),
            false => Err(mismatch(format!(
                "the source disk has {}, but the volume only {}",
                Bytes(source.size_bytes()),
                Bytes(self.volume_bytes)
            ))),
        });
        let mut status = self.status();
        status.check_not_halted()?;
        match &opened {
            Ok(source) => status.source = Some(Arc::clone(source)),
            Err(error) => self.failed(&mut status, error),
        }
        opened
    }

    /// Records the outcome of a call. Fails if the copy was halted meanwhile, because the answer
    /// may come from a source that has changed.
    fn note(
        &self,
        source: &Arc<dyn BlockSource>,
        error: Option<&SourceError>,
    ) -> Result<(), SourceError> {
        let mut status = self.status();
        status.check_not_halted()?;
        let is_current = status.is_current(source);
        match error {
            Some(error @ SourceError::Permanent(_)) => self.failed(&mut status, error),
            // The calls in flight fail together, and count once.
            Some(error) if is_current => self.failed(&mut status, error),
            None if is_current && status.error.is_some() => {
                info!(volume = %self.volume, "the source of a copy answers again");
                (status.error, status.back_off) = (None, Duration::ZERO);
            }
            Some(_) | None => {}
        }
        Ok(())
    }

    fn failed(&self, status: &mut Status, error: &SourceError) {
        if status.error.as_ref() != Some(error) {
            let is_permanent = matches!(error, SourceError::Permanent(_));
            warn!(volume = %self.volume, %error, is_permanent, "could not read the source of a copy");
        }
        *status = Status {
            source: None,
            paused: status.source.take().filter(|it| it.is_reusable()),
            error: Some(error.clone()),
            failed_at: Some(Instant::now()),
            has_failed: true,
            back_off: (status.back_off * 2).clamp(BACK_OFF_FIRST, BACK_OFF_MAX),
        };
    }

    /// Whether the range is within the volume.
    pub(super) fn contains(&self, offset: u64, length: u32) -> bool {
        (offset.checked_add(length.into())).is_some_and(|end| end <= self.volume_bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use api::ids::{BackupId, VmId};
    use futures_util::future::BoxFuture;
    use hostd_state::records::volumes::on_demand::Origin;

    use super::*;

    /// Has 1024 bytes, and cannot read the first one.
    struct Disk;

    impl BlockSource for Disk {
        fn size_bytes(&self) -> u64 {
            1024
        }

        fn read(
            &self,
            offset: u64,
            length: usize,
            _: Urgency,
        ) -> BoxFuture<'_, Result<Vec<u8>, SourceError>> {
            let result = match offset {
                0 => Err(SourceError::Damaged(fault(
                    FaultCode::parse("damaged"),
                    "bit rot",
                    "wait",
                ))),
                _ => Ok(vec![1; length]),
            };
            Box::pin(std::future::ready(result))
        }

        fn zeroes_at(&self, _: u64, _: u64) -> BoxFuture<'_, Result<u64, SourceError>> {
            Box::pin(async { Ok(0) })
        }

        fn verify(&self) -> BoxFuture<'_, Result<(), SourceError>> {
            Box::pin(async { Ok(()) })
        }
    }

    /// Counts how often the disk is opened.
    struct Openings(AtomicUsize);

    impl Sources for Openings {
        fn open<'a>(
            &'a self,
            _: &'a OnDemand,
        ) -> BoxFuture<'a, Result<Arc<dyn BlockSource>, SourceError>> {
            self.0.fetch_add(1, SeqCst);
            let disk: Arc<dyn BlockSource> = Arc::new(Disk);
            Box::pin(async move { Ok(disk) })
        }
    }

    #[tokio::test]
    async fn a_damaged_range_leaves_the_source_open_for_other_reads() {
        let openings = Arc::new(Openings(AtomicUsize::new(0)));
        let backup = BackupId::mint();
        let copy = OnDemand::new(VmId::mint(), Origin::Backup { backup, disk: 0 });
        let feed = Feed::new(openings.clone(), VolumeId::mint(), 1024, copy);
        let error = feed.read(0, 512, Urgency::Background).await.unwrap_err();
        let healthy = feed.read(512, 512, Urgency::Demand).await;
        assert_eq!(healthy, Ok(Some(vec![1; 512])));
        assert_eq!(openings.0.load(SeqCst), 1);
        assert!(feed.error().is_none() && !feed.take_recovery());
        assert_eq!(
            feed.damage(&error.to_string()).unwrap().code,
            FaultCode::parse("damaged")
        );
        assert!(feed.damage("the pool is gone").is_none());
    }
}
