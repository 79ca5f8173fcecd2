//! Guest operations in a real guest: the same checks with `lqx-agent` and with `qemu-guest-agent`.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::ids::VmId;
use api::images::ImageKind;
use api::vms::BootSpec;
use image::libraries;
use serde_json::json;
use testbed::expect::{eventually, secs};
use testbed::guest::{
    GuestConsole, LOAD_DRIVERS, demonstration_with_disk, initramfs_with, powered_off, start_in_time,
};
use testbed::lab::{ADMIN, Lab, lab_test_within};
use testbed::lqx::Lqx;

use crate::backup::{add_nfs_target, back_up};
use crate::survival::daemon;

/// Stand-ins for utilities that busybox lacks, and an unprivileged account. Without a handler for the power
/// button, only the agent can shut the guest down.
const PREPARE: &str = r#"
set -e
rm /etc/acpi/PWRF/00000080
printf '#!/bin/sh\ncat >/tmp/chpasswd\n' >/bin/chpasswd
printf '#!/bin/sh\n' >/bin/hwclock
printf '#!/bin/sh\npoweroff\n' >/bin/shutdown
chmod +x /bin/chpasswd /bin/hwclock /bin/shutdown
echo 'user::1000:1000::/data/user:/bin/sh' >>/etc/passwd
mkdir /data/user /dev/virtio-ports /cd
busybox chown 1000:1000 /data/user
for it in /sys/class/virtio-ports/*; do ln -s /dev/${it##*/} /dev/virtio-ports/$(cat $it/name); done
"#;
/// Records its calls, and fails to freeze on request.
const HOOK: &str = "#!/bin/sh\necho $1 >>/tmp/hooks\n[ $1 = thaw ] || [ ! -e /tmp/veto ]\n";
const WRITE: &str = "echo written >/data/probe && sync";

struct Fixture {
    api: Client,
    lqx: Lqx,
    vm: VmId,
    console: GuestConsole,
    scratch: PathBuf,
}

#[test]
#[ignore = "full tier: `make test-full ONLY=agent`"]
fn lqx_agent_installs_from_the_tools_cd_and_manages_its_guest() -> Result<()> {
    lab_test_within("lqx_agent", secs(1500), async |lab| {
        let mut guest = Fixture::boot(lab).await?;
        guest
            .shell("mount -t iso9660 -o ro,loop /lab/tools.iso /cd && sh /cd/install.sh")
            .await?;
        guest
            .shell("cp /lab/hook /etc/lqx-agent/freeze-hooks.d/")
            .await?;
        guest.start_agent("/usr/sbin/lqx-agent").await?;
        let memory = guest
            .api
            .vm_agent(guest.vm)
            .await?
            .memory
            .context("no memory")?;
        ensure!(
            (128 << 20..256 << 20).contains(&memory.total_bytes),
            "{memory:?}"
        );
        guest.common_checks(lab).await?;
        println!(
            "{}",
            guest
                .shell("grep -E 'VmRSS|VmHWM' /proc/$(pidof lqx-agent)/status")
                .await?
        );

        // A user's link does not redirect the agent's write to a file of root.
        guest
            .shell("ln -sf /etc/group /data/user/.ssh/authorized_keys")
            .await?;
        let key = guest.scratch.display();
        guest
            .lqx
            .ends(1, &format!("vm ssh-keys web user --add {key}"))?;
        guest.shell("! grep AAAA /etc/group").await?;

        // A failed hook cancels the freeze.
        guest.shell("touch /tmp/veto; rm /tmp/hooks").await?;
        ensure!(guest.lqx.ends(1, "vm freeze web")?.contains("freeze hook"));
        guest.shell(&format!("rm /tmp/veto; {WRITE}")).await?;
        ensure!(guest.shell("cat /tmp/hooks").await? == "freeze\nthaw");

        // The next agent process thaws what a killed process left frozen.
        guest.lqx.ends(0, "vm freeze web")?;
        guest.shell("kill -9 $(pidof lqx-agent)").await?;
        guest
            .shell("echo 'freeze-timeout = 5' >>/etc/lqx-agent/agent.conf")
            .await?;
        guest.start_agent("/usr/sbin/lqx-agent").await?;
        guest.shell(WRITE).await?;

        // The agent thaws at its own deadline, long before the host would.
        guest.lqx.ends(0, "vm freeze web --seconds 60")?;
        guest
            .console
            .wait_for("the host sent no thaw request in time", secs(50))
            .await?;
        guest.shell(WRITE).await?;
        guest.lqx.ends(1, "vm thaw web")?;
        guest.shut_down().await
    })
}

