//! A synthetic day of load: balancing must relieve the hosts without moving VMs back and forth.

use api::balancing::{BalancingMode, Recommendation};
use hostd_state::Command;

use super::simulation::{HOSTS, ROUNDS_PER_HOUR, Simulation};

/// A seeded sequence of numbers from 0 to 1.
fn random(seed: u64) -> impl FnMut() -> f64 {
    let mut random = hostd_testing::Random(seed);
    move || random.fraction()
}

/// Replays 24 hours of 24 VMs. `level` gives a VM's mean demand from its first host and the hour.
/// Every sample varies by up to 40%, and each VM doubles its demand for two minutes an hour.
/// Returns the migrations with their hours, and the unserved CPU-hours.
fn replay(
    seed: u64,
    mode: BalancingMode,
    level: fn(usize, f64) -> f64,
) -> (Vec<(f64, Recommendation)>, f64) {
    let (mut cluster, mut random) = (Simulation::new(), random(seed));
    cluster.world.ok(Command::BalancingSet { mode });
    let vms: Vec<_> = (0..24)
        .map(|n| {
            (
                cluster.start(HOSTS[n % 3], 0.0, |_| ()),
                n % 3,
                0.7 + 0.6 * random(),
                random(),
            )
        })
        .collect();
    let mut moves = Vec::new();
    for round in 0..24 * ROUNDS_PER_HOUR {
        let hour = f64::from(round) / f64::from(ROUNDS_PER_HOUR);
        for (vm, group, size, phase) in &vms {
            let burst = if (hour + phase).fract() < 2.0 / 60.0 {
                2.0
            } else {
                1.0
            };
            cluster.demand.insert(
                *vm,
                level(*group, hour) * size * burst * (0.6 + 0.8 * random()),
            );
        }
        moves.extend(cluster.round().map(|next| (hour, next)));
    }
    (moves, cluster.unserved)
}

#[test]
fn a_day_of_office_and_batch_load_is_served_without_oscillation() {
    let level = |group, hour: f64| {
        let ramp = |from: f64, to: f64| (hour - from).min(to - hour).clamp(0.0, 1.0);
        match group {
            0 => 0.3 + 2.3 * ramp(8.0, 18.0),
            1 => 0.3 + 2.3 * (ramp(0.0, 5.0) + ramp(20.0, 25.0)),
            _ => 0.9,
        }
    };
    for seed in 1..=3 {
        let (_, unbalanced) = replay(seed, BalancingMode::Off, level);
        let (moves, balanced) = replay(seed, BalancingMode::Automatic, level);
        println!(
            "seed {seed}: {} migrations, unserved {unbalanced:.1} -> {balanced:.1} CPU-hours",
            moves.len()
        );
        assert!(balanced < unbalanced / 10.0);
        assert!(moves.len() <= 15, "{moves:#?}");
        for (index, (hour, next)) in moves.iter().enumerate() {
            assert!(next.gain_cpu_seconds > next.cost_cpu_seconds);
            // Four times the cooldown, so the cooldown alone does not pass this test.
            for (_, earlier) in moves[..index].iter().filter(|(then, _)| hour - then < 4.0) {
                assert!(
                    (earlier.vm, earlier.from) != (next.vm, next.to),
                    "{moves:#?}"
                );
            }
        }
    }
}

#[test]
fn noise_moves_nothing_once_a_cluster_without_spare_capacity_is_balanced() {
    for seed in 1..=2 {
        let (moves, _) = replay(seed, BalancingMode::Automatic, |group, _| {
            [2.6, 1.8, 1.2][group]
        });
        assert!(!moves.is_empty());
        assert!(moves.iter().all(|(hour, _)| *hour < 1.0), "{moves:#?}");
    }
}
