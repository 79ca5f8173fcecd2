//! What a machine is made of by now, for another process that is to have it: its configuration, with all that came and went since,
//! and a copy of each descriptor. Copies share their files' locks, so nobody else gets at a disk in between.
//!
//! It goes over a socket as JSON until the end, with the descriptors beside it in the order of their new numbers.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::cmsg_space;
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

use crate::config::{
    BackingConfig, Boot, BootDevice, DiskConfig, DiskFormat, NicConfig, PredecessorConfig,
    RateLimits, TpmConfig, VmmConfig, wire_0_6,
};
use crate::control::DeviceKind;
use crate::crypt::Key;
use crate::fds::{self, TakeFdError};
use crate::machine::MachinePlan;

/// Descriptors beside one piece; the kernel takes 253 (`SCM_MAX_FD`).
const AT_ONCE: usize = 250;
/// The longest configuration that is received, and the most descriptors: far above those of the largest machine.
const CONFIG_MAX_BYTES: usize = 1 << 20;
const DESCRIPTORS_MAX: usize = 4096;

/// See the module.
#[derive(Debug)]
pub struct Inventory {
    /// Its numbers are the keys of `copies`.
    config: VmmConfig,
    copies: BTreeMap<i32, OwnedFd>,
    revision: u64,
    /// The devices of [`MachinePlan::ejectable`] that are still there.
    ejectable: BTreeMap<String, u8>,
}

impl Inventory {
    /// Of a machine that is about to be built: nothing of `config` has been taken over yet. A TPM's channels are not kept, since they
    /// have to close when it is not trusted any more; nor is vhost-net.
    ///
    /// # Errors
    /// A number is no open descriptor.
    pub fn of(config: &VmmConfig) -> Result<Self, TakeFdError> {
        let mut config = VmmConfig {
            saved_fd: None,
            saved_key: None,
            userfault_fd: None,
            predecessor: None,
            incoming: None,
            tpm: None,
            ..config.clone()
        };
        // This process's for good: another one needs its own.
        config.nics.iter_mut().for_each(|nic| nic.vhost_fds.clear());
        // A VM is handed over only once its on-demand copies are complete.
        config.disks.iter_mut().for_each(|it| it.on_demand = None);
        let numbers = config.fds_mut().into_iter().map(|fd| *fd);
        let copies = numbers.map(|fd| Ok((fd, fds::copy("a VM resource", fd)?)));
        Ok(Self {
            copies: copies.collect::<Result<_, _>>()?,
            config,
            revision: 0,
            ejectable: BTreeMap::new(),
        })
    }

    /// Changes whenever the machine is made of something else.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Records the slots and the boot size that the machine was built with, which a saved state or
    /// a migration's source may have determined.
    pub(crate) fn set_layout(&mut self, plan: &MachinePlan) {
        let built = &plan.config;
        self.config.pci_slots.clone_from(&built.pci_slots);
        (self.config.memory_mib, self.config.vcpus) = (built.memory_mib, built.vcpus);
        self.ejectable = plan.ejectable();
        if !self.ejectable.is_empty() {
            // The next process must not close the gap that a removed device leaves.
            let slots = plan.slots.iter().map(|it| (it.device.key(built), it.slot));
            self.config.pci_slots.extend(slots);
        }
    }

    /// Replaces the file of the host's guestinfo.
    pub(crate) fn set_guestinfo(&mut self, file: OwnedFd) {
        let number = self.keep(file);
        if let Some(tools) = &mut self.config.vmware_tools {
            tools.guestinfo_fd = Some(number);
        }
        self.changed();
    }

    /// The slot of a device that can be hot-removed from the root bus.
    pub(crate) fn ejectable_slot(&self, kind: DeviceKind, id: &str) -> Option<u8> {
        self.ejectable.get(&kind.key(id)).copied()
    }

    /// The disk of that name.
    pub fn disk(&self, id: &str) -> Option<&DiskConfig> {
        self.config.disks.iter().find(|disk| disk.id == id)
    }

