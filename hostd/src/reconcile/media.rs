//! Discs in the drives of VMs that run.

use api::ids::{ImageId, VmId};
use api::vms::VmExit;
use hostd_state::{Command, Fault, VmReport};
use tracing::info;

use super::vms::VmLoop;
use super::{Agreed, RoundError};
use crate::storage::Images;
use crate::vms::BackendTypes;
use crate::vms::{Launcher, plan as vm_plan};

impl<A: Agreed, B: BackendTypes> VmLoop<A, B> {
    /// The running VMs that have a wrong disc, each with the discs that it should have.
    pub(super) fn wrong_media(&self) -> Vec<(VmId, Vec<Option<ImageId>>)> {
        let mut wanted: Vec<(VmId, Vec<Option<ImageId>>)> = self.agreed.read(|state| {
            let here = state.vms().filter(|vm| vm.host == self.host && vm.is_up());
            let with_drives = here.filter(|vm| !vm.cdroms.is_empty() && !state.awaits_image(vm));
            with_drives.map(|vm| (vm.id, vm_plan::media(vm))).collect()
        });
        wanted.retain(|(vm, media)| {
            let have = self.backends.launcher.media(*vm).unwrap_or_default();
            media.iter().zip(&have).any(|(want, have)| want != have)
        });
        wanted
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
        for (drive, image) in self.backends.launcher.ejected(vm) {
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
        let have = self.backends.launcher.media(vm).unwrap_or_default();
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
        self.backends.launcher.change_medium(vm, drive, disc).await
    }
}
