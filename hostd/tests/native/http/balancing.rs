//! Load balancing between two daemons whose procfs and cgroups are folders.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use api::balancing::{BalancingMode, BalancingSet};
use api::ids::VmId;
use api::units::{Mib, Millis};
use hostd::balancing::Balancer;
use hostd_state::apply::level::LEVEL;
use hostd_state::rules::balancing::History;
use hostd_state::{Command, Meta};

use super::journey::{image, vm_spec};
use super::lab::Lab;

/// Lets other hosts reach the balancer of this host.
fn balancer(lab: &Lab) -> Arc<Balancer> {
    let host = lab.context.host().unwrap();
    let balancer = lab.context.services().unwrap().balancer.clone();
    let mut routers = lab.routers.lock().unwrap();
    let api = routers.remove(&host).unwrap();
    routers.insert(host, balancer.service().fallback_service(api));
    balancer
}

/// The counters after `seconds`. Each VM gets 4 CPUs and waits a fifth of the time.
fn write_counters(lab: &Lab, seconds: u64, vms: &[VmId]) {
    let write = |path: &str, text: &str| {
        let path = lab.dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    };
    let pressure = |percent: u64| {
        let (averages, total) = (
            "avg10=0.00 avg60=0.00 avg300=0.00",
            seconds * percent * 10_000,
        );
        format!("some {averages} total={total}\nfull {averages} total=0\n")
    };
    let count = vms.len() as u64;
    let (busy, idle) = (seconds * 400 * count, seconds * 400 * (2 - count));
    write("proc/uptime", &format!("{seconds}.00 1.00\n"));
    write(
        "proc/stat",
        &format!("cpu  {busy} 0 0 {idle} 0 0 0 0 {busy} 0\n"),
    );
    write(
        "proc/meminfo",
        "MemTotal: 16777216 kB\nMemAvailable: 12582912 kB\n",
    );
    write("proc/pressure/cpu", &pressure(10 * count));
    write("proc/pressure/memory", &pressure(count));
    write("sys/fs/cgroup/lqx/vms/cgroup.procs", "");
    for vm in vms {
        let file = |name| format!("sys/fs/cgroup/lqx/vms/{vm}/{name}");
        write(
            &file("cpu.stat"),
            &format!("usage_usec {}\n", seconds * 4_000_000),
        );
        write(&file("cpu.pressure"), &pressure(20));
        write(
            &file("memory.stat"),
            "anon 2097152\nfile 99999999\nshmem 67108864\n",
        );
    }
}

#[tokio::test]
async fn the_leader_measures_all_hosts_recommends_and_migrates() {
    let leader = Lab::new().await;
    let cluster = leader.context.cluster().unwrap();
    let raise = Command::LevelRaise { level: LEVEL };
    cluster
        .propose(Meta::host(Millis::now()), raise)
        .await
        .unwrap();
    leader.admin().await;
    let busy = leader.beside("beta").await;
    let admin = busy.sign_in("admin").await;
    image(&admin, "kernel", b"vmlinuz").await;
    let mut vms = Vec::new();
    for name in ["web", "db"] {
        let mut spec = vm_spec();
        (spec.name, spec.vcpus, spec.memory) = (name.parse().unwrap(), 8, Mib(128));
        spec.host = Some("beta".parse().unwrap());
        admin.vm_create(&spec).await.unwrap();
        let task = admin.vm_start(name).await.unwrap().task;
        admin
            .task_wait(task, Duration::from_secs(10))
            .await
            .unwrap();
        vms.push(admin.vm_get(name).await.unwrap().id);
    }
    let (planner, mut history) = (balancer(&leader), History::default());
    let mut round = async |seconds| {
        write_counters(&leader, seconds, &[]);
        write_counters(&busy, seconds, &vms);
        planner.round(&mut history).await;
    };
    let migrations = async || {
        let mut records = admin.audit_list(None).await.unwrap().items;
        records.retain(|record| record.action == "vm_migrate");
        records
    };

    round(1).await;
    balancer(&busy);
    let notes = admin.balancing_get().await.unwrap().notes.join("\n");
    assert!(notes.contains("could not measure host `beta`"), "{notes}");

    round(100).await;
    round(400).await;
    let plan = admin.balancing_get().await.unwrap();
    let load = plan
        .hosts
        .iter()
        .find(|host| host.name.as_str() == "beta")
        .unwrap();
    assert_eq!((load.cpu_percent, load.memory_percent), (125, 25));
    assert_eq!(
        (load.cpu_pressure_percent, load.memory_pressure_percent),
        (20, 2)
    );
    assert_eq!(plan.recommendations.len(), 1, "{plan:?}");
    let next = &plan.recommendations[0];
    assert!(next.reason.contains("5.0 CPUs and 66 MiB"), "{next:?}");
    assert_eq!(next.to, leader.context.host().unwrap());
    assert_eq!(migrations().await, []);

    let mode = BalancingMode::Automatic;
    admin.balancing_set(&BalancingSet { mode }).await.unwrap();
    round(430).await;
    round(460).await;
    let started = migrations().await;
    assert_eq!(started.len(), 1, "{started:?}");
    assert_eq!(
        (&*started[0].object, &*started[0].outcome),
        (next.name.as_str(), "ok")
    );

    let mode = BalancingMode::Off;
    admin.balancing_set(&BalancingSet { mode }).await.unwrap();
    assert_eq!(admin.balancing_get().await.unwrap().hosts, []);
}