    /// Returns the NIC with this ID.
    pub(crate) fn nic(&self, id: &str) -> Option<&NicConfig> {
        self.config.nics.iter().find(|nic| nic.id == id)
    }

    /// Records the link state of a NIC.
    pub(crate) fn set_disconnected(&mut self, id: &str, disconnected: bool) {
        if let Some(nic) = self.config.nics.iter_mut().find(|nic| nic.id == id) {
            nic.disconnected = disconnected;
        }
        self.changed();
    }

    fn keep(&mut self, copy: OwnedFd) -> i32 {
        let last = self.copies.last_key_value();
        let number = last.map_or(0, |(number, _)| number + 1);
        self.copies.insert(number, copy);
        number
    }

    /// Forgets the copies that nothing names any more.
    fn changed(&mut self) {
        self.revision += 1;
        let named = self.config.fds_mut().into_iter();
        let named: Vec<i32> = named.map(|fd| *fd).collect();
        self.copies.retain(|number, _| named.contains(number));
    }

    /// A disk has come, with its volume and what lies below it.
    pub fn add_disk(&mut self, disk: &DiskConfig, copies: Vec<OwnedFd>) {
        let mut disk = disk.clone();
        disk.on_demand = None;
        for (number, copy) in disk.fds_mut().zip(copies) {
            *number = self.keep(copy);
        }
        self.config.disks.push(disk);
        self.changed();
    }

    /// A NIC has come, with its taps.
    pub fn add_nic(&mut self, nic: &NicConfig, copies: Vec<OwnedFd>) {
        let nic = NicConfig {
            tap_fds: copies.into_iter().map(|copy| self.keep(copy)).collect(),
            vhost_fds: vec![],
            ..nic.clone()
        };
        self.config.nics.push(nic);
        self.changed();
    }

    /// A disk or NIC has gone.
    pub fn remove(&mut self, kind: DeviceKind, id: &str) {
        self.ejectable.remove(&kind.key(id));
        let disk = self.config.disks.iter().position(|it| it.id == id);
        let nic = self.config.nics.iter().position(|it| it.id == id);
        let order = &mut self.config.boot_order;
        order.retain_mut(|entry| match (entry, kind, disk, nic) {
            (BootDevice::Disk(index), DeviceKind::Disk, Some(removed), _)
            | (BootDevice::Nic(index), DeviceKind::Nic, _, Some(removed)) => {
                let stays = *index != removed;
                *index -= usize::from(*index > removed);
                stays
            }
            _ => true,
        });
        match kind {
            DeviceKind::Disk => self.config.disks.retain(|disk| disk.id != id),
            DeviceKind::Nic => self.config.nics.retain(|nic| nic.id != id),
            // Never in it, since nobody else can have the machine meanwhile.
            DeviceKind::Pci => {}
        }
        self.changed();
    }

    /// A disk goes on in a qcow2 overlay over what it was.
    pub fn cover(&mut self, id: &str, overlay: OwnedFd) {
        let number = self.keep(overlay);
        if let Some(disk) = self.config.disks.iter_mut().find(|disk| disk.id == id) {
            let below = BackingConfig {
                fd: disk.fd,
                format: disk.format,
            };
            disk.backing.insert(0, below);
            (disk.fd, disk.format) = (number, DiskFormat::Qcow2);
        }
        self.changed();
    }

    /// Removes the file at position `overlay` of a disk's chain. `target` is the new descriptor of
    /// the backing file that it was merged into.
    pub fn remove_overlay(&mut self, id: &str, overlay: usize, target: OwnedFd) {
        let fd = self.keep(target);
        if let Some(disk) = self.config.disks.iter_mut().find(|disk| disk.id == id)
            && overlay < disk.backing.len()
        {
            let format = disk.backing.remove(overlay).format;
            match overlay.checked_sub(1) {
                None => (disk.fd, disk.format) = (fd, format),
                Some(index) => disk.backing[index] = BackingConfig { fd, format },
            }
        }
        self.changed();
    }

