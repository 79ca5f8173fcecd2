//! Templates, and the cloud-init and Windows settings of VMs.

use api::ApiError;
use api::cloud_init::CloudInit;
use api::ids::{ImageId, TaskId, TemplateId, VmId, VolumeId};
use api::names::Ref;
use api::projects::ObjectKind;
use api::templates::{
    DEPLOY_COUNT_MAX, Template, TemplateCreate, TemplateDeploy, TemplateDeployed,
};
use api::vms::{DEVICES_MAX, DISKS_MAX, VmMade};
use hostd_state::records::templates::TemplateRecord;
use hostd_state::transitions::templates::{DeployedIds, TemplateChange};
use hostd_state::{Command, State, VmRecord};
use uuid::Uuid;

use super::vms::{self, random_macs};
use crate::http::call::{Call, Reply};
use crate::http::error::not_found;
use crate::inputs::user_data;

fn view(state: &State, id: Uuid) -> Option<Template> {
    Some(state.template_view(state.template_ref(&Ref::Id(id))?))
}

/// A shared template counts only the VMs that the caller can view.
fn visible_view(call: &Call, state: &State, template: &TemplateRecord) -> Template {
    let mut view = state.template_view(template);
    if let Some(vms) = call.granted_vms(state).filter(|_| view.shared) {
        let vms = vms.filter(|vm| vm.template == Some(template.id));
        view.vms = u32::try_from(vms.count()).unwrap_or(u32::MAX);
    }
    view
}

fn target(call: &Call) -> Result<(TemplateId, String), ApiError> {
    let (id, object) = call.target("template", |state, reference| {
        state.template_ref(reference).map(|template| template.id.0)
    })?;
    Ok((TemplateId(id), object))
}

pub(super) async fn template_list(call: Call) -> Result<Reply, ApiError> {
    call.list_owned(ObjectKind::Template, |state, is_listed| {
        let listed = state.templates().filter(|it| is_listed(it.id.0));
        listed.map(|it| visible_view(&call, state, it)).collect()
    })
}

pub(super) async fn template_get(call: Call) -> Result<Reply, ApiError> {
    call.show("template", |state, reference| {
        Some(visible_view(&call, state, state.template_ref(reference)?))
    })
}

pub(super) async fn template_create(call: Call) -> Result<Reply, ApiError> {
    let mut spec: Box<TemplateCreate> = call.body()?;
    super::time_zones::resolve_update(&mut spec.settings)?;
    let name = spec.name.to_string();
    let change = TemplateChange::Create {
        task: TaskId::mint(),
        host: call.context.host()?,
        spec,
        images: (0..DISKS_MAX).map(|_| ImageId::mint()).collect(),
        macs: random_macs(DEVICES_MAX)?,
    };
    let template = TemplateId::mint();
    call.accept(
        "template",
        &name,
        Command::Template { template, change },
        view,
    )
    .await
}

pub(super) async fn template_update(call: Call) -> Result<Reply, ApiError> {
    let (template, object) = target(&call)?;
    let change = TemplateChange::Update(call.body()?);
    let (revision, _) = call
        .propose(&object, Command::Template { template, change })
        .await?;
    Reply::json(
        &call.now("template", |state| view(state, template.0))?,
        revision,
    )
}

pub(super) async fn template_delete(call: Call) -> Result<Reply, ApiError> {
    let purge = |id, _| Command::Template {
        template: TemplateId(id),
        change: TemplateChange::Delete,
    };
    super::trash::delete(call, ObjectKind::Template, purge).await
}

