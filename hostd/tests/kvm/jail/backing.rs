//! VMs that are bound to parts of their host.

use api::FaultCode;
use api::backing::{Backing, HugePages};

use super::renewal::{Bench, bench_at_home, bench_with};
use super::*;

/// What the kernel says of the guest's memory, and where its first vCPU runs.
fn seen(bench: &Bench) -> (String, String) {
    let pid = bench.pid().as_raw_nonzero();
    let maps = fs::read_to_string(format!("/proc/{pid}/numa_maps")).unwrap();
    let ram = maps.lines().find(|line| line.contains("guest-ram"));
    let mut tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let vcpu = tasks.find_map(|task| {
        let task = task.unwrap().path();
        let name = fs::read_to_string(task.join("comm")).unwrap();
        (name.trim() == "vcpu0").then(|| fs::read_to_string(task.join("status")).unwrap())
    });
    let cpus = vcpu.unwrap();
    let cpus = cpus
        .lines()
        .find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    (ram.unwrap().to_owned(), cpus.unwrap().trim().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_has_the_cpus_nodes_and_huge_pages_that_it_was_given_and_its_next_process_has_them_too()
 {
    let backing = Backing {
        cpus: "0".parse().ok(),
        huge_pages: Some(HugePages::Mib2),
    };
    let Some(bench) = bench_with(backing).await else {
        return;
    };
    let has_nodes = Path::new("/sys/devices/system/node/node1").exists();
    for round in 0..2 {
        let (ram, cpus) = seen(&bench);
        assert_eq!(cpus, "0");
        // 32 MiB, all there from the beginning.
        assert!(ram.contains(" huge ") && ram.contains("=16 "), "{ram}");
        assert!(!has_nodes || ram.contains(" prefer"), "{ram}");
        if round == 0 {
            bench.supervisors.renew(bench.vm).await.unwrap();
            bench.runs().await;
        }
    }
    bench.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier"]
async fn a_vm_and_its_next_process_stay_on_their_home_node() {
    let Ok(cpus) = fs::read_to_string("/sys/devices/system/node/node1/cpulist") else {
        eprintln!("SKIP: the host has one NUMA node");
        return;
    };
    let Some(bench) = bench_at_home(Backing::default(), vec![1]).await else {
        return;
    };
    for round in 0..2 {
        let (ram, _) = seen(&bench);
        assert!(ram.contains(" prefer (many):1 "), "{ram}");
        assert!(ram.contains(" N1=") && !ram.contains(" N0="), "{ram}");
        let confined = format!("/sys/fs/cgroup/lqx/vms/{}/cpuset.cpus", bench.vm);
        assert_eq!(fs::read_to_string(confined).unwrap(), cpus);
        if round == 0 {
            bench.supervisors.renew(bench.vm).await.unwrap();
            bench.runs().await;
        }
    }
    bench.end().await;
}

/// All pages of 1 GiB that the kernel keeps, and those that are free.
fn gigantic() -> Option<[u64; 2]> {
    let folder = Path::new("/sys/kernel/mm/hugepages/hugepages-1048576kB");
    let count = |name| {
        let text = fs::read_to_string(folder.join(name)).ok()?;
        text.trim().parse().ok()
    };
    Some([count("nr_hugepages")?, count("free_hugepages")?])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_in_pages_of_1_gib_takes_them_from_its_host_and_gives_them_back() {
    if gigantic().is_none() {
        eprintln!("SKIP: the processor has no pages of 1 GiB");
        return;
    }
    // The kernel has kept one since it began, so that this much is in one piece.
    fs::write(
        "/sys/kernel/mm/hugepages/hugepages-1048576kB/nr_hugepages",
        "0",
    )
    .unwrap();
    let backing = Backing {
        cpus: None,
        huge_pages: Some(HugePages::Gib1),
    };
    let Some(bench) = bench_with(backing).await else {
        return;
    };
    assert_eq!(gigantic(), Some([1, 0]));
    let (ram, _) = seen(&bench);
    assert!(ram.contains("kernelpagesize_kB=1048576"), "{ram}");
    bench.supervisors.renew(bench.vm).await.unwrap();
    bench.runs().await;
    assert_eq!(gigantic(), Some([1, 0]), "the next process has the same");
    bench.end().await;
    assert_eq!(gigantic(), Some([0, 0]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_whose_cpus_are_not_there_is_not_started() {
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()) else {
        return;
    };
    fs::write(folder.path().join("kernel"), kernel()).unwrap();
    let backing = Backing {
        cpus: "1000".parse().ok(),
        huge_pages: None,
    };
    let plan = VmPlan {
        backing,
        disks: vec![],
        ..plan(VolumeId::mint())
    };
    let opened = OpenedVm::bare(kernel_in(&folder.path().join("kernel")));
    let supervisors = Supervisors::start(config).unwrap();
    let refused = supervisors.launch(plan, opened).await.unwrap_err();
    assert_eq!(refused.code, FaultCode::NoBacking, "{refused:?}");
}
