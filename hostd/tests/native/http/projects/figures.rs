//! What authorization adds to a list of 1,000 VMs among 100 projects.

use std::hint::black_box;
use std::time::{Duration, Instant};

use api::access::Action;
use api::projects::ObjectKind;
use api::users::Role;
use hostd_state::rules::access::{Resource, Rights};

use super::super::raw::Raw;
use super::{body, cluster, grant, in_project, member, vm};

const ROUNDS: usize = 201;

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

/// A cluster-wide role skips the check of each VM. A user with one grant per project needs all 1,000
/// checks for the same reply. Requests alternate, so both see the same load.
#[tokio::test]
#[ignore = "a measurement that creates 1,000 VMs"]
async fn figures_authorization_of_a_list() {
    let (lab, admin) = cluster().await;
    lab.user(&admin, "all", Role::None).await;
    for project in (0..100).map(|number| format!("p{number}")) {
        admin
            .project_create(body!({"name": project}))
            .await
            .unwrap();
        let scope = format!("project:{project}");
        grant(&admin, "viewer", "user:all", &scope).await.unwrap();
        for number in 0..10 {
            vm(&in_project(&admin, &project), &format!("vm{number}")).await;
        }
    }
    member(&lab, &admin, "one", "viewer", "project:p7").await;
    let mut callers = Vec::new();
    for (user, count) in [("admin", "1000"), ("all", "1000"), ("one", "10")] {
        let caller = Raw::with_token(&lab, lab.secret(user).await);
        callers.push((caller, count, Vec::new()));
    }
    for _ in 0..ROUNDS {
        for (caller, count, times) in &mut callers {
            let start = Instant::now();
            let answer = caller.send("GET", "/api/v1/vms", None).await;
            times.push(start.elapsed());
            assert_eq!(answer.headers["lqx-total"], *count);
        }
    }
    let medians: Vec<_> = callers.into_iter().map(|it| median(it.2)).collect();
    let checks = lab.context.cluster().unwrap().read(|state| {
        let user = state.user_named(&"all".parse().unwrap()).unwrap().id;
        let token = state.tokens().find(|token| token.user == user).unwrap();
        let measure = |_| {
            let start = Instant::now();
            let rights = Rights::of_token(state, black_box(token));
            let vms = state
                .vms()
                .map(|vm| Resource::Object(ObjectKind::Vm, vm.id.0));
            let visible = vms.filter(|vm| rights.allows(state, Action::View, *vm));
            assert_eq!(visible.count(), 1000);
            start.elapsed()
        };
        median((0..ROUNDS).map(measure).collect())
    });
    let percent = |time: Duration| 100.0 * time.as_secs_f64() / medians[0].as_secs_f64();
    println!(
        "list of 1,000 VMs, median of {ROUNDS}: unfiltered {:?}; 100 grants {:?} ({:+.1} %); \
         one project {:?}; the checks alone {checks:?} ({:.1} %)",
        medians[0],
        medians[1],
        percent(medians[1]) - 100.0,
        medians[2],
        percent(checks),
    );
    assert!(percent(checks) <= 10.0);
}
