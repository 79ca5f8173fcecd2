//! The port of VMware Tools, under a small program and under Debian's open-vm-tools.
//!
//! The host's KVM needs `enable_vmware_backdoor=1`, which `kvm-runner` sets.
#![allow(unsafe_code)] // UNSAFETY: only `global_asm!` assembles code without a further tool.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, IntoRawFd};
use std::os::unix::net::{SocketAddr, UnixStream};
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use vmm::config::{DiskBus, DiskConfig, GuestInfo, MachineType, ToolsConfig};
use vmm::control::{ExitReason, Operation, RefusalCode};

use crate::agent::{DRIVERS, file_system, needs_its_journal};
use crate::guest::code::Code;
use crate::guest::shell::{Shell, modules};
use crate::guest::{Guest, Spec, again, connect, kernels, kvm, listen, opened};
use crate::migration::harness::{Process, direct, eventually, options, ready};

const BYTES: usize = 512;

std::arch::global_asm!(include_str!("vmware_tools.s"), bytes = const BYTES);

// SAFETY: `vmware_tools.s` defines the symbol as `BYTES` read-only bytes.
unsafe extern "C" {
    /// Prints the port's version from ring 0 and from ring 3: `6` for Tools, and `o` for all ones.
    /// With Tools, it then prints the reply for `guestinfo.k`, and waits for a key after every
    /// four bytes. Last comes a full stop.
    safe static LQX_BACKDOOR: [u8; BYTES];
}

pub(crate) fn has_backdoor() -> bool {
    let path = "/sys/module/kvm/parameters/enable_vmware_backdoor";
    let is_on = ready() && fs::read_to_string(path).is_ok_and(|it| it.trim() == "Y");
    if !is_on {
        assert!(std::env::var_os("LQX_KVM_RUNNER").is_none(), "{path}");
        eprintln!("SKIP: {path} is not set");
    }
    is_on
}

fn guestinfo(value: &str) -> File {
    let entries = GuestInfo::from_iter([("guestinfo.k".to_owned(), value.to_owned())]);
    entries.to_file().unwrap()
}

/// Enables Tools with this value of `guestinfo.k`, and returns the address of the agent socket.
pub(crate) fn add_tools(spec: &mut Spec, value: &str, writes: Option<&File>) -> SocketAddr {
    let (address, listener) = listen("tools");
    let mut tools = ToolsConfig::new(listener.into_raw_fd());
    tools.guestinfo_fd = Some(guestinfo(value).into_raw_fd());
    tools.writes_fd = writes.map(|file| opened(file).into_raw_fd());
    spec.vmware_tools = Some(tools);
    address
}

fn program(value: &str) -> Spec {
    let mut spec = Spec::program(&Code::new().push(&LQX_BACKDOOR).bzimage());
    add_tools(&mut spec, value, None);
    spec
}

fn next_word(guest: &mut Guest, expected: &str) {
    guest.type_in("x");
    guest.wait_output(expected);
}

#[test]
fn ring_3_reads_guestinfo_across_an_upgrade_and_a_suspension() {
    if !has_backdoor() {
        return;
    }
    let value = "abcdefghijklmn";
    let mut guest = Guest::start(kvm().unwrap(), program(value));
    guest.wait_output("661 ab");
    let mut guest = guest.hand_over();
    next_word(&mut guest, "cdef");
    let replacement = guestinfo(value);
    (guest.ask_with(Operation::SetGuestInfo, &[replacement.as_fd()])).unwrap();
    let mut guest = guest.hand_over();
    next_word(&mut guest, "ghij");
    let state = guest.save();

    let mut spec = Spec::program(&[]);
    spec.saved = again(&state);
    let refused = Guest::start(kvm().unwrap(), spec).wait_end().0;
    assert!(
        format!("{refused:?}").contains("VMware Tools"),
        "{refused:?}"
    );

    let mut spec = program(value);
    spec.saved = again(&state);
    let mut guest = Guest::start(kvm().unwrap(), spec);
    next_word(&mut guest, "klmn");
    next_word(&mut guest, ".");
    guest.ask(Operation::Stop).unwrap();
    guest.wait_end();
}

#[test]
fn ring_3_reads_guestinfo_across_a_migration() {
    if !has_backdoor() {
        return;
    }
    let mut vm = Process::boot(program("abcdef"));
    vm.wait_output("661 ab");
    let destination = vm.send_to(program("abcdef"), direct(), options());
    vm.switch_to(destination);
    next_word(&mut vm, "cdef");
}

