//! Two clusters. Tests act through `lqx`, and observe through the API client.

use std::fs;
use std::ops::Deref;
use std::panic::Location;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;

use api::client::Client;
use api::recovery_plans::{RecoveryPlan, RecoveryRun};
use api::sites::{RecoveryPoint, Replica, ReplicaRole};
use api::vms::{Vm, VmPhase};
use hostd_testing::within;
use serde_json::from_value;

use super::link::Link;
use crate::lab::Lab;

const TIMEOUT: Duration = Duration::from_secs(60);
const LOG_LINES: usize = 40;

/// The sites `main` and `dr`. A failed test prints the state of both.
pub struct Sites {
    pub main: Site,
    pub dr: Site,
}

pub struct Site {
    lab: Lab,
    pub api: Client,
    /// Carries the connections that the other site opens to this one.
    pub link: Link,
    /// The name of the other site, and of the default recovery plan.
    pub peer: &'static str,
}

impl Sites {
    pub fn start(main_hosts: usize, dr_hosts: usize) -> Self {
        std::thread::scope(|scope| {
            let dr = scope.spawn(move || Site::start(dr_hosts, "main"));
            Self {
                main: Site::start(main_hosts, "dr"),
                dr: dr.join().unwrap(),
            }
        })
    }

    /// Two single hosts, with a complete standby of the running VM `web`.
    pub fn protecting_web() -> Self {
        let sites = Self::start(1, 1);
        sites.main.create_vm("web", "", "");
        pair(&sites.main, &sites.dr, "");
        sites.main.ok("site protect dr --vm web");
        sites.dr.wait_for_standby("web");
        sites
    }
}

impl Drop for Sites {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.main.print_state("main");
            self.dr.print_state("dr");
        }
        for site in [&mut self.main, &mut self.dr] {
            let _watchdog = site.watchdog();
            site.link.cut();
            site.lab.cluster.hosts.clear();
        }
    }
}

/// Pairs the sites through their links, and returns the used code.
pub fn pair(main: &Site, dr: &Site, dr_flags: &str) -> String {
    let created = dr.json(&format!("site pair main {} {dr_flags}", dr.proxy_flags()));
    let code = created["code"].as_str().unwrap();
    main.ok(&format!(
        "site pair dr {} --code {code}",
        main.proxy_flags()
    ));
    code.to_owned()
}

/// Returns the result of `work`, and the bytes that crossed the links meanwhile.
pub fn traffic<T>(main: &Site, dr: &Site, work: impl FnOnce() -> T) -> (T, usize) {
    let bytes = || main.link.bytes() + dr.link.bytes();
    let before = bytes();
    (work(), bytes() - before)
}

#[track_caller]
pub fn wait(what: &str, condition: impl FnMut() -> bool) {
    println!("waiting for {what}");
    assert!(within(TIMEOUT, condition), "timed out waiting for {what}");
}

/// Waits until `find` returns a value.
#[track_caller]
pub fn wait_for<T>(what: &str, mut find: impl FnMut() -> Option<T>) -> T {
    let mut found = None;
    wait(what, || {
        found = find();
        found.is_some()
    });
    found.unwrap()
}

impl Deref for Site {
    type Target = Lab;

    fn deref(&self) -> &Lab {
        &self.lab
    }
}

impl Site {
    fn start(hosts: usize, peer: &'static str) -> Self {
        let mut lab = Lab::start(hosts);
        lab.timeout = TIMEOUT;
        let api = lab.cluster.client(0).unwrap();
        Self {
            lab,
            api,
            link: Link::connected(),
            peer,
        }
    }

    fn proxy_flags(&self) -> String {
        let flags = self.cluster.hosts.iter().map(|host| {
            let address = self
                .runtime
                .block_on(self.link.clone().listen(host.address));
            format!("--local-address {address}")
        });
        Vec::from_iter(flags).join(" ")
    }

    pub fn vm(&self, name: &str) -> Option<Vm> {
        let vms = self.runtime.block_on(self.api.vm_list()).ok()?.items;
        vms.into_iter().find(|vm| vm.name.as_str() == name)
    }

    pub fn replica(&self, vm: &str) -> Option<Replica> {
        let replicas = self.runtime.block_on(self.api.replica_list()).ok()?.items;
        replicas.into_iter().find(|it| it.name.as_str() == vm)
    }

    /// Newest first.
    #[track_caller]
    pub fn points(&self, vm: &str) -> Vec<RecoveryPoint> {
        from_value(self.json(&format!("site points {vm}"))).unwrap()
    }

    pub fn plan(&self) -> Option<RecoveryPlan> {
        self.runtime
            .block_on(self.api.recovery_plan_get(self.peer))
            .ok()
    }

    /// The names of all VMs, volumes and networks.
    pub fn inventory(&self) -> [Vec<String>; 3] {
        ["vm list", "volume list", "network list"].map(|line| self.names(line))
    }

