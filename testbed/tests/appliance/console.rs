//! An operator's tour of the console on COM2. Each screen is saved as an SVG file beside the logs.

use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api::host_network::{BondMode, Uplink};
use image::tool::{run, tool};
use serde_json::json;
use testbed::artifacts::dist;
use testbed::expect::{eventually, secs};
use testbed::lab::{ADMIN, Appliance, BOOT, direct, lab_test};
use testbed::media;
use testbed::serial::{SecondPort, Serial};

const SOON: Duration = secs(60);
const SPARE_MAC: &str = "52:54:00:00:00:02";
const DOWN: &str = "\x1b[B";

struct Tour<'a> {
    host: &'a mut Appliance,
    terminal: Serial,
    /// The other end of the spare NIC's cable.
    switch: TcpStream,
    folder: PathBuf,
}

#[test]
fn a_server_is_set_up_and_diagnosed_on_its_second_serial_port() -> Result<()> {
    lab_test("console", async |lab| {
        let (disk, stick) = (lab.file("disk.raw"), lab.file("stick.raw"));
        media::copy(&dist("limiquantix.raw")?, &disk)?;
        media::blank(&stick, 64 << 20)?;
        std::fs::write(lab.file("notes.txt"), "keep me")?;
        run(tool("mkfs.vfat").args(["-F", "32"]).arg(&stick))?;
        run(tool("mcopy")
            .current_dir(lab.folder())
            .args(["-i", "stick.raw", "notes.txt", "::"]))?;

        let switch = TcpListener::bind("127.0.0.1:0")?;
        let mut config = direct(lab.folder(), &disk)?;
        let port = SecondPort::add_to(&mut config)?;
        let hardware = [
            "-smbios",
            "type=1,manufacturer=Example,product=R100,serial=SN4711",
            "-netdev",
            &format!("socket,id=spare,connect={}", switch.local_addr()?),
            "-device",
            &format!(
                "virtio-net-pci,netdev=spare,mac={SPARE_MAC},speed=25000,duplex=full,romfile="
            ),
            "-device",
            "qemu-xhci,id=usb",
            "-drive",
            &format!("if=none,id=stick,format=raw,file={}", stick.display()),
            "-device",
            "usb-storage,bus=usb.0,drive=stick,removable=on",
        ];
        config.qemu_arguments.extend(hardware.map(String::from));
        let mut machine = config.start(lab.folder())?;
        machine
            .qmp()
            .call("set_link", json!({"name": "spare", "up": false}))?;
        let host = Appliance::enrol(machine, BOOT).await?;
        let mut tour = Tour {
            terminal: port.connect(&lab.file("com2.log"))?,
            switch: switch.accept()?.0,
            folder: lab.folder().to_owned(),
            host: lab.keep(host)?,
        };

        // The terminal has missed the first drawing.
        tour.press(
            "\r",
            "(?s)limiquantix.*Dashboard +https://10.0.2.15.*Ctrl-L",
        )?;
        tour.sees("Example R100, serial number SN4711")?;
        tour.visit("2", "No VMs yet", "vms")?;
        tour.visit("5", "Press r to restart", "power")?;
        tour.visit("6", "Type the address", "join")?;
        tour.back()?;
        tour.adapters().await?;
        tour.address_and_test()?;
        tour.name_and_layout()?;
        tour.bundle_without_a_network()?;
        tour.visit("4", r"\d\d:\d\d:\d\d info", "logs")?;
        tour.press("/hostd start\r", "info +hostd starting")?;
        tour.press("7", "Network adapters")?;
        tour.lldp_in_a_bond().await?;
        tour.german_keyboard().await
    })
}

