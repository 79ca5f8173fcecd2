//! Resource pools, down to the simulated cgroup files, and the syslog setting.

use std::net::UdpSocket;

use hostd_testing::eventually;

use crate::lab::Lab;

#[test]
fn a_resource_pool_limits_its_running_vms() {
    let lab = Lab::start(1);
    lab.ok("resource-pool create prod --cpu-shares high --memory-reservation 128M");
    lab.ok("resource-pool create web --parent prod --cpu-limit 0.5 --memory-limit 300M");
    lab.prints(0, "resource-pool list", "\n  web");
    lab.ok("vm create a --memory 256M --resource-pool web --start");
    lab.ok("vm create b --memory 256M --start");
    lab.prints(1, "resource-pool add-vm web b", "memory limit is 300 MiB");
    lab.prints(0, "vm show a", "Resource pool");
    assert_eq!(lab.json("resource-pool show prod")["running_vms"], 1);

    let id = lab.json("vm show a")["id"].as_str().unwrap().to_owned();
    let cgroup = lab.file("cluster/dev-1/sys/fs/cgroup/lqx/vms").join(id);
    let becomes = |file: &str, expected: &str| {
        let read = || std::fs::read_to_string(cgroup.join(file)).unwrap_or_default();
        assert!(eventually(|| read() == expected), "{file}: {}", read());
    };
    becomes("cpu.max", "25000 50000");
    becomes("memory.min", "134217728");
    lab.ok("resource-pool set web --cpu-limit 0.2");
    becomes("cpu.max", "10000 50000");
    assert_eq!(lab.json("resource-pool show web")["memory"]["limit"], 300);

    lab.prints(1, "resource-pool delete web", "contains VM `a`");
    lab.ok("resource-pool remove-vm a");
    becomes("cpu.max", "max 100000");
    becomes("cpu.weight", "100");
    becomes("memory.min", "0");
    lab.ok("resource-pool delete web");
    lab.ok("vm set b --resource-pool prod");
    lab.prints(0, "resource-pool show prod", "256 MiB");

    lab.ok("project create shop");
    lab.ok("resource-pool create shop --for-project shop");
    lab.ok("--project shop vm create c --memory 64M");
    let shop = lab.json("resource-pool show shop");
    assert_eq!(
        lab.json("--project shop vm show c")["resource_pool"],
        shop["id"]
    );

    let server = UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = server.local_addr().unwrap().port();
    lab.ok(&format!(
        "syslog set 127.0.0.1 --port {port} --transport udp --content audit"
    ));
    assert!(eventually(|| lab.ok("syslog show").contains(" 1 sent")));
    lab.ok("syslog delete");
    lab.prints(0, "syslog show", "none");
}
