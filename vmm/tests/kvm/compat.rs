//! A VM that a release saved or migrated resumes with its state intact. See `compat/README.md`.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::IntoRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};

use flate2::read::GzDecoder;
use tempfile::TempDir;
use twox_hash::XxHash64;
use vmm::arch::x86_64::host_cpu::HostCpu;
use vmm::config::{
    CdromConfig, CpuModel, DiskBus, DiskConfig, MachineType, NicConfig, NicModel, OnPanic,
    ScsiAddress,
};
use vmm::control::{Answer, DeviceKind, ExitReason, Operation};
use vmm::crypt::{CryptFile, Key};
use vmm::migration::MigrationState;
use vmm::save::format::{Kind, Reader, Writer};

use crate::guest::code::Code;
use crate::guest::rfb::Viewer;
use crate::guest::swtpm::swtpm;
use crate::guest::tap::tap;
use crate::guest::{Guest, PATIENCE, Spec, file, kvm, opened};
use crate::lsi;
use crate::vmware_tools::{add_tools, has_backdoor};

const STREAMS: usize = 3;
/// Marks a frame that the destination sent.
const REPLY: u8 = 0x80;
const FRAME_HEADER_BYTES: usize = 24;
const STATE_FRAME: u8 = 7;
/// The ID, bus and SCSI target of each disk of the VM of ea1d05a9.
const VMWARE_DISKS: [(&str, DiskBus, Option<u8>); 4] = [
    ("pvscsi0", DiskBus::Pvscsi, Some(0)),
    ("pvscsi9", DiskBus::Pvscsi, Some(9)),
    ("sata", DiskBus::Sata, None),
    ("nvme", DiskBus::Nvme, None),
];

fn recorded(release: &str, name: &str) -> PathBuf {
    let compat = Path::new(env!("CARGO_MANIFEST_DIR")).join("../compat");
    compat.join(release).join(name)
}

/// Unpacks a release's VM, or prints the reason to skip.
fn unpack(release: &str) -> Option<TempDir> {
    kvm()?;
    if !fs::read_to_string("/proc/cpuinfo")
        .unwrap()
        .contains("AuthenticAMD")
    {
        eprintln!("SKIP: the VM was saved on an AMD CPU; set LQX_ACCEL=tcg");
        return None;
    }
    Some(extract(release, "saved-vm.tar.gz"))
}

fn extract(release: &str, name: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let archive = File::open(recorded(release, name)).unwrap();
    tar::Archive::new(GzDecoder::new(archive))
        .unpack(&dir)
        .unwrap();
    dir
}

/// A NIC whose tap answers ARP requests for 192.0.2.`number`.
fn nic(id: &str, number: u8, model: NicModel) -> Option<NicConfig> {
    let tap = tap(id, [192, 0, 2, number])?.into_raw_fd();
    Some(NicConfig {
        model,
        ..NicConfig::over(id, vec![tap], [2, 0, 0, 0, 0, number])
    })
}

/// The configuration that the VM of c59b34e was saved with. The kernel prints nothing, so all
/// output comes from the saved memory.
fn machine() -> Option<Spec> {
    let disk = |id, bus| DiskConfig {
        bus,
        ..DiskConfig::raw(id, file(&vec![0; 1 << 20]).into_raw_fd())
    };
    Some(Spec {
        vcpus: 2,
        vcpus_max: 4,
        cpu: CpuModel::V2,
        memory_mib: 128,
        memory_max_mib: 1152,
        disks: vec![
            disk("virtio", DiskBus::Virtio),
            disk("nvme", DiskBus::Nvme),
            disk("scsi", DiskBus::Scsi),
        ],
        nics: vec![
            nic("net0", 1, NicModel::Virtio)?,
            nic("net1", 2, NicModel::E1000e)?,
        ],
        cdroms: vec![CdromConfig::default()],
        ports: vec!["org.qemu.guest_agent.0".to_owned()],
        generation_id: Some([7; 16]),
        on_panic: Some(OnPanic::Tell),
        hotplug_ports: 2,
        rng: true,
        display: true,
        balloon: true,
        watchdog: true,
        vsock: true,
        ..Spec::program(&Code::new().spin().bzimage())
    })
}

