//! Copies the disks and UEFI variables of stopped VMs to templates, and the variables back to
//! deployed VMs.

use std::io::{self, Read};
use std::iter;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, ImageId, TemplateId, VmId, VolumeId};
use api::units::Percent;
use api::users::Secret;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::{DeflateDecoder, DeflateEncoder};
use hostd_state::records::templates::{PackedVariables, TemplateRecord};
use hostd_state::transitions::templates::{TemplateChange, variable_store};
use hostd_state::{Command, Fault, State};
use hostd_sys::tasks::spawn_blocking;
use tokio::sync::watch;
use tracing::{info, warn};
use vmm::crypt::CryptFile;

use super::disks::{self, unlocked};
use super::{Agreed, HostBackends, IDLE, Reconciler, RoundError};
use crate::storage::capture::{Format, OpenDisk};
use crate::storage::driver::DriverError;
use crate::storage::pools::HostVolumes;
use crate::storage::{Images, passes};
use crate::vms::BackendTypes;
use crate::vms::{PlannedDisk, fault, plan};

/// The interval of progress reports, and of retries while a pool is unreachable.
const INTERVAL: Duration = Duration::from_secs(1);
/// The largest variable store that is read. OVMF's has 528 KiB.
const VARIABLES_LEN_MAX: u64 = 4 << 20;
/// The record that the VMM appends to the store of a VM that has booted.
const BOOT_ORDER_LEN: usize = 512;
/// The largest compressed store in the replicated state. OVMF has 256 KiB for variables.
const PACKED_LEN_MAX: usize = 128 << 10;

/// Creates the images of the templates whose source VM is on this host.
#[derive(Debug)]
pub struct TemplateReconciler<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
}

struct CapturePlan {
    template: TemplateId,
    vm: VmId,
    /// Whether the UEFI variables are those for Secure Boot, if the VM has any.
    secure_boot: Option<bool>,
    /// The image, source and size in bytes of each disk.
    disks: Vec<(ImageId, PlannedDisk, u64)>,
}

fn capture_plan(state: &State, host: HostId, template: &TemplateRecord) -> Option<CapturePlan> {
    let capture = template.capture.as_ref().filter(|it| it.host == host)?;
    let vm = state.vm(capture.vm);
    let vm = vm.filter(|vm| !state.awaits_volume(vm) && !state.awaits_clone(capture))?;
    let disks = iter::zip(&template.disks, &capture.volumes).map(|(target, volume)| {
        let disk = vm.disks.iter().find(|disk| disk.volume == *volume)?;
        let source = PlannedDisk {
            read_only: true,
            ..plan::planned_disk(disk, state)
        };
        Some((target.image, source, state.volume(*volume)?.size.bytes()?))
    });
    Some(CapturePlan {
        template: template.id,
        vm: vm.id,
        secure_boot: variable_store(vm),
        disks: disks.collect::<Option<_>>()?,
    })
}

impl<A: Agreed, B: BackendTypes> Reconciler for TemplateReconciler<A, B> {
    const NAME: &'static str = "templates";

    async fn round(&self) -> Result<Duration, RoundError> {
        let plans: Vec<_> = self.agreed.read(|state| {
            let templates = state.templates();
            templates
                .filter_map(|it| capture_plan(state, self.host, it))
                .collect()
        });
        let mut again = IDLE;
        for plan in plans {
            let template = plan.template;
            let change = match self.capture(&plan).await {
                Ok(change) => {
                    info!(%template, "template disks copied");
                    change
                }
                Err(fault) if passes(&fault) => {
                    again = INTERVAL;
                    continue;
                }
                Err(fault) => {
                    warn!(%template, cause = fault.cause, "could not create a template");
                    TemplateChange::Failed(fault)
                }
            };
            self.agreed
                .report(Command::Template { template, change })
                .await?;
            // The report has been applied here, so an image without a record will never get one.
            for (image, ..) in plan.disks {
                if self.agreed.read(|state| state.image(image).is_none()) {
                    self.backends.images.remove(image).await?;
                }
            }
        }
        Ok(again)
    }
}

