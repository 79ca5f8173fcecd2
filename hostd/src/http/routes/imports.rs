//! Imports a VM from an OVA, or previews the import.

use api::ApiError;
use api::appliances::{Appliance, VmImport, VmImportPreview};
use api::ids::{ImageId, TaskId, VmId, VolumeId};
use api::images::{ImageFormat, ImageKind};
use api::vms::VmMade;
use hostd_state::jobs::imports::check_utc_clock;
use hostd_state::transitions::vms::import::{Differences, property_value};
use hostd_state::{Command, State, VmRecord};

use super::time_zones;
use super::vms::{random_macs, view};
use crate::http::call::{Call, Reply, object_of};
use crate::http::error::{internal, not_found};

/// The format of a new image. A disk whose request has no `format` is detected, not taken as raw.
pub(super) fn disk_format(
    call: &Call,
    kind: ImageKind,
    parsed: ImageFormat,
) -> Result<ImageFormat, ApiError> {
    let is_omitted = call.body::<serde_json::Value>()?.get("format").is_none();
    Ok(match is_omitted && kind == ImageKind::Disk {
        true => ImageFormat::Auto,
        false => parsed,
    })
}

pub(super) async fn vm_import(call: Call) -> Result<Reply, ApiError> {
    let request = request(&call)?;
    let (command, appliance) = command(&call, &request, VmId::mint())?;
    let (revision, outcome) = call.propose(request.name.as_str(), command).await?;
    let id = VmId(object_of(&outcome)?);
    let made = call.now("vm", |state| {
        let record = state.vm(id)?;
        let vm = view(&call.context, state, record);
        let volumes = vm.disks.iter().filter_map(|disk| state.volume(disk.volume));
        let isos = vm.cdroms.iter().filter_map(|it| state.image(it.image?));
        let tasks = volumes.map(|it| it.task).chain(isos.map(|it| it.task));
        Some(VmMade {
            volumes: vm.disks.iter().map(|disk| disk.volume).collect(),
            tasks: tasks.flatten().collect(),
            warnings: warnings(state, &appliance, &request, record),
            vm,
            revision,
        })
    })?;
    Reply::json(&made, revision)
}

/// Applies the import to a copy of the state, so the preview cannot differ from the real decision.
pub(super) async fn vm_import_preview(call: Call) -> Result<Reply, ApiError> {
    let request = request(&call)?;
    let id = VmId::mint();
    let (command, appliance) = command(&call, &request, id)?;
    let (mut state, revision) = call.look(State::clone)?;
    let meta = call.meta();
    state.understood(&meta, &command)?;
    state.apply(revision + 1, &meta, &command)?;
    let record = state.vm(id);
    let record = record.ok_or_else(|| internal("the import created no VM", &id))?;
    let vm = view(&call.context, &state, record);
    let volumes = vm.disks.iter().filter_map(|disk| state.volume(disk.volume));
    let preview = VmImportPreview {
        disk_sizes: volumes.map(|volume| volume.size).collect(),
        warnings: warnings(&state, &appliance, &request, record),
        property_warnings: property_warnings(&appliance, &request).collect(),
        vm,
    };
    Reply::json(&preview, revision)
}

fn request(call: &Call) -> Result<VmImport, ApiError> {
    let mut request: VmImport = call.body()?;
    call.complete(|state, project| state.import_defaults(project, &mut request))?;
    request.rtc_offset_seconds =
        time_zones::resolve(&mut request.time_zone, request.rtc_offset_seconds)?;
    Ok(request)
}

/// The command, and the VM and configuration that it selects. If the request selects none, the
/// state machine refuses the command.
fn command(call: &Call, request: &VmImport, vm: VmId) -> Result<(Command, Appliance), ApiError> {
    let reference = call.reference("image")?;
    let (found, _) = call.look(|state| {
        let image = state.image_ref(&reference)?;
        let appliance = image
            .appliance
            .as_ref()
            .and_then(|it| it.select(request).ok());
        Some((image.id, appliance.unwrap_or_default()))
    })?;
    let (image, appliance) = found.ok_or_else(|| not_found("image", &reference))?;
    if request.rtc_offset_seconds.is_none() {
        check_utc_clock(request.name.as_str(), request.os.unwrap_or(appliance.os))?;
    }
    let (disks, cdroms) = (appliance.disks.iter(), appliance.cdroms.iter());
    let command = Command::VmImport {
        vm,
        host: call.context.host()?,
        image,
        spec: request.clone(),
        volumes: disks.map(|_| (VolumeId::mint(), TaskId::mint())).collect(),
        macs: random_macs(appliance.nics.len())?,
        isos: cdroms.map(|_| (ImageId::mint(), TaskId::mint())).collect(),
    };
    Ok((command, appliance))
}

/// Everything in which the VM differs from its source, apart from the requested overrides.
fn warnings(state: &State, source: &Appliance, request: &VmImport, vm: &VmRecord) -> Vec<String> {
    let mut warnings = Differences::of(state, request, source, vm).changed;
    warnings.extend(state.vm_view_brief(vm).warnings);
    warnings.extend_from_slice(&source.warnings);
    if request.configuration.is_none() && source.configurations.len() > 1 {
        let all = source.configurations.iter();
        let (used, others): (Vec<_>, Vec<_>) = all.partition(|it| it.default);
        let others: Vec<_> = others.iter().map(|it| it.id.as_str()).collect();
        warnings.extend(used.iter().map(|used| {
            let (id, others) = (&used.id, others.join(", "));
            format!("the default deployment configuration `{id}` was used; the others are {others}")
        }));
    }
    warnings.extend(property_warnings(source, request).map(|(_, warning)| warning));
    warnings
}

/// The key of each property that lacks a value, with its warning.
fn property_warnings(
    source: &Appliance,
    request: &VmImport,
) -> impl Iterator<Item = (String, String)> {
    source.properties.iter().filter_map(move |property| {
        let problem = match property_value(source, request, property) {
            None => "is empty: only vCenter can compute it",
            Some(value) if value.is_empty() && property.min.is_some_and(|min| min > 0) => {
                "is required, but has no value"
            }
            Some(_) => return None,
        };
        let key = &property.key;
        Some((key.clone(), format!("property `{key}` {problem}")))
    })
}