impl Tour<'_> {
    fn sees(&self, pattern: &str) -> Result<String> {
        self.terminal.wait_for_screen(pattern, SOON)
    }

    fn press(&self, keys: &str, pattern: &str) -> Result<String> {
        self.terminal.send(keys)?;
        self.sees(pattern)
    }

    /// Waits, because Escape and a following key would be read as one key.
    fn back(&self) -> Result<String> {
        self.press("\x1b", "Fingerprint")
    }

    fn visit(&self, keys: &str, pattern: &str, name: &str) -> Result<()> {
        self.press(keys, pattern)?;
        println!("{name} after {:.0?}", self.host.machine.age());
        let file = self.folder.join(format!("{name}.svg"));
        Ok(std::fs::write(file, self.terminal.screenshot())?)
    }

    fn credentials(&self) -> String {
        format!("{ADMIN}\r{}\r", self.host.access.password)
    }

    fn set_link(&mut self, name: &str, up: bool) -> Result<()> {
        let link = json!({"name": name, "up": up});
        self.host.machine.qmp().call("set_link", link).map(drop)
    }

    /// Sends LLDP frames until the adapter list shows their port.
    async fn announce(&mut self, port: &str) -> Result<()> {
        let mut frame = b"\x01\x80\xc2\0\0\x0e\x02\0\0\0\0\x01\x88\xcc".to_vec();
        let id = format!("\x05{port}");
        for (kind, value) in [(1, "\x07chassis"), (2, &id), (3, "\0\x78"), (5, "tor-a")] {
            frame.extend([kind << 1, value.len() as u8]);
            frame.extend(value.bytes());
        }
        frame.resize(64, 0);
        let expected = format!("switch port {port} on tor-a");
        eventually(&expected, SOON, async || {
            self.switch.write_all(&64_u32.to_be_bytes())?;
            self.switch.write_all(&frame)?;
            let screen = self.terminal.screen();
            ensure!(screen.contains(&expected), "{screen}");
            Ok(Some(()))
        })
        .await
    }

    async fn adapters(&mut self) -> Result<()> {
        self.press("7", &format!("{SPARE_MAC} +NO LINK"))?;
        self.set_link("spare", true)?;
        self.announce("Ethernet1/7").await?;
        self.visit("", &format!("{SPARE_MAC} +link up, 25 Gbit/s"), "nics")
    }

    /// Starts in the adapter list. QEMU's restricted network answers pings, and drops DNS queries.
    fn address_and_test(&self) -> Result<()> {
        self.press("\r", "Mode +DHCP")?;
        let typed = "\t\t10.0.2.15/24\t10.0.2.2\t10.0.2.3";
        self.visit(typed, "(?s)Mode +static.*10.0.2.3_", "network")?;
        self.visit("\r", "must sign in to apply", "sign-in")?;
        self.press(&self.credentials(), "The management address is set")?;
        self.back()?;
        self.sees("(?s)Gateway +10.0.2.2.*DNS +10.0.2.3")?;
        let results = "(?s)passed +gateway +10.0.2.2.*FAILED +dns +10.0.2.3";
        self.visit("8\r", results, "test")
    }

    fn name_and_layout(&self) -> Result<()> {
        self.press("9rack1-a\r", "limiquantix .* · rack1-a")?;
        // Ctrl-D signs out: the layout needs no sign-in.
        self.press(&format!("\x04{DOWN}"), "Keyboard layout +US")?;
        for layout in ["Belgian", "British", "Danish", "French", "German"] {
            self.press("\r", layout)?;
        }
        self.back()?;
        self.visit("", "Health +ok", "status")
    }

    fn bundle_without_a_network(&mut self) -> Result<()> {
        self.set_link("net", false)?;
        self.visit("", "(?s)Problem +no_link.*Remedy.*NO LINK", "problem")?;
        self.press("9", "save to sda")?;
        self.press(&format!("{DOWN}{DOWN}\r"), "must sign in to save a support")?;
        self.visit(&self.credentials(), "You can remove the stick", "host")?;
        let name = self.sees(r"Saved (support-\w+\.tar)")?;
        self.set_link("net", true)?;

        let output = |program, arguments: &str| -> Result<String> {
            let arguments = arguments.split(' ');
            let bytes = run(tool(program).current_dir(&self.folder).args(arguments))?;
            Ok(String::from_utf8(bytes)?)
        };
        // This also fails for a file system that is still mounted.
        output("fsck.vfat", "-n stick.raw")?;
        ensure!(output("mtype", "-i stick.raw ::notes.txt")? == "keep me");
        output("mcopy", &format!("-i stick.raw ::{name} bundle.tar"))?;
        let parts = output("tar", "-xvf bundle.tar")?;
        let part = parts.lines().find(|it| it.starts_with("hosts/rack1-a"));
        let part = part.with_context(|| format!("the bundle has only {parts}"))?;
        let system = output("tar", &format!("-xzOf {part} --wildcards */system.json"))?;
        ensure!(system.contains("no_link"), "{system}");
        self.back()?;
        self.sees("Health +ok").map(drop)
    }

    async fn lldp_in_a_bond(&mut self) -> Result<()> {
        let api = &self.host.api;
        let status = async || Ok(Some(api.system_network_status().await?));
        let mut status = eventually("the API answers", SOON, status).await?;
        let spare = status.nics.iter().find(|it| it.mac == SPARE_MAC);
        let spare = &spare.context("no spare NIC")?.name;
        status.settings.uplinks.push(Uplink {
            name: "guests".into(),
            nics: vec![spare.clone()],
            bond: Some(BondMode::ActiveBackup),
            mtu: None,
        });
        api.system_network_set(&status.settings).await?;
        let bridge = format!("/sys/class/net/{spare}/master/master/ifindex");
        let agent = self.host.agent()?;
        eventually("the bond is in a bridge", SOON, async || {
            agent.read(&bridge).map(Some)
        })
        .await?;
        self.announce("Ethernet1/8").await
    }

    /// Types a log filter on the machine's own keyboard, and reads its screen.
    async fn german_keyboard(&mut self) -> Result<()> {
        for chord in ["4", "shift 7", "y", "alt_r q"] {
            let keys = chord
                .split(' ')
                .map(|it| json!({"type": "qcode", "data": it}));
            let keys = json!({"keys": Vec::from_iter(keys), "hold-time": 10});
            self.host.machine.qmp().call("send-key", keys)?;
        }
        let agent = self.host.agent()?;
        eventually("the screen shows the typed text", SOON, async || {
            let screen = agent.read("/dev/vcs1")?;
            ensure!(screen.contains("filter: z@_"), "{screen}");
            Ok(Some(()))
        })
        .await
    }
}
