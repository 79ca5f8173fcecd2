//! Exports of VMs and volumes.

use std::sync::Arc;

use api::ApiError;
use api::access::Action;
use api::exports::{ExportFormat, VolumeExport};
use api::ids::ExportId;
use api::projects::ObjectKind;
use api::units::Millis;
use api::vms::{Boot, Nic};
use axum::body::Body;
use axum::http::header;
use axum::response::IntoResponse;
use hostd_state::jobs::exports::Subject;
use hostd_state::rules::access::Resource;
use hostd_state::{State, VmRecord};

use crate::http::call::{Call, Reply};
use crate::http::error::not_found;
use crate::http::forwarding::moved;
use crate::http::revocation::until_revoked;
use crate::protection::exports::{Content, Exports, Request, Requester, unknown};
use crate::storage::export::Machine;

pub(super) async fn vm_export(call: Call) -> Result<Reply, ApiError> {
    let reference = call.reference("vm")?;
    create(&call, |state| {
        let vm = state.vm_ref(&reference);
        let vm = vm.ok_or_else(|| not_found("vm", &reference))?;
        let subject = Subject::Vm(vm.id);
        Ok(Request {
            subject,
            source: state.export_source(subject)?,
            content: Content::Ova(machine(state, vm)),
            file_name: format!("{}.ova", vm.name.hostname()),
            warnings: omissions(vm),
        })
    })
    .await
}

pub(super) async fn volume_export(call: Call) -> Result<Reply, ApiError> {
    let VolumeExport { format } = call.body()?;
    let reference = call.reference("volume")?;
    let extension = match format {
        ExportFormat::Qcow2 => "qcow2",
        ExportFormat::Raw => "raw",
    };
    create(&call, |state| {
        let volume = state.volume_ref(&reference);
        let volume = volume.ok_or_else(|| not_found("volume", &reference))?;
        let subject = Subject::Volume(volume.id);
        Ok(Request {
            subject,
            source: state.export_source(subject)?,
            content: Content::Volume(format),
            file_name: format!("{}.{extension}", volume.name.hostname()),
            warnings: Vec::new(),
        })
    })
    .await
}

pub(super) async fn export_list(call: Call) -> Result<Reply, ApiError> {
    let all = call.services()?.exports.list();
    let host = call.reference("host")?;
    let (exports, _) = call.look(|state| {
        let allows = |action, resource| call.admission.allows(state, action, resource);
        let exports: Vec<_> = all
            .into_iter()
            .filter(|(subject, _)| allows(Action::Export, resource_of(*subject)))
            .map(|(_, export)| export)
            .collect();
        // A project's member learns of a host only through an export on it.
        let is_visible = !exports.is_empty() || allows(Action::ClusterView, Resource::Cluster);
        (is_visible && state.host_ref(&host).is_some()).then_some(exports)
    })?;
    let exports = exports.ok_or_else(|| not_found("host", &host))?;
    call.list(|_| exports)
}

pub(super) async fn export_get(call: Call) -> Result<Reply, ApiError> {
    let (exports, id, _) = target(&call)?;
    Reply::json(&exports.get(id)?, None)
}

pub(super) async fn export_download(call: Call) -> Result<Reply, ApiError> {
    let (exports, id, resource) = target(&call)?;
    let (export, bytes) = exports.download(id)?;
    // Recorded before the first byte leaves the host.
    call.note(&export.file_name, "ok").await?;
    let disposition = format!("attachment; filename=\"{}\"", export.file_name);
    let length = export.size_bytes.unwrap_or(0).to_string();
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, disposition),
        (header::CONTENT_LENGTH, length),
    ];
    let revoked = call.loses(Action::Export, resource);
    let body = until_revoked(Body::from_stream(bytes), revoked);
    Ok(Reply::Raw((headers, body).into_response()))
}

pub(super) async fn export_delete(call: Call) -> Result<Reply, ApiError> {
    let (exports, id, _) = target(&call)?;
    let export = exports.cancel(id)?;
    call.note(&export.file_name, "ok").await?;
    Ok(Reply::Empty { revision: None })
}