    /// Records the key of a disk's new files.
    pub(crate) fn set_disk_key(&mut self, id: &str, key: Option<Key>) {
        if let Some(disk) = self.config.disks.iter_mut().find(|disk| disk.id == id) {
            disk.key = key;
        }
        self.changed();
    }

    /// Replaces the file of the UEFI variables. Without one, the inventory must not be sent.
    pub(crate) fn set_variables(&mut self, file: Option<OwnedFd>, key: Option<Key>) {
        let number = file.map_or(-1, |file| self.keep(file));
        if let Boot::Firmware { vars_fd, .. } = &mut self.config.boot {
            (*vars_fd, self.config.variables_key) = (number, key);
        }
        self.changed();
    }

    /// Replaces the files of a disk that has moved, top file first.
    pub fn replace_disk_files(&mut self, id: &str, files: Vec<OwnedFd>) {
        let numbers: Vec<i32> = files.into_iter().map(|file| self.keep(file)).collect();
        if let Some(disk) = self.config.disks.iter_mut().find(|disk| disk.id == id) {
            if numbers.len() != disk.backing.len() + 1 {
                // The formats are those of `Chain::flattened_to`.
                let format = DiskFormat::Qcow2;
                let bases = numbers.iter().skip(1);
                disk.backing = bases.map(|&fd| BackingConfig { fd, format }).collect();
                if let Some(base) = disk.backing.last_mut() {
                    base.format = DiskFormat::Raw;
                }
                disk.format = match disk.backing.is_empty() {
                    true => DiskFormat::Raw,
                    false => DiskFormat::Qcow2,
                };
            }
            disk.fds_mut().zip(numbers).for_each(|(fd, new)| *fd = new);
        }
        self.changed();
    }

    /// A disk, or a NIC's two directions, have other limits.
    pub fn limit(&mut self, kind: DeviceKind, id: &str, limits: &[RateLimits]) {
        let disk = self.config.disks.iter_mut().find(|disk| disk.id == id);
        let nic = self.config.nics.iter_mut().find(|nic| nic.id == id);
        match (kind, disk, nic, limits) {
            (DeviceKind::Disk, Some(disk), _, [all]) => disk.limits = *all,
            (DeviceKind::Nic, _, Some(nic), [receive, transmit]) => {
                (nic.receive_limits, nic.transmit_limits) = (*receive, *transmit);
            }
            _ => {}
        }
        self.changed();
    }

    /// Another disc is in a CD-ROM drive, or none.
    pub fn change_medium(&mut self, drive: usize, disc: Option<OwnedFd>) {
        let number = disc.map(|disc| self.keep(disc));
        if let Some(drive) = self.config.cdroms.get_mut(drive) {
            drive.fd = number;
        }
        self.changed();
    }

