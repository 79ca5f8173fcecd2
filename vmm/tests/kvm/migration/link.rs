//! Linux has a NIC of each model, and they are disconnected and connected around migrations.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use vmm::config::{MachineType, NicModel};

use super::harness::Killer;
use super::*;
use crate::guest::shell::{Shell, modules_of};

/// The order of the drivers makes these `eth0` to `eth2`. The last NIC is hot-added.
const MODELS: [NicModel; 3] = [NicModel::Virtio, NicModel::E1000e, NicModel::Vmxnet3];
const DRIVERS: [&str; 5] = [
    "failover",
    "net_failover",
    "virtio_net",
    "e1000e",
    "vmxnet3",
];
/// Keeps each NIC sending broadcasts whenever the guest sees its carrier.
const SEND: &str = "for i in 0 1 2; do ifconfig eth$i 10.9.$i.2 netmask 255.255.255.0 up; \
    (while :; do ping -q -i 0.2 10.9.$i.255 || sleep 1; done >/dev/null 2>&1 &); done";
const RARP: [u8; 2] = [0x80, 0x35];

/// A NIC's tap, and the network's end of it.
struct Port {
    id: String,
    model: NicModel,
    mac: [u8; 6],
    tap: OwnedFd,
    wire: OwnedFd,
}

impl Port {
    fn new((index, model): (u8, NicModel)) -> Option<Self> {
        let id = format!("lqx-link{index}");
        Some(Self {
            tap: tap::tap(&id, [10, 8, index, 1])?,
            wire: tap::wire(&id),
            mac: [2, 0, 0, 0, 1, index],
            id,
            model,
        })
    }

    fn nic(&self, tap: i32, disconnected: bool) -> NicConfig {
        let vhost = (self.model == NicModel::Virtio).then(tap::vhost).flatten();
        NicConfig {
            model: self.model,
            disconnected,
            vhost_fds: vhost.into_iter().collect(),
            ..NicConfig::over(&self.id, vec![tap], self.mac)
        }
    }

    /// Sends an IPv4 packet with an invalid header, which the guest counts even without a carrier.
    fn send(&self) {
        let frame = [&self.mac[..], &[2, 0, 0, 0, 0, 9, 8, 0], &[0; 46]].concat();
        rustix::io::write(&self.wire, &frame).unwrap();
    }

    /// The EtherTypes of the frames that the NIC has sent since the last call.
    fn take_sent(&self) -> Vec<[u8; 2]> {
        let (mut frame, mut types) = ([0; 14], Vec::new());
        while rustix::io::read(&self.wire, &mut frame).is_ok() {
            types.extend((frame[6..12] == self.mac).then_some([frame[12], frame[13]]));
        }
        types
    }
}

struct Bench<'a> {
    shell: Shell,
    child: Killer,
    ports: &'a [Port],
    /// How many packets of [`Port::send`] the guest should have counted.
    delivered: usize,
}

