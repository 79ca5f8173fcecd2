//! Shows what the daemon says that requests would cost: for `--dry-run`, and before a question.

use std::io::IsTerminal;

use api::ErrorCode;
use api::client::{Client, ClientError};
use api::costs::{Cost, DryRun, EffectKind, PlannedRequest, REQUESTS_MAX};
use api::endpoints::JSON_LEN_MAX;
use clap::Args;
use serde_json::json;

use crate::failure::Failure;
use crate::output::{Output, note};

/// The options of a command that can destroy something.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Confirm {
    /// Only list the effects; exit with status 1 if the command would be refused
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation on a terminal
    #[arg(long, short)]
    pub(crate) yes: bool,
}

impl Confirm {
    /// Returns the client that may send `requests`, or `None` after printing a dry run.
    ///
    /// On a terminal, the user confirms their effects. `question` is asked if the daemon lists
    /// none. Without it, requests that at most stop a guest need no confirmation.
    pub(crate) async fn ask(
        self,
        client: &Client,
        requests: &[PlannedRequest],
        question: Option<&str>,
        output: Output,
    ) -> Result<Option<Client>, Failure> {
        if self.dry_run {
            return show(client, requests, output).await.map(|()| None);
        }
        if self.yes || !std::io::stdin().is_terminal() {
            return Ok(Some(client.clone().asking_for_consent(None)));
        }
        let cost = cost_if_known(client, requests).await?;
        let question = match question {
            None if cost.effects.iter().all(|it| it.kind == EffectKind::Stops) => {
                return Ok(Some(client.clone()));
            }
            Some(question) if cost.effects.is_empty() => question,
            _ => "Continue?",
        };
        // A real request waits for what is not ready yet.
        if let ([_], [refusal]) = (requests, &cost.refusals[..])
            && refusal.error.code != ErrorCode::NotReady
        {
            return Err(ClientError::TaskFailed(refusal.error.clone()).into());
        }
        cost.effects.iter().for_each(|it| note(&it.message));
        note_refusals(&cost);
        crate::terminal::confirm(false, question)?;
        let consents = client.accepts_risk() || cost.effects.iter().any(|it| it.needs_consent);
        Ok(Some(client.clone().accepting_risk(consents)))
    }

    /// For the removal of a container: lists what is deleted with it, also without a terminal.
    /// Returns `false` after printing a dry run.
    pub(crate) async fn removal(
        self,
        client: &Client,
        request: PlannedRequest,
        output: Output,
    ) -> Result<bool, Failure> {
        if self.dry_run {
            show(client, &[request], output).await?;
        } else if self.yes {
            note_losses(client, request).await?;
        } else {
            confirm_losses(client, request).await?;
        }
        Ok(!self.dry_run)
    }
}

/// A request with a JSON body.
pub(crate) fn with_body(request: PlannedRequest, body: &impl serde::Serialize) -> PlannedRequest {
    let body = json!(body).to_string();
    PlannedRequest { body, ..request }
}

/// Completes a command's own preview: notes the effects, and fails if they lack consent.
pub(crate) async fn after_preview(client: &Client, request: PlannedRequest) -> Result<(), Failure> {
    let cost = cost_if_known(client, &[request]).await?;
    cost.effects.iter().for_each(|it| note(&it.message));
    check_consent(client, &cost)
}

/// Notes what a request deletes besides its object, and asks on a terminal. The real request
/// reports a refusal.
pub(crate) async fn confirm_losses(
    client: &Client,
    request: PlannedRequest,
) -> Result<(), Failure> {
    if note_losses(client, request).await? {
        crate::terminal::confirm_on_terminal("Continue?")?;
    }
    Ok(())
}

/// Returns whether the request deletes anything besides its object.
async fn note_losses(client: &Client, request: PlannedRequest) -> Result<bool, Failure> {
    let mut effects = cost_if_known(client, &[request]).await?.effects;
    effects.retain(|it| it.kind == EffectKind::Deletes);
    for effect in &effects {
        note(&format!("warning: with this command, {}", effect.message));
    }
    Ok(!effects.is_empty())
}

async fn show(client: &Client, requests: &[PlannedRequest], output: Output) -> Result<(), Failure> {
    let cost = cost(client, requests).await?;
    if let ([_], [refusal]) = (requests, &cost.refusals[..]) {
        return Err(ClientError::TaskFailed(refusal.error.clone()).into());
    }
    let text = match &Vec::from_iter(cost.effects.iter().map(|it| it.message.as_str()))[..] {
        [] => "nothing would be deleted, stopped, exposed or left unprotected".to_owned(),
        lines => lines.join("\n"),
    };
    output.object(&cost, text)?;
    note_refusals(&cost);
    match (cost.refusals.len(), requests.len()) {
        (0, _) => check_consent(client, &cost),
        (refused, all) => Err(Failure::Ended(format!(
            "{refused} of {all} requests would be refused"
        ))),
    }
}

fn note_refusals(cost: &Cost) {
    for refusal in &cost.refusals {
        note(&format!("would be refused: {}", refusal.error));
    }
}

fn check_consent(client: &Client, cost: &Cost) -> Result<(), Failure> {
    match cost.effects.iter().find(|it| it.needs_consent) {
        Some(effect) if !client.accepts_risk() => Err(Failure::Ended(format!(
            "the command needs --accept-risk, because {}",
            effect.message
        ))),
        _ => Ok(()),
    }
}

/// A host of 0.6.0 has no dry run, and so lists nothing.
async fn cost_if_known(client: &Client, requests: &[PlannedRequest]) -> Result<Cost, ClientError> {
    match cost(client, requests).await {
        Err(error) if error.code() == Some(ErrorCode::NotFound) => Ok(Cost::default()),
        result => result,
    }
}

/// Uses as many dry runs as the limits on their entries and bytes require.
async fn cost(client: &Client, requests: &[PlannedRequest]) -> Result<Cost, ClientError> {
    let longest = requests.iter().map(|it| json!(it).to_string().len()).max();
    let count = (JSON_LEN_MAX / 2 / longest.unwrap_or(1)).clamp(1, REQUESTS_MAX);
    let (mut all, mut first) = (Cost::default(), 0);
    for part in requests.chunks(count) {
        let requests = part.to_vec();
        let mut cost = client.dry_run(&DryRun { requests }).await?;
        cost.refusals.iter_mut().for_each(|it| it.request += first);
        first += part.len() as u32;
        all.effects.extend(cost.effects);
        all.refusals.extend(cost.refusals);
    }
    Ok(all)
}