    /// Sends all of it for a process that goes on with the machine, whose memories are these files, and whose TPM's channels are control
    /// and data. `predecessor` has what is not in the configuration of a machine that boots; its numbers are put in.
    ///
    /// # Errors
    /// The other side is gone, or does not read.
    pub fn send(
        &self,
        to: &OwnedFd,
        memories: &[BorrowedFd<'_>],
        tpm: Option<[BorrowedFd<'_>; 2]>,
        predecessor: PredecessorConfig,
    ) -> io::Result<()> {
        let mut config = self.config.clone();
        let places: BTreeMap<i32, i32> = self.copies.keys().copied().zip(0..).collect();
        for fd in config.fds_mut() {
            *fd = places.get(fd).copied().unwrap_or(*fd);
        }
        let mut free = places.len() as i32..;
        let memory_fds: Vec<i32> = free.by_ref().take(memories.len()).collect();
        config.tpm = tpm.and_then(|_| {
            Some(TpmConfig {
                control_fd: free.next()?,
                data_fd: free.next()?,
            })
        });
        config.predecessor = Some(PredecessorConfig {
            socket_fd: free.start,
            memory_fds,
            revision: self.revision,
            ..predecessor
        });
        let text = wire_0_6::write_config(&config)?;
        let copies = self.copies.values().map(AsFd::as_fd);
        let fds = copies.chain(memories.iter().copied());
        let fds: Vec<_> = fds.chain(tpm.into_iter().flatten()).collect();
        let batches = fds.chunks(AT_ONCE);
        let pieces = text.chunks(text.len().div_ceil(batches.len().max(1)));
        for (piece, batch) in pieces.zip(batches) {
            let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(AT_ONCE))];
            let mut beside = SendAncillaryBuffer::new(&mut space);
            beside.push(SendAncillaryMessage::ScmRights(batch));
            let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
            if sendmsg(to, &[IoSlice::new(piece)], &mut beside, flags)? != piece.len() {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }
}

/// What came is no inventory.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The socket failed, or was silent for too long.
    #[error("could not receive the VM's resource inventory")]
    Socket(#[from] io::Error),
    /// It is too long, or has too many descriptors.
    #[error("the VM's resource inventory is too large")]
    TooMuch,
    /// It is no configuration.
    #[error("the VM's resource inventory is invalid")]
    Config(#[from] serde_json::Error),
}

/// Receives what [`Inventory::send`] has sent: the numbers of the configuration are places in the list. The one behind the last is that of
/// the socket to the machine's process, which the receiver has to add. The sender is not trusted: all else has yet to be checked.
///
/// # Errors
/// See [`ReceiveError`].
pub fn receive(from: &UnixStream) -> Result<(VmmConfig, Vec<OwnedFd>), ReceiveError> {
    let (mut text, mut fds) = (Vec::new(), Vec::new());
    let mut chunk = vec![0; 64 << 10];
    loop {
        let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(AT_ONCE))];
        let mut beside = RecvAncillaryBuffer::new(&mut space);
        let mut slices = [IoSliceMut::new(&mut chunk)];
        let message = match recvmsg(from, &mut slices, &mut beside, RecvFlags::CMSG_CLOEXEC) {
            Err(Errno::INTR) => continue,
            received => received.map_err(io::Error::from)?,
        };
        for ancillary in beside.drain() {
            if let RecvAncillaryMessage::ScmRights(more) = ancillary {
                fds.extend(more);
            }
        }
        if message.bytes == 0 {
            return Ok((wire_0_6::read_config(&text)?, fds));
        }
        text.extend_from_slice(chunk.get(..message.bytes).unwrap_or_default());
        let cut = message.flags.contains(ReturnFlags::CTRUNC);
        if cut || text.len() > CONFIG_MAX_BYTES || fds.len() > DESCRIPTORS_MAX {
            return Err(ReceiveError::TooMuch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::CdromConfig;
    use std::fs::File;
    use std::io::{Read, Seek, Write};
    use std::os::fd::IntoRawFd;

    fn file(text: &str) -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file
    }

    fn text(fd: &OwnedFd) -> String {
        let mut file = File::from(fd.try_clone().unwrap());
        let mut text = String::new();
        file.rewind().unwrap();
        file.read_to_string(&mut text).unwrap();
        text
    }

    fn number(text: &str) -> i32 {
        file(text).into_raw_fd()
    }

    fn machine() -> Inventory {
        let boot = Boot::Kernel {
            kernel_fd: number("kernel"),
            initrd_fd: None,
            cmdline: String::new(),
        };
        let fds = ["kvm", "control", "serial", "status"].map(number);
        let config = VmmConfig {
            disks: vec![DiskConfig::raw("root", number("root"))],
            cdroms: vec![CdromConfig {
                fd: Some(number("disc")),
            }],
            ..VmmConfig::least(boot, fds)
        };
        Inventory::of(&config).unwrap()
    }

    fn sent(machine: &Inventory) -> (VmmConfig, Vec<OwnedFd>) {
        let (one, other) = UnixStream::pair().unwrap();
        let [ram, control, data] = ["memory", "control", "data"].map(file);
        let tpm = [control.as_fd(), data.as_fd()];
        let more = PredecessorConfig::default();
        let sent = machine.send(&one.into(), &[ram.as_fd()], Some(tpm), more);
        sent.unwrap();
        receive(&other).unwrap()
    }

    #[test]
    fn each_number_arrives_as_the_place_of_its_descriptor() {
        let (mut config, fds) = sent(&machine());
        let at = |fd: i32| text(&fds[fd as usize]);
        let Boot::Kernel { kernel_fd, .. } = config.boot else {
            panic!("{config:?}")
        };
        assert_eq!(at(kernel_fd), "kernel");
        assert_eq!([config.kvm_fd, config.status_fd].map(at), ["kvm", "status"]);
        assert_eq!(at(config.disks[0].fd), "root");
        assert_eq!(at(config.cdroms[0].fd.unwrap()), "disc");
        let predecessor = config.predecessor.take().unwrap();
        assert_eq!(at(predecessor.memory_fds[0]), "memory");
        let tpm = config.tpm.unwrap();
        assert_eq!([tpm.control_fd, tpm.data_fd].map(at), ["control", "data"]);
        assert_eq!(predecessor.socket_fd as usize, fds.len());
    }

    #[test]
    fn what_came_and_went_is_known_and_nothing_else_stays_open() {
        let mut machine = machine();
        let before = (machine.copies.len(), machine.revision());
        let late = [file("late").into(), file("base").into()];
        let disk = DiskConfig {
            backing: vec![BackingConfig {
                fd: 1,
                format: DiskFormat::Raw,
            }],
            ..DiskConfig::raw("late", 0)
        };
        machine.add_disk(&disk, late.into());
        machine.cover("late", file("overlay").into());
        machine.change_medium(0, None);
        let (config, fds) = sent(&machine);
        let late = &config.disks[1];
        let below: Vec<_> = late.backing.iter().map(|it| (it.fd, it.format)).collect();
        let at = |fd: i32| text(&fds[fd as usize]);
        assert_eq!(
            (at(late.fd), late.format),
            ("overlay".into(), DiskFormat::Qcow2)
        );
        assert_eq!([at(below[0].0), at(below[1].0)], ["late", "base"]);
        assert_eq!(config.cdroms[0].fd, None);

        machine.remove(DeviceKind::Disk, "late");
        assert_eq!(machine.copies.len(), before.0 - 1, "the disc is gone, too");
        assert!(machine.revision() > before.1);
    }

    #[test]
    fn more_descriptors_than_fit_beside_one_piece_arrive_in_order() {
        let mut machine = machine();
        for at in 0..300 {
            let disk = DiskConfig::raw(&format!("d{at}"), 0);
            let volume = file(&at.to_string()).into();
            machine.add_disk(&disk, vec![volume]);
        }
        let (config, fds) = sent(&machine);
        for (at, disk) in config.disks.iter().skip(1).enumerate() {
            assert_eq!(text(&fds[disk.fd as usize]), at.to_string());
        }
    }

    #[test]
    fn the_link_state_of_a_nic_is_sent() {
        let mut machine = machine();
        let nic = NicConfig::over("lan", vec![0], [2, 0, 0, 0, 0, 1]);
        machine.add_nic(&nic, vec![file("tap").into()]);
        for disconnected in [true, false] {
            let revision = machine.revision();
            machine.set_disconnected("lan", disconnected);
            assert!(machine.revision() > revision);
            assert_eq!(sent(&machine).0.nics[0].disconnected, disconnected);
        }
    }

    #[test]
    fn nonsense_is_refused() {
        let (mut one, other) = UnixStream::pair().unwrap();
        one.write_all(b"{}").unwrap();
        drop(one);
        assert!(matches!(receive(&other), Err(ReceiveError::Config(_))));
        let (mut one, other) = UnixStream::pair().unwrap();
        let writer = std::thread::spawn(move || while one.write_all(&[b' '; 4096]).is_ok() {});
        assert!(matches!(receive(&other), Err(ReceiveError::TooMuch)));
        drop(other);
        writer.join().unwrap();
    }
}
