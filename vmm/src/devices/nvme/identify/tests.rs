//! Compares the typed layouts with the encoder of release 0.6.0. A migrated guest must read the
//! same bytes as before.

use super::*;

impl Identity {
    fn released_controller(&self, size: u64, page: &mut [u8; BYTES]) {
        page.fill(0);
        pad(&mut page[24..64], &self.model);
        let mut put = |at: usize, bytes: &[u8]| page[at..at + bytes.len()].copy_from_slice(bytes);
        put(0, &VENDOR.to_le_bytes());
        put(2, &VENDOR.to_le_bytes());
        put(4, &self.serial);
        put(64, FIRMWARE);
        put(72, &[6]);
        put(77, &[MDTS]);
        put(80, &VERSION.to_le_bytes());
        put(84, &1_000_000_u32.to_le_bytes());
        put(88, &60_000_000_u32.to_le_bytes());
        put(92, &(1_u32 << 8).to_le_bytes());
        put(111, &[1]);
        put(256, &(1_u16 << 8).to_le_bytes());
        put(258, &[3, EVENT_REQUESTS_MAX as u8 - 1, 0b11]);
        put(261, &[0b110]);
        put(266, &WARNING_KELVIN.to_le_bytes());
        put(268, &(WARNING_KELVIN + 10).to_le_bytes());
        put(280, &size.to_le_bytes());
        put(512, &[0x66, 0x44]);
        put(516, &NAMESPACE.to_le_bytes());
        put(520, &(1_u16 << 2 | 1 << 3).to_le_bytes());
        put(525, &[0b111]);
        let text = format!("nqn.2014-08.org.nvmexpress:uuid:{}", written(&self.uuid));
        put(768, text.as_bytes());
    }

    fn released_namespace(&self, limits: &Limits, page: &mut [u8; BYTES]) {
        page.fill(0);
        let mut put = |at: usize, bytes: &[u8]| page[at..at + bytes.len()].copy_from_slice(bytes);
        for at in [0, 8, 16] {
            put(at, &(limits.size / limits.block).to_le_bytes());
        }
        put(24, &[1 << 4]);
        put(33, &[1 << 3]);
        put(48, &limits.size.to_le_bytes());
        let in_blocks = |bytes: u32| {
            let blocks = u64::from(bytes) / limits.block;
            (blocks.clamp(1, 1 << 16) - 1) as u16
        };
        let [physical, discard] = [self.blocks.physical, self.blocks.discard].map(in_blocks);
        let optimal = match self
            .blocks
            .optimal
            .is_multiple_of(self.blocks.physical.max(1))
        {
            true => in_blocks(self.blocks.optimal),
            false => 0,
        };
        for (at, value) in (64..)
            .step_by(2)
            .zip([physical, physical, discard, discard, optimal])
        {
            put(at, &value.to_le_bytes());
        }
        put(99, &[u8::from(limits.access == Access::ReadOnly)]);
        put(if self.wwn.len() == 8 { 120 } else { 104 }, &self.wwn);
        put(130, &[limits.block.trailing_zeros() as u8]);
    }

    fn released_descriptors(&self, page: &mut [u8; BYTES]) {
        page.fill(0);
        let (kind, name) = match self.wwn.len() {
            8 => (1, &self.wwn[..]),
            16 => (2, &self.wwn[..]),
            _ => (3, &self.uuid[..]),
        };
        page[..2].copy_from_slice(&[kind, name.len() as u8]);
        page[4..4 + name.len()].copy_from_slice(name);
    }
}

fn written(uuid: &[u8; 16]) -> String {
    let hex: String = uuid.iter().map(|byte| format!("{byte:02x}")).collect();
    let [a, b, c, d, e] =
        [(0, 8), (8, 12), (12, 16), (16, 20), (20, 32)].map(|(from, to)| &hex[from..to]);
    format!("{a}-{b}-{c}-{d}-{e}")
}

fn page(encode: impl FnOnce(&mut [u8; BYTES])) -> [u8; BYTES] {
    let mut page = [0xff; BYTES];
    encode(&mut page);
    page
}

#[test]
fn identify_data_equals_that_of_the_released_encoder() {
    let cases = [
        (0, "", [512, 512, 0, 512], Access::ReadWrite),
        (8, "Model", [512, 4096, 1 << 20, 65536], Access::ReadOnly),
        (16, "M", [4096, 8192, 12288, 1 << 30], Access::ReadWrite),
    ];
    for (wwn_len, name, [logical, physical, optimal, discard], access) in cases {
        let blocks = Blocks {
            logical,
            physical,
            optimal,
            discard,
        };
        let identity = Identity::new("root", "vol-é1", blocks).with(&DiskIdentity {
            vendor: String::new(),
            product: name.repeat(9),
            serial: name.to_owned(),
            wwn: (1..=wwn_len).collect(),
        });
        let (size, block) = (0x0102_0304_0506_7000, u64::from(logical));
        let limits = Limits {
            size,
            access,
            block,
        };
        let mut controller = page(|it| identity.released_controller(size, it));
        assert_eq!(identity.controller(size, true), controller);
        controller[257] &= !1;
        assert_eq!(identity.controller(size, false), controller);
        let namespace = page(|it| identity.released_namespace(&limits, it));
        assert_eq!(identity.namespace(&limits), namespace);
        let descriptors = page(|it| identity.released_descriptors(it));
        assert_eq!(identity.descriptors(), descriptors);
    }
}

#[test]
fn a_namespace_list_has_at_most_one_entry() {
    let mut expected = [0; BYTES];
    assert_eq!(namespace_list(false), expected);
    expected[0] = 1;
    assert_eq!(namespace_list(true), expected);
}
