//! The Identify data structures. Fields have the specification's names, and unused ones are zero.

use zerocopy::little_endian::{U16, U32, U64, U128};

use crate::devices::common::layout::layouts;

layouts! {
    /// Identify Controller (NVMe 1.4 §5.15.2.2).
    struct Controller(4096) {
        vid: U16,
        ssvid: U16,
        sn: [u8; 20],
        mn: [u8; 40],
        fr: [u8; 8],
        rab: u8,
        _unused0: [u8; 4],
        mdts: u8,
        _unused1: [u8; 2],
        ver: U32,
        rtd3r: U32,
        rtd3e: U32,
        oaes: U32,
        _unused2: [u8; 15],
        cntrltype: u8,
        _unused3: [u8; 144],
        oacs: U16,
        acl: u8,
        aerl: u8,
        frmw: u8,
        lpa: u8,
        _unused4: [u8; 4],
        wctemp: U16,
        cctemp: U16,
        _unused5: [u8; 10],
        tnvmcap: U128,
        _unused6: [u8; 216],
        sqes: u8,
        cqes: u8,
        _unused7: [u8; 2],
        nn: U32,
        oncs: U16,
        _unused8: [u8; 3],
        vwc: u8,
        _unused9: [u8; 242],
        subnqn: [u8; 256],
        _unused10: [u8; 3072],
    }

    /// Identify Namespace (NVMe 1.4 §5.15.2.1).
    struct Namespace(4096) {
        nsze: U64,
        ncap: U64,
        nuse: U64,
        nsfeat: u8,
        _unused0: [u8; 8],
        dlfeat: u8,
        _unused1: [u8; 14],
        nvmcap: U128,
        npwg: U16,
        npwa: U16,
        npdg: U16,
        npda: U16,
        nows: U16,
        _unused2: [u8; 25],
        nsattr: u8,
        _unused3: [u8; 4],
        nguid: [u8; 16],
        eui64: [u8; 8],
        _unused4: [u8; 2],
        lbaf0_lbads: u8,
        _unused5: [u8; 3965],
    }

    /// A list of one Namespace Identification Descriptor (NVMe 1.4 §5.15.2.4).
    struct Descriptors(4096) {
        nidt: u8,
        nidl: u8,
        _unused0: [u8; 2],
        nid: [u8; 16],
        _unused1: [u8; 4076],
    }
}
