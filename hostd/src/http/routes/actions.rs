//! Explains why operations are unavailable, by running their commands on a copy of the state.

use api::ApiError;
use api::endpoints::{self as table, Info};
use api::ids::TaskId;
use api::names::Ref;
use api::projects::ObjectKind;
use api::units::{Mib, Millis};
use api::users::{Role, UserUpdate};
use api::vms::Can;
use api::volumes::VolumeUpdate;
use hostd_state::jobs::exports::Subject;
use hostd_state::records::access::ObjectId;
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::records::{Problem, Reason};
use hostd_state::rules::access::Resource;
use hostd_state::rules::conflicts::Operation;
use hostd_state::{Command, Meta, Refused, State};
use uuid::Uuid;

use super::images::purge_image;
use super::trash::deletion;
use super::volumes::purge_volume;
use crate::auth::policy::authorize_endpoint;
use crate::http::call::{Call, Reply};
use crate::http::error::{internal, not_found};

type Verdict = (&'static Info, Result<(), Refused>);

pub(super) async fn session_actions(call: Call) -> Result<Reply, ApiError> {
    let all = table::all().into_iter();
    let selected = call.admission.selected;
    let resource = selected.map_or(Resource::Anywhere, Resource::Project);
    call.list(|state| {
        all.map(|endpoint| explain(&call, state, resource, (endpoint, Ok(()))))
            .collect()
    })
}

pub(super) async fn vm_actions(call: Call) -> Result<Reply, ApiError> {
    actions(call, "vm", |state, reference| {
        let record = state.vm_ref(reference)?;
        let vm = record.id;
        let snapshot = |act| {
            let latest = record.snapshots.view().pop();
            let latest = latest
                .ok_or_else(|| Refused::invalid("the VM has no snapshots", "create a snapshot"))?;
            // The preview of a revert checks the chosen snapshot.
            if act == SnapshotAct::Revert {
                return (state.permits(Operation::Change, record))
                    .and(state.permits(Operation::Revert, record));
            }
            dry_run(state, super::snapshots::command(vm, act, latest.name))
        };
        let permits = |operation| state.permits(operation, record);
        Some(vec![
            (&table::vm_disk_add.info, permits(Operation::Plug)),
            (&table::vm_disk_bus_set.info, permits(Operation::Update)),
            (&table::vm_nic_model_set.info, permits(Operation::Update)),
            (&table::vm_nic_add.info, permits(Operation::Plug)),
            (
                &table::vm_export.info,
                state.export_source(Subject::Vm(vm)).map(drop),
            ),
            (
                &table::vm_snapshot_revert.info,
                snapshot(SnapshotAct::Revert),
            ),
            (
                &table::vm_snapshot_delete.info,
                snapshot(SnapshotAct::Delete),
            ),
            (
                &table::vm_migrate_cancel.info,
                dry_run(state, Command::VmMigrateCancel { vm }),
            ),
        ])
    })
    .await
}

pub(super) async fn host_actions(call: Call) -> Result<Reply, ApiError> {
    actions(call, "host", |state, reference| {
        let (host, on) = match state.host_ref(reference) {
            Some(host) => (host.id, host.maintenance.is_none()),
            None => (state.applicant_ref(reference)?.id, true),
        };
        Some(vec![
            (
                &table::host_approve.info,
                dry_run(state, Command::HostApprove { host }),
            ),
            (
                &table::host_maintenance_set.info,
                dry_run(state, Command::HostMaintenance { host, on }),
            ),
            (
                &table::host_remove.info,
                dry_run(state, Command::HostRemove { host, force: false }).or_else(|refused| {
                    // The request copies those images first.
                    (refused.reason() == Some(Reason::SoleImages))
                        .then_some(())
                        .ok_or(refused)
                }),
            ),
        ])
    })
    .await
}

pub(super) async fn volume_actions(call: Call) -> Result<Reply, ApiError> {
    actions(call, "volume", |state, reference| {
        let record = state.volume_ref(reference)?;
        let (volume, task) = (record.id, TaskId::mint());
        let update = VolumeUpdate {
            revision: None,
            size: Mib(record.size.0.saturating_add(1)),
            name: None,
            accept_incomplete: false,
        };
        Some(vec![
            (
                &table::volume_update.info,
                dry_run(
                    state,
                    Command::VolumeGrow {
                        volume,
                        task,
                        update,
                    },
                ),
            ),
            (
                &table::volume_export.info,
                state.export_source(Subject::Volume(volume)).map(drop),
            ),
            (
                &table::volume_delete.info,
                deletable(state, ObjectKind::Volume, volume.0, purge_volume),
            ),
        ])
    })
    .await
}

pub(super) async fn image_actions(call: Call) -> Result<Reply, ApiError> {
    actions(call, "image", |state, reference| {
        let image = state.image_ref(reference)?.id;
        let verdict = deletable(state, ObjectKind::Image, image.0, purge_image);
        Some(vec![(&table::image_delete.info, verdict)])
    })
    .await
}

pub(super) async fn pool_actions(call: Call) -> Result<Reply, ApiError> {
    actions(call, "pool", |state, reference| {
        let (pool, task) = (state.pool_ref(reference)?.id, TaskId::mint());
        let verdict = dry_run(state, Command::PoolDelete { pool, task });
        Some(vec![(&table::pool_delete.info, verdict)])
    })
    .await
}

pub(super) async fn network_actions(call: Call) -> Result<Reply, ApiError> {
    actions(call, "network", |state, reference| {
        let (network, task) = (state.network_ref(reference)?.id, TaskId::mint());
        let verdict = dry_run(state, Command::NetworkDelete { network, task });
        Some(vec![(&table::network_delete.info, verdict)])
    })
    .await
}

pub(super) async fn user_actions(call: Call) -> Result<Reply, ApiError> {
    actions(call, "user", |state, reference| {
        let record = state.user_ref(reference)?;
        let user = record.id;
        let update = UserUpdate {
            role: Some(Role::Viewer),
            ..UserUpdate::default()
        };
        Some(vec![
            (
                &table::user_update.info,
                dry_run(state, Command::UserUpdate { user, update }),
            ),
            (
                &table::user_delete.info,
                dry_run(state, Command::UserDelete { user }),
            ),
            (&table::user_password_reset.info, record.require_local()),
        ])
    })
    .await
}

async fn actions(
    call: Call,
    noun: &str,
    judge: fn(&State, &Ref) -> Option<Vec<Verdict>>,
) -> Result<Reply, ApiError> {
    let reference = call.reference(noun)?;
    let missing = not_found(noun, &reference);
    let (state, revision) = call.look(State::clone)?;
    let verdicts = hostd_sys::tasks::spawn_blocking(move || judge(&state, &reference)).await;
    let verdicts = verdicts
        .map_err(|error| internal("could not evaluate the actions", &error))?
        .ok_or(missing)?;
    let (items, _) = call.look(|state| {
        let explained = |verdict| explain(&call, state, call.admission.resource, verdict);
        verdicts.into_iter().map(explained).collect()
    })?;
    call.page(items, revision, usize::MAX)
}

fn deletable(
    state: &State,
    kind: ObjectKind,
    id: Uuid,
    purge: fn(Uuid, TaskId) -> Command,
) -> Result<(), Refused> {
    let (object, task) = (ObjectId { kind, id }, TaskId::mint());
    dry_run(state, deletion(state, object, false, task, purge))
}

fn dry_run(state: &State, command: Command) -> Result<(), Refused> {
    let meta = Meta::host(Millis::now());
    state.understood(&meta, &command)?;
    state
        .clone()
        .apply(state.revision() + 1, &meta, &command)
        .map(drop)
}

fn explain(call: &Call, state: &State, resource: Resource, (endpoint, verdict): Verdict) -> Can {
    let caller = (&call.caller, &call.admission.rights);
    let verdict =
        authorize_endpoint(state, caller, endpoint, resource).and(verdict.map_err(ApiError::from));
    Can {
        action: endpoint.name.to_owned(),
        why_not: verdict.err().map(|error| error.message),
    }
}
