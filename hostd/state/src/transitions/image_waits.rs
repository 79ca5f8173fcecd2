//! Lets a VM's start wait while its images are copied to its host.

use api::FaultCode;
use api::ids::{HostId, TaskId};
use api::images::ImagePhase;
use api::tasks::TaskKind;
use api::vms::VmPhase;

use crate::records::images::{DISK_FAULTS, ImageCopy};
use crate::records::{Fault, Feature, ImageRecord, Report, State, VmRecord, usage};
use crate::transitions::Step;
use crate::transitions::vms::observed;

impl State {
    /// Whether a user's start of a VM on this host waits for the image.
    pub fn is_image_awaited(&self, image: &ImageRecord, host: HostId) -> bool {
        waiting_starts(self, image, host).next().is_some()
    }

    /// Explains to a user who waits for a VM's start which image is still missing.
    pub fn image_wait(&self, vm: &VmRecord) -> Option<Fault> {
        let mut images = usage::images(vm).filter_map(|id| self.image(id));
        let image = images.find(|it| it.phase_on(vm.host) == Some(ImagePhase::Uploading))?;
        let mut cause = format!("image `{}` is being copied to the VM's host", image.name);
        if let Some(ImageCopy::Failed(failure)) = image.copies.get(&vm.host) {
            cause = format!("{cause}; the last attempt failed: {}", failure.cause);
        }
        (!vm.tasks.is_empty()).then(|| {
            Fault::new(
                FaultCode::WaitsForImage,
                cause,
                "the VM starts when the copy is complete",
            )
        })
    }
}

/// The VMs on `host` whose start waits for `image`, each with the task of its start.
fn waiting_starts<'a>(
    state: &'a State,
    image: &ImageRecord,
    host: HostId,
) -> impl Iterator<Item = (&'a VmRecord, TaskId)> + use<'a> {
    let is_copying =
        state.has(Feature::ImageWaits) && image.phase_on(host) == Some(ImagePhase::Uploading);
    let users = state.usage.images.get(&image.id).filter(|_| is_copying);
    let vms = users.into_iter().flatten().filter_map(|vm| state.vm(*vm));
    let starting = vms.filter(move |vm| vm.host == host && vm.phase == VmPhase::Starting);
    starting.filter_map(|vm| {
        let mut tasks = vm.tasks.iter().filter_map(|task| state.task(*task));
        let start = tasks.find(|it| matches!(it.kind, TaskKind::VmStart | TaskKind::VmReboot))?;
        Some((vm, start.id))
    })
}

/// Shows a copy's progress in the starts that wait for it, and fails them if the host cannot store
/// the image. A copy that failed for another reason is retried.
pub(crate) fn reported(step: &mut Step<'_>, image: &ImageRecord, host: HostId, report: &Report) {
    let starts = waiting_starts(step.state, image, host).map(|(vm, task)| (vm.clone(), task));
    for (mut vm, task) in starts.collect::<Vec<_>>() {
        match report {
            Report::Progress(percent) => step.task_progress(task, *percent),
            Report::Failed(fault) if DISK_FAULTS.contains(&fault.code) => {
                let fault = Fault {
                    cause: format!(
                        "image `{}` could not be copied to the VM's host: {}",
                        image.name, fault.cause
                    ),
                    ..fault.clone()
                };
                observed::failed(step, &mut vm, &fault);
                step.put_vm(vm);
            }
            Report::Ready | Report::Failed(_) => {}
        }
    }
}