pub(super) async fn template_deploy(call: Call) -> Result<Reply, ApiError> {
    let mut spec: Box<TemplateDeploy> = call.body()?;
    call.complete(|state, _| state.default_pool(&mut spec.pool, &mut spec.local))?;
    user_data::check(spec.cloud_init.as_ref()).await?;
    name_windows_zone(&mut spec)?;
    super::time_zones::resolve_update(&mut spec.settings)?;
    let reference = call.reference("template")?;
    let (found, _) = call.look(|state| {
        let it = state.template_ref(&reference)?;
        Some((
            it.id,
            it.config.name.clone(),
            it.disks.len(),
            it.config.nics.len(),
        ))
    })?;
    let (template, name, disks, nics) = found.ok_or_else(|| not_found("template", &reference))?;
    let nics = spec.settings.nics.as_ref().map_or(nics, Vec::len);
    // The state machine refuses a larger count.
    let count = spec.count.unwrap_or(1).min(DEPLOY_COUNT_MAX);
    let mint = |_| {
        Ok(DeployedIds {
            vm: VmId::mint(),
            volumes: (0..disks)
                .map(|_| (VolumeId::mint(), TaskId::mint()))
                .collect(),
            macs: random_macs(nics)?,
        })
    };
    let change = TemplateChange::Deploy {
        host: call.context.host()?,
        spec: spec.clone(),
        vms: (0..count).map(mint).collect::<Result<_, ApiError>>()?,
    };
    let object = format!("{name} as {}", spec.name);
    let (revision, _) = call
        .propose(&object, Command::Template { template, change })
        .await?;
    // By name, because a retried request created its VMs with other IDs.
    let vms = call.now("VM", |state| {
        let deployed = |index| {
            let name = spec.vm_name(index).ok()?;
            let id = state.object_named(ObjectKind::Vm, call.admission.project, &name)?;
            let vm = state.vm(VmId(id))?;
            Some(deployed(state, vm, &spec, revision))
        };
        (0..count).map(deployed).collect()
    })?;
    Reply::json(&TemplateDeployed { vms, revision }, revision)
}

/// Gives Windows the zone in which the VM's clock starts. The command holds the result, so the
/// table of zones can change between versions.
fn name_windows_zone(spec: &mut TemplateDeploy) -> Result<(), ApiError> {
    let windows = spec.windows.as_mut().filter(|it| it.time_zone_id.is_none());
    let (Some(windows), Some(zone)) = (windows, &spec.settings.time_zone) else {
        return Ok(());
    };
    let offset = super::time_zones::resolve(&mut Some(zone.clone()), None)?;
    let name = hostd_vms::seeds::windows_zone(zone, offset.unwrap_or_default());
    windows.time_zone_id = Some(name.ok_or_else(|| {
        ApiError::new(
            api::ErrorCode::Invalid,
            format!("no Windows time zone is known for `{zone}`"),
            "name the zone by a city, such as Asia/Kolkata, or also specify Windows' name for it",
        )
    })?);
    Ok(())
}

fn deployed(state: &State, vm: &VmRecord, spec: &TemplateDeploy, revision: u64) -> VmMade {
    let volumes = || vm.disks.iter().filter_map(|disk| state.volume(disk.volume));
    let is_copied = spec.cloning.is_none() && volumes().any(|it| it.cloning.is_full());
    let warning = "the pool does not support linked clones, so the disks are full copies";
    VmMade {
        vm: state.vm_view(vm),
        volumes: volumes().map(|volume| volume.id).collect(),
        tasks: volumes().filter_map(|volume| volume.task).collect(),
        warnings: is_copied.then(|| warning.to_owned()).into_iter().collect(),
        revision,
    }
}

pub(super) async fn vm_cloud_init_set(call: Call) -> Result<Reply, ApiError> {
    let config = call.body()?;
    set_cloud_init(call, Some(config)).await
}

pub(super) async fn vm_cloud_init_delete(call: Call) -> Result<Reply, ApiError> {
    set_cloud_init(call, None).await
}

async fn set_cloud_init(call: Call, config: Option<CloudInit>) -> Result<Reply, ApiError> {
    let (vm, object) = vms::target(&call)?;
    user_data::check(config.as_ref()).await?;
    let (revision, _) = call
        .propose(&object, Command::VmCloudInitSet { vm, config })
        .await?;
    Reply::json(&vms::now(&call, vm)?, revision)
}

pub(super) async fn vm_guestinfo_update(call: Call) -> Result<Reply, ApiError> {
    let (vm, object) = vms::target(&call)?;
    let update = call.body()?;
    let change = Box::new(hostd_state::transitions::edits::Edit::Guestinfo { vm, update });
    let (revision, _) = call.propose(&object, Command::Edit { change }).await?;
    Reply::json(&vms::now(&call, vm)?, revision)
}

pub(super) async fn vm_answer_file_delete(call: Call) -> Result<Reply, ApiError> {
    let (vm, object) = vms::target(&call)?;
    let (revision, _) = call
        .propose(&object, Command::VmAnswerFileDelete { vm })
        .await?;
    Reply::json(&vms::now(&call, vm)?, revision)
}