#[test]
#[ignore = "full tier: `make test-full ONLY=agent`"]
fn qemu_guest_agent_manages_its_guest() -> Result<()> {
    lab_test_within("qemu_guest_agent", secs(1500), async |lab| {
        let mut guest = Fixture::boot(lab).await?;
        guest
            .start_agent("/lab/qemu-ga -t /tmp -f /tmp/agent.pid -F/lab/hook")
            .await?;
        ensure!(guest.api.vm_agent(guest.vm).await?.memory.is_none());
        guest.common_checks(lab).await?;
        guest.shut_down().await
    })
}

impl Fixture {
    async fn boot(lab: &mut Lab) -> Result<Self> {
        let (initrd, scratch) = (lab.file("initrd"), lab.file("scratch"));
        lab.nfs_server()?;
        let appliance = lab.prepared().await?;
        let api = appliance.api.clone();
        // The guest's kernel has no driver for the CD-ROM drive, so it mounts a copy of the disc.
        let host = api.host_list().await?.items.pop().context("no host")?.id;
        let disc = api.guest_tools_create(host).await?.id;
        let (mut download, mut iso) = (api.image_download(disc).await?, Vec::new());
        while let Some(bytes) = download.next().await? {
            iso.extend(bytes);
        }
        let drivers = ["virtio_console", "loop", "isofs"];
        let content = initramfs_with(&drivers, |root, tree| {
            tree.bytes("lab/prepare", 0o644, PREPARE)?;
            tree.bytes("lab/tools.iso", 0o644, iso)?;
            tree.bytes("lab/hook", 0o755, HOOK)?;
            tree.file("lab/qemu-ga", 0o755, &root.join("usr/sbin/qemu-ga"))?;
            libraries::add(tree, root)
        })?;
        fs::write(&initrd, content)?;
        appliance
            .upload("agent", ImageKind::Initrd, &initrd)
            .await?;
        let lqx = Lqx::find(lab)?;
        lqx.login(lab, 0)?;
        lqx.ends(
            0,
            &format!("user grant {ADMIN} guest_exec guest_files guest_credentials"),
        )?;

        let mut web = demonstration_with_disk(&api, "web").await?;
        if let BootSpec::Kernel { initrd, .. } = &mut web.boot {
            *initrd = Some("agent".parse()?);
        }
        let vm = api.vm_create(&web).await?.id;
        lqx.ends(0, "vm tools web")?;
        ensure!(api.vm_get(vm).await?.cdroms[0].image == Some(disc));
        start_in_time(&api, vm).await?;
        let mut console = GuestConsole::open(&api, vm).await?;
        console.ready(secs(240)).await?;
        let mut guest = Self {
            api,
            lqx,
            vm,
            console,
            scratch,
        };
        guest.shell(LOAD_DRIVERS).await?;
        guest.shell("sh /lab/prepare").await?;
        ensure!(
            guest
                .lqx
                .ends(1, "vm exec web true")?
                .contains("not responding")
        );
        Ok(guest)
    }

    async fn shell(&mut self, command: &str) -> Result<String> {
        self.console.run(command, secs(120)).await
    }

    async fn start_agent(&mut self, command: &str) -> Result<()> {
        self.shell(&format!("(setsid {command} 2>/dev/console &)"))
            .await?;
        let answers = async || Ok(Some(self.api.vm_agent(self.vm).await?));
        eventually("the agent answers", secs(120), answers)
            .await
            .map(drop)
    }

    async fn common_checks(&mut self, lab: &mut Lab) -> Result<()> {
        self.telemetry_and_time().await.context("telemetry")?;
        self.reported_address().await.context("VM usage")?;
        self.exec_and_files().await.context("exec and files")?;
        self.credentials().await.context("credentials")?;
        self.freezing(lab).await.context("freezing")?;
        self.quiesced_backup().await.context("backup")?;
        self.quiesced_export(lab).await.context("NBD export")
    }

