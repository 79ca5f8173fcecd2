//! Transfers between fake hosts: the stream carries only the VM's ID.

use std::fs::File;

use api::FaultCode;
use api::ids::{ImageId, VmId, VolumeId};
use hostd_state::Fault;
use hostd_state::records::encryption::KeyOwner;
use hostd_storage::transfer::{TransferPlan, Transfers};
use hostd_storage::{Attachment, DiskLayers, FirmwareFiles, Overlay, TpmState, Volumes};
use hostd_sys::fault;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::FakeVolumes;
use crate::{empty_file, lock};

fn interrupted(error: std::io::Error) -> Fault {
    fault(FaultCode::TransferInterrupted, error.to_string(), "retry")
}

impl Transfers for FakeVolumes {
    async fn send_files(
        &self,
        plan: &TransferPlan,
        to: &mut (impl AsyncWrite + Unpin + Send),
    ) -> Result<u64, Fault> {
        for files in &plan.volumes {
            files
                .all
                .iter()
                .try_for_each(|number| self.has_file(files.volume, *number))?;
        }
        let id = plan.vm.0.as_bytes();
        to.write_all(id).await.map_err(interrupted)?;
        to.flush().await.map_err(interrupted)?;
        Ok(id.len() as u64)
    }

    async fn receive_files(
        &self,
        plan: &TransferPlan,
        from: &mut (impl AsyncRead + Unpin + Send),
    ) -> Result<(), Fault> {
        if from.read_u128().await.map_err(interrupted)? != plan.vm.0.as_u128() {
            return Err(fault(FaultCode::TransferInvalid, "wrong VM", "retry"));
        }
        self.works()?;
        for files in &plan.volumes {
            let volume = files.volume;
            let overlays = files.all.iter().filter(|number| **number != 0);
            lock(&self.overlays).extend(overlays.map(|&number| Overlay { volume, number }));
            lock(&self.table).stored.insert(volume, files.size_bytes);
            lock(&self.bases).extend(files.linked);
        }
        let snapshots = plan.vm_files.iter().flat_map(|files| &files.snapshots);
        lock(&self.kept).extend(snapshots.map(|number| (plan.vm, *number)));
        Ok(())
    }

    async fn open_incoming(
        &self,
        volume: VolumeId,
        files: &[u32],
        linked: Option<ImageId>,
        read_only: bool,
    ) -> Result<(File, Vec<File>), Fault> {
        let head = self.open(volume, read_only).await?;
        files
            .iter()
            .try_for_each(|number| self.has_file(volume, *number))?;
        let mut backing: Vec<File> = (1..files.len())
            .map(|_| empty_file())
            .collect::<Result<_, _>>()?;
        if let Some(image) = linked {
            backing.push(self.open_base(image).await?);
        }
        Ok((head, backing))
    }

    async fn attach_incoming(
        &self,
        disk: DiskLayers<'_>,
        read_only: bool,
    ) -> Result<Attachment, Fault> {
        let key = self.key(KeyOwner::Volume(disk.volume))?;
        let opened = self.open_incoming(disk.volume, disk.chain, disk.linked, read_only);
        let (head, backing) = opened.await?;
        Ok(Attachment { head, backing, key })
    }

    async fn firmware_incoming(&self, vm: VmId, secure_boot: bool) -> Result<FirmwareFiles, Fault> {
        self.firmware(vm, secure_boot).await
    }

    async fn tpm_incoming(&self, vm: VmId) -> Result<TpmState, Fault> {
        self.tpm(vm).await
    }

    async fn remove_files(&self, plan: &TransferPlan) -> Result<(), Fault> {
        for files in &plan.volumes {
            self.remove(files.volume).await?;
        }
        if plan.vm_files.is_some() {
            lock(&self.kept).retain(|(vm, _)| *vm != plan.vm);
            self.remove_firmware(plan.vm).await?;
            self.remove_tpm(plan.vm).await?;
        }
        Ok(())
    }
}
