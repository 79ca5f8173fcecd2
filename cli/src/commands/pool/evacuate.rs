//! `lqx pool evacuate`.

use api::client::Client;
use api::names::Ref;
use api::pools::evacuation::{PoolContent, PoolEvacuate, PoolEvacuationPlan};
use clap::Args;

use crate::args::Wait;
use crate::failure::Failure;
use crate::output::{Output, joined, note, table};
use crate::waiting::finish;

#[derive(Debug, Args)]
pub(crate) struct Evacuate {
    /// Pool name or ID
    pool: Ref,
    /// Destination pool
    #[arg(long, value_name = "POOL", required_unless_present = "cancel")]
    to: Option<Ref>,
    /// Delete the snapshots that cannot move to the destination
    #[arg(long)]
    drop_snapshots: bool,
    /// Show what would move and what cannot, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Cancel the evacuation; volumes that have moved stay in the destination
    #[arg(long, conflicts_with_all = ["to", "drop_snapshots", "dry_run"])]
    cancel: bool,
    #[command(flatten)]
    wait: Wait,
}

pub(super) async fn run(client: &Client, options: Evacuate, output: Output) -> Result<(), Failure> {
    let pool = &options.pool;
    let Some(to) = options.to.filter(|_| !options.cancel) else {
        let pool = client.pool_evacuate_cancel(pool).await?;
        return output.object(&pool, format!("evacuation of pool {} cancelled", pool.name));
    };
    let drop_snapshots = options.drop_snapshots;
    let request = PoolEvacuate { to, drop_snapshots };
    let plan = client.pool_evacuation_plan(pool, &request).await?;
    if options.dry_run {
        output.object(&plan, text(&plan))?;
        return match plan.contents.iter().any(|it| it.blocker.is_some()) {
            true => Err(Failure::Ended(format!("pool {pool} cannot be emptied"))),
            false => Ok(()),
        };
    }
    note(&text(&plan));
    let accepted = client.pool_evacuate(pool, &request).await?;
    let doing = format!("evacuating pool {pool} to pool {}", request.to);
    finish(client, accepted.task, &options.wait, &doing).await?;
    let pool = client.pool_get(accepted.object.id).await?;
    let done = format!("pool {} is empty and can be deleted", pool.name);
    output.object(&pool, options.wait.outcome(&doing, done))
}

fn text(plan: &PoolEvacuationPlan) -> String {
    if plan.contents.is_empty() {
        return "nothing to move".to_owned();
    }
    let rows = plan.contents.iter().map(row).collect();
    let text = table(&["content", "action", "message"], rows);
    text.trim_end().to_owned()
}

fn row(content: &PoolContent) -> Vec<String> {
    let (action, mut notes) = match (&content.blocker, &content.delay) {
        (Some(error), _) => ("blocked", vec![error.message.clone(), error.hint.clone()]),
        (None, Some(error)) => ("wait", vec![error.message.clone()]),
        (None, None) => ("move", Vec::new()),
    };
    let dropped = &content.dropped_snapshots;
    if !dropped.is_empty() {
        notes.push(format!("deletes snapshots: {}", joined(dropped)));
    }
    vec![
        content.description.clone(),
        action.to_owned(),
        notes.join("; "),
    ]
}
