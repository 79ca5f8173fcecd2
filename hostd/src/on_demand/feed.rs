//! The source of one copy: opens it on first use, and again after a temporary error.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use api::ids::VolumeId;
use api::units::Bytes;
use hostd_state::Fault;
use hostd_state::volumes::on_demand::OnDemand;
use tracing::{info, warn};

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
}

#[derive(Default)]
struct Status {
    source: Option<Arc<dyn BlockSource>>,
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
    SourceError::Permanent(fault("source_changed", cause, next))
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
        }
    }

    fn status(&self) -> MutexGuard<'_, Status> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Why the source does not answer.
    pub(super) fn error(&self) -> Option<SourceError> {
        self.status().error.clone()
    }

    /// Closes the source, and fails every request with `fault`.
    pub(super) fn halt(&self, fault: Fault) {
        let mut status = self.status();
        (status.source, status.error) = (None, Some(SourceError::Permanent(fault)));
    }

    /// Ends a halt.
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
                return Err(SourceError::Temporary(fault("source_error", cause, next)));
            }
            bytes.resize(length as usize, 0);
            Ok(Some(bytes))
        };
        let result = read.await;
        self.note(&source, result.as_ref().err()).and(result)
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
        let opened = self.sources.open(&self.copy).await.and_then(|source| {
            match source.size_bytes() <= self.volume_bytes {
                true => Ok(source),
                false => Err(mismatch(format!(
                    "the source disk has {}, but the volume only {}",
                    Bytes(source.size_bytes()),
                    Bytes(self.volume_bytes)
                ))),
            }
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
