//! A machine in a test: descriptors, sockets, a thread that runs it, and ways to talk to it.
//!
//! Guests are small programs made by [`code`], wrapped as kernels, or real kernels named by `LQX_TEST_KERNEL`.

pub mod code;
pub mod initramfs;
pub mod loop_device;
pub mod programs;
pub mod rfb;
pub mod shell;
pub mod swtpm;
pub mod tap;
pub mod traffic;
pub mod virtiofsd;

use std::fs::File;
use std::io::{BufRead, BufReader, IoSlice, Read, Seek, SeekFrom, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, IntoRawFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::cmsg_space;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use vmm::config::{
    Boot, BootDevice, CdromConfig, CpuModel, DiskConfig, FolderConfig, HugePages, MachineType,
    NicConfig, NicModel, OnPanic, PortConfig, ToolsConfig, TpmConfig, VmmConfig,
};
use vmm::control::{
    Answer, Event, ExitReason, Message, Operation, Outcome, Refusal, Request, Status,
};

/// Emulated hosts are slow, and shared ones slower.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// `/dev/kvm`, or the reason to skip on standard error.
pub fn kvm() -> Option<File> {
    match File::options().read(true).write(true).open("/dev/kvm") {
        Ok(file) => Some(file),
        Err(error) => {
            eprintln!("SKIP: /dev/kvm: {error}");
            None
        }
    }
}

/// Has the kernel make huge pages when somebody takes them, or says why not on standard error.
pub fn has_huge_pages() -> bool {
    let most = "/sys/kernel/mm/hugepages/hugepages-2048kB/nr_overcommit_hugepages";
    let allowed = std::fs::write(most, "64");
    if let Err(error) = &allowed {
        eprintln!("SKIP: {most}: {error}");
    }
    allowed.is_ok()
}

/// A volume as a disk gets it: opened for it alone, since it is read and written past the page cache, and a test's own reads are not aligned.
pub fn opened(volume: &File) -> File {
    let path = format!("/proc/self/fd/{}", volume.as_raw_fd());
    let file = File::options().read(true).write(true).open(path);
    file.unwrap()
}

/// A saved state as the next process gets it: at its beginning.
pub fn again(state: &File) -> Option<File> {
    let mut file = state.try_clone().unwrap();
    file.rewind().unwrap();
    Some(file)
}

/// What memory is read by while its guest runs, if there is any.
pub fn userfault() -> Option<File> {
    let mut both = File::options();
    let opened = both.read(true).write(true).open("/dev/userfaultfd");
    opened.ok()
}

/// Kernels named by `LQX_TEST_KERNEL` (paths separated by colons), or the reason to skip on standard error.
pub fn kernels() -> Vec<String> {
    match std::env::var("LQX_TEST_KERNEL") {
        Ok(list) if !list.is_empty() => list.split(':').map(str::to_owned).collect(),
        _ => {
            eprintln!("SKIP: LQX_TEST_KERNEL names no guest kernel");
            vec![]
        }
    }
}

/// Kernels of [`kernels`], each with its module folder from `LQX_TEST_MODULES`, or the reason to skip.
pub fn kernels_with_modules() -> Vec<(String, String)> {
    match std::env::var("LQX_TEST_MODULES") {
        Ok(list) if !list.is_empty() => kernels()
            .into_iter()
            .zip(list.split(':').map(str::to_owned))
            .collect(),
        _ => {
            eprintln!("SKIP: LQX_TEST_MODULES names no folders of kernel modules");
            vec![]
        }
    }
}

/// What to build; the rest is taken care of.
pub struct Spec {
    /// Code and variables: they come instead of a kernel.
    pub firmware: Option<(File, File)>,
    /// The BIOS and the video BIOS, instead of a kernel.
    pub bios: Option<(File, File)>,
    pub kernel: File,
    pub initrd: Option<File>,
    pub cmdline: String,
    pub memory_mib: u64,
    pub vcpus: u8,
    pub disks: Vec<DiskConfig>,
    pub nics: Vec<NicConfig>,
    pub rng: bool,
    pub uuid: [u8; 16],
    pub generation_id: Option<[u8; 16]>,
    pub display: bool,
    /// It is a graphics card.
    pub gpu: bool,
    pub boot_order: Vec<BootDevice>,
    pub cpu: CpuModel,
    pub cdroms: Vec<CdromConfig>,
    pub hotplug_ports: u8,
    pub hyperv: bool,
    /// Names of ports.
    pub ports: Vec<String>,
    pub balloon: bool,
    pub on_panic: Option<OnPanic>,
    pub tpm: Option<TpmConfig>,
    pub memory_max_mib: u64,
    pub vcpus_max: u8,
    pub numa_nodes: u8,
    pub watchdog: bool,
    pub vsock: bool,
    /// What it goes on from.
    pub saved: Option<File>,
    pub saved_key: Option<vmm::crypt::Key>,
    /// Whether all of its memory is read before, though the host can have it read while it runs.
    pub waits_for_memory: bool,
    pub lease_until_ms: Option<u64>,
    pub huge_pages: Option<HugePages>,
    pub folders: Vec<FolderConfig>,
    pub pci_slots: Vec<(&'static str, u8)>,
    pub machine: MachineType,
    pub rtc_offset_seconds: i64,
    pub usb_tablet: bool,
    pub slot_numbers: Vec<(&'static str, u16)>,
    pub ignore_unknown_msrs: bool,
    pub cores_per_socket: u8,
    pub vmware_uuid_order: bool,
    pub smbios: Vec<(&'static str, &'static str)>,
    pub vmware_tools: Option<ToolsConfig>,
}

impl Spec {
    /// A small machine for one of our own programs.
    pub fn program(code: &[u8]) -> Self {
        Self {
            firmware: None,
            bios: None,
            kernel: file(code),
            initrd: None,
            cmdline: String::new(),
            memory_mib: 16,
            vcpus: 1,
            disks: vec![],
            nics: vec![],
            rng: false,
            uuid: [0; 16],
            generation_id: None,
            display: false,
            gpu: false,
            boot_order: vec![],
            cpu: CpuModel::Host,
            cdroms: vec![],
            hotplug_ports: 0,
            hyperv: false,
            ports: vec![],
            balloon: false,
            on_panic: None,
            tpm: None,
            memory_max_mib: 0,
            vcpus_max: 0,
            numa_nodes: 0,
            watchdog: false,
            vsock: false,
            saved: None,
            waits_for_memory: false,
            lease_until_ms: None,
            huge_pages: None,
            folders: vec![],
            pci_slots: vec![],
            machine: MachineType::Q35Lqx1,
            rtc_offset_seconds: 0,
            usb_tablet: false,
            saved_key: None,
            slot_numbers: vec![],
            ignore_unknown_msrs: false,
            cores_per_socket: 0,
            vmware_uuid_order: false,
            smbios: vec![],
            vmware_tools: None,
        }
    }

    /// A machine for a real Linux, which keeps its log to itself: where processors are emulated, each byte on COM1 takes it
    /// a millisecond.
    pub fn linux(kernel: &str, initrd: File) -> Self {
        let cmdline = "console=ttyS0 no_timer_check tsc=reliable panic=-1 reboot=k,acpi quiet";
        Self {
            kernel: File::open(kernel).unwrap(),
            initrd: Some(initrd),
            cmdline: cmdline.into(),
            memory_mib: 256,
            ..Self::program(&[])
        }
    }
}

/// A file in memory with these bytes.
pub fn file(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    file
}

/// A running machine.
pub struct Guest {
    control: BufReader<UnixStream>,
    control_address: SocketAddr,
    serial_address: SocketAddr,
    display_address: SocketAddr,
    vsock_address: SocketAddr,
    port_addresses: Vec<SocketAddr>,
    serial: UnixStream,
    output: String,
    status: File,
    thread: Option<JoinHandle<ExitReason>>,
    next: u64,
    /// Events that came while waiting for replies.
    pub events: Vec<Event>,
}

static COUNT: AtomicU32 = AtomicU32::new(0);

pub fn listen(what: &str) -> (SocketAddr, UnixListener) {
    let name = format!(
        "lqx-{what}-{}-{}",
        std::process::id(),
        COUNT.fetch_add(1, Ordering::Relaxed)
    );
    let address = SocketAddr::from_abstract_name(name).unwrap();
    (address.clone(), UnixListener::bind_addr(&address).unwrap())
}

pub fn connect(address: &SocketAddr) -> UnixStream {
    let stream = UnixStream::connect_addr(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream
}

impl Guest {
    /// Builds and runs a machine on a thread of its own.
    pub fn start(kvm: File, spec: Spec) -> Self {
        Self::start_with(kvm, spec, |config| {
            let builder = std::thread::Builder::new().name("vmm".into());
            Some(builder.spawn(move || vmm::run(config)).unwrap())
        })
    }

    /// Has `launch` run the machine, on the thread that it returns or in another process.
    pub fn start_with(
        kvm: File,
        spec: Spec,
        launch: impl FnOnce(VmmConfig) -> Option<JoinHandle<ExitReason>>,
    ) -> Self {
        let (control_address, control) = listen("control");
        let (serial_address, serial) = listen("serial");
        let (display_address, display) = listen("display");
        let (vsock_address, vsock) = listen("vsock");
        let (mut ports, mut port_addresses) = (vec![], vec![]);
        for name in spec.ports {
            let (address, listener) = listen("port");
            let fd = listener.into_raw_fd();
            ports.push(PortConfig { name, fd });
            port_addresses.push(address);
        }
        let status = tempfile::tempfile().unwrap();
        let boot = match (spec.firmware, spec.bios) {
            (_, Some((bios, vga))) => Boot::Bios {
                bios_fd: bios.into_raw_fd(),
                vga_fd: vga.into_raw_fd(),
            },
            (Some((code, variables)), None) => Boot::Firmware {
                code_fd: code.into_raw_fd(),
                vars_fd: variables.into_raw_fd(),
            },
            (None, None) => Boot::Kernel {
                kernel_fd: spec.kernel.into_raw_fd(),
                initrd_fd: spec.initrd.map(IntoRawFd::into_raw_fd),
                cmdline: spec.cmdline,
            },
        };
        let fds = [
            kvm.into_raw_fd(),
            control.into_raw_fd(),
            serial.into_raw_fd(),
            status.try_clone().unwrap().into_raw_fd(),
        ];
        let userfault = match spec.saved.is_some() && !spec.waits_for_memory {
            true => userfault(),
            false => None,
        };
        let config = VmmConfig {
            name: "test".into(),
            memory_mib: spec.memory_mib,
            vcpus: spec.vcpus,
            disks: spec.disks,
            nics: spec.nics,
            rng: spec.rng,
            uuid: spec.uuid,
            generation_id: spec.generation_id,
            display_fd: spec.display.then(|| display.into_raw_fd()),
            gpu: spec.gpu,
            boot_order: spec.boot_order,
            cpu: spec.cpu,
            cdroms: spec.cdroms,
            hotplug_ports: spec.hotplug_ports,
            hyperv: spec.hyperv,
            ports,
            balloon: spec.balloon,
            on_panic: spec.on_panic,
            tpm: spec.tpm,
            memory_max_mib: spec.memory_max_mib,
            vcpus_max: spec.vcpus_max,
            numa_nodes: spec.numa_nodes,
            watchdog: spec.watchdog,
            vsock_fd: spec.vsock.then(|| vsock.into_raw_fd()),
            saved_fd: spec.saved.map(IntoRawFd::into_raw_fd),
            userfault_fd: userfault.map(IntoRawFd::into_raw_fd),
            lease_until_ms: spec.lease_until_ms,
            huge_pages: spec.huge_pages,
            folders: spec.folders,
            pci_slots: (spec.pci_slots.into_iter())
                .map(|(key, slot)| (key.to_owned(), slot))
                .collect(),
            machine: spec.machine,
            rtc_offset_seconds: spec.rtc_offset_seconds,
            usb_tablet: spec.usb_tablet,
            saved_key: spec.saved_key,
            slot_numbers: (spec.slot_numbers.into_iter())
                .map(|(key, number)| (key.to_owned(), number))
                .collect(),
            ignore_unknown_msrs: spec.ignore_unknown_msrs,
            cores_per_socket: spec.cores_per_socket,
            vmware_uuid_order: spec.vmware_uuid_order,
            vmware_tools: spec.vmware_tools,
            smbios: (spec.smbios.into_iter())
                .map(|(key, text)| (key.to_owned(), text.to_owned()))
                .collect(),
            ..VmmConfig::least(boot, fds)
        };
        // Connections wait in the listeners' backlogs until the machine is built.
        let control = BufReader::new(connect(&control_address));
        let serial = connect(&serial_address);
        Self {
            control,
            control_address,
            serial_address,
            display_address,
            vsock_address,
            port_addresses,
            serial,
            output: String::new(),
            status,
            thread: launch(config),
            next: 1,
            events: vec![],
        }
    }

    /// One more control connection.
    pub fn another_control(&self) -> BufReader<UnixStream> {
        BufReader::new(connect(&self.control_address))
    }

    /// One more view of COM1.
    pub fn another_serial(&self) -> UnixStream {
        connect(&self.serial_address)
    }

    /// A connection to the display.
    pub fn another_display(&self) -> UnixStream {
        connect(&self.display_address)
    }

    /// A connection that is to become one with a port of the guest.
    pub fn another_vsock(&self) -> UnixStream {
        connect(&self.vsock_address)
    }

    /// A connection to a named port.
    pub fn another_port(&self, at: usize) -> UnixStream {
        connect(&self.port_addresses[at])
    }

    /// Asks and waits for the answer.
    pub fn ask(&mut self, op: Operation) -> Result<Answer, Refusal> {
        self.ask_with(op, &[])
    }

    /// Saves it and waits for its end.
    pub fn save(mut self) -> File {
        let state = tempfile::tempfile().unwrap();
        let saved = self.ask_with(Operation::Save, &[state.as_fd()]);
        let Answer::Saved {
            stood_ms,
            rounds,
            bytes,
        } = saved.unwrap()
        else {
            panic!("it was not saved");
        };
        println!(
            "saved {} KiB in {rounds} rounds; the guest stood for {stood_ms} ms",
            bytes >> 10
        );
        assert_eq!(self.wait_end().0, ExitReason::Saved);
        state
    }

    /// What another process needs to have the machine, the other end of its socket included; and this end.
    pub fn inventory(&mut self) -> (VmmConfig, UnixStream) {
        let (to, from) = UnixStream::pair().unwrap();
        let sent = self.ask_with(Operation::Inventory, &[to.as_fd()]);
        assert_eq!(sent.unwrap(), Answer::Done);
        drop(to);
        let (mut config, mut fds) = vmm::inventory::receive(&from).unwrap();
        let (socket, others) = UnixStream::pair().unwrap();
        fds.push(others.into());
        let fds: Vec<_> = fds.into_iter().map(IntoRawFd::into_raw_fd).collect();
        for fd in config.fds_mut() {
            *fd = fds[*fd as usize];
        }
        (config, socket)
    }

    /// Lets another run of the VMM have the machine, as another process would; which is the same machine from then on.
    pub fn hand_over(mut self) -> Self {
        let (mut config, socket) = self.inventory();
        let revision = config.predecessor.as_ref().unwrap().revision;
        for nic in config
            .nics
            .iter_mut()
            .filter(|nic| nic.model == NicModel::Virtio)
        {
            nic.vhost_fds = nic.tap_fds.iter().filter_map(|_| tap::vhost()).collect();
        }
        let thread = std::thread::spawn(move || vmm::run(config));
        let mut ready = [0; 1];
        (&socket).read_exact(&mut ready).unwrap();
        assert_eq!(ready, [vmm::save::succession::READY]);
        let given = self.ask_with(Operation::HandOver { revision }, &[socket.as_fd()]);
        assert_eq!(given.unwrap(), Answer::Done);
        drop(socket);
        let before = self.thread.replace(thread).unwrap();
        assert_eq!(before.join().unwrap(), ExitReason::HandedOver);
        self.reconnect();
        self
    }

    /// Talks to whoever has the machine now.
    pub fn reconnect(&mut self) {
        self.control = self.another_control();
        self.serial = self.another_serial();
        self.output.clear();
    }

    /// Asks with descriptors and does not wait; the request's number.
    pub fn send_with(&mut self, op: Operation, fds: &[BorrowedFd<'_>]) -> u64 {
        let id = self.next;
        self.next += 1;
        let line = serde_json::to_string(&Request { id, op }).unwrap() + "\n";
        let mut space =
            [MaybeUninit::uninit(); cmsg_space!(ScmRights(vmm::control::DESCRIPTORS_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(fds.is_empty() || control.push(SendAncillaryMessage::ScmRights(fds)));
        let bytes = [IoSlice::new(line.as_bytes())];
        let socket = self.control.get_ref();
        let sent = sendmsg(socket, &bytes, &mut control, SendFlags::empty()).unwrap();
        assert_eq!(sent, line.len());
        id
    }

    /// Asks with descriptors and waits for the answer.
    pub fn ask_with(&mut self, op: Operation, fds: &[BorrowedFd<'_>]) -> Result<Answer, Refusal> {
        let id = self.send_with(op, fds);
        loop {
            match self.message() {
                Message::Event(event) => self.events.push(event),
                Message::Reply(reply) if reply.id == id => match reply.outcome {
                    Outcome::Result(answer) => return Ok(answer),
                    Outcome::Error(refusal) => return Err(refusal),
                },
                Message::Reply(other) => panic!("a reply nobody asked for: {other:?}"),
            }
        }
    }

    /// Asks without waiting: the machine may be at its end.
    pub fn try_ask(&mut self, op: Operation) -> std::io::Result<()> {
        let id = 1_000_000 + self.next;
        let line = serde_json::to_string(&Request { id, op }).unwrap() + "\n";
        self.control.get_mut().write_all(line.as_bytes())
    }

    /// Whether it has not ended yet.
    pub fn is_alive(&self) -> bool {
        self.thread
            .as_ref()
            .is_some_and(|thread| !thread.is_finished())
    }

    fn message(&mut self) -> Message {
        let mut line = String::new();
        self.control.read_line(&mut line).unwrap();
        serde_json::from_str(&line)
            .unwrap_or_else(|error| panic!("{error}: {line:?}; output so far: {}", self.output))
    }

    /// Waits for an event.
    pub fn wait_event(&mut self, wanted: &Event) {
        while !self.events.contains(wanted) {
            match self.message() {
                Message::Event(event) => self.events.push(event),
                Message::Reply(other) => panic!("a reply nobody asked for: {other:?}"),
            }
        }
    }

    /// A counter.
    pub fn metric(&mut self, name: &str) -> u64 {
        match self.ask(Operation::Metrics) {
            Ok(Answer::Metrics { counters }) => *counters
                .get(name)
                .unwrap_or_else(|| panic!("no {name}: {counters:?}")),
            other => panic!("{other:?}"),
        }
    }

    /// A counter, once it is at least `least`: what has already arrived elsewhere may be counted a moment later.
    pub fn wait_metric(&mut self, name: &str, least: u64) -> u64 {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let value = self.metric(name);
            if value >= least {
                return value;
            }
            assert!(Instant::now() < deadline, "{name}: {value} of {least}");
        }
    }

    /// Types into COM1.
    pub fn type_in(&mut self, text: &str) {
        self.serial.write_all(text.as_bytes()).unwrap();
    }

    /// Waits until the output contains `text`, and returns all of it so far.
    pub fn wait_output(&mut self, text: &str) -> &str {
        let mut chunk = [0; 4096];
        while !self.output.contains(text) {
            match self.serial.read(&mut chunk) {
                Ok(count @ 1..) => self.output += &String::from_utf8_lossy(&chunk[..count]),
                end => panic!(
                    "{end:?} before {text:?}; exit {:?}; output:\n{}",
                    self.last_exit(),
                    self.output
                ),
            }
        }
        &self.output
    }

    /// The output until now; waits a moment for more.
    pub fn output_now(&mut self) -> &str {
        self.serial
            .set_read_timeout(Some(Duration::from_millis(50)))
            .unwrap();
        let mut chunk = [0; 4096];
        if let Ok(count) = self.serial.read(&mut chunk) {
            self.output += &String::from_utf8_lossy(&chunk[..count]);
        }
        self.serial.set_read_timeout(Some(PATIENCE)).unwrap();
        &self.output
    }

    /// Reads COM1 for a while that must bring nothing.
    pub fn assert_silent(&mut self, during: Duration) {
        self.serial.set_read_timeout(Some(during)).unwrap();
        let got = self.serial.read(&mut [0; 64]);
        assert!(got.is_err(), "{got:?} bytes of output");
        self.serial.set_read_timeout(Some(PATIENCE)).unwrap();
    }

    /// What the status file says.
    pub fn status(&self) -> Status {
        let mut content = vec![];
        let mut file = &self.status;
        file.seek(SeekFrom::Start(0)).unwrap();
        file.read_to_end(&mut content).unwrap();
        Status::from_file(&content).unwrap()
    }

    /// Why it ended, which the status file says a moment after the sockets are gone.
    fn last_exit(&self) -> Option<ExitReason> {
        let deadline = Instant::now() + Duration::from_secs(5);
        while self.is_alive() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
        self.status().exit
    }

    /// Waits for the end; the status file must agree. Returns why, and all output.
    pub fn wait_end(mut self) -> (ExitReason, String) {
        let deadline = Instant::now() + PATIENCE;
        let thread = self.thread.take().unwrap();
        while !thread.is_finished() {
            assert!(
                Instant::now() < deadline,
                "still running; output so far:\n{}",
                self.rest()
            );
            std::thread::sleep(Duration::from_millis(5));
        }
        let reason = thread.join().unwrap();
        assert_eq!(self.status().exit, Some(reason.clone()));
        let output = self.rest();
        (reason, output)
    }

    fn rest(&mut self) -> String {
        self.serial
            .set_read_timeout(Some(Duration::from_millis(100)))
            .unwrap();
        let mut rest = vec![];
        // Times out while the machine lives; what came until then is kept.
        let _ = self.serial.read_to_end(&mut rest);
        self.output += &String::from_utf8_lossy(&rest);
        self.output.clone()
    }
}
