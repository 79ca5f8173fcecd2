//! Discs in the drives of VMs that run.

use api::FaultCode;
use api::ids::{ImageId, VmId};
use api::vms::{VmExit, VmPhase};
use hostd_state::{Command, Fault, VmReport};
use hostd_sys::fault;
use hostd_vms::seeds;
use tracing::info;

use super::vms::VmLoop;
use super::{Agreed, RoundError};
use crate::storage::Images;
use crate::vms::BackendTypes;
use crate::vms::{Launcher, VmRequest, plan as vm_plan};

impl<A: Agreed, B: BackendTypes> VmLoop<A, B> {
    /// The running VMs that have a wrong disc, each with the discs that it should have.
    pub(super) fn wrong_media(&self) -> Vec<(VmId, Vec<Option<ImageId>>)> {
        let mut wanted: Vec<(VmId, Vec<Option<ImageId>>)> = self.agreed.read(|state| {
            let here = state.vms().filter(|vm| vm.host == self.host && vm.is_up());
            let with_drives = here.filter(|vm| !vm.cdroms.is_empty() && !state.awaits_image(vm));
            with_drives.map(|vm| (vm.id, vm_plan::media(vm))).collect()
        });
        wanted.retain(|(vm, media)| {
            let have = self
                .backends
                .launcher
                .inspect(*vm)
                .media
                .unwrap_or_default();
            media.iter().zip(&have).any(|(want, have)| want != have)
        });
        wanted
    }

    /// The VMs, with their generations, whose CD may have an answer file that was withdrawn.
    pub(super) fn stale_answer_files(&self) -> Vec<(VmId, u64)> {
        self.agreed.read(|state| {
            let stale = state.vms().filter(|vm| {
                vm.windows().is_some_and(|it| it.has_stale_disc)
                    && vm.host == self.host
                    && matches!(vm.phase, VmPhase::Running | VmPhase::Paused)
                    && vm.migrations.active.is_none()
            });
            stale.map(|vm| (vm.id, vm.generation)).collect()
        })
    }

    /// Inserts the empty CD with which a new process would be launched.
    pub(super) async fn remove_answer_file(
        &self,
        vm: VmId,
        generation: u64,
    ) -> Result<(), RoundError> {
        let launcher = &self.backends.launcher;
        let seed = (self.agreed).read(|state| seeds::of(state.vm(vm)?).into_iter().next());
        let (Some(seed), Some(own)) = (seed, launcher.inspect(vm).media) else {
            return Ok(());
        };
        let file = seed.open().map_err(|error| {
            let cause = format!("could not generate an empty CD: {error}");
            fault(
                FaultCode::MediumNotChanged,
                cause,
                "the host retries automatically",
            )
        })?;
        // The drive follows the VM's own, and the launcher records no image for it.
        let disc = Some((ImageId(uuid::Uuid::nil()), file));
        let change = VmRequest::ChangeMedium(own.len() as u8, disc);
        launcher.request(vm, change).await?;
        let report = VmReport::AnswerFileRemoved;
        let observed = Command::VmObserved {
            vm,
            generation,
            report,
        };
        self.agreed.report(observed).await?;
        Ok(())
    }

    /// Takes out the discs that a guest has ejected before it rebooted or powered off. Its next
    /// process would load them again.
    pub(super) async fn store_ejections(
        &self,
        vm: VmId,
        generation: u64,
        end: &VmReport,
    ) -> Result<(), RoundError> {
        let by_guest = matches!(
            end,
            VmReport::Ended(VmExit::GuestReset | VmExit::GuestPowerOff)
        );
        if !by_guest {
            return Ok(());
        }
        let response = self.backends.launcher.request(vm, VmRequest::EjectedMedia);
        for (drive, image) in response.await?.ejected_media()? {
            let report = VmReport::Ejected { drive, image };
            self.agreed
                .report(Command::VmObserved {
                    vm,
                    generation,
                    report,
                })
                .await?;
        }
        Ok(())
    }

    pub(super) async fn change_media(
        &self,
        vm: VmId,
        media: Vec<Option<ImageId>>,
    ) -> Result<(), Fault> {
        let have = self.backends.launcher.inspect(vm).media.unwrap_or_default();
        let mut result = Ok(());
        for (drive, (want, have)) in (0u8..).zip(media.into_iter().zip(have)) {
            if want != have {
                match self.change_medium(vm, drive, want).await {
                    Ok(()) => info!(%vm, drive, disc = ?want, "CD-ROM media changed"),
                    Err(fault) => result = Err(fault),
                }
            }
        }
        result
    }

    async fn change_medium(
        &self,
        vm: VmId,
        drive: u8,
        image: Option<ImageId>,
    ) -> Result<(), Fault> {
        let disc = match image {
            Some(image) => Some((image, self.backends.images.open(image).await?)),
            None => None,
        };
        let change = VmRequest::ChangeMedium(drive, disc);
        self.backends.launcher.request(vm, change).await.map(drop)
    }
}
