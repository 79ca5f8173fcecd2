//! The storage survey.

use api::ApiError;
use api::survey::{FindingSelect, SurveyStart};
use hostd_state::State;
use hostd_state::jobs::survey::SurveyChange;

use crate::http::call::{Call, Reply};
use crate::http::error::not_found;

pub(super) async fn survey_get(call: Call) -> Result<Reply, ApiError> {
    let (survey, revision) = call.look(State::storage_survey)?;
    Reply::json(&survey, revision)
}

pub(super) async fn survey_start(call: Call) -> Result<Reply, ApiError> {
    let request: SurveyStart = call.body()?;
    let Some(reference) = request.pool else {
        return change(call, "all storage", SurveyChange::Start { pool: None }).await;
    };
    let (pool, _) = call.look(|state| state.pool_ref(&reference).map(|it| it.id))?;
    let pool = Some(pool.ok_or_else(|| not_found("pool", &reference))?);
    change(call, &reference.to_string(), SurveyChange::Start { pool }).await
}

pub(super) async fn survey_adopt(call: Call) -> Result<Reply, ApiError> {
    let request: FindingSelect = call.body()?;
    change(call, &request.id, SurveyChange::Adopt(request.clone())).await
}

pub(super) async fn survey_delete(call: Call) -> Result<Reply, ApiError> {
    let request: FindingSelect = call.body()?;
    change(call, &request.id, SurveyChange::Delete(request.clone())).await
}

async fn change(call: Call, object: &str, change: SurveyChange) -> Result<Reply, ApiError> {
    call.propose(object, change.command()).await?;
    survey_get(call).await
}
