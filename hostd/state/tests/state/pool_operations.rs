//! Generates the manual's table of operations by kind of pool. Each cell is the state machine's
//! answer to the real request. `UPDATE_EXPECT=1` rewrites the table.

use std::fs;

use api::ids::{HostId, PoolId, VolumeId};
use api::volumes::VolumeMove;
use expect_test::expect_file;
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::{Command, Refused, Report, VmReport};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::three::{self, BETA, GAMMA, on_disks};
use crate::common::*;
use crate::{datastore, import, replicated};

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/operating/pool-operations.md"
);
const DISK: VolumeId = VolumeId(Uuid::from_u128(300));
const COPY: VolumeId = VolumeId(Uuid::from_u128(301));
const HOSTS: [HostId; 3] = [HOST, BETA, GAMMA];

/// The refusals that follow from the kind of pool. Any other is a mistake in this test.
const CAUSES: [&str; 5] = [
    "does not support",
    "cannot be imported into",
    "a shared folder must be created",
    "has LVM snapshots",
    "is bound to host",
];

type Answer = Result<(), Refused>;
type Operation = fn(&mut Site) -> Answer;

const OPERATIONS: [(&str, Operation); 17] = [
    ("Create a linked clone", Site::linked_clone),
    ("Create a shared folder", |site| {
        site.volume(json!({"kind": "folder"}))
    }),
    ("Import a VM", |site| {
        let command = import::import_into(&mut site.world, site.pool);
        site.request(command)
    }),
    ("Grow a volume", |site| site.vm()?.grow()),
    ("Take a snapshot", |site| site.vm()?.snapshot().map(|_| ())),
    ("Clone a VM into the pool", |site| site.vm()?.clone_vm()),
    ("Move a volume in", |site| {
        site.reverse().vm()?.start().move_volume()
    }),
    ("Move a volume out", |site| site.vm()?.start().move_volume()),
    ("Move a volume in with snapshots", |site| {
        site.reverse().vm()?.snapshot()?.start().move_volume()
    }),
    ("Move a volume out with snapshots", |site| {
        site.vm()?.snapshot()?.start().move_volume()
    }),
    ("Move a volume in and drop snapshots", |site| {
        site.reverse().vm()?.snapshot()?.start().move_with(true)
    }),
    ("Move a volume out and drop snapshots", |site| {
        site.vm()?.snapshot()?.start().move_with(true)
    }),
    ("Move a linked clone in", |site| {
        site.reverse().linked_clone()?;
        site.move_volume()
    }),
    ("Move a linked clone out", |site| {
        site.linked_clone()?;
        site.move_volume()
    }),
    ("Live-migrate a VM", |site| site.vm()?.start().migrate()),
    ("Live-migrate a VM with snapshots", |site| {
        site.vm()?.snapshot()?.start().migrate()
    }),
    ("Fail over", |site| site.vm()?.start().is_protected()),
];

/// A cluster with the pool under test. `None` is local storage.
struct Site {
    world: World,
    pool: Option<&'static str>,
    /// The destination of moves.
    other: Option<&'static str>,
}