async fn create(
    call: &Call,
    request: impl FnOnce(&State) -> Result<Request, ApiError>,
) -> Result<Reply, ApiError> {
    let (is_member, _) = call.look(|state| {
        !call
            .admission
            .allows(state, Action::Export, Resource::Cluster)
    })?;
    let requester = Requester {
        user: call.caller.user(),
        key: call.idempotency.clone(),
        member_of: is_member.then_some(call.admission.project),
    };
    let exports = &call.services()?.exports;
    if let Some(export) = exports.retried(&requester)? {
        return Reply::json(&export, None);
    }
    call.context.cluster()?.linearizable().await?;
    let request = call.look(request)?.0?;
    if request.source.host != call.context.host()? {
        return Err(moved());
    }
    let export = exports.create(request, requester).await?;
    if let Err(error) = call.note(&export.file_name, "ok").await {
        exports.cancel(export.id)?;
        return Err(error);
    }
    Reply::json(&export, None)
}

fn resource_of(subject: Subject) -> Resource {
    match subject {
        Subject::Vm(vm) => Resource::Object(ObjectKind::Vm, vm.0),
        Subject::Volume(volume) => Resource::Object(ObjectKind::Volume, volume.0),
    }
}

/// The export in the path and its source, if the caller may export that source.
fn target(call: &Call) -> Result<(&Arc<Exports>, ExportId, Resource), ApiError> {
    let id = call.id("export")?;
    let exports = &call.services()?.exports;
    let resource = resource_of(exports.subject(id).ok_or_else(|| unknown(id))?);
    let (allowed, _) = call.look(|state| call.admission.allows(state, Action::Export, resource))?;
    (allowed.then_some((exports, id, resource))).ok_or_else(|| unknown(id))
}

fn machine(state: &State, vm: &VmRecord) -> Machine {
    let nic = |nic: &Nic| {
        let network = state.network(nic.network).map(|it| it.name.to_string());
        (nic.model, network.unwrap_or_default())
    };
    let (boot_order, secure_boot) = match vm.boot.clone() {
        Boot::Firmware { order, secure_boot } => (order, secure_boot),
        Boot::Kernel { .. } => (Vec::new(), false),
    };
    Machine {
        name: vm.name.clone(),
        notes: vm.notes.clone(),
        os: vm.os,
        vcpus: vm.vcpus,
        memory: vm.memory,
        firmware: vm.firmware,
        secure_boot,
        boot_order,
        nested_virtualization: vm.nested_virtualization,
        bus: (vm.disks.iter().find(|disk| disk.address().is_none()))
            .map(|disk| disk.bus)
            .unwrap_or_default(),
        cdroms: vm.cdroms.len(),
        scsi: (vm
            .disks
            .iter()
            .map(|disk| Some((disk.address()?, disk.bus))))
        .collect(),
        slot_numbers: vm.slot_numbers.clone(),
        nics: vm.nics.iter().map(nic).collect(),
        exported_at: Millis::now(),
    }
}

/// What the OVA lacks of this VM.
fn omissions(vm: &VmRecord) -> Vec<String> {
    let all = [
        (
            matches!(vm.boot, Boot::Kernel { .. }),
            "the kernel for direct boot is not exported; the disks need their own boot loader",
        ),
        (
            vm.tpm,
            "the TPM is not exported; disks sealed to it need their recovery key",
        ),
        (
            !vm.snapshots.taken.is_empty(),
            "snapshots are not exported; the disks hold their current content",
        ),
        (
            vm.cdroms.iter().any(|drive| drive.image.is_some()),
            "ISO images are not exported; the CD-ROM drives are empty",
        ),
        (
            vm.disks.iter().any(|disk| disk.read_only),
            "read-only disks are exported as writable disks",
        ),
        (
            vm.cloud_init_status().is_some() || vm.ovf_environment.is_some(),
            "cloud-init settings and OVF properties are not exported",
        ),
        (
            vm.windows().is_some_and(|it| it.answers.is_some()),
            "the Windows answer file is not exported",
        ),
        (
            vm.os.knows_hyperv() && vm.rtc_offset_seconds != 0,
            "the clock's offset from UTC is not exported; specify the time zone when you import",
        ),
        (!vm.tools.guestinfo.is_empty(), "guestinfo is not exported"),
        (!vm.folders.is_empty(), "shared folders are not exported"),
        (!vm.passthrough.is_empty(), "PCI devices are not exported"),
    ];
    let applicable = all.into_iter().filter(|(applies, _)| *applies);
    applicable.map(|(_, text)| text.to_owned()).collect()
}