    async fn reported_address(&mut self) -> Result<()> {
        self.shell("ip addr add 198.51.100.7/32 dev lo").await?;
        eventually("the guest's address is listed", secs(150), async || {
            let all = self.api.vm_usage_list().await?.items;
            let mut addresses = all.iter().flat_map(|usage| &usage.addresses);
            Ok(addresses.any(|it| it == "198.51.100.7").then_some(()))
        })
        .await
    }

    async fn telemetry_and_time(&mut self) -> Result<()> {
        self.shell("date -s 2001-01-01").await?;
        let report = self.api.vm_agent(self.vm).await?;
        ensure!(
            report.clock_offset_ms.is_some_and(|ms| ms < -1_000_000_000),
            "{report:?}"
        );
        let mut addresses = report.interfaces.iter().flat_map(|it| &it.addresses);
        ensure!(
            addresses.any(|it| it.address.starts_with("10.77.")),
            "{report:?}"
        );
        let mut mounts = report.file_systems.iter().flatten();
        let data = mounts
            .find(|it| it.mount_point == "/data")
            .context("no /data")?;
        ensure!(
            data.total_bytes
                .is_some_and(|it| (48 << 20..64 << 20).contains(&it)),
            "{data:?}"
        );

        self.lqx.ends(0, "vm sync-time web")?;
        let offset = self.api.vm_agent(self.vm).await?.clock_offset_ms;
        ensure!(offset.is_some_and(|ms| ms.abs() < 10_000), "{offset:?}");
        self.lqx.ends(0, "vm agent web").map(drop)
    }

    async fn exec_and_files(&mut self) -> Result<()> {
        ensure!(self.lqx.told("vm exec -i web tr a-z A-Z", "text")? == "TEXT");
        ensure!(
            self.lqx
                .ends(2, "vm exec web grep x /missing")?
                .contains("No such file")
        );

        let content: Vec<u8> = (0..1_000_003_u32).map(|at| (at % 251) as u8).collect();
        let file = self.scratch.display().to_string();
        fs::write(&file, &content)?;
        self.lqx.ends(0, &format!("vm cp {file} web:/data/file"))?;
        let digest = self.shell("sha256sum /data/file").await?;
        ensure!(
            digest.contains(&image::digest::of_bytes(&content)),
            "{digest}"
        );

        // A full disk is an error, not a short file.
        self.shell("mkdir /small && mount -t tmpfs -o size=64k tmpfs /small")
            .await?;
        self.lqx.ends(1, &format!("vm cp {file} web:/small/file"))?;

        fs::remove_file(&file)?;
        self.lqx.ends(0, &format!("vm cp web:/data/file {file}"))?;
        ensure!(fs::read(&file)? == content);
        Ok(())
    }

    async fn credentials(&mut self) -> Result<()> {
        self.lqx
            .told("vm password web user --password-stdin", "sesame\n")?;
        ensure!(self.shell("cat /tmp/chpasswd").await? == "user:sesame");

        ensure!(self.lqx.ends(0, "vm ssh-keys web user")?.trim().is_empty());
        let (key, file) = (
            "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcH laptop",
            self.scratch.display().to_string(),
        );
        fs::write(&file, key)?;
        ensure!(
            self.lqx
                .ends(0, &format!("vm ssh-keys web user --add {file}"))?
                .trim()
                == key
        );
        let owner = self
            .shell("stat -c %u:%a /data/user/.ssh/authorized_keys")
            .await?;
        ensure!(owner == "1000:600", "{owner}");
        self.lqx
            .ends(0, &format!("vm ssh-keys web user --remove {file}"))?;
        self.shell("! grep AAAA /data/user/.ssh/authorized_keys")
            .await
            .map(drop)
    }

