//! Images: the bytes come by upload, or from another host; here is also what remains when something went wrong in between.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, ImageId};
use api::images::ImagePhase;
use api::units::Percent;
use hostd_state::records::hosts::HostRecord;
use hostd_state::records::images::{ImageCopy, ImageRecord};
use hostd_state::{Command, Fault, Report, State};
use tokio::sync::watch;
use tracing::{debug, info, warn};

use super::settled::Settled;
use super::{Agreed, HostBackends, IDLE, Reconciler, RoundError};
use crate::storage::Promise;
use crate::storage::convert::{Found, Job, examination};
use crate::storage::{Images, Stored};
use crate::vms::BackendTypes;
use crate::vms::fault;

/// A copy that could not be fetched is tried again.
const RETRY: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Wanted images and files.
#[derive(Debug)]
pub struct ImageLoop<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
    pub(super) settled: Settled<Vec<WantedImage>>,
}

/// Another host's image, to be copied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// The hosts that have it.
    pub hosts: Vec<HostId>,
    /// What has to come.
    pub promise: Promise,
}

/// An image of this host, as far as it matters here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WantedImage {
    /// Where it comes from, if it is a copy.
    pub origin: Option<Origin>,
    /// Which.
    pub image: ImageId,
    /// Its phase.
    pub phase: ImagePhase,
    /// Its promised length.
    pub size_bytes: u64,
    /// What has to be looked for in it.
    pub examination: Option<Job>,
}

/// What there is to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// The upload was finished, but nobody was told, nor what is inside.
    ReportReady(ImageId, Option<Job>),
    /// The bytes are gone.
    ReportLost(ImageId),
    /// Remove the bytes and say so.
    Remove(ImageId),
    /// Fetch a copy, then report.
    Copy(ImageId, Origin),
    /// The copy is there, but nobody was told.
    ReportCopied(ImageId),
}

/// The images this host shall have.
pub fn wanted(state: &State, host: HostId) -> Vec<WantedImage> {
    let wanted = |image: &ImageRecord| {
        let phase = image.phase_on(host)?;
        let ready = image
            .copies
            .iter()
            .filter(|(_, copy)| **copy == ImageCopy::Ready);
        let hosts = ready.map(|(host, _)| *host).chain([image.host]);
        let up = |host: &HostId| state.host(*host).is_some_and(HostRecord::is_up);
        let origin = Origin {
            hosts: hosts.filter(|other| *other != host).filter(up).collect(),
            promise: Promise {
                size_bytes: image.size_bytes,
                sha256: image.sha256.clone(),
                kind: image.kind,
                format: image.format,
            },
        };
        Some(WantedImage {
            origin: (image.host != host).then_some(origin),
            image: image.id,
            phase,
            size_bytes: image.size_bytes,
            examination: examination(image.kind, image.format),
        })
    };
    let images = state.images().filter(|it| !state.delays_deletion(it.id.0));
    images.filter_map(wanted).collect()
}

/// From what is wanted and what there is to what is to be done.
pub fn plan(want: &[WantedImage], have: &[Stored<ImageId>]) -> Vec<Step> {
    let have: BTreeMap<ImageId, u64> = have
        .iter()
        .map(|stored| (stored.id, stored.size_bytes))
        .collect();
    let step = |want: &WantedImage| {
        let whole = have.get(&want.image) == Some(&want.size_bytes);
        match (want.phase, whole, &want.origin) {
            (ImagePhase::Deleting, _, _) => Some(Step::Remove(want.image)),
            (ImagePhase::Uploading, true, Some(_)) => Some(Step::ReportCopied(want.image)),
            (ImagePhase::Uploading | ImagePhase::Ready, false, Some(origin)) => {
                Some(Step::Copy(want.image, origin.clone()))
            }
            (ImagePhase::Uploading, true, None) => {
                Some(Step::ReportReady(want.image, want.examination))
            }
            (ImagePhase::Ready, false, None) => Some(Step::ReportLost(want.image)),
            (ImagePhase::Uploading, false, None)
            | (ImagePhase::Ready, true, _)
            | (ImagePhase::Failed, _, _) => None,
        }
    };
    want.iter().filter_map(step).collect()
}

