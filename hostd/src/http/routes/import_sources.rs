//! Import sources: vCenter servers and ESXi hosts, and the snapshots that imports have on them.

use api::ApiError;
use api::ids::ImportSourceId;
use api::import_checks::ImportSourceCheck;
use api::import_sources::{
    ImportSnapshotAbandon, ImportSourceCertificate, ImportSourceCreate, ImportSourceProbe,
    ImportSourceUpdate,
};
use api::names::Ref;
use hostd_state::Command;
use hostd_state::jobs::imports::ImportChange;
use hostd_state::records::imports::{SourceRecord, SourceSnapshot};

use crate::http::call::{Call, Reply, object_of};
use crate::http::error::not_found;

pub(super) fn import_command(change: ImportChange) -> Command {
    Command::Import {
        change: Box::new(change),
    }
}

pub(super) fn import_source(call: &Call, reference: &Ref) -> Result<SourceRecord, ApiError> {
    let (source, _) = call.look(|state| state.import_source_ref(reference).cloned())?;
    source.ok_or_else(|| not_found("import source", reference))
}

async fn save(call: &Call, object: &str, change: ImportChange) -> Result<Reply, ApiError> {
    let (revision, outcome) = call.propose(object, import_command(change)).await?;
    let id = ImportSourceId(object_of(&outcome)?);
    let view = call.now("import source", |state| {
        state.import_source(id).map(SourceRecord::view)
    })?;
    Reply::json(&view, revision)
}

pub(super) async fn import_source_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| state.import_sources().map(SourceRecord::view).collect())
}

pub(super) async fn import_source_get(call: Call) -> Result<Reply, ApiError> {
    let source = import_source(&call, &call.reference("source")?)?;
    Reply::json(&source.view(), call.context.cluster()?.revision())
}

pub(super) async fn import_source_probe(call: Call) -> Result<Reply, ApiError> {
    let request: ImportSourceProbe = call.body()?;
    let fingerprint = call.services()?.imports.probe(&request.url).await?;
    let fingerprint = fingerprint.to_string();
    Reply::json(&ImportSourceCertificate { fingerprint }, None)
}

pub(super) async fn import_source_create(call: Call) -> Result<Reply, ApiError> {
    let spec: ImportSourceCreate = call.body()?;
    let record = SourceRecord::new(ImportSourceId::mint(), &spec)?;
    let change = ImportChange::SourceCreate {
        source: record.id,
        product: call.services()?.imports.try_login(&record).await?,
        spec,
    };
    save(&call, record.name.as_str(), change).await
}

pub(super) async fn import_source_update(call: Call) -> Result<Reply, ApiError> {
    let update: ImportSourceUpdate = call.body()?;
    let old = import_source(&call, &call.reference("source")?)?;
    // The state machine checks the revision, because only it recognizes a repeated request.
    let access = ImportSourceUpdate {
        name: None,
        revision: None,
        ..update.clone()
    };
    let mut product = None;
    if access != ImportSourceUpdate::default() {
        let new = old.updated(&access)?;
        product = Some(call.services()?.imports.try_login(&new).await?);
    }
    let change = ImportChange::SourceUpdate {
        source: old.id,
        update,
        product,
    };
    save(&call, old.name.as_str(), change).await
}

pub(super) async fn import_source_delete(call: Call) -> Result<Reply, ApiError> {
    let (id, object) = call.target("source", |state, reference| {
        state.import_source_ref(reference).map(|it| it.id.0)
    })?;
    let source = ImportSourceId(id);
    let command = import_command(ImportChange::SourceDelete { source });
    call.commit(&object, command).await
}

pub(super) async fn import_source_vm_list(call: Call) -> Result<Reply, ApiError> {
    let source = import_source(&call, &call.reference("source")?)?;
    let vms = call.services()?.imports.list_vms(source.id).await?;
    call.page(vms, call.context.cluster()?.revision(), usize::MAX)
}

pub(super) async fn import_source_check(call: Call) -> Result<Reply, ApiError> {
    let request: ImportSourceCheck = call.body()?;
    let source = import_source(&call, &call.reference("source")?)?;
    let (imports, version) = (&call.services()?.imports, &call.context.version);
    let report = imports.check_source(&source, &request, version).await?;
    Reply::json(&report, None)
}

pub(super) async fn import_snapshot_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| state.import_snapshots().map(SourceSnapshot::view).collect())
}

pub(super) async fn import_snapshot_abandon(call: Call) -> Result<Reply, ApiError> {
    let ImportSnapshotAbandon { names } = call.body::<ImportSnapshotAbandon>()?;
    let object = match names.as_slice() {
        [name] => name.escape_debug().to_string(),
        all => format!("{} snapshots", all.len()),
    };
    let command = import_command(ImportChange::SnapshotAbandon { names });
    call.commit(&object, command).await
}
