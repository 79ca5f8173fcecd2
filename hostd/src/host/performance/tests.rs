//! The policy and the overhead, on imitations of sysfs and procfs.

use super::*;

fn write(path: PathBuf, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

/// Opens the policy on CPUs that have the kernel's default governors.
fn boot(folder: &Path) -> Performance {
    let roots = Roots::below(folder);
    for (name, default) in [("policy0", "schedutil"), ("policy1", "powersave")] {
        let domain = roots.sys.join("devices/system/cpu/cpufreq").join(name);
        let available = format!("performance {default}");
        write(domain.join("scaling_available_governors"), &available);
        write(domain.join("scaling_governor"), default);
    }
    let performance = Performance::open(folder, roots).unwrap();
    fs::create_dir_all(folder.join("raft")).unwrap();
    performance
}

#[test]
fn a_new_host_runs_at_full_speed_until_its_policy_changes() {
    let folder = tempfile::tempdir().unwrap();
    boot(folder.path());
    let host = boot(folder.path());
    assert_eq!(host.status().governors, ["performance"]);
    let mut policy = host.status().policy;
    assert!(policy.core_scheduling);
    (policy.power, policy.core_scheduling) = (PowerPolicy::Balanced, false);
    host.set(policy).unwrap();
    assert_eq!(host.status().governors, ["powersave", "schedutil"]);
    assert_eq!(boot(folder.path()).status().policy, policy);
}

#[test]
fn an_updated_host_keeps_its_governors() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("raft")).unwrap();
    let status = boot(folder.path()).status();
    assert_eq!(status.governors, ["powersave", "schedutil"]);
    assert!(status.policy.core_scheduling);
}

#[test]
fn the_overhead_excludes_vms_and_huge_pages() {
    let folder = tempfile::tempdir().unwrap();
    let vm = format!("sys/fs/cgroup/lqx/vms/{}", api::ids::VmId::mint());
    let memory = "MemTotal: 1024000 kB\nMemAvailable: 512000 kB\nHugetlb: 102400 kB";
    for (path, text) in [
        ("proc/uptime", "100.0"),
        ("proc/stat", "cpu 900 0 100 5000 0 0 0 0"),
        ("proc/meminfo", memory),
        ("proc/pressure/cpu", "some total=0"),
        ("proc/pressure/memory", "some total=0"),
        ("sys/fs/cgroup/lqx/vms/cpu.stat", "usage_usec 9000000"),
        ("VM/cpu.stat", "usage_usec 1"),
        ("VM/cpu.pressure", "some total=0"),
        ("VM/memory.stat", "anon 0\nshmem 268435456"),
    ] {
        write(folder.path().join(path.replace("VM", &vm)), text);
    }
    let overhead = boot(folder.path()).status().overhead.unwrap();
    assert_eq!((overhead.cpu_us, overhead.memory.0), (1_000_000, 144));
}