/// The VM of 584e83a adds a TPM, and its guest uses the first disk.
fn busy_machine(disk: &File, tpm_state: &Path) -> Option<(Spec, Child)> {
    let mut spec = machine()?;
    spec.disks[0].fd = opened(disk).into_raw_fd();
    let (process, tpm) = swtpm(tpm_state)?;
    spec.tpm = Some(tpm);
    Some((spec, process))
}

/// The configuration that the VM of ea1d05a9 was saved with, on the files of [`VMWARE_DISKS`].
fn vmware_machine(files: &[File; 4], key: Option<&Key>) -> Option<Spec> {
    let disk = |((id, bus, target), file): ((&str, DiskBus, Option<u8>), &File)| DiskConfig {
        bus,
        scsi_address: target.map(|target| ScsiAddress {
            controller: 0,
            target,
        }),
        key: key.cloned(),
        ..DiskConfig::raw(id, opened(file).into_raw_fd())
    };
    Some(Spec {
        machine: MachineType::Q35Lqx2,
        vcpus: 2,
        cpu: CpuModel::V2,
        disks: VMWARE_DISKS.into_iter().zip(files).map(disk).collect(),
        nics: vec![
            nic("vmxnet3", 1, NicModel::Vmxnet3)?,
            nic("e1000e", 2, NicModel::E1000e)?,
            nic("virtio", 3, NicModel::Virtio)?,
        ],
        slot_numbers: vec![("nic.vmxnet3", 192)],
        hotplug_ports: 2,
        display: true,
        usb_tablet: true,
        saved_key: key.cloned(),
        ..Spec::program(&Code::new().spin().bzimage())
    })
}

/// The machine of e9225f4b: that of ea1d05a9 as `q35-lqx-3`, with more disks on virtio.
fn ejecting_machine(virtio_disks: [&str; 2]) -> Option<Spec> {
    let blank = || file(&[0; 65536]);
    let mut spec = vmware_machine(&VMWARE_DISKS.map(|_| blank()), None)?;
    spec.machine = MachineType::Q35Lqx3;
    let disk = |id| DiskConfig::raw(id, blank().into_raw_fd());
    spec.disks.extend(virtio_disks.map(disk));
    Some(spec)
}

/// The machine of b61f664f: that of c59b34e as `q35-lqx-4`, with a TPM, VMware Tools and every
/// other disk bus and NIC model, so that its process has all counters.
fn lsi_machine([sas, parallel]: &[File; 2], tpm_state: &Path) -> Option<(Spec, Child)> {
    let mut spec = machine()?;
    (spec.machine, spec.usb_tablet) = (MachineType::Q35Lqx4, true);
    let blank = || file(&[0; 65536]);
    spec.disks.extend([
        lsi::disk("lsi-sas", (DiskBus::LsiSas, 0, 3), sas),
        lsi::disk("lsi", (DiskBus::Lsi, 1, 9), parallel),
        lsi::disk("pvscsi", (DiskBus::Pvscsi, 2, 0), &blank()),
        DiskConfig {
            bus: DiskBus::Sata,
            ..DiskConfig::raw("sata", blank().into_raw_fd())
        },
    ]);
    spec.nics.push(nic("vmxnet3", 3, NicModel::Vmxnet3)?);
    spec.nics.push(nic("e1000", 4, NicModel::E1000)?);
    add_tools(&mut spec, "set by the host", None);
    let (process, tpm) = swtpm(tpm_state)?;
    spec.tpm = Some(tpm);
    Some((spec, process))
}

fn tsc_khz() -> u32 {
    HostCpu::probe_with_tsc(kvm().unwrap()).unwrap().1
}

