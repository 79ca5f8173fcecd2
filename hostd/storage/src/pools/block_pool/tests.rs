//! Calls and probes of a block pool whose storage is slow or hung.

use api::FaultCode;
use api::ids::{HostId, VolumeId};
use tokio::time::timeout;

use super::*;
use crate::driver::stub::Stub;
use crate::file::overlays::tests::open;
use crate::file::shared::tests::mounted;

#[tokio::test]
async fn a_capacity_timeout_is_no_outage_of_an_existing_ceph_pool() {
    let data = tempfile::tempdir().unwrap();
    let ceph = r#"{"ceph_rbd": {"monitors": ["m"], "pool": "p", "user": "u", "key": "k"}}"#;
    let lvm = format!(
        r#"{{"lvm_thin": {{"host": "{}", "disks": []}}}}"#,
        HostId::mint()
    );
    let slow = Stub(|| Err(DriverError::Unreachable("too slow".to_owned())));
    let denied = Stub(|| Err(DriverError::Denied("wrong key".to_owned())));
    for (kind, founded, driver, cause) in [
        (ceph, true, slow, None),
        (r#"{"replicated": {"disks": []}}"#, true, slow, None),
        (ceph, false, slow, Some("too slow")),
        (ceph, true, denied, Some("wrong key")),
        (lvm.as_str(), true, slow, Some("too slow")),
    ] {
        let plan = PoolPlan {
            pool: PoolId::mint(),
            kind: serde_json::from_str(kind).unwrap(),
            founded,
        };
        let pool = Arc::new(BlockPool::healthy(Arc::new(driver), mounted(data.path())));
        pool.clone().ensure(&plan, true).await.unwrap();
        let _finished = pool.next_probe.lock().await;
        let found = pool.health.borrow().clone().err().map(|it| it.cause);
        assert_eq!(found.as_deref(), cause, "{plan:?}");
    }
}

#[tokio::test]
async fn a_job_that_outlasts_a_failed_probe_is_not_repeated_for_its_task() {
    let data = tempfile::tempdir().unwrap();
    let pool = BlockPool::healthy(Arc::new(open(data.path())), mounted(data.path()));
    let (object, task) = (Object::Volume(VolumeId::mint()), TaskId::mint());
    let (release, blocked) = std::sync::mpsc::channel::<()>();
    let (started, has_started) = oneshot::channel();
    let call = pool.run_job_once(object, task, move |_| {
        started.send(()).unwrap();
        blocked.recv().unwrap();
        Ok(())
    });
    let outage = async {
        has_started.await.unwrap();
        pool.health
            .send_modify(|health| *health = Err(unresponsive()));
    };
    assert_eq!(
        tokio::join!(call, outage).0.unwrap_err().code,
        FaultCode::PoolAway
    );

    pool.health.send_modify(|health| *health = Ok(()));
    release.send(()).unwrap();
    let next = TaskId::mint();
    for (task, runs) in [(task, false), (next, true), (next, true)] {
        let call = pool.run_job_once(object, task, |_| Err(DriverError::Fenced));
        assert_eq!(call.await.is_err(), runs);
    }
}

#[tokio::test]
async fn callers_stop_waiting_for_a_hung_pool() {
    let data = tempfile::tempdir().unwrap();
    let pool = BlockPool::healthy(Arc::new(open(data.path())), mounted(data.path()));
    let [stuck, other] = [(); 2].map(|()| Object::Volume(VolumeId::mint()));
    let (_release, blocked) = std::sync::mpsc::channel::<()>();
    let call = pool.call(stuck, move |_| Ok(blocked.recv()));
    let outage = async {
        assert_eq!(pool.call(other, |driver| driver.list()).await, Ok(vec![]));
        pool.health
            .send_modify(|health| *health = Err(unresponsive()));
    };
    let both = timeout(CALL_LIMIT / 2, futures_util::future::join(call, outage));
    assert_eq!(both.await.unwrap().0.unwrap_err().code, FaultCode::PoolAway);
    assert_eq!(pool.list().await.unwrap_err().code, FaultCode::PoolAway);
}
