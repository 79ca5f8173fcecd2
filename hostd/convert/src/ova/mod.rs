//! Reads an OVA: an archive with an OVF descriptor, a manifest and disks (DMTF DSP0243).
//!
//! ```text
//!   archive ──► xml ──► manifest ──► ovf: VMs and configurations ──► hardware, platform, properties
//!                                     └──► package: the file of each disk and ISO image
//! ```
//! An archive of a VMware VM's folder has a [`vmx`] file instead of the descriptor.
//! [`settings`] classifies the keys and devices of both.
//!
//! This runs in the sandboxed converter. The result is an [`Appliance`], in which a disk is
//! identified by the offset of its first file. Filling a volume finds that disk again by the offset.

mod hardware;
mod manifest;
mod ovf;
mod package;
mod platform;
mod properties;
mod settings;
pub(crate) mod slots;
mod vendors;
pub mod vmx;
mod warnings;
mod xml;

#[cfg(test)]
pub(crate) mod tests;
#[cfg(test)]
mod vmx_tests;

use std::io;

use api::appliances::{APPLIANCE_BYTES_MAX, Appliance};
use vmm::disk::content::{Content, OpenImageError, Parts};

use self::package::{Contents, Package};
use crate::convert::ConvertError;
use crate::unpack::Unpacker;

/// The `Info` of the hardware section in our exports. OVF has no order across controllers, and
/// unlike an extension, this text cannot make another importer refuse the descriptor.
pub(crate) const IN_GUEST_ORDER: &str = "Virtual hardware, with the disks in guest order";

/// An archive is no VM that can be taken over.
#[derive(Debug, thiserror::Error)]
pub enum OvaError {
    /// No archive, or without a description.
    #[error("the file is not an OVA")]
    NotOva,
    /// Something that was left out on purpose.
    #[error("the OVA has {what}, which is not supported")]
    Unsupported {
        /// What it is.
        what: &'static str,
    },
    /// It contradicts itself.
    #[error("the OVA is damaged: {what}")]
    Damaged {
        /// Where.
        what: &'static str,
    },
    /// Other bytes than its maker had.
    #[error("the OVA does not match its manifest: `{file}` {why}")]
    Manifest {
        /// Which file.
        file: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// A disk that it names is not there.
    #[error("the OVA is missing `{file}`, which its OVF descriptor references")]
    Absent {
        /// Which.
        file: String,
    },
    /// One of its disks.
    #[error("disk {number} of the OVA")]
    Disk {
        /// Which, from 0 on.
        number: usize,
        /// Why.
        source: OpenImageError,
    },
    /// The archive, its descriptor or one of its files cannot be used.
    #[error(transparent)]
    Unpack(#[from] ConvertError),
    /// Its file.
    #[error("could not read the OVA")]
    Read(#[from] io::Error),
    /// Nobody listens any more.
    #[error("could not report progress")]
    Deaf(#[source] io::Error),
}

fn damaged(what: &'static str) -> OvaError {
    OvaError::Damaged { what }
}

fn unsupported(what: &'static str) -> OvaError {
    OvaError::Unsupported { what }
}

/// Describes an OVA that needs no decompression. `tell` is called now and then, with 0.
///
/// # Errors
/// The file holds no VM that can be imported.
pub fn examine(
    file: &Parts,
    tell: &mut dyn FnMut(u64) -> io::Result<()>,
) -> Result<Appliance, OvaError> {
    describe(file, &mut Unpacker::new(file, None, &mut || tell(0)))
}

/// Verifies an OVA and describes its VMs.
pub(crate) fn describe(file: &Parts, unpacker: &mut Unpacker<'_>) -> Result<Appliance, OvaError> {
    let package = Package::open(file, unpacker)?;
    let text = package.descriptor().text(unpacker)?;
    if package.is_vmx() {
        return Ok(vmx::describe(&package, &text, unpacker)?);
    }
    let document = xml::parse(&text)?;
    let envelope = document.root_element();
    let mut contents = Contents::new(&package, envelope, unpacker)?;
    contents.require_scratch()?;
    let verified = manifest::verify(&package, contents.unpacker)?;
    let mut vms = ovf::machines(envelope, &mut contents)?.into_iter();
    let finish = |(mut vm, mut warnings): (Appliance, warnings::Warnings)| {
        verified.report(&package, &mut warnings);
        package.report_unused(&mut warnings);
        vm.warnings = warnings.finish();
        vm
    };
    let first = vms.next().map(finish);
    let mut appliance = first.ok_or_else(|| damaged("the OVF descriptor defines no VM"))?;
    appliance.other_vms = vms.map(finish).collect();
    appliance.unpacked_bytes = package.unpacked_bytes;
    if !serde_json::to_vec(&appliance).is_ok_and(|json| json.len() <= APPLIANCE_BYTES_MAX) {
        return Err(unsupported("more than 512 KiB of settings and properties"));
    }
    Ok(appliance)
}

/// Opens the disk or ISO image that [`describe`] reported at offset `start`.
pub(crate) fn open_part(
    file: &Parts,
    start: u64,
    unpacker: &mut Unpacker<'_>,
) -> Result<Box<dyn Content>, OvaError> {
    let package = Package::open(file, unpacker)?;
    if package.is_vmx() {
        return Ok(vmx::open_at(&package, start, unpacker)?);
    }
    let text = package.descriptor().stored_text(unpacker)?;
    let document = xml::parse(&text)?;
    Contents::new(&package, document.root_element(), unpacker)?.open_at(start)
}