impl<A: Agreed, B: BackendTypes> Reconciler for ImageLoop<A, B> {
    const NAME: &'static str = "images";

    async fn round(&self) -> Result<Duration, RoundError> {
        let want = self.agreed.read(|state| wanted(state, self.host));
        if let Some(pause) = self.settled.remaining(&want) {
            return Ok(pause);
        }
        let steps = plan(&want, &self.backends.images.list().await?);
        if steps.is_empty() && want.iter().all(|it| it.phase != ImagePhase::Uploading) {
            self.settled.record(want);
        }
        let mut copies = Vec::new();
        for step in steps {
            let report = match step {
                Step::ReportReady(image, None) => Found::ready(None, image),
                Step::ReportReady(image, Some(job)) => {
                    match self.backends.images.examine(image, job).await {
                        Ok(found) => Found::ready(Some(found), image),
                        Err(fault) => failed(image, fault),
                    }
                }
                Step::ReportLost(image) => {
                    let lost = fault(
                        FaultCode::ImageLost,
                        "the image file is missing from the host",
                        "upload the image again under a different name",
                    );
                    failed(image, lost)
                }
                Step::Remove(image) => {
                    self.backends.images.remove(image).await?;
                    let host = Some(self.host);
                    Command::ImageRemoved { image, host }
                }
                Step::ReportCopied(image) => self.copied(image, Report::Ready),
                Step::Copy(image, origin) => {
                    copies.push(self.copy(image, origin));
                    continue;
                }
            };
            self.agreed.report(report).await?;
        }
        let copied = futures_util::future::join_all(copies).await;
        self.extract_bundled().await?;
        Ok(copied
            .into_iter()
            .collect::<Result<Vec<_>, _>>()?
            .into_iter()
            .min()
            .unwrap_or(IDLE))
    }
}

impl<A: Agreed, B: BackendTypes> ImageLoop<A, B> {
    /// Extracts the ISO images of imported VMs, once their OVA is on this host.
    async fn extract_bundled(&self) -> Result<(), RoundError> {
        let pending: Vec<_> = self.agreed.read(|state| {
            let waiting = state
                .images()
                .filter(|image| image.phase == ImagePhase::Uploading);
            let here = waiting.filter(|image| image.host == self.host);
            let extraction = |image: &ImageRecord| {
                let bundled = image.bundled?;
                let ova = state
                    .image(bundled.ova)
                    .and_then(|ova| ova.phase_on(self.host));
                let promise = Promise {
                    size_bytes: image.size_bytes,
                    sha256: image.sha256.clone(),
                    kind: image.kind,
                    format: image.format,
                };
                (ova != Some(ImagePhase::Uploading)).then_some((image.id, bundled, promise))
            };
            here.filter_map(extraction).collect()
        });
        for (image, from, promise) in pending {
            let store = &self.backends.images;
            let report = match store.extract(image, from.ova, from.part, promise).await {
                Ok(()) => Found::ready(None, image),
                Err(fault) => failed(image, fault),
            };
            self.agreed.report(report).await?;
        }
        Ok(())
    }

    fn copied(&self, image: ImageId, report: Report) -> Command {
        Command::ImageCopied {
            image,
            host: self.host,
            report,
        }
    }

