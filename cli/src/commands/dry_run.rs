//! Shows what the daemon says that requests would cost.

use api::client::{Client, ClientError};
use api::costs::{DryRun, PlannedRequest};

use crate::failure::Failure;
use crate::output::Output;

/// Prints the effects of `requests`. Fails like the first request that would be refused.
pub(crate) async fn show(
    client: &Client,
    requests: Vec<PlannedRequest>,
    output: Output,
) -> Result<(), Failure> {
    let cost = client.dry_run(&DryRun { requests }).await?;
    if let Some(refusal) = cost.refusals.first() {
        return Err(ClientError::TaskFailed(refusal.error.clone()).into());
    }
    let lines = Vec::from_iter(cost.effects.iter().map(|it| it.message.as_str()));
    output.object(&cost, lines.join("\n"))
}