/// Ring 0 reads `0` from the controller where it still reaches the bus.
#[test]
fn ring_3_never_reaches_a_device_at_the_port() {
    if !has_backdoor() {
        return;
    }
    for (machine, expected) in [(MachineType::Q35Lqx3, "0o."), (MachineType::Q35Lqx4, "oo.")] {
        let config = |code: Code, register: u32, value| {
            (code.out32(0xcf8, 1 << 31 | 1 << 11 | register)).out32(0xcfc, value)
        };
        let code = config(config(Code::new(), 0x10, 0x5600), 4, 1);
        let volume = crate::pvscsi::volume("");
        let spec = Spec {
            machine,
            disks: vec![crate::lsi::disk("a", (DiskBus::Lsi, 0, 0), &volume)],
            ..Spec::program(&code.push(&LQX_BACKDOOR).bzimage())
        };
        let mut guest = Guest::start(kvm().unwrap(), spec);
        assert_eq!(guest.wait_output("."), expected);
        let refusal = guest.ask_with(Operation::SetGuestInfo, &[guestinfo("").as_fd()]);
        assert_eq!(refusal.unwrap_err().code, RefusalCode::NotFound);
        guest.ask(Operation::Stop).unwrap();
        guest.wait_end();
    }
}

/// Runs an agent command on a new connection. Returns null if the connection is closed instead.
fn ask(address: &SocketAddr, command: &str) -> Value {
    let mut client: UnixStream = connect(address);
    writeln!(client, "{}", json!({"execute": command})).unwrap();
    let mut line = String::new();
    BufReader::new(client).read_line(&mut line).unwrap();
    serde_json::from_str(&line).unwrap_or_default()
}

fn wait_for(address: &SocketAddr, command: &str) -> Value {
    eventually(command, || ask(address, command).get("return").cloned())
}

