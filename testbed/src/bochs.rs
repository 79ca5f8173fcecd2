//! Intel hosts, emulated by Bochs, because QEMU cannot emulate VT-x.
//!
//! `recipe` builds the emulator and `machine` boots a kernel on it. `host` then runs test programs
//! on `kvm_intel`, and `appliance` runs the product. The suite decides which tests run.

mod recipe;

mod machine;

pub(crate) mod appliance;
pub(crate) mod host;

pub(crate) use self::machine::Cpu;
pub use self::recipe::build;
pub(crate) use self::recipe::program;
