//! Small requests read as many VM records in a large cluster as in a small one.

use std::sync::mpsc;
use std::time::Duration;

use api::ids::VmId;
use api::units::Millis;
use hostd::cluster::Cluster;
use hostd_state::{Command, Meta, State};
use serde_json::json;

use super::super::raw::Raw;
use super::{cluster, in_project, member, parse, vm};

/// Who asks, the request, its body and the expected status.
const REQUESTS: [(usize, &str, Option<&str>, u16); 11] = [
    (0, "GET /vms/vm3", None, 200),
    (0, "GET /vms/missing", None, 404),
    (0, "GET /vms?limit=2", None, 200),
    (0, "GET /vms?limit=2&offset=6", None, 200),
    (
        0,
        "POST /roles",
        Some(r#"{"name": "r", "actions": []}"#),
        201,
    ),
    (
        0,
        "POST /roles",
        Some(r#"{"name": "r", "actions": []}"#),
        409,
    ),
    (0, "DELETE /roles/r", None, 204),
    (
        0,
        "PATCH /vms/vm3",
        Some(r#"{"revision": 1, "notes": "n"}"#),
        409,
    ),
    (1, "GET /vms/own", None, 200),
    (1, "GET /vms?limit=2", None, 200),
    (
        1,
        "POST /roles",
        Some(r#"{"name": "r", "actions": []}"#),
        403,
    ),
];

/// Stops all timers while the result lives, because periodic work such as the leader's also reads
/// records. Tokio does not advance a paused clock while a blocking task runs.
fn freeze_timers() -> mpsc::Sender<()> {
    let (guard, dropped) = mpsc::channel();
    // The limit ends the test if a request waits for a timer.
    tokio::task::spawn_blocking(move || dropped.recv_timeout(Duration::from_secs(100)));
    tokio::time::pause();
    guard
}

/// The number of records that each request reads.
async fn costs(cluster: &Cluster, callers: &mut [Raw<'_>]) -> Vec<u64> {
    let resources = cluster.watch_resources();
    let mut costs = Vec::new();
    for (caller, request, body, status) in REQUESTS {
        let (method, path) = request.split_once(' ').unwrap();
        let before = cluster.read(State::records_read);
        let answer = callers[caller]
            .send(method, &format!("/api/v1{path}"), body)
            .await;
        assert_eq!(answer.status, status, "{request}: {answer:?}");
        costs.push(cluster.read(State::records_read) - before);
        assert!(
            !resources.has_changed().unwrap(),
            "{request} wakes the reconcilers, which read every VM"
        );
    }
    costs
}

#[tokio::test]
#[cfg_attr(
    not(debug_assertions),
    ignore = "records are counted only with debug assertions"
)]
async fn small_requests_do_not_depend_on_the_number_of_vms() {
    let (mut lab, admin) = cluster().await;
    member(&lab, &admin, "ann", "operator", "project:ours").await;
    vm(&in_project(&admin, "ours"), "own").await;
    lab.stop_reconcilers().await;
    let _frozen = freeze_timers();
    let mut callers = [
        Raw::with_token(&lab, lab.secret("admin").await),
        Raw::with_token(&lab, lab.secret("ann").await),
    ];
    let cluster = lab.context.cluster().unwrap();
    let create = |number: u32| {
        let spec = json!({"name": format!("vm{number}"), "memory": 64, "vcpus": 1, "boot": {"firmware": {}}});
        let command = Command::VmCreate {
            vm: VmId::mint(),
            host: lab.context.host().unwrap(),
            spec: parse(spec),
            macs: Vec::new(),
        };
        cluster.propose(Meta::host(Millis::now()), command)
    };
    futures_util::future::try_join_all((0..10).map(create))
        .await
        .unwrap();
    let small = costs(cluster, &mut callers).await;
    futures_util::future::try_join_all((10..100).map(create))
        .await
        .unwrap();
    let large = costs(cluster, &mut callers).await;
    for ((request, small), large) in REQUESTS.iter().zip(small).zip(large) {
        assert!(
            large <= small,
            "{request:?} read {small} records, and then {large}"
        );
    }

    let before = cluster.read(State::records_read);
    callers[0].send("GET", "/api/v1/vms", None).await;
    assert!(
        cluster.read(State::records_read) - before > 100,
        "a whole list is counted"
    );
}
