//! Typed layouts of the structures that a device exchanges with its driver.

use vm_memory::{Bytes, GuestAddress, GuestMemoryError};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::memory::GuestMemory;

/// Declares `#[repr(C)]` structs without padding, and asserts the size in bytes that follows each
/// name. Plain integers are little-endian, like the host; zerocopy's need no alignment.
macro_rules! layouts {
    ($($(#[$meta:meta])* struct $name:ident($size:literal) {
        $($(#[$field_meta:meta])* $field:ident: $kind:ty,)*
    })*) => {$(
        $(#[$meta])*
        #[derive(Clone, Copy, zerocopy::FromBytes, zerocopy::IntoBytes)]
        #[derive(zerocopy::Immutable, zerocopy::KnownLayout)]
        #[repr(C)]
        pub(super) struct $name {
            $($(#[$field_meta])* pub(super) $field: $kind,)*
        }

        const _: () = assert!(size_of::<$name>() == $size);
    )*};
}
pub(crate) use layouts;

/// Copies a structure from guest memory.
pub(crate) fn read<T: FromBytes + IntoBytes>(
    mem: &GuestMemory,
    address: u64,
) -> Result<T, GuestMemoryError> {
    let mut value = T::new_zeroed();
    mem.read_slice(value.as_mut_bytes(), GuestAddress(address))?;
    Ok(value)
}

/// The structure at the start of `bytes`, whose length must not be the guest's choice.
pub(crate) fn view<T: FromBytes + KnownLayout + Immutable>(bytes: &[u8]) -> &T {
    const { assert!(align_of::<T>() == 1) };
    T::ref_from_prefix(bytes)
        .expect("the device sized the buffer")
        .0
}

/// Like [`view`], for writing.
pub(crate) fn view_mut<T: FromBytes + IntoBytes + KnownLayout>(bytes: &mut [u8]) -> &mut T {
    const { assert!(align_of::<T>() == 1) };
    T::mut_from_prefix(bytes)
        .expect("the device sized the buffer")
        .0
}