/// Opens the saved VM and gives it this host's TSC rate, as if it had been saved here.
fn open_saved(dir: &TempDir, key: Option<&Key>) -> File {
    const KEY: &str = "\"tsc_khz\":";
    let path = dir.path().join("saved-vm");
    let saved = File::options().read(true).write(true).open(path).unwrap();
    // The offset of the records follows the magic number, and is never encrypted.
    let mut start = [0; 8];
    saved.read_exact_at(&mut start, 8).unwrap();
    let start = u64::from_le_bytes(start);
    let plain = CryptFile::new(&saved, key.cloned());
    let mut records = vec![0; (saved.metadata().unwrap().len() - start) as usize];
    plain.read_exact_at(&mut records, start).unwrap();
    let mut reader = Reader::new(records.as_slice()).unwrap();
    let mut writer = Writer::new(Vec::new()).unwrap();
    loop {
        let (kind, bytes) = reader.next_record().unwrap();
        let text = std::str::from_utf8(bytes).unwrap_or_default();
        let bytes = match (kind, text.split_once(KEY)) {
            (Kind::End, _) => break,
            (_, Some((_, rest))) => {
                let old = rest.split(|c: char| !c.is_ascii_digit()).next().unwrap();
                text.replace(&format!("{KEY}{old}"), &format!("{KEY}{}", tsc_khz()))
                    .into_bytes()
            }
            _ => bytes.to_vec(),
        };
        writer.record(kind, &[&bytes]).unwrap();
    }
    plain.write_all_at(&writer.end().unwrap(), start).unwrap();
    saved
}

/// Compares the guest's report with what it printed when the release resumed it.
fn assert_report(guest: &mut Guest, release: &str) {
    let expected = fs::read_to_string(recorded(release, "saved-vm.txt")).unwrap();
    assert_eq!(guest.wait_output("\nend\n"), expected);
}

fn stop(mut guest: Guest) {
    guest.ask(Operation::Stop).unwrap();
    assert_eq!(guest.wait_end().0, ExitReason::Stopped);
}

fn assert_busy_guest_continues(mut guest: Guest, disk: &File, mut tpm: Child) {
    guest.type_in("x");
    assert_report(&mut guest, "584e83a");
    let mut viewer = Viewer::new(guest.another_display());
    viewer.look(true);
    assert_eq!((viewer.width, viewer.height), (320, 200));
    let drawn = (0..320 * 200).map(|pixel| pixel / 320 * 0x01_0101);
    assert!(viewer.pixels.iter().copied().eq(drawn));
    let mut written = [0; 512];
    disk.read_exact_at(&mut written, 1024).unwrap();
    assert_eq!(written, [0xa2; 512]);
    stop(guest);
    assert!(tpm.wait().unwrap().success());
}

fn assert_metrics(guest: &mut Guest) {
    let Answer::Metrics { counters } = guest.ask(Operation::Metrics).unwrap() else {
        panic!("no metrics");
    };
    let released = fs::read_to_string(recorded("b61f664f", "vmm-metrics.txt")).unwrap();
    let missing: Vec<_> = released
        .lines()
        .filter(|name| !counters.contains_key(*name))
        .collect();
    assert_eq!(missing, [""; 0]);
}

#[test]
fn a_vm_saved_by_the_first_release_resumes() {
    let Some(dir) = unpack("c59b34e") else { return };
    let Some(mut spec) = machine() else { return };
    spec.saved = Some(open_saved(&dir, None));
    let mut guest = Guest::start(kvm().unwrap(), spec);
    guest.type_in("x");
    assert_report(&mut guest, "c59b34e");
    stop(guest);
}

#[test]
fn a_saved_vm_keeps_its_queues_tpm_and_display() {
    let Some(dir) = unpack("584e83a") else { return };
    let disk = file(&fs::read(dir.path().join("disk")).unwrap());
    let Some((mut spec, tpm)) = busy_machine(&disk, &dir.path().join("tpm")) else {
        return;
    };
    spec.saved = Some(open_saved(&dir, None));
    assert_busy_guest_continues(Guest::start(kvm().unwrap(), spec), &disk, tpm);
}

#[test]
fn a_saved_vm_keeps_the_rings_of_its_vmware_devices_and_its_usb_tablet() {
    assert_vmware_guest_continues("ea1d05a9", None);
}

#[test]
fn an_encrypted_saved_vm_resumes_on_its_encrypted_disks() {
    let key = Key::from_bytes(&Vec::from_iter(0..64_u8)).unwrap();
    assert_vmware_guest_continues("28494fb5", Some(&key));
}

