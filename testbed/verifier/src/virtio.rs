//! Finds the virtio devices on the first PCI bus, and starts them with MSI-X interrupts.
//!
//! The block and network drivers of `virtio-drivers` spin while they wait, which would take the
//! only CPU of an emulated host. So only its transport and queues are used.

use core::ptr::NonNull;

use heapless::Vec;
use virtio_drivers::queue::VirtQueue;
use virtio_drivers::transport::pci::bus::{Cam, Command, DeviceFunction, MmioCam, PciRoot};
use virtio_drivers::transport::pci::{PciTransport, virtio_device_type};
use virtio_drivers::transport::{DeviceStatus, DeviceType, Transport};
use virtio_drivers::{BufferDirection, Hal, PAGE_SIZE, PhysAddr};

use crate::machine::{self, Interrupt, Register};

const ECAM: usize = 0xe000_0000;
const EVENT_IDX: u64 = 1 << 29;
const VERSION_1: u64 = 1 << 32;
/// The number of descriptors in a queue.
pub const QUEUE_SIZE: usize = 16;

pub type Queue = VirtQueue<Identity, QUEUE_SIZE>;

/// The virtio devices of one type, in the order of their slots.
pub fn find(wanted: DeviceType) -> Vec<DeviceFunction, 8> {
    let devices = root().enumerate_bus(0);
    let devices = devices.filter(|(_, info)| virtio_device_type(info) == Some(wanted));
    devices.map(|(function, _)| function).collect()
}

/// Starts a device and its first `N` queues (virtio 1.3 §3.1.1). Of the `optional` features, those
/// that the device offers are accepted.
pub fn start<const N: usize>(
    function: DeviceFunction,
    optional: u64,
    interrupt: Interrupt,
) -> (PciTransport, [Queue; N]) {
    let mut root = root();
    root.set_command(function, Command::MEMORY_SPACE | Command::BUS_MASTER);
    let transport = PciTransport::new::<Identity, _>(&mut root, function);
    let mut transport = transport.expect("the device is a modern virtio device");
    let common = enable_msix(&mut root, function, interrupt);

    let found = DeviceStatus::ACKNOWLEDGE | DeviceStatus::DRIVER;
    transport.set_status(found);
    let features = transport.read_device_features() & optional | EVENT_IDX | VERSION_1;
    transport.write_driver_features(features);
    transport.set_status(found | DeviceStatus::FEATURES_OK);
    let queues = core::array::from_fn(|index| {
        // `queue_select` and `queue_msix_vector` (§4.1.4.3).
        common.write(0x16, index as u16);
        common.write(0x1a, 0_u16);
        Queue::new(&mut transport, index as u16, false, true).expect("the queue exists")
    });
    transport.finish_init();
    (transport, queues)
}

fn root() -> PciRoot<MmioCam<'static>> {
    // SAFETY: the configuration space is at this address, and there is only one thread.
    PciRoot::new(unsafe { MmioCam::new(ECAM as *mut u8, Cam::Ecam) })
}

/// Routes vector 0 to `interrupt`, and returns the device's common configuration.
fn enable_msix(
    root: &mut PciRoot<MmioCam<'_>>,
    function: DeviceFunction,
    interrupt: Interrupt,
) -> Register {
    // SAFETY: the function exists, and only its MSI-X capability is written.
    let config = unsafe { Register::at(ECAM + Cam::Ecam.cam_offset(function, 0) as usize) };
    let in_bar = |bar: u32, offset: u32| {
        let address = config.read(0x10 + 4 * bar as usize) & !0xf;
        // SAFETY: a capability names these registers, and the VMM places the BAR below 4 GiB.
        unsafe { Register::at((address + offset) as usize) }
    };
    let mut common = None;
    for capability in root.capabilities(function) {
        let at = usize::from(capability.offset);
        match (capability.id, capability.private_header >> 8) {
            (0x09, 1) => common = Some(in_bar(config.read(at + 4) & 0xff, config.read(at + 8))),
            // PCI 3.0 §6.8.2.
            (0x11, _) => {
                let location = config.read(at + 4);
                let table = in_bar(location & 7, location & !7);
                let entry = [0xfee0_0000, 0, interrupt.vector(), 0];
                for (index, word) in entry.into_iter().enumerate() {
                    table.write(4 * index, word);
                }
                config.write(at + 2, 0x8000_u16);
            }
            _ => {}
        }
    }
    common.expect("the device has a common configuration")
}

/// Virtual addresses are physical addresses.
pub struct Identity;

// SAFETY: `reserve` returns zeroed, aligned pages that nothing else uses, and all RAM and MMIO
// below 4 GiB is mapped to itself.
unsafe impl Hal for Identity {
    fn dma_alloc(pages: usize, _: BufferDirection) -> (PhysAddr, NonNull<u8>) {
        let memory = NonNull::from(machine::reserve(pages * PAGE_SIZE)).cast::<u8>();
        (memory.as_ptr() as PhysAddr, memory)
    }

    unsafe fn dma_dealloc(_: PhysAddr, _: NonNull<u8>, _: usize) -> i32 {
        0
    }

    unsafe fn mmio_phys_to_virt(address: PhysAddr, _: usize) -> NonNull<u8> {
        NonNull::new(address as *mut u8).expect("the BAR is assigned")
    }

    unsafe fn share(buffer: NonNull<[u8]>, _: BufferDirection) -> PhysAddr {
        buffer.cast::<u8>().as_ptr() as PhysAddr
    }

    unsafe fn unshare(_: PhysAddr, _: NonNull<[u8]>, _: BufferDirection) {}
}