    async fn freezing(&mut self, lab: &mut Lab) -> Result<()> {
        self.lqx.ends(0, "vm freeze web")?;
        let blocked = "(: >/data/late) & until grep -q 'State.*D' /proc/$!/status; do :; done";
        self.shell(&format!("{blocked}; [ ! -e /data/late ]"))
            .await?;
        self.lqx.ends(1, "vm exec web true")?;
        // A snapshot leaves a user's freeze in place.
        self.lqx.ends(0, "vm snapshot create web during")?;
        self.lqx.ends(0, "vm thaw web")?;
        self.shell("wait $!; [ -e /data/late ]").await?;
        self.lqx.ends(0, "vm snapshot create web after")?;
        let snapshots = self.lqx.json("vm show web")?["snapshots"].to_string();
        ensure!(
            snapshots.matches("filesystem_consistent").count() == 2,
            "{snapshots}"
        );
        let hooks = self.shell("cat /tmp/hooks").await?;
        ensure!(hooks == "freeze\nthaw\nfreeze\nthaw", "{hooks}");

        // The host thaws at the requested deadline, even after its daemon was killed and although
        // the agent does not answer at first.
        self.lqx.ends(0, "vm freeze web --seconds 1")?;
        let agent = "$(pidof lqx-agent qemu-ga)";
        self.shell(&format!("kill -STOP {agent}")).await?;
        let appliance = lab.appliance()?;
        let pid = daemon(appliance)?;
        appliance.agent()?.kill(pid)?;
        self.console = eventually("the daemon is back", secs(120), async || {
            Ok(Some(GuestConsole::open(&self.api, self.vm).await?))
        })
        .await?;
        self.shell(&format!("sleep 20; kill -CONT {agent}; {WRITE}"))
            .await
            .map(drop)
    }

    async fn quiesced_backup(&mut self) -> Result<()> {
        add_nfs_target(&self.api).await?;
        self.shell("rm /tmp/hooks").await?;
        ensure!(back_up(&self.api, "nas").await?.quiesced);
        self.shell(WRITE).await?;
        let hooks = self.shell("cat /tmp/hooks").await?;
        ensure!(hooks == "freeze\nthaw", "{hooks}");
        Ok(())
    }

    /// `qemu-img` reads a file that only the freeze has flushed, and not a later one.
    async fn quiesced_export(&mut self, lab: &mut Lab) -> Result<()> {
        self.shell("echo written-before >/data/before").await?;
        let created = self.lqx.json("vm backup-export create web")?;
        self.shell("echo written-after >/data/after && sync")
            .await?;
        let export = &created["export"];
        ensure!(export["quiesced"] == true);

        let ca = created["ca_certificate"].as_str().context("no CA")?;
        fs::write(lab.file("ca-cert.pem"), ca)?;
        let uri = export["disks"][0]["uri"].as_str().context("no URI")?;
        let (_, name) = uri.rsplit_once('/').context("no export name")?;
        let address: SocketAddr = export["address"].as_str().context("no address")?.parse()?;
        let port = hostd_testing::ports::reserve(0)?;
        let forward = format!("hostfwd_add net tcp:127.0.0.1:{port}-{address}");
        let monitor = lab.appliance()?.machine.qmp();
        let reply = monitor.call("human-monitor-command", json!({"command-line": forward}))?;
        ensure!(reply == "", "{reply}");
        let source = format!(
            "driver=nbd,server.type=inet,server.host=127.0.0.1,server.port={port},export={name},\
             tls-creds=tls,tls-hostname={}",
            address.ip()
        );
        let status = Command::new("qemu-img")
            .args(["convert", "-O", "raw", "--object"])
            .arg("tls-creds-x509,id=tls,endpoint=client,dir=.")
            .args(["--image-opts", &source, "export.raw"])
            .current_dir(lab.folder())
            .status()?;
        ensure!(status.success(), "qemu-img: {status}");
        let disk = fs::read(lab.file("export.raw"))?;
        let holds = |text: &[u8]| disk.chunks(512).any(|sector| sector.starts_with(text));
        ensure!(holds(b"written-before") && !holds(b"written-after"));

        let id = export["id"].as_str().context("no ID")?;
        self.lqx
            .ends(0, &format!("vm backup-export delete web {id}"))
            .map(drop)
    }

    async fn shut_down(self) -> Result<()> {
        self.lqx.ends(0, "vm stop web")?;
        powered_off(&self.api, self.vm).await
    }
}