fn assert_vmware_guest_continues(release: &str, key: Option<&Key>) {
    let Some(dir) = unpack(release) else { return };
    let disks = VMWARE_DISKS.map(|(id, ..)| file(&fs::read(dir.path().join(id)).unwrap()));
    let Some(mut spec) = vmware_machine(&disks, key) else {
        return;
    };
    spec.saved = Some(open_saved(&dir, key));
    let mut guest = Guest::start(kvm().unwrap(), spec);
    guest.type_in("x");
    // After this line, the guest waits for a report of the tablet.
    guest.wait_output("virtio-net queue");
    let mut viewer = Viewer::new(guest.another_display());
    viewer.point(100, 50, 1);
    assert_report(&mut guest, release);
    for (disk, byte) in disks.iter().zip(0xa1..=0xa4_u8) {
        let disk = CryptFile::new(disk, key.cloned());
        let mut written = [0; 512];
        disk.read_exact_at(&mut written, 1024).unwrap();
        assert_eq!(written, [byte; 512]);
    }
    stop(guest);
}

fn remove_disk(guest: &mut Guest, id: &str, force: bool) {
    let removal = Operation::Remove {
        kind: DeviceKind::Disk,
        id: id.to_owned(),
        force,
        within_ms: 60_000,
    };
    assert_eq!(guest.ask(removal).unwrap(), Answer::Done);
}

/// Before the save, a disk was removed from the root bus and `added` was hot-added. The guest has
/// read neither event.
#[test]
fn a_saved_vm_keeps_its_eject_requests_and_ejects_another_disk() {
    let Some(dir) = unpack("e9225f4b") else {
        return;
    };
    let Some(mut spec) = ejecting_machine(["kept", "added"]) else {
        return;
    };
    spec.saved = Some(open_saved(&dir, None));
    let mut guest = Guest::start(kvm().unwrap(), spec);
    guest.type_in("x");
    guest.wait_output("waiting\n");
    remove_disk(&mut guest, "kept", false);
    assert_report(&mut guest, "e9225f4b");
    stop(guest);
}

/// The guest was saved with an unread reply of each LSI controller, and in the middle of reading the
/// E1000's EEPROM and a reply of VMware Tools.
#[test]
fn a_saved_vm_keeps_its_lsi_controllers_e1000_and_vmware_tools() {
    let Some(dir) = unpack("b61f664f").filter(|_| has_backdoor()) else {
        return;
    };
    let disks = ["lsi-sas", "lsi"].map(|id| file(&fs::read(dir.path().join(id)).unwrap()));
    let Some((mut spec, mut tpm)) = lsi_machine(&disks, &dir.path().join("tpm")) else {
        return;
    };
    spec.saved = Some(open_saved(&dir, None));
    let mut guest = Guest::start(kvm().unwrap(), spec);
    guest.type_in("x");
    assert_report(&mut guest, "b61f664f");
    for (disk, byte) in disks.iter().zip([0xa1, 0xa2]) {
        let mut written = [0; 512];
        disk.read_exact_at(&mut written, 1024).unwrap();
        assert_eq!(written, [byte; 512]);
    }
    assert_metrics(&mut guest);
    stop(guest);
    assert!(tpm.wait().unwrap().success());
}

/// Resumes a VM that ea1d05a9 saved on an Intel CPU, with a live upgrade before the guest reports.
fn assert_intel_vm_resumes(host: &str, cpu: CpuModel) {
    // The guest has the features of the emulated CPU, which a real one may lack.
    if std::env::var_os("LQX_TEST_KEPT").is_none() {
        return eprintln!("SKIP: runs only in `make test-intel`");
    }
    let dir = extract("ea1d05a9", &format!("saved-vm-{host}.tar.gz"));
    let mut options = File::options();
    let saved = options
        .read(true)
        .write(true)
        .open(dir.path().join("saved-vm"));
    let spec = Spec {
        machine: MachineType::Q35Lqx2,
        vcpus: 2,
        cpu,
        saved: Some(saved.unwrap()),
        waits_for_memory: true,
        ..Spec::program(&Code::new().spin().bzimage())
    };
    let mut guest = Guest::start(kvm().unwrap(), spec).hand_over();
    guest.type_in("x");
    let expected = fs::read_to_string(recorded("ea1d05a9", &format!("saved-vm-{host}.txt")));
    assert_eq!(guest.wait_output("\nend\n"), expected.unwrap());
    stop(guest);
}

