//! Runs generated sequences of ordinary commands on two clusters, and compares each step's result
//! with a model. The model states what a user expects, and shares no code with the product.
//!
//! Events take storage, configuration or clocks out of step. Three invariants must survive them:
//!
//! 1. What was on storage after the event stays readable until an administrator deletes it.
//! 2. Every VM with intact data can be started.
//! 3. Every backup that succeeds equals its disks.
//!
//! Every task also ends or names what it waits for, no hint advises deleting intact data, and a
//! request that the table of conflicts allows during a backup succeeds. A VM that is shown as
//! protected fails over when its host is lost. Whatever an operator deletes or overwrites can be
//! brought back.
//!
//! To add a step, give it a [`steps::Step`], list it in `steps.rs`, and write one function that
//! sends its requests and updates the model.

mod fields;
mod model;
mod steps;

mod lab;
mod run;

mod captures;
mod changes;
mod conflicts;
mod disorder;
mod host_loss;
mod schedules;
mod sites;
mod undo;

mod clocks;
mod recovery;
mod repository;
mod second_cluster;

mod check;
mod guest;
mod report;
mod storage;

use std::env;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures_util::{StreamExt as _, stream};
use hostd_testing::Random;
use tokio::sync::OnceCell;

use self::lab::Lab;
use self::report::Report;
use self::run::Run;
use self::steps::Sequence;

/// Sequences leave their objects behind, which slows a cluster down.
const SEQUENCES_PER_LAB: usize = 16;

#[tokio::test]
async fn sequences_of_commands_have_the_intended_results() -> Result<ExitCode> {
    let sequences = match env::var("LQX_MODEL_STEPS") {
        Ok(text) => text.trim().split(' ').map(steps::parse).collect(),
        Err(_) => Ok(steps::quick(&mut random()?)),
    };
    run_all(&mut sequences?.into_iter()).await
}

#[tokio::test]
async fn regressions_have_the_intended_results() -> Result<ExitCode> {
    run_all(&mut steps::REGRESSIONS.iter().map(|it| it.to_vec())).await
}

#[tokio::test]
#[ignore = "takes many minutes"]
async fn soak_all_triples() -> Result<ExitCode> {
    run_wanted(steps::triples()).await
}

#[tokio::test]
#[ignore = "takes many minutes"]
async fn soak_all_events() -> Result<ExitCode> {
    run_wanted(steps::event_triples(&mut random()?)).await
}

#[tokio::test]
#[ignore = "takes many minutes"]
async fn soak_random_walks() -> Result<ExitCode> {
    run_walks(steps::walk).await
}

#[tokio::test]
#[ignore = "takes many minutes"]
async fn soak_random_events() -> Result<ExitCode> {
    run_walks(steps::walk_with_events).await
}

#[tokio::test]
#[ignore = "takes many minutes"]
async fn soak_random_trees() -> Result<ExitCode> {
    run_walks(steps::tree).await
}

#[tokio::test]
#[ignore = "takes many minutes"]
async fn soak_random_disorder() -> Result<ExitCode> {
    run_walks(steps::disorderly).await
}

async fn run_wanted(sequences: Vec<Sequence>) -> Result<ExitCode> {
    let wanted = env::var("LQX_MODEL_WITH").ok();
    let wanted = wanted.as_deref().map(steps::parse).transpose()?;
    let is_wanted = |it: &Sequence| wanted.iter().flatten().all(|step| it.contains(step));
    run_all(&mut sequences.into_iter().filter(is_wanted)).await
}

async fn run_walks(generate: fn(&mut Random) -> Sequence) -> Result<ExitCode> {
    let end = Instant::now() + Duration::from_secs(60 * number("LQX_MODEL_MINUTES", 10)?);
    let mut random = random()?;
    let walk = || (Instant::now() < end).then(|| generate(&mut random));
    run_all(&mut std::iter::from_fn(walk)).await
}

async fn run_all(sequences: &mut dyn Iterator<Item = Sequence>) -> Result<ExitCode> {
    let (mut sequences, mut report) = (sequences.peekable(), Report::default());
    let jobs = number("LQX_MODEL_JOBS", 8)?.max(1) as usize;
    while sequences.peek().is_some() {
        let shared = OnceCell::new();
        let perform = async |number, steps: Sequence| {
            let own;
            let lab = if steps.iter().any(|it| it.needs_own_lab()) {
                let sites = 1 + usize::from(steps.iter().any(|it| it.crosses_sites()));
                own = Lab::start(steps::storage(&steps), sites).await?;
                &own
            } else {
                shared.get_or_try_init(|| Lab::start("nfs", 2)).await?
            };
            anyhow::Ok(Run::perform(lab, number, steps).await)
        };
        let batch = sequences.by_ref().take(SEQUENCES_PER_LAB).enumerate();
        let runs = batch.map(|(number, steps)| Box::pin(perform(number, steps)));
        let mut outcomes = stream::iter(runs).buffer_unordered(jobs);
        while let Some(outcome) = outcomes.next().await {
            report.add(outcome?);
        }
    }
    report.finish()
}

fn random() -> Result<Random> {
    number("LQX_MODEL_SEED", 1).map(Random)
}

fn number(variable: &'static str, default: u64) -> Result<u64> {
    env::var(variable).map_or(Ok(default), |text| text.parse().context(variable))
}
