//! Maps the firmware: the two flash chips of UEFI, or the ROM of a BIOS.

use std::fs::File;
use std::io;
use std::sync::{Arc, Mutex};

use kvm_ioctls::VmFd;

use super::BuildError;
use super::platform::{Mapping, PlatformDevices};
use crate::bus::SharedDevice;
use crate::crypt::CryptFile;
use crate::devices::flash::{Flash, VariableFile, Window};
use crate::fds;
use crate::loader::boot_order::Handover;
use crate::loader::{bios, firmware};
use crate::machine::{MachinePlan, RamRange};
use crate::memory::{Chip, GuestMemory, ReadOnlySlot};
use crate::metrics::Registry;
use crate::migration::variables::Variables;

impl Window for ReadOnlySlot {
    fn open(&mut self, open: bool) -> io::Result<()> {
        Self::open(self, open)
    }
}

/// Discards writes to the firmware's code.
struct Protected(#[expect(dead_code, reason = "keeps the slot")] ReadOnlySlot);

impl SharedDevice for Protected {
    fn read(&self, _offset: u64, data: &mut [u8]) {
        data.fill(0xff);
    }

    fn write(&self, _offset: u64, _data: &[u8]) {}
}

/// Maps the BIOS ROM, and returns the video BIOS.
pub(super) fn add_bios(
    devices: &mut PlatformDevices,
    vm: &Arc<VmFd>,
    (bios_fd, vga_fd): (i32, i32),
    plan: &MachinePlan,
    ram: &GuestMemory,
) -> Result<Vec<u8>, BuildError> {
    let rom = File::from(fds::take("the BIOS", bios_fd)?);
    let vga_rom = File::from(fds::take("the video BIOS", vga_fd)?);
    let rom = bios::load(&rom, (!plan.config.goes_on()).then_some(ram))?;
    let slot = ReadOnlySlot::new(Arc::clone(vm), rom.memory, Chip::Code)?;
    devices.map(Mapping::Memory(
        rom.start,
        rom.size,
        Arc::new(Protected(slot)),
    ))?;
    Ok(bios::read_vga_rom(&vga_rom)?)
}

/// Adds the flash chips for code and variables. Returns the boot order, if the firmware must
/// receive it, and the variable store.
pub(super) fn add(
    devices: &mut PlatformDevices,
    vm: &Arc<VmFd>,
    (code, variables): (i32, i32),
    plan: &MachinePlan,
    metrics: &Registry,
) -> Result<(Option<Handover>, Variables), BuildError> {
    let mut code = File::from(fds::take("the firmware's code", code)?);
    let copy = File::from(fds::copy("the firmware's variables", variables)?);
    let volume = File::from(fds::take("the firmware's variables", variables)?);
    let key = &plan.config.variables_key;
    let (code, variables) = match plan.config.incoming {
        Some(_) => firmware::load_code(&mut code)?,
        None => firmware::load(&mut code, &volume, key.as_ref())?,
    };
    let slot = ReadOnlySlot::new(Arc::clone(vm), code.memory, Chip::Code)?;
    devices.map(Mapping::Memory(
        code.start,
        code.size,
        Arc::new(Protected(slot)),
    ))?;
    let memory = Arc::clone(&variables.memory);
    let window = ReadOnlySlot::new(Arc::clone(vm), variables.memory, Chip::Variables)?;
    let places = (variables.start, variables.size);
    let syncs = metrics.counter("flash_syncs_total");
    let store = Variables {
        file: VariableFile::new(CryptFile::new(copy, key.clone())),
        memory: Arc::clone(&memory),
        array: RamRange {
            start: places.0,
            size: places.1,
        },
        writes: syncs.clone(),
    };
    // A restored machine does not boot.
    let handover = match plan.config.goes_on() {
        true => Ok(None),
        false => Handover::of(&plan.config, &volume, places.1, syncs),
    };
    let mut handover = handover.map_err(BuildError::BootOrder)?;
    if let Some(handover) = &mut handover {
        handover.volume = store.file.clone();
    }
    let chip = Flash::new(memory, places, window, store.file.clone(), metrics);
    let chip = Arc::new(Mutex::new(chip));
    let array = Mapping::Memory(places.0, places.1, chip.clone());
    devices.add("flash", chip, [array])?;
    Ok((handover, store))
}