impl<A: Agreed, B: BackendTypes> TemplateReconciler<A, B> {
    async fn capture(&self, plan: &CapturePlan) -> Result<TemplateChange, Fault> {
        let volumes = &self.backends.volumes;
        let mut variables = None;
        if let Some(secure_boot) = plan.secure_boot {
            let store = unlocked(|| volumes.firmware(plan.vm, secure_boot)).await?;
            let data = blocking(move || pack(&CryptFile::new(store.variables, store.key))).await?;
            variables = Some(PackedVariables { secure_boot, data });
        }
        let mut sha256 = Vec::new();
        for (image, source, size_bytes) in &plan.disks {
            let opened = disks::open(volumes, source).await?;
            // The image shares the volume's key, so ciphertext is copied as it is.
            let files: Vec<_> = iter::once(opened.volume).chain(opened.below).collect();
            // The lowest file is a raw volume or the base of a linked clone.
            let formats = iter::repeat_n(Format::Qcow2, files.len() - 1).chain([Format::Raw]);
            let allocated = match volumes.allocation_scan(source.volume) {
                Some(scan) if files.len() == 1 => scan.finish().await.map_err(DriverError::from)?,
                _ => None,
            };
            let disk = OpenDisk {
                allocated,
                layers: iter::zip(files, formats).collect(),
                size_bytes: *size_bytes,
            };
            let (progress, percent) = watch::channel(Percent(0));
            let digest = tokio::select! {
                digest = self.backends.images.capture(*image, disk, progress) => digest?,
                never = self.report_progress(plan, sha256.len(), percent) => match never {},
            };
            sha256.push(digest);
        }
        Ok(TemplateChange::Captured { sha256, variables })
    }

    async fn report_progress(
        &self,
        plan: &CapturePlan,
        disks_done: usize,
        percent: watch::Receiver<Percent>,
    ) -> std::convert::Infallible {
        let mut reported = 0;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let total = (disks_done * 100 + usize::from(percent.borrow().0)) / plan.disks.len();
            if std::mem::replace(&mut reported, total) != total {
                let change = TemplateChange::Progress(Percent(total as u8));
                let template = plan.template;
                // The copy continues without quorum.
                let _ = self
                    .agreed
                    .report(Command::Template { template, change })
                    .await;
            }
        }
    }
}

/// Gives a deployed VM its template's UEFI variables, if `volume` is the VM's first disk. The VM
/// cannot start before the volume exists, so an interrupted write is simply repeated.
pub(super) async fn seed_variables(
    agreed: &impl Agreed,
    volumes: &HostVolumes,
    volume: VolumeId,
) -> Result<(), Fault> {
    let initial = agreed.read(|state| {
        let (vm, variables) = state.initial_variables(volume)?;
        Some((vm, variables.clone()))
    });
    let Some((vm, PackedVariables { secure_boot, data })) = initial else {
        return Ok(());
    };
    let store = volumes.firmware(vm, secure_boot).await?;
    blocking(move || unpack(&data, &CryptFile::new(store.variables, store.key))).await
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Fault> {
    let result = spawn_blocking(work).await;
    result
        .unwrap_or_else(|error| Err(io::Error::other(error)))
        .map_err(|error| {
            let cause = format!("could not copy the UEFI variables: {error}");
            fault(
                FaultCode::StorageError,
                cause,
                "check the host's disk and log",
            )
        })
}

fn pack(store: &CryptFile) -> io::Result<Secret> {
    let mut bytes = vec![0; store.file().metadata()?.len().min(VARIABLES_LEN_MAX) as usize];
    store.read_exact_at(&mut bytes, 0)?;
    let mut packed = Vec::new();
    DeflateEncoder::new(&bytes[..], Compression::best()).read_to_end(&mut packed)?;
    if packed.len() > PACKED_LEN_MAX {
        return Err(io::Error::other(format!(
            "they exceed {PACKED_LEN_MAX} bytes when compressed"
        )));
    }
    Ok(Secret(STANDARD.encode(packed)))
}

fn unpack(data: &Secret, store: &CryptFile) -> io::Result<()> {
    let packed = STANDARD.decode(&data.0).map_err(io::Error::other)?;
    let mut bytes = Vec::new();
    DeflateDecoder::new(&packed[..])
        .take(VARIABLES_LEN_MAX)
        .read_to_end(&mut bytes)?;
    // The source's boot order record names the source's disks, and is left out.
    let len = store.file().metadata()?.len() as usize;
    if ![len, len + BOOT_ORDER_LEN].contains(&bytes.len()) {
        return Err(io::Error::other(
            "this host's firmware has a store of another size",
        ));
    }
    store.write_all_at(&bytes[..len], 0)?;
    store.file().sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variables_of_a_vm_that_has_booted_fit_a_new_store() {
        let store = |bytes: &[u8]| {
            let key = vmm::crypt::Key::generate().unwrap();
            let store = CryptFile::new(tempfile::tempfile().unwrap(), Some(key));
            store.write_all_at(bytes, 0).unwrap();
            store
        };
        let packed = pack(&store(&[1; 4096 + BOOT_ORDER_LEN])).unwrap();
        let (new, mut bytes) = (store(&[2; 4096]), [0; 4096]);
        unpack(&packed, &new).unwrap();
        new.read_exact_at(&mut bytes, 0).unwrap();
        assert!(bytes == [1; 4096]);
        assert!(unpack(&packed, &store(&[2; 8192])).is_err());
    }
}