    /// Reports a copy's progress while a VM's start waits for it.
    async fn report_progress(
        &self,
        image: ImageId,
        percent: watch::Receiver<Percent>,
    ) -> Infallible {
        let mut reported = Percent(0);
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            let now = *percent.borrow();
            let is_awaited = |state: &State| {
                (state.image(image)).is_some_and(|it| state.is_image_awaited(it, self.host))
            };
            if now != reported && self.agreed.read(is_awaited) {
                let report = self.copied(image, Report::Progress(now));
                match self.agreed.report(report).await {
                    Ok(_) => reported = now,
                    Err(error) => debug!(%image, %error, "could not report a copy's progress"),
                }
            }
        }
    }

    /// Fetches a copy from the first host that gives it. Gives when to look again.
    async fn copy(&self, image: ImageId, origin: Origin) -> Result<Duration, RoundError> {
        let mut why = fault(
            FaultCode::ImageUnreachable,
            "no host that has the image is reachable",
            "check the other hosts; the copy is retried automatically",
        );
        for host in origin.hosts {
            let (progress, percent) = watch::channel(Percent(0));
            let promise = origin.promise.clone();
            let copied = tokio::select! {
                copied = self.backends.images.copy(image, host, promise, progress) => copied,
                never = self.report_progress(image, percent) => match never {},
            };
            match copied {
                Ok(()) => {
                    info!(%image, %host, "image copied");
                    self.agreed
                        .report(self.copied(image, Report::Ready))
                        .await?;
                    return Ok(IDLE);
                }
                Err(fault) => why = fault,
            }
        }
        warn!(%image, cause = why.cause, "could not copy an image; retrying");
        self.agreed
            .report(self.copied(image, Report::Failed(why)))
            .await?;
        Ok(RETRY)
    }
}

fn failed(image: ImageId, fault: Fault) -> Command {
    Command::ImageObserved {
        image,
        report: Report::Failed(fault),
        virtual_bytes: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_phase_and_file_has_one_answer() {
        let image = ImageId::mint();
        let whole = [Stored {
            id: image,
            size_bytes: 7,
        }];
        let other = [Stored {
            id: image,
            size_bytes: 6,
        }];
        for (phase, there, damaged, absent) in [
            (
                ImagePhase::Uploading,
                Some(Step::ReportReady(image, Some(Job::Appliance))),
                None,
                None,
            ),
            (
                ImagePhase::Ready,
                None,
                Some(Step::ReportLost(image)),
                Some(Step::ReportLost(image)),
            ),
            (ImagePhase::Failed, None, None, None),
            (
                ImagePhase::Deleting,
                Some(Step::Remove(image)),
                Some(Step::Remove(image)),
                Some(Step::Remove(image)),
            ),
        ] {
            let want = [WantedImage {
                origin: None,
                image,
                phase,
                size_bytes: 7,
                examination: Some(Job::Appliance),
            }];
            assert_eq!(plan(&want, &whole).first(), there.as_ref(), "{phase:?}");
            assert_eq!(plan(&want, &other).first(), damaged.as_ref(), "{phase:?}");
            assert_eq!(plan(&want, &[]).first(), absent.as_ref(), "{phase:?}");
        }
    }

    #[test]
    fn a_copy_is_fetched_until_it_is_there() {
        let image = ImageId::mint();
        let origin = Origin {
            hosts: vec![HostId::mint()],
            promise: Promise {
                size_bytes: 7,
                sha256: String::new(),
                kind: api::images::ImageKind::Disk,
                format: api::images::ImageFormat::Raw,
            },
        };
        let whole = [Stored {
            id: image,
            size_bytes: 7,
        }];
        let fetch = Some(Step::Copy(image, origin.clone()));
        for (phase, there, absent) in [
            (
                ImagePhase::Uploading,
                Some(Step::ReportCopied(image)),
                fetch.clone(),
            ),
            // Its bytes were lost: there are others.
            (ImagePhase::Ready, None, fetch),
            (
                ImagePhase::Deleting,
                Some(Step::Remove(image)),
                Some(Step::Remove(image)),
            ),
        ] {
            let want = [WantedImage {
                origin: Some(origin.clone()),
                image,
                phase,
                size_bytes: 7,
                examination: None,
            }];
            assert_eq!(plan(&want, &whole).first(), there.as_ref(), "{phase:?}");
            assert_eq!(plan(&want, &[]).first(), absent.as_ref(), "{phase:?}");
        }
    }
}