#[test]
#[ignore = "boots Linux"]
fn debians_tools_report_freeze_and_halt() {
    let Ok(archive) = std::env::var("LQX_TEST_OPEN_VM_TOOLS") else {
        eprintln!("SKIP: LQX_TEST_OPEN_VM_TOOLS names no archive");
        return;
    };
    let Some(kernel) = kernels().into_iter().next().filter(|_| has_backdoor()) else {
        return;
    };
    let mut initrd = modules(&[&DRIVERS[..], &["dummy"]].concat()).unwrap();
    initrd.seek(SeekFrom::End(0)).unwrap();
    initrd.write_all(&fs::read(archive).unwrap()).unwrap();
    let (disk, writes) = (file_system(), tempfile::tempfile().unwrap());
    let start = |saved: Option<File>| {
        let mut spec = Spec::linux(&kernel, again(&initrd).unwrap());
        (spec.machine, spec.saved) = (MachineType::Q35Lqx4, saved);
        spec.disks = vec![DiskConfig::raw("data", opened(&disk).into_raw_fd())];
        let agent = add_tools(&mut spec, "first", Some(&writes));
        (Guest::start(kvm().unwrap(), spec), agent)
    };
    let (guest, agent) = start(None);
    let mut shell = Shell::of(guest);
    let clocks = shell.run("cat /sys/devices/system/clocksource/*/available_clocksource");
    assert!(clocks.contains("kvm-clock"), "{clocks}");
    let product = shell.run("cat /sys/class/dmi/id/product_name");
    assert_eq!(product, "Virtual Machine (VMware compatible)");
    assert_eq!(shell.run("grep -c 5658-565c /proc/ioports"), "1");

    let get = "/usr/bin/vmware-rpctool 'info-get guestinfo.k'";
    assert_eq!(shell.run(get), "first");
    let second = guestinfo("second");
    (shell
        .guest
        .ask_with(Operation::SetGuestInfo, &[second.as_fd()]))
    .unwrap();
    assert_eq!(shell.run(get), "second");

    assert_eq!(ask(&agent, "guest-ping"), Value::Null);
    shell.run(
        "hostname web; mkdir -p /mnt /sbin /var/log /var/run; mount /dev/vda /mnt
        ln -s /proc/mounts /etc/mtab; touch /etc/resolv.conf
        printf '#!/bin/sh\\npoweroff -f\\n' >/sbin/shutdown; chmod +x /sbin/shutdown
        printf '[guestinfo]\\npoll-interval=1\\n' >/etc/vmware-tools/tools.conf
        ip link set dummy0 address 02:00:00:00:00:09 up; ip address add 10.0.0.9/24 dev dummy0
        /usr/bin/vmtoolsd &",
    );
    wait_for(&agent, "guest-ping");
    let nic = &wait_for(&agent, "guest-network-get-interfaces")[0];
    assert_eq!(nic["hardware-address"], "02:00:00:00:00:09");
    assert_eq!(nic["ip-addresses"][0]["ip-address"], "10.0.0.9");
    assert_eq!(nic["ip-addresses"][0]["prefix"], 24);
    assert_eq!(wait_for(&agent, "guest-get-host-name")["host-name"], "web");
    let os = wait_for(&agent, "guest-get-osinfo");
    assert_eq!(os["pretty-name"], "Debian GNU/Linux 12 (bookworm)");
    assert_eq!(os["kernel-release"], shell.run("uname -r"));
    let version = wait_for(&agent, "guest-info")["version"].to_string();
    assert!(version.contains("VMware Tools 12.2."), "{version}");
    let all = wait_for(&agent, "guest-get-fsinfo");
    let data = (all.as_array().unwrap().iter()).find(|it| it["mountpoint"] == "/mnt");
    let data = data.unwrap_or_else(|| panic!("{all}"));
    let total_kib = shell.run("df -k /mnt | awk '/vda/ {print $2}'");
    assert_eq!(data["total-bytes"], total_kib.parse::<u64>().unwrap() << 10);
    assert_eq!(data["type"], "ext4");

    let now = || {
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap()
            .as_secs()
    };
    for wrong in [now() - 86_400, now() + 86_400] {
        shell.run(&format!("date -s @{wrong}"));
        assert_eq!(ask(&agent, "guest-set-time"), json!({"return": {}}));
        let seconds: u64 = shell.run("date +%s").parse().unwrap();
        assert!(seconds.abs_diff(now()) < 3600, "{seconds}");
    }

    // The freeze holds through a live upgrade and a suspension.
    assert!(needs_its_journal(&disk));
    assert_eq!(ask(&agent, "guest-fsfreeze-freeze"), json!({"return": 1}));
    assert!(!needs_its_journal(&disk));
    let mut shell = Shell::awake(shell.guest.hand_over());
    assert_eq!(shell.run(get), "second");
    let (guest, agent) = start(again(&shell.guest.save()));
    let mut shell = Shell::awake(guest);
    assert_eq!(wait_for(&agent, "guest-fsfreeze-status"), "frozen");
    assert!(!needs_its_journal(&disk));
    assert_eq!(ask(&agent, "guest-fsfreeze-thaw"), json!({"return": 1}));
    assert_eq!(shell.run("echo late >/mnt/late; cat /mnt/late"), "late");

    // A daemon that is stopped during a freeze leaves the guest frozen.
    assert_eq!(ask(&agent, "guest-fsfreeze-freeze"), json!({"return": 1}));
    shell.run("kill $!; wait");
    let refusal = ask(&agent, "guest-fsfreeze-thaw");
    assert_eq!(refusal["error"]["class"], ToolsConfig::MAY_BE_FROZEN);
    assert!(!needs_its_journal(&disk));
    shell.run("fsfreeze --unfreeze /mnt; /usr/bin/vmtoolsd &");
    wait_for(&agent, "guest-ping");

    shell.run("/usr/bin/vmware-rpctool 'info-set guestinfo.k ---'");
    let export = tempfile::tempfile().unwrap();
    (shell
        .guest
        .ask_with(Operation::ReadGuestInfoWrites, &[export.as_fd()]))
    .unwrap();
    let exported = GuestInfo::from_file(&export).unwrap();
    assert_eq!(exported.entries()["guestinfo.k"], "---");
    assert_eq!(ask(&agent, "guest-shutdown"), Value::Null);
    assert_eq!(shell.guest.wait_end().0, ExitReason::GuestPowerOff);

    // The next process finds the guest's erasure.
    let mut spec = Spec::program(&Code::new().push(&LQX_BACKDOOR).bzimage());
    add_tools(&mut spec, "first", Some(&writes));
    let mut guest = Guest::start(kvm().unwrap(), spec);
    guest.wait_output("661 --");
    guest.ask(Operation::Stop).unwrap();
    guest.wait_end();
}
