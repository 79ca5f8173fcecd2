//! Configuration pages (`mpi_cnfg.h`), from which drivers learn about the controller and its disks.
//!
//! Windows reads many pages that say nothing here, so those exist too, filled with zeroes.

use serde::{Deserialize, Serialize};
use vm_memory::{Bytes, GuestAddress};

use super::TARGETS;
use super::device::Model;
use super::layout::{
    AddressPage, ChipPage, Config, ConfigRequest, ControllerPage0, ExtendedHeader, FlagsPage,
    Header, NamesPage, PageHeader, PortPage0, PortPage2, SasDevicePage, SasDevicePage2,
    SasPhyPage0, SasUnitPage0, SasUnitPage1,
};
use super::message::{Message, OWN_TARGET, Status};
use super::request::{IS_64_BIT, LENGTH};
use crate::devices::common::layout::{view, view_mut};
use crate::memory::GuestMemory;

/// Page types. Those above [`EXTENDED`] have a longer header, with that value as its type.
const IO_UNIT: u8 = 0x00;
const CONTROLLER: u8 = 0x01;
const BIOS: u8 = 0x02;
const PORT: u8 = 0x03;
const DEVICE: u8 = 0x04;
const MANUFACTURING: u8 = 0x09;
const EXTENDED: u8 = 0x0f;
const SAS_IO_UNIT: u8 = 0x10;
const SAS_DEVICE: u8 = 0x12;
const SAS_PHY: u8 = 0x13;
/// In a header's type: the driver may write the page.
const CHANGEABLE: u8 = 0x10;

/// Actions.
const READ_HEADER: u8 = 0;
const READ_CURRENT: u8 = 1;
const WRITE_CURRENT: u8 = 2;
const SET_DEFAULT: u8 = 3;
const WRITE_STORED: u8 = 4;
const READ_DEFAULT: u8 = 5;
const READ_STORED: u8 = 6;

/// The kinds of SAS devices: an end device that is an SSP target, or an initiator of all protocols.
pub(super) const DISK_INFO: u32 = 0x0401;
const INITIATOR_INFO: u32 = 0x0071;
/// Link rates: none, 3 Gbit/s, and the range from 1.5 to 3.
const NO_LINK: u8 = 0x02;
const RATE: u8 = 0x09;
const RATES: u8 = 0x98;

/// The version and the length in bytes of the pages of a type, by page number.
fn layouts(model: Model, kind: u8) -> &'static [(u8, usize)] {
    const PHYS: usize = TARGETS as usize;
    const EMPTY: (u8, usize) = (0, 8);
    match (kind, model) {
        (IO_UNIT, _) => &[(0, 12), (2, 8), (2, 32), (1, 12), (0, 20)],
        (CONTROLLER, _) => &[(1, 28), (3, 16), (4, 12), EMPTY, EMPTY, (0, 12), (1, 60)],
        (BIOS, _) => &[(0, 0), (3, 32), (2, 104), (0, 0), (0, 12)],
        (MANUFACTURING, _) => &[
            (0, 76),
            (0, 260),
            (0, 12),
            (0, 12),
            (5, 112),
            (2, 24),
            EMPTY,
            (0, 36),
            EMPTY,
            EMPTY,
            EMPTY,
        ],
        (PORT, Model::Parallel) => &[(2, 12), (3, 16), (2, 76)],
        (DEVICE, Model::Parallel) => &[(4, 12), (5, 16), (1, 16), (0, 12)],
        (SAS_IO_UNIT, Model::Sas) => &[(4, 16 + 16 * PHYS), (7, 20 + 12 * PHYS), (6, 20), (0, 44)],
        (SAS_DEVICE, Model::Sas) => &[(5, 36), (0, 48), (1, 20)],
        (SAS_PHY, Model::Sas) => &[(1, 36), (0, 28)],
        _ => &[],
    }
}

/// Whether the driver may write a page. It reads its values back, but they have no effect.
fn is_changeable(kind: u8, number: u8) -> bool {
    matches!(
        (kind, number),
        (IO_UNIT | CONTROLLER, 1) | (PORT, 1..=2) | (DEVICE, 1..=3)
    )
}

/// The SAS addresses of a controller and its disks. They are locally assigned (NAA 3).
#[derive(Debug, Clone, Copy)]
pub(super) struct Addresses(u64);

impl Addresses {
    pub(super) fn of_controller(number: u8) -> Self {
        Self(0x304c_5158_0000_0000 | u64::from(number) << 16)
    }

    pub(super) fn disk(self, target: u8) -> u64 {
        self.0 | 0x100 | u64::from(target)
    }
}

/// The handle of the controller's end of a link.
pub(super) fn phy_handle(target: u8) -> u16 {
    u16::from(target) + 1
}

pub(super) fn disk_handle(target: u8) -> u16 {
    phy_handle(target) + u16::from(TARGETS)
}

/// A page's type, its number, and the target or phy that it describes.
type Key = (u8, u8, u8);

/// The pages that the driver has written, without their headers.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Written(Vec<(Key, Vec<u8>)>);

