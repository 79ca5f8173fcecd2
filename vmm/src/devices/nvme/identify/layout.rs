//! The Identify data structures. Fields have the specification's names, and unused ones are zero.

use zerocopy::little_endian::{U16, U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes};

/// Identify Controller (NVMe 1.4 §5.15.2.2).
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct Controller {
    pub(super) vid: U16,
    pub(super) ssvid: U16,
    pub(super) sn: [u8; 20],
    pub(super) mn: [u8; 40],
    pub(super) fr: [u8; 8],
    pub(super) rab: u8,
    pub(super) _unused0: [u8; 4],
    pub(super) mdts: u8,
    pub(super) _unused1: [u8; 2],
    pub(super) ver: U32,
    pub(super) rtd3r: U32,
    pub(super) rtd3e: U32,
    pub(super) oaes: U32,
    pub(super) _unused2: [u8; 15],
    pub(super) cntrltype: u8,
    pub(super) _unused3: [u8; 144],
    pub(super) oacs: U16,
    pub(super) acl: u8,
    pub(super) aerl: u8,
    pub(super) frmw: u8,
    pub(super) lpa: u8,
    pub(super) _unused4: [u8; 4],
    pub(super) wctemp: U16,
    pub(super) cctemp: U16,
    pub(super) _unused5: [u8; 10],
    pub(super) tnvmcap: U128,
    pub(super) _unused6: [u8; 216],
    pub(super) sqes: u8,
    pub(super) cqes: u8,
    pub(super) _unused7: [u8; 2],
    pub(super) nn: U32,
    pub(super) oncs: U16,
    pub(super) _unused8: [u8; 3],
    pub(super) vwc: u8,
    pub(super) _unused9: [u8; 242],
    pub(super) subnqn: [u8; 256],
    pub(super) _unused10: [u8; 3072],
}

const _: () = assert!(size_of::<Controller>() == 4096);

/// Identify Namespace (NVMe 1.4 §5.15.2.1).
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct Namespace {
    pub(super) nsze: U64,
    pub(super) ncap: U64,
    pub(super) nuse: U64,
    pub(super) nsfeat: u8,
    pub(super) _unused0: [u8; 8],
    pub(super) dlfeat: u8,
    pub(super) _unused1: [u8; 14],
    pub(super) nvmcap: U128,
    pub(super) npwg: U16,
    pub(super) npwa: U16,
    pub(super) npdg: U16,
    pub(super) npda: U16,
    pub(super) nows: U16,
    pub(super) _unused2: [u8; 25],
    pub(super) nsattr: u8,
    pub(super) _unused3: [u8; 4],
    pub(super) nguid: [u8; 16],
    pub(super) eui64: [u8; 8],
    pub(super) _unused4: [u8; 2],
    pub(super) lbaf0_lbads: u8,
    pub(super) _unused5: [u8; 3965],
}

const _: () = assert!(size_of::<Namespace>() == 4096);

/// A list of one Namespace Identification Descriptor (NVMe 1.4 §5.15.2.4).
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct Descriptors {
    pub(super) nidt: u8,
    pub(super) nidl: u8,
    pub(super) _unused0: [u8; 2],
    pub(super) nid: [u8; 16],
    pub(super) _unused1: [u8; 4076],
}

const _: () = assert!(size_of::<Descriptors>() == 4096);
