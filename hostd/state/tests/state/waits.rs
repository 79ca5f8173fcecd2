//! What tasks and VMs wait for.

use api::FaultCode;
use api::condition::Condition;
use api::ids::TaskId;
use hostd_state::{Command, Report, VmReport};

use crate::common::three::{self, NAS};
use crate::common::*;

impl World {
    pub fn wait_of(&self, task: TaskId) -> Option<Condition> {
        let view = self.state.task_view(self.state.task(task).unwrap());
        view.waiting.map(|it| *it)
    }

    fn begin(&mut self, command: Command) -> TaskId {
        self.ok(command).outcome.task.unwrap()
    }
}

fn running() -> World {
    let mut world = three::world();
    world.ok(raise());
    three::runs(&mut world, WEB, three::on_disks("web", &["root"]));
    world
}

#[test]
fn a_shutdown_waits_for_the_guest_and_then_for_its_unreachable_host() {
    let mut world = running();
    let stop = world.stop(WEB);
    let task = world.begin(stop);
    let wait = world.wait_of(task).unwrap();
    assert_eq!(wait.code, FaultCode::WaitsForGuest);
    assert_eq!(Some(wait.since), world.vm(WEB).changing_since);

    world.ok(Command::HostSilent { host: HOST });
    let later = world.wait_of(task).unwrap();
    assert_eq!(later.cause, "host `alpha` is unreachable");
    assert!(later.since > wait.since);
    assert_eq!(world.vm(WEB).changing_since, Some(wait.since));

    world.ok(Command::HostHeard { host: HOST });
    world.ok(observed(WEB, 1, VmReport::Ended(api::vms::VmExit::Stopped)));
    assert_eq!(
        (world.wait_of(task), world.vm(WEB).changing_since),
        (None, None)
    );
}

#[test]
fn a_task_names_the_pool_that_its_host_cannot_reach() {
    let mut world = running();
    let kill = world.kill(WEB);
    let task = world.begin(kill);
    assert_eq!(world.wait_of(task), None);
    let (pool, host, report) = (NAS, HOST, Report::Failed(fault(FaultCode::PoolAway)));
    world.ok(Command::PoolObserved { pool, host, report });
    assert!(
        world
            .wait_of(task)
            .unwrap()
            .cause
            .starts_with("pool `nas`: ")
    );
}

#[test]
fn a_reported_wait_keeps_its_time_and_ends_with_progress() {
    let mut world = World::furnished();
    world.ok(raise());
    let create = world.volume_create(ROOT, "root", 64);
    let task = world.begin(create);
    let mut report = |cause: &str| {
        let why = Some(hostd_state::Fault::new(
            FaultCode::VolumeInUse,
            cause,
            "wait",
        ));
        world.ok(Command::TaskWaits { task, why });
        world.wait_of(task).unwrap()
    };
    let (first, second) = (report("first"), report("second"));
    assert_eq!((second.since, &*second.cause), (first.since, "second"));
    let (volume, report) = (ROOT, Report::Progress(api::units::Percent(5)));
    world.ok(Command::VolumeObserved { volume, report });
    assert_eq!(world.wait_of(task), None);
}