/// The pages of a controller at one moment.
pub(super) struct Pages<'a> {
    pub(super) model: Model,
    pub(super) addresses: Addresses,
    /// The targets that have a disk, one bit each.
    pub(super) disks: u16,
    pub(super) written: &'a mut Written,
    /// Guest memory, if the function may access it.
    pub(super) mem: Option<&'a GuestMemory>,
}

impl Pages<'_> {
    /// Executes a `MSG_CONFIG` request and returns its reply.
    pub(super) fn execute(&mut self, message: &Message) -> Vec<u8> {
        let request: &ConfigRequest = view(&message.0);
        let asked = &request.config;
        let (number, kind) = match (asked.header.number, asked.header.kind & EXTENDED) {
            (number, EXTENDED) => (number, asked.extended_kind.max(EXTENDED)),
            plain => plain,
        };
        let all = layouts(self.model, kind);
        let missing = match all.is_empty() {
            true => Status::InvalidPageType,
            false => Status::InvalidPage,
        };
        let mut bytes = message.reply(size_of::<Config>(), missing);
        let reply: &mut Config = view_mut(&mut bytes);
        (reply.action, reply.extended_kind) = (asked.action, asked.extended_kind);
        reply.header = asked.header;
        let Some(&(version, len)) = all.get(usize::from(number)).filter(|it| it.1 > 0) else {
            return bytes;
        };
        let (mut page, words) = (vec![0; len], len as u16 / 4);
        let attribute = if is_changeable(kind, number) {
            CHANGEABLE
        } else {
            0
        };
        reply.header = PageHeader {
            version,
            words: if kind > EXTENDED { 0 } else { words as u8 },
            number,
            kind: kind.min(EXTENDED) | attribute,
        };
        *view_mut::<PageHeader>(&mut page) = reply.header;
        if kind > EXTENDED {
            let header: &mut ExtendedHeader = view_mut(&mut page);
            (header.words, header.kind) = (words.into(), kind);
            reply.extended_words.set(words);
        }
        let failure = self.transfer(request, (kind, number), page).err();
        let status = failure.unwrap_or(Status::Success) as u16;
        view_mut::<Header>(&mut bytes).status.set(status);
        bytes
    }

    /// Performs the request's action on a page that has only its header so far.
    fn transfer(
        &mut self,
        request: &ConfigRequest,
        (kind, number): (u8, u8),
        mut page: Vec<u8>,
    ) -> Result<(), Status> {
        let (action, address) = (request.config.action, request.page_address.get());
        match action {
            READ_HEADER => return Ok(()),
            READ_CURRENT..=READ_STORED => {}
            _ => return Err(Status::InvalidAction),
        }
        let (target, is_disk) = self.subject(kind, address).ok_or(Status::InvalidPage)?;
        let key = (kind, number, target);
        self.fill(key, is_disk, &mut page);
        let written = &mut self.written.0;
        if let Some((_, body)) = written
            .iter()
            .find(|it| it.0 == key && action != READ_DEFAULT)
        {
            std::iter::zip(&mut page[4..], body).for_each(|(byte, new)| *byte = *new);
        }

        let element = request.buffer.head.get();
        let high = if element & IS_64_BIT == 0 {
            0
        } else {
            request.buffer.high.get()
        };
        let at = GuestAddress(u64::from(high) << 32 | u64::from(request.buffer.low.get()));
        let (len, mem) = (page.len().min((element & LENGTH) as usize), self.mem);
        let moved = match action {
            SET_DEFAULT => {
                written.retain(|it| it.0 != key);
                return Ok(());
            }
            WRITE_CURRENT | WRITE_STORED if !is_changeable(kind, number) => {
                return Err(Status::CannotCommit);
            }
            _ if len == 0 => return Ok(()),
            WRITE_CURRENT | WRITE_STORED => {
                let read = mem.and_then(|mem| mem.read_slice(&mut page[..len], at).ok());
                read.map(|()| {
                    written.retain(|it| it.0 != key);
                    written.push((key, page.split_off(4)));
                })
            }
            _ => mem.and_then(|mem| mem.write_slice(&page[..len], at).ok()),
        };
        moved.ok_or(Status::InvalidList)
    }

    fn has_disk(&self, target: u8) -> bool {
        self.disks & (1 << target) != 0
    }

    /// The target or phy that a page address selects, and whether it means the disk there.
    fn subject(&self, kind: u8, address: u32) -> Option<(u8, bool)> {
        let (form, value) = (address >> 28, address as u16);
        let all = || 0..TARGETS;
        let disk = |is_wanted: &dyn Fn(u8) -> bool| {
            let found = all().find(|it| self.has_disk(*it) && is_wanted(*it));
            found.map(|target| (target, true))
        };
        match (kind, form) {
            (DEVICE, _) | (SAS_PHY, 0 | 1) => {
                let found = all().find(|it| u16::from(*it) == value);
                found.map(|target| (target, self.has_disk(target)))
            }
            // The disk after a handle, or the first one.
            (SAS_DEVICE, 0) => disk(&|it| disk_handle(it) > value || value == 0xffff),
            (SAS_DEVICE, 1) => disk(&|it| u16::from(it) == value),
            (SAS_DEVICE, 2) => disk(&|it| disk_handle(it) == value)
                .or_else(|| Some((all().find(|it| phy_handle(*it) == value)?, false))),
            (SAS_PHY | SAS_DEVICE, _) => None,
            _ => Some((0, false)),
        }
    }

    fn fill(&self, (kind, number, target): Key, is_disk: bool, page: &mut [u8]) {
        let (identity, own) = (self.model.identity(), self.addresses.0);
        let (address, handle, info) = match is_disk {
            true => (self.addresses.disk(target), disk_handle(target), DISK_INFO),
            false => (own, phy_handle(target), INITIATOR_INFO),
        };
        let own_target = u32::from(OWN_TARGET);
        match (kind, number) {
            (IO_UNIT, 0) | (MANUFACTURING, 5) => view_mut::<AddressPage>(page).address.set(own),
            // One PCI function, without RAID.
            (IO_UNIT, 1) => view_mut::<FlagsPage>(page).flags.set(0x41),
            (CONTROLLER, 0) => {
                let page: &mut ControllerPage0 = view_mut(page);
                (page.vendor, page.device) = (identity.vendor.into(), identity.device.into());
                (page.revision, page.class) = (identity.revision, identity.class.into());
                page.subsystem_vendor.set(identity.subsystem_vendor);
                page.subsystem.set(identity.subsystem);
            }
            (MANUFACTURING, 0) => self.fill_names(view_mut(page)),
            (MANUFACTURING, 2 | 3) => {
                let page: &mut ChipPage = view_mut(page);
                (page.device, page.revision) = (identity.device.into(), identity.revision);
            }
            // A wide Ultra320 bus with low-voltage differential signals.
            (PORT, 0) => {
                let page: &mut PortPage0 = view_mut(page);
                (page.capabilities, page.interface) = (0xa07f_0807.into(), 3.into());
            }
            (PORT, 1) => {
                let page: &mut FlagsPage = view_mut(page);
                page.flags.set(1 << (16 + own_target) | own_target);
            }
            (PORT, 2) => {
                let page: &mut PortPage2 = view_mut(page);
                // Each target is scanned and queues commands.
                page.devices.fill([10, 8, 0x0f, 0]);
                // No domain validation, and both the BIOS and the driver use the controller.
                (page.flags, page.settings) = (0x60.into(), (0x30 | own_target).into());
            }
            // Each phy is a port of its own.
            (SAS_IO_UNIT, 0) => {
                let page: &mut SasUnitPage0 = view_mut(page);
                page.count = TARGETS;
                for (port, phy) in (0..TARGETS).zip(&mut page.phys) {
                    (phy.port, phy.rate, phy.handle) = (port, NO_LINK, phy_handle(port).into());
                    if self.has_disk(port) {
                        (phy.rate, phy.info) = (RATE, DISK_INFO.into());
                        phy.attached_handle.set(disk_handle(port));
                    }
                }
            }
            (SAS_IO_UNIT, 1) => {
                let page: &mut SasUnitPage1 = view_mut(page);
                page.count = TARGETS;
                for (port, phy) in (0..TARGETS).zip(&mut page.phys) {
                    let info = if self.has_disk(port) { DISK_INFO } else { 0 };
                    (phy.port, phy.rates, phy.info) = (port, RATES, info.into());
                }
            }
            (SAS_PHY, 0) => {
                let page: &mut SasPhyPage0 = view_mut(page);
                (page.owner, page.address) = (phy_handle(target).into(), own.into());
                (page.attached_phy, page.rates) = (target, [RATES; 2]);
                if is_disk {
                    (page.attached_handle, page.attached_info) = (handle.into(), info.into());
                }
            }
            (SAS_DEVICE, 0 | 1) => {
                let page: &mut SasDevicePage = view_mut(page);
                (page.address, page.handle) = (address.into(), handle.into());
                page.target = if is_disk { target } else { 0 };
                if number == 0 {
                    (page.phy, page.port, page.info) = (target, target, info.into());
                    page.parent
                        .set(if is_disk { phy_handle(target) } else { 0 });
                    // The device is present, and a disk is permanently mapped to its target.
                    page.flags.set(if is_disk { 7 } else { 1 });
                }
            }
            (SAS_DEVICE, 2) => view_mut::<SasDevicePage2>(page).identifier.set(address),
            _ => {}
        }
    }

    fn fill_names(&self, page: &mut NamesPage) {
        let put = |field: &mut [u8], text: &[u8]| field[..text.len()].copy_from_slice(text);
        let chip = match self.model {
            Model::Sas => b"LSISAS1068",
            Model::Parallel => b"LSI53C1030",
        };
        put(&mut page.chip, chip);
        put(&mut page.revision, b"B0");
        put(&mut page.board, b"limiquantix");
    }
}
