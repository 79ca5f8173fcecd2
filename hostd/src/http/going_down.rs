//! Asks the other hosts whether they stay, because the state learns of a power-off only later.

use std::sync::Arc;
use std::time::Duration;

use api::ids::HostId;
use axum::routing::get;
use axum::{Json, Router};
use futures_util::future::join_all;

use super::context::Services;
use crate::balancing::fetch;
use crate::host::SystemApi;

const PATH: &str = "/host/going-down";
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

/// The route for other hosts. Serve it only to authenticated members.
pub(crate) fn service(system: Arc<dyn SystemApi>) -> Router {
    let answer = move || async move { Json(system.is_going_down()) };
    Router::new().route(PATH, get(answer))
}

/// The other hosts that answer, and do not say that they are going down.
pub(super) async fn staying(services: &Services) -> Vec<HostId> {
    let (cluster, others) = (&services.cluster, &*services.others);
    let ask = async |host| {
        let goes_down = fetch::<bool>(others, host, PATH, ANSWER_WITHIN).await;
        (!matches!(goes_down, Ok(true))).then_some(host)
    };
    let answers = join_all(cluster.answering().await.into_iter().map(ask)).await;
    answers.into_iter().flatten().collect()
}
