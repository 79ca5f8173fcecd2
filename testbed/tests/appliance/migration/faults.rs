//! Kills each VM process, each daemon and the link in each phase of a migration.
//!
//! The guest must survive with its TCP connection unless the killed process was the owner's. In
//! that case the VM must boot again with every synced write.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use api::migration::{BANDWIDTH_MIN, MigrationPhase};
use api::tasks::TaskPhase;
use testbed::cluster::{all_up, leader};
use testbed::expect::{eventually, secs};
use testbed::lab::BOOT;

use super::fixture::{DAEMON, Fixture, VMM};

/// The latency of the leader's link, so that the leader reports a switch-over before the other
/// hosts act on it. A round trip must stay below the Raft heartbeat.
const LEADER_LATENCY: Duration = Duration::from_millis(120);
/// How long the link stays down at the switch-over. Shorter than a VM's lease.
const LINK_DOWN: Duration = secs(20);
/// How many migrations may pass through a phase too quickly to observe.
const ATTEMPTS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    SourceProcess,
    DestinationProcess,
    SourceDaemon,
    DestinationDaemon,
    Link,
}

/// Injects a fault into one migration between the two followers. Returns false if the phase was
/// missed and nothing was injected.
async fn inject(fixture: &mut Fixture<'_>, phase: MigrationPhase, fault: Fault) -> Result<bool> {
    let leader = eventually("a leader is elected", BOOT, async || {
        leader(fixture.lab.appliances()).await.map(Some)
    })
    .await?;
    fixture.api = fixture.lab.appliances()[leader].api.clone();
    if fixture.owner == leader {
        fixture.migrate((leader + 1) % 3).await?;
    }
    let source = fixture.owner;
    let destination = 3 - source - leader;
    let victim = match fault {
        Fault::SourceProcess => Some((source, VMM)),
        Fault::DestinationProcess => Some((destination, VMM)),
        Fault::SourceDaemon => Some((source, DAEMON)),
        Fault::DestinationDaemon => Some((destination, DAEMON)),
        Fault::Link => None,
    };
    // The guest is small: only a limit makes these phases long enough to be reported.
    let is_copy = matches!(phase, MigrationPhase::Disks | MigrationPhase::Memory);
    let limit = is_copy.then_some(BANDWIDTH_MIN);
    if phase == MigrationPhase::Memory {
        fixture.add_ballast(4).await?;
    }
    fixture.lab.network()?.delay_link(leader, LEADER_LATENCY);
    let task = fixture.begin(destination, limit).await?;

    let mut pid = None;
    let hit = loop {
        if let (Some((host, command)), None) = (victim, pid) {
            pid = fixture.processes(host, command)?.pop();
        }
        let seen = fixture.api.task_get(task, None).await?;
        ensure!(
            !matches!(seen.phase, TaskPhase::Failed { .. }),
            "failed before the fault: {seen:?}"
        );
        let reached = seen
            .migration
            .context("no migration record")?
            .progress
            .phase;
        if reached > phase {
            break false;
        }
        if reached == phase && pid.is_some() == victim.is_some() {
            break true;
        }
        tokio::time::sleep(Duration::from_millis(40)).await;
    };
    let mut injected = hit;
    if let (true, Some((host, command)), Some(pid)) = (hit, victim, pid) {
        if let Err(error) = fixture.lab.appliances()[host].agent()?.kill(pid) {
            // The source process exits by itself after the switch-over.
            ensure!(!fixture.processes(host, command)?.contains(&pid), error);
            injected = false;
        }
    } else if hit {
        fixture.lab.network()?.cut_off(destination);
        if phase == MigrationPhase::SwitchOver {
            // Success, failure and no result yet are all valid; the outcome is checked below.
            let _ = fixture.api.task_wait(task, LINK_DOWN).await;
        } else {
            // The source must give up and keep the guest running while the link is still down.
            let ended = fixture.outcome(task).await?;
            ensure!(ended.phase != TaskPhase::Succeeded, "{ended:?}");
            fixture.workload.verify().await?;
        }
    }
    fixture.lab.network()?.mend();

    let outcome = fixture.outcome(task).await?.phase;
    for appliance in fixture.lab.appliances() {
        appliance.ready(BOOT).await?;
        all_up(appliance).await?;
    }
    let owner = fixture.assigned_host().await?;
    if injected && victim == Some((owner, VMM)) {
        fixture.restart().await?;
    } else {
        let expected = if outcome == TaskPhase::Succeeded {
            destination
        } else {
            source
        };
        ensure!(owner == expected, "on host {owner} after {outcome:?}");
    }
    fixture.check_runs_on(owner).await?;
    Ok(injected)
}

/// Every fault in one phase.
pub async fn each_in(fixture: &mut Fixture<'_>, phase: MigrationPhase) -> Result<()> {
    let faults = [
        Fault::DestinationProcess,
        Fault::DestinationDaemon,
        Fault::SourceDaemon,
        Fault::SourceProcess,
        Fault::Link,
    ];
    inject_all(fixture, faults.map(|fault| (phase, fault))).await
}

/// Every fault once, and every phase at least once.
pub async fn sample(fixture: &mut Fixture<'_>) -> Result<()> {
    let cases = [
        (MigrationPhase::Preparing, Fault::DestinationDaemon),
        (MigrationPhase::Disks, Fault::SourceDaemon),
        (MigrationPhase::Memory, Fault::SourceProcess),
        (MigrationPhase::SwitchOver, Fault::DestinationProcess),
        (MigrationPhase::SwitchOver, Fault::Link),
    ];
    inject_all(fixture, cases).await
}

async fn inject_all(fixture: &mut Fixture<'_>, cases: [(MigrationPhase, Fault); 5]) -> Result<()> {
    'cases: for (phase, fault) in cases {
        let (case, started) = (
            format!("{fault:?} fault in phase {phase:?}"),
            Instant::now(),
        );
        for _ in 0..ATTEMPTS {
            if inject(fixture, phase, fault).await.context(case.clone())? {
                let (owner, elapsed) = (fixture.owner, started.elapsed());
                println!("{case}: passed in {elapsed:.0?}, the VM is on host {owner}");
                continue 'cases;
            }
        }
        bail!("{case}: the phase was missed {ATTEMPTS} times");
    }
    // No fault may leave the VM unable to migrate.
    fixture.migrate((fixture.owner + 1) % 3).await.map(drop)
}