/// A new cluster for each column.
fn sites() -> [(&'static str, Site); 7] {
    let lvm = |host: HostId| json!({"lvm_thin": {"host": host, "disks": ["a"]}});
    let key = "AQAAAAAAAAAAABAAAAAAAAAAAAAAAAAAAAAAAA==";
    let ceph = json!({"ceph_rbd": {"monitors": ["a"], "pool": "vms", "user": "lqx", "key": key}});
    let iscsi = json!({"portal": "a", "target": "iqn.2025-01.test:vms", "state_pool": "nas"});
    [
        ("Local", with_pools(&[]), None),
        ("NFS", with_pools(&[]), Some("nas")),
        ("Replicated", replicated::serving_three(), Some("fast")),
        ("Shared LUN", datastore::serving(true), Some("san")),
        ("Ceph RBD", with_pools(&[ceph]), Some("pool0")),
        (
            "LVM thin",
            with_pools(&[lvm(HOST), lvm(BETA)]),
            Some("pool0"),
        ),
        (
            "iSCSI",
            with_pools(&[json!({"iscsi": iscsi})]),
            Some("pool0"),
        ),
    ]
    .map(|(title, world, pool)| {
        let other = pool.is_none().then_some("nas");
        (title, Site { world, pool, other })
    })
}

/// Three hosts with the NFS pool `nas`, and with `pool0`, `pool1` and so on.
pub fn with_pools(kinds: &[Value]) -> World {
    let mut world = three::world();
    world.ok(raise());
    for (index, kind) in kinds.iter().enumerate() {
        let (pool, task) = (PoolId(Uuid::from_u128(310 + index as u128)), world.task());
        let spec = from_value(json!({"name": format!("pool{index}"), "kind": kind})).unwrap();
        world.ok(Command::PoolCreate { pool, task, spec });
        for host in HOSTS {
            let report = Report::Ready;
            world.ok(Command::PoolObserved { pool, host, report });
        }
        let mut status = json!({"total_bytes": 1 << 30, "used_bytes": 0});
        if kind.get("iscsi").is_some() {
            status["luns"] = json!([{
                "number": 1, "wwid": "naa.1", "size_bytes": 64 << 20,
                "blank": true, "reservations": true,
            }]);
        }
        let status = from_value(status).unwrap();
        world.ok(Command::PoolMeasured { pool, status });
    }
    world
}

impl Site {
    fn request(&mut self, command: Command) -> Answer {
        self.world.apply(command).map(drop)
    }

    /// Makes the pool under test the destination of moves.
    fn reverse(&mut self) -> &mut Self {
        std::mem::swap(&mut self.pool, &mut self.other);
        self
    }

    fn volume(&mut self, mut spec: Value) -> Answer {
        spec["name"] = json!("disk");
        spec["size"] = json!(64);
        spec["host"] = json!("alpha");
        spec["pool"] = json!(self.pool);
        let (volume, task, host) = (DISK, self.world.task(), HOST);
        let spec = from_value(spec).unwrap();
        self.request(Command::VolumeCreate {
            volume,
            task,
            host,
            spec,
        })?;
        let report = Report::Ready;
        self.request(Command::VolumeObserved { volume, report })
    }

    fn linked_clone(&mut self) -> Answer {
        self.volume(json!({"from_image": "debian", "clone": "linked"}))
    }

    fn vm(&mut self) -> Result<&mut Self, Refused> {
        self.volume(json!({}))?;
        self.request(create(WEB, on_disks("web", &["disk"])))?;
        Ok(self)
    }

    fn start(&mut self) -> &mut Self {
        let start = self.world.start(WEB);
        self.world.ok(start);
        self.world.ok(observed(WEB, 1, VmReport::Running));
        self
    }

    fn snapshot(&mut self) -> Result<&mut Self, Refused> {
        let take = self.world.snapshot(SnapshotAct::Take, "first");
        let task = self.world.apply(take)?.outcome.task.unwrap();
        self.request(Command::VmSnapshotObserved {
            vm: WEB,
            task,
            report: Report::Ready,
            held: true,
        })?;
        Ok(self)
    }

    fn grow(&mut self) -> Answer {
        let (volume, task) = (DISK, self.world.task());
        let update = from_value(json!({"size": 96})).unwrap();
        self.request(Command::VolumeGrow {
            volume,
            task,
            update,
        })
    }

    fn clone_vm(&mut self) -> Answer {
        let volumes = vec![(COPY, self.world.task())];
        self.request(Command::VmClone {
            vm: DB,
            of: WEB,
            spec: from_value(json!({"name": "copy"})).unwrap(),
            volumes,
            macs: Vec::new(),
        })
    }

    fn move_volume(&mut self) -> Answer {
        self.move_with(false)
    }

    fn move_with(&mut self, drop_snapshots: bool) -> Answer {
        let (volume, task, pool) = (DISK, self.world.task(), self.other.map(by_name));
        let spec = VolumeMove {
            pool,
            drop_snapshots,
            ..Default::default()
        };
        self.request(Command::VolumeMove { volume, task, spec })
    }

    fn migrate(&mut self) -> Answer {
        let (vm, task) = (WEB, self.world.task());
        let spec = from_value(json!({"to": "beta"})).unwrap();
        self.request(Command::VmMigrate { vm, task, spec })
    }

    /// Only a VM with a lease is restarted on another host.
    fn is_protected(&self) -> Answer {
        let vm = self.world.vm(WEB);
        let answer = self.world.state.roams(vm);
        assert_eq!(vm.leased, answer.is_ok(), "{:?}", self.pool);
        answer
    }
}

fn table() -> String {
    let titles = sites().map(|(title, _)| title);
    let mut table = format!("| Operation | {} |\n", titles.join(" | "));
    table += &format!("|---|{}\n", "---|".repeat(titles.len()));
    for (row, operation) in OPERATIONS {
        let cells = sites().map(|(column, mut site)| match operation(&mut site) {
            Ok(()) => "Yes",
            Err(refused) if CAUSES.iter().any(|it| refused.message.contains(*it)) => "No",
            Err(refused) => panic!("{row}, {column}: {refused}"),
        });
        table += &format!("| {row} | {} |\n", cells.join(" | "));
    }
    table
}

#[test]
fn generated_page_shows_what_each_kind_of_pool_accepts() {
    let page = fs::read_to_string(PAGE).unwrap();
    let (before, rest) = page.split_once("| Operation |").unwrap();
    let (_, after) = rest.split_once("\n\n").unwrap();
    expect_file![PAGE].assert_eq(&format!("{before}{}\n{after}", table()));
}
