//! A network that only installs machines: a network namespace with the DHCP and TFTP server that `pxe/dnsmasq.example.conf` describes, and a web server.
//!
//! Unlike QEMU's user network it answers as a real one does, to firmware that asks by PXE or by HTTP boot. It needs root.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::{fs, io, thread};

use anyhow::{Context, Result, ensure};
use rustix::thread::move_into_link_name_space;

use crate::process;

const EXAMPLE: &str = include_str!("../../pxe/dnsmasq.example.conf");
/// The number of machines that can be plugged in.
const PORTS: u8 = 3;
const BRIDGE: &str = "switch";
/// As the example has it.
const SERVER: &str = "192.0.2.1";

/// The network, up. Dropped, it is gone.
pub struct BootNetwork {
    namespace: String,
    servers: Vec<Child>,
}

/// The MAC address of the machine on a port.
pub fn mac(port: u8) -> String {
    format!("52:54:00:6c:71:a{port}")
}

fn ip(arguments: &str) -> Result<()> {
    let out = Command::new("ip").args(arguments.split(' ')).output()?;
    let said = String::from_utf8_lossy(&out.stderr);
    ensure!(out.status.success(), "`ip {arguments}`: {said}");
    Ok(())
}

impl BootNetwork {
    /// Publishes what is in a folder. `options` are further lines for dnsmasq.
    pub fn start(folder: &Path, options: &str) -> Result<Self> {
        let namespace = format!("lqx-boot-{}", std::process::id());
        ip(&format!("netns add {namespace}"))?;
        let mut network = Self {
            namespace,
            servers: Vec::new(),
        };
        let namespace = &network.namespace;
        for arguments in [
            "link set lo up".to_owned(),
            format!("link add {BRIDGE} address 52:54:00:6c:71:01 type bridge"),
            format!("addr add {SERVER}/24 dev {BRIDGE}"),
            format!("link set {BRIDGE} up"),
        ] {
            ip(&format!("-n {namespace} {arguments}"))?;
        }
        for port in 0..PORTS {
            ip(&format!("-n {namespace} tuntap add dev tap{port} mode tap"))?;
            ip(&format!(
                "-n {namespace} link set tap{port} master {BRIDGE} up"
            ))?;
        }
        let published = folder.display().to_string();
        let mut settings = EXAMPLE.to_owned();
        for (example, ours) in [
            ("interface=eth1", format!("interface={BRIDGE}")),
            ("/srv/limiquantix/pxe", published.clone()),
        ] {
            ensure!(settings.contains(example), "the example has no `{example}`");
            settings = settings.replace(example, &ours);
        }
        // Root may read the folder, and nothing is kept.
        settings.push_str("user=root\npid-file=\nleasefile-ro\n");
        settings.push_str(options);
        let file = folder.join("dnsmasq.conf");
        fs::write(&file, settings)?;
        let settings = format!("--conf-file={}", file.display());
        network.serve(&["dnsmasq", "--keep-in-foreground", &settings])?;
        let at = format!("{SERVER}:8080");
        network.serve(&["busybox", "httpd", "-f", "-p", &at, "-h", &published])?;
        Ok(network)
    }

    /// Its name, for [`crate::machine::MachineConfig::namespace`].
    pub fn namespace(&self) -> String {
        self.namespace.clone()
    }

    /// A local address that leads to `target` in this network, until the test ends.
    pub fn forward(&self, target: String) -> Result<String> {
        let namespace = fs::File::open(format!("/run/netns/{}", self.namespace))?;
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        thread::spawn(move || -> io::Result<()> {
            move_into_link_name_space(namespace.as_fd(), None)?;
            loop {
                let (near, _) = listener.accept()?;
                let Ok(far) = TcpStream::connect(&target) else {
                    continue;
                };
                for (mut from, mut to) in [(near.try_clone()?, far.try_clone()?), (far, near)] {
                    thread::spawn(move || {
                        drop(io::copy(&mut from, &mut to));
                        to.shutdown(Shutdown::Write)
                    });
                }
            }
        });
        Ok(address)
    }

    fn serve(&mut self, command: &[&str]) -> Result<()> {
        let mut server = process::mortal("ip");
        server
            .args(["netns", "exec", &self.namespace])
            .args(command);
        server.stdin(Stdio::null()).stdout(Stdio::null());
        let server = process::spawn(server).with_context(|| format!("{command:?}"))?;
        self.servers.push(server);
        Ok(())
    }
}

impl Drop for BootNetwork {
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill();
            let _ = server.wait();
        }
        let _ = ip(&format!("netns del {}", self.namespace));
    }
}