    /// Runs `lqx recovery`, which must succeed.
    #[track_caller]
    pub fn recovery(&self, arguments: &str) -> RecoveryRun {
        from_value(self.json(&format!("recovery {arguments}"))).unwrap()
    }

    /// Starts a run of the default plan, which continues without its `lqx`.
    #[track_caller]
    pub fn begin_recovery(&self, arguments: &str) {
        let tasks = || {
            let plan = self.plan().unwrap();
            [plan.test, plan.failover].map(|run| run.map(|it| it.task))
        };
        let before = tasks();
        let mut lqx = self.spawn(&format!("recovery {arguments}"));
        wait("the run to begin", || {
            tasks() != before || lqx.child.try_wait().unwrap().is_some()
        });
        assert_ne!(tasks(), before, "{}", lqx.text());
    }

    #[track_caller]
    pub fn wait_for_failover(&self) -> RecoveryRun {
        wait_for("the run to end", || {
            self.plan()?.failover.filter(|run| run.ended_at.is_some())
        })
    }

    #[track_caller]
    pub fn wait_for_phase(&self, vm: &str, phase: VmPhase) -> Vm {
        wait_for(&format!("{vm} to be {phase:?}"), || {
            self.vm(vm).filter(|it| it.phase == phase)
        })
    }

    #[track_caller]
    pub fn wait_for_role(&self, vm: &str, role: ReplicaRole) -> Replica {
        wait_for(&format!("{vm} to be {role:?}"), || {
            self.replica(vm).filter(|it| it.role == role)
        })
    }

    #[track_caller]
    pub fn wait_for_standby(&self, vm: &str) -> Replica {
        wait_for("a complete standby", || {
            self.replica(vm).filter(|it| it.standby_ready)
        })
    }

    /// Waits until this site reports that the other one answers, or that it does not.
    #[track_caller]
    pub fn wait_for_contact(&self, expected: bool) {
        wait(
            &format!("contact with {} to be {expected}", self.peer),
            || {
                let site = self.runtime.block_on(self.api.site_get(self.peer));
                site.is_ok_and(|it| it.condition.is_none() == expected)
            },
        );
    }

    #[track_caller]
    pub fn wait_for_alert(&self, kind: &str) {
        wait(kind, || {
            let alerts = self.runtime.block_on(self.api.alert_list());
            alerts.is_ok_and(|list| list.items.iter().any(|it| it.kind == kind))
        });
    }

    #[track_caller]
    pub fn cut_power(&mut self, host: usize) {
        let (_watchdog, lab) = (self.watchdog(), &mut self.lab);
        lab.runtime
            .block_on(lab.cluster.hosts[host].cut_power())
            .unwrap();
    }

    /// Boots the only host, and waits until the cluster has recorded the boot.
    #[track_caller]
    pub fn power_on(&mut self) {
        let lab = &mut self.lab;
        lab.runtime
            .block_on(lab.cluster.hosts[0].restart())
            .unwrap();
        self.api = self.cluster.client(0).unwrap();
        wait("the host to boot", || {
            self.cluster.hosts[0].has_reported_boot().unwrap()
        });
    }

    /// Ends the process unless the result is dropped in time. For calls that have no timeout.
    #[track_caller]
    pub fn watchdog(&self) -> mpsc::Sender<()> {
        let (guard, dropped) = mpsc::channel();
        let (caller, logs) = (Location::caller(), self.logs());
        std::thread::spawn(move || {
            if dropped.recv_timeout(TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
                print_logs(&logs);
                println!("the call at {caller} did not return");
                std::process::exit(1);
            }
        });
        guard
    }

    fn logs(&self) -> Vec<PathBuf> {
        let hosts = self.cluster.hosts.iter();
        hosts
            .map(|host| self.file(&format!("cluster/{}/hostd.log", host.name)))
            .collect()
    }

    /// Must not panic, because it runs during unwinding.
    fn print_state(&mut self, name: &str) {
        println!("\nState of site {name} (link cut: {}):", self.link.is_cut());
        self.lab.timeout = Duration::from_secs(5);
        let records = self.cluster.hosts[0].read_state(|state| {
            state.replicas().for_each(|it| println!("{it:?}"));
            state.recovery_plans().for_each(|it| println!("{it:?}"));
        });
        if records.is_ok() {
            for line in [
                "site list",
                "site status",
                "vm list",
                "volume list",
                "task list --limit 15",
                "alerts list",
            ] {
                let mut lqx = self.spawn(line);
                lqx.status();
                print!("{}", lqx.text());
            }
        }
        print_logs(&self.logs());
    }
}

fn print_logs(paths: &[PathBuf]) {
    for path in paths {
        let log = fs::read_to_string(path).unwrap_or_default();
        let lines = Vec::from_iter(log.lines());
        let tail = &lines[lines.len().saturating_sub(LOG_LINES)..];
        println!("{}:\n{}", path.display(), tail.join("\n"));
    }
}
