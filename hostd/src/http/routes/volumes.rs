//! Volumes.

use api::ApiError;
use api::access::Action;
use api::ids::{TaskId, VolumeId};
use api::projects::ObjectKind;
use api::volumes::{VolumeCreate, VolumeMove, VolumeUpdate};
use hostd_state::rules::access::Resource;
use hostd_state::{Command, Meta, State};
use tokio::time::Instant;

use super::vms::authorize;
use crate::http::call::{Call, Reply};
use crate::http::{body, transient};

pub(super) async fn volume_list(call: Call) -> Result<Reply, ApiError> {
    call.list_paged(ObjectKind::Volume, |state, id| {
        Some(state.volume_view(state.volume(VolumeId(id))?))
    })
}

pub(super) async fn volume_get(call: Call) -> Result<Reply, ApiError> {
    call.show("volume", |state, reference| {
        state.volume_ref(reference).map(|v| state.volume_view(v))
    })
}

pub(super) async fn volume_create(call: Call) -> Result<Reply, ApiError> {
    let mut spec: VolumeCreate = call.body()?;
    call.complete(|state, project| state.volume_defaults(project, &mut spec))?;
    let name = spec.name.to_string();
    let command = Command::VolumeCreate {
        volume: VolumeId::mint(),
        task: TaskId::mint(),
        host: call.context.host()?,
        spec,
    };
    call.accept("volume", &name, command, |state, id| {
        state.volume(VolumeId(id)).map(|v| state.volume_view(v))
    })
    .await
}

pub(super) async fn volume_update(call: Call) -> Result<Reply, ApiError> {
    let (volume, object) = call.target("volume", |state, reference| {
        state.volume_ref(reference).map(|v| v.id.0)
    })?;
    let update: VolumeUpdate = call.body()?;
    if update.size.0 == 0 && body::has_field(&call.json, "size") {
        let hint = "omit `size` to keep the volume's size";
        return Err(ApiError::new(
            api::ErrorCode::Invalid,
            "a volume cannot have size 0",
            hint,
        ));
    }
    let command = Command::VolumeGrow {
        volume: VolumeId(volume),
        task: TaskId::mint(),
        update,
    };
    call.accept("volume", &object, command, |state, id| {
        state.volume(VolumeId(id)).map(|v| state.volume_view(v))
    })
    .await
}

pub(super) async fn volume_move(call: Call) -> Result<Reply, ApiError> {
    let (volume, object) = call.target("volume", |state, reference| {
        state.volume_ref(reference).map(|v| v.id.0)
    })?;
    let command = Command::VolumeMove {
        volume: VolumeId(volume),
        task: TaskId::mint(),
        spec: move_request(&call, VolumeId(volume))?,
    };
    call.accept("volume", &object, command, |state, id| {
        state.volume(VolumeId(id)).map(|v| state.volume_view(v))
    })
    .await
}

pub(super) async fn volume_move_preview(call: Call) -> Result<Reply, ApiError> {
    let (volume, _) = call.target("volume", |state, reference| {
        state.volume_ref(reference).map(|v| v.id.0)
    })?;
    let (volume, task) = (VolumeId(volume), TaskId::mint());
    let spec = move_request(&call, volume)?;
    let trial =
        move |state: State, meta: &Meta| state.preview_move(meta, volume, task, spec.clone());
    let deadline = Instant::now() + transient::WAIT_MAX;
    let (preview, revision) = Box::pin(transient::settled(&call, deadline, trial)).await?;
    Reply::json(&preview?, revision)
}

/// Reads the body of a move, and checks that the caller may drop snapshots if it asks for that.
fn move_request(call: &Call, volume: VolumeId) -> Result<VolumeMove, ApiError> {
    let spec: VolumeMove = call.body()?;
    if spec.drop_snapshots {
        let (vm, _) = call.look(|state| state.volume_view(state.volume(volume)?).attached_to)?;
        // Any VM of the project may have the volume by the time the command is applied.
        let project = Resource::Project(call.admission.project);
        let resource = vm.map_or(project, |vm| Resource::Object(ObjectKind::Vm, vm.0));
        authorize(call, Action::VmSnapshot, resource)?;
    }
    Ok(spec)
}

pub(super) async fn volume_move_cancel(call: Call) -> Result<Reply, ApiError> {
    let (volume, object) = call.target("volume", |state, reference| {
        state.volume_ref(reference).map(|v| v.id.0)
    })?;
    let volume = VolumeId(volume);
    let (revision, _) = call
        .propose(&object, Command::VolumeMoveCancel { volume })
        .await?;
    let now = call.now("volume", |state| {
        state.volume(volume).map(|v| state.volume_view(v))
    })?;
    Reply::json(&now, revision)
}

pub(super) async fn volume_delete(call: Call) -> Result<Reply, ApiError> {
    super::trash::delete(call, ObjectKind::Volume, purge_volume).await
}

pub(super) fn purge_volume(id: uuid::Uuid, task: TaskId) -> Command {
    let volume = VolumeId(id);
    Command::VolumeDelete { volume, task }
}
