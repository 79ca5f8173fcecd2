//! The load balancing mode and the leader's plan.

use api::ApiError;
use api::balancing::{Balancing, BalancingMode, BalancingSet};
use hostd_state::{Command, State};

use crate::http::call::{Call, Reply};

pub(super) async fn balancing_get(call: Call) -> Result<Reply, ApiError> {
    let (mode, revision) = call.look(State::balancing)?;
    let note = |note: String| Balancing {
        notes: vec![note],
        ..Balancing::default()
    };
    let plan = match mode {
        BalancingMode::Off => Balancing::default(),
        _ => match call.services()?.balancer.latest_plan().await {
            Ok(Some(plan)) => plan,
            Ok(None) => note("the first measurements take about a minute".to_owned()),
            Err(error) => note(format!("could not get the leader's plan: {error}")),
        },
    };
    Reply::json(&Balancing { mode, ..plan }, revision)
}

pub(super) async fn balancing_set(call: Call) -> Result<Reply, ApiError> {
    let set: BalancingSet = call.body()?;
    let command = Command::BalancingSet { mode: set.mode };
    let (revision, _) = call.propose("balancing", command).await?;
    Reply::json(&set, revision)
}