#[test]
#[ignore = "needs an emulated Intel CPU"]
fn a_vm_saved_on_skylake_keeps_its_registers_and_interrupts() {
    assert_intel_vm_resumes("skylake", CpuModel::V3);
}

#[test]
#[ignore = "needs an emulated Intel CPU"]
fn a_vm_saved_on_ice_lake_keeps_its_avx_512_registers() {
    assert_intel_vm_resumes("icelake", CpuModel::V4);
}

fn read_frame(from: &mut impl Read) -> Vec<u8> {
    let mut frame = vec![0; FRAME_HEADER_BYTES];
    from.read_exact(&mut frame).unwrap();
    let length = u32::from_le_bytes(frame.as_chunks().0[1]) as usize;
    frame.resize(FRAME_HEADER_BYTES + length, 0);
    from.read_exact(&mut frame[FRAME_HEADER_BYTES..]).unwrap();
    frame
}

/// Puts this host's TSC rate into the state frame, which has this position in its stream.
fn adopt_tsc_rate(frame: &mut [u8], position: u64) {
    /// A MessagePack key, and the marker of a 32-bit value.
    const KEY: &[u8] = b"\xa7tsc_khz\xce";
    for end in KEY.len()..frame.len() {
        if frame[..end].ends_with(KEY) {
            frame[end..end + 4].copy_from_slice(&tsc_khz().to_be_bytes());
        }
    }
    let payload = XxHash64::oneshot(position, &frame[FRAME_HEADER_BYTES..]);
    frame[8..16].copy_from_slice(&payload.to_le_bytes());
    let header = XxHash64::oneshot(position, &frame[..16]);
    frame[16..24].copy_from_slice(&header.to_le_bytes());
}

/// Starts a destination, and returns it with the source's ends of its streams.
fn receive(spec: Spec) -> (Guest, Vec<UnixStream>) {
    let (near, far): (Vec<_>, Vec<_>) = (0..STREAMS).map(|_| UnixStream::pair().unwrap()).unzip();
    let guest = Guest::start_with(kvm().unwrap(), spec, |mut config| {
        let fds: Vec<_> = far.into_iter().map(IntoRawFd::into_raw_fd).collect();
        let incoming = serde_json::json!({"socket_fds": fds, "shared_tpm": false});
        config.incoming = Some(serde_json::from_value(incoming).unwrap());
        Some(std::thread::spawn(move || vmm::run(config)))
    });
    (guest, near)
}

fn run_received(guest: &mut Guest) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match guest.ask(Operation::MigrationStatus).unwrap() {
            Answer::Migration {
                migration: Some(MigrationState::Received),
            } => break,
            other => assert!(Instant::now() < deadline, "{other:?}"),
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    let run = Operation::RunMigrated {
        lease_until_ms: None,
    };
    guest.ask(run).unwrap();
}

#[test]
fn a_vm_migrates_from_the_release_with_its_disk_and_tpm() {
    let Some(dir) = unpack("584e83a") else { return };
    let (disk, tpm_state) = (file(&vec![0; 1 << 20]), tempfile::tempdir().unwrap());
    let Some((spec, tpm)) = busy_machine(&disk, tpm_state.path()) else {
        return;
    };
    let (mut guest, mut streams) = receive(spec);
    streams[0].set_read_timeout(Some(PATIENCE)).unwrap();
    let recording = fs::read(dir.path().join("migration")).unwrap();
    let (mut rest, mut control_frames) = (recording.as_slice(), 0);
    while let Some(&stream) = rest.split_off_first() {
        let mut frame = read_frame(&mut rest);
        if stream == REPLY {
            let reply = read_frame(&mut streams[0]);
            assert!(reply == frame, "{}", String::from_utf8_lossy(&reply));
            continue;
        }
        if frame[0] == STATE_FRAME {
            adopt_tsc_rate(&mut frame, control_frames);
        }
        control_frames += u64::from(stream == 0);
        streams[usize::from(stream)].write_all(&frame).unwrap();
    }
    run_received(&mut guest);
    assert_busy_guest_continues(guest, &disk, tpm);
}