impl Bench<'_> {
    fn set_links(&mut self, connected: bool) {
        for port in self.ports {
            let request = Operation::SetLink {
                nic: port.id.clone(),
                connected,
            };
            self.shell.guest.ask(request).unwrap();
            let sent = port.take_sent();
            assert!(!connected || sent.contains(&RARP), "{:?}", port.model);
        }
    }

    /// If the destination is disconnected, frames arrive during the pause, and must be lost.
    fn migrate(self, spec: Spec) -> Self {
        let (guest, child) = (self.shell.guest, self.child);
        let mut vm = Process { guest, child };
        let is_cut = spec.nics.iter().any(|nic| nic.disconnected);
        let mut destination = vm.send_to(spec, direct(), options());
        vm.await_transfer(&mut destination);
        for port in self.ports.iter().filter(|_| is_cut) {
            port.take_sent();
            port.send();
        }
        vm.switch_to(destination);
        let (shell, child) = (Shell::awake(vm.guest), vm.child);
        Self {
            shell,
            child,
            ..self
        }
    }

    fn await_carriers(&mut self, expected: &str) {
        let read = "cat /sys/class/net/eth?/carrier | xargs";
        let wait = format!(
            "for i in $(seq 60); do [ \"$({read})\" = '{expected}' ] && break; sleep 0.5; done"
        );
        assert_eq!(self.shell.run(&format!("{wait}; {read}")), expected);
    }

    fn received(&mut self) -> usize {
        let header_errors = "awk '/^Ip: [0-9]/ { print $5 }' /proc/net/snmp";
        self.shell.run(header_errors).parse().unwrap()
    }

    /// A live upgrade would give the next process the same link states.
    fn assert_inventory(&mut self, disconnected: bool) {
        let (to, from) = UnixStream::pair().unwrap();
        let guest = &mut self.shell.guest;
        guest.ask_with(Operation::Inventory, &[to.as_fd()]).unwrap();
        drop(to);
        let (config, _) = vmm::inventory::receive(&from).unwrap();
        let states = Vec::from_iter(config.nics.iter().map(|nic| nic.disconnected));
        assert_eq!(states, vec![disconnected; self.ports.len()]);
    }

    fn assert_disconnected(&mut self) {
        self.ports.iter().for_each(Port::send);
        self.await_carriers("0 0 0");
        self.ports.iter().for_each(Port::send);
        self.shell.run("sleep 1");
        assert_eq!(self.received(), self.delivered);
        for port in self.ports {
            assert_eq!(port.take_sent(), [[0; 2]; 0], "{:?}", port.model);
        }
        self.assert_inventory(true);
    }

    /// Also proves that no frame was kept while the link was down, because it would come first.
    fn assert_connected(&mut self) {
        self.await_carriers("1 1 1");
        for port in self.ports {
            eventually("a frame from the guest", || {
                port.take_sent().into_iter().find(|it| *it != RARP)
            });
        }
        assert_eq!(self.received(), self.delivered);
        self.ports.iter().for_each(Port::send);
        self.delivered += self.ports.len();
        eventually("the frames for the guest", || {
            (self.received() == self.delivered).then_some(())
        });
        self.assert_inventory(false);
    }
}

#[test]
#[ignore = "boots Linux"]
fn linux_loses_its_carriers_and_all_frames_while_its_nics_are_disconnected() {
    if !ready() {
        return;
    }
    let named = |name| std::env::var(name).map_err(|_| eprintln!("SKIP: {name} is not set"));
    let (Ok(kernel), Ok(modules)) = (
        named("LQX_TEST_FULL_KERNEL"),
        named("LQX_TEST_FULL_MODULES"),
    ) else {
        return;
    };
    let ports: Option<Vec<_>> = (0..).zip(MODELS).map(Port::new).collect();
    let (Some(ports), Some(initrd)) = (ports, modules_of(&modules, &DRIVERS)) else {
        return;
    };
    let spec = |ports: &[Port], disconnected| {
        let nic = |port: &Port| port.nic(port.tap.try_clone().unwrap().into_raw_fd(), disconnected);
        Spec {
            machine: MachineType::Q35Lqx4,
            hotplug_ports: 1,
            nics: ports.iter().map(nic).collect(),
            ..Spec::linux(&kernel, opened(&initrd))
        }
    };
    let Process { guest, child } = Process::boot(spec(&ports[..2], true));
    let mut shell = Shell::of(guest);
    let add = Operation::AddNic(ports[2].nic(0, true));
    shell.guest.ask_with(add, &[ports[2].tap.as_fd()]).unwrap();
    shell.run("until [ -e /sys/class/net/eth2 ]; do sleep 0.1; done");
    shell.run(SEND);
    let mut bench = Bench {
        shell,
        child,
        ports: &ports,
        delivered: 0,
    };
    bench.assert_disconnected();
    let unknown = Operation::SetLink {
        nic: "other".into(),
        connected: false,
    };
    let refusal = bench.shell.guest.ask(unknown).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::NotFound);

    bench.set_links(true);
    bench.assert_connected();
    bench.set_links(false);
    bench.assert_disconnected();
    bench = bench.migrate(spec(&ports, true));
    bench.assert_disconnected();

    // The destination's configuration overrides what the guest saw on the source.
    bench = bench.migrate(spec(&ports, false));
    bench.assert_connected();
    bench = bench.migrate(spec(&ports, true));
    bench.assert_disconnected();
    bench.set_links(true);
    bench.assert_connected();
}
