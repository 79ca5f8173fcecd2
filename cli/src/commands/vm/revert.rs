//! `lqx vm snapshot revert` and `lqx vm undo`.

use api::client::Client;
use api::costs::PlannedRequest;
use api::names::Name;
use api::snapshots::SnapshotRevert;
use api::vms::Vm;
use clap::Args;

use super::operation::Target;
use crate::commands::dry_run::{self, Confirm};
use crate::failure::Failure;
use crate::output::{Details, Output, note, time};

#[derive(Debug, Args)]
#[group(id = "revert_options")]
pub(crate) struct Options {
    /// Restore the virtual hardware, as by default if you may configure the VM
    #[arg(long)]
    hardware: bool,
    /// Keep the present virtual hardware; a memory snapshot always restores its own
    #[arg(long, conflicts_with_all = ["hardware", "security_groups"])]
    keep_hardware: bool,
    /// Ignore the snapshot's memory; the guest boots as after a power failure
    #[arg(long)]
    discard_memory: bool,
    /// Restore the hardware including the NICs' security settings
    #[arg(long)]
    security_groups: bool,
    /// Discard the present state instead of keeping it as an undo point; needs the destroy action
    #[arg(long)]
    no_undo: bool,
    #[command(flatten)]
    confirm: Confirm,
}

#[derive(Debug, Args)]
pub(crate) struct Undo {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    options: Options,
}

pub(super) async fn undo(client: &Client, undo: Undo, output: Output) -> Result<(), Failure> {
    let vm = client.vm_get(&undo.target.vm).await?;
    let Some(point) = vm.snapshots.iter().rfind(|it| it.undo) else {
        return Err(Failure::Ended(format!(
            "VM `{}` has no undo point; a deleted VM returns with `lqx trash restore`",
            vm.name
        )));
    };
    run(client, &undo.target, &point.name, undo.options, output).await
}

pub(super) async fn run(
    client: &Client,
    target: &Target,
    name: &Name,
    options: Options,
    output: Output,
) -> Result<(), Failure> {
    let (vm, mut spec) = (&target.vm, SnapshotRevert::default());
    spec.hardware = (options.hardware || options.keep_hardware).then_some(options.hardware);
    (spec.security_groups, spec.discard_memory) = (options.security_groups, options.discard_memory);
    spec.undo = options.no_undo.then_some(false);
    let preview = client.vm_snapshot_restore_preview(vm, name, &spec).await?;
    let planned = PlannedRequest::new("vm_snapshot_restore", &[("vm", vm), ("snapshot", name)]);
    let planned = dry_run::with_body(planned, &spec);
    if options.confirm.dry_run {
        let mut details = Details::default();
        details
            .add("Snapshot", name)
            .each("Changes", &preview.changes)
            .each("Not restored", &preview.not_restored)
            .each("Final", &preview.irreversible)
            .each("Warnings", &preview.warnings);
        output.object(&preview, details)?;
        return dry_run::after_preview(client, planned).await;
    }
    if !preview.warnings.is_empty() {
        note(&format!("warning: {}", preview.warnings.join("; ")));
    }
    if let Some(why) = &preview.irreversible {
        note(&format!("the revert cannot be undone: {why}"));
    }
    let question = format!("Revert VM {vm} to snapshot {name}?");
    let requests = [planned];
    let asked = (options.confirm).ask(client, &requests, Some(&question), output);
    let Some(client) = &asked.await? else {
        return Ok(());
    };
    let accepted = client.vm_snapshot_restore(vm, name, &spec).await?;
    preview.changes.iter().for_each(|it| note(it));
    for difference in preview.not_restored {
        note(&format!("not restored: {difference}"));
    }
    let (before, done) = (
        accepted.object.clone(),
        format!("reverted to snapshot {name}"),
    );
    (target.finish(client, accepted, ["reverting", &done], output)).await?;
    // The revert has succeeded, so a failure to read the VM only costs the note.
    if let Ok(after) = client.vm_get(before.id).await {
        note_undo_point(&before, &after);
    }
    Ok(())
}

/// Says how to undo an operation that has left a new undo point.
pub(crate) fn note_undo_point(before: &Vm, after: &Vm) {
    let point = after.snapshots.iter().rfind(|it| it.undo);
    let point = point.filter(|new| before.snapshots.iter().all(|it| it.name != new.name));
    if let Some(until) = point.and_then(|it| it.expires_at) {
        let (name, until) = (&after.name, time(until));
        note(&format!("`lqx vm undo {name}` undoes this until {until}"));
    }
}
