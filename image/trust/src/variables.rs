//! Reads an OVMF variable store, and adds Microsoft's 2023 Secure Boot certificates to it.
//!
//! The store is a log of variables behind a firmware volume header (EDK II, `VariableFormat.h`).
//! A guest controls all of it, so every length is checked. Updates follow the firmware's own
//! protocol, which keeps either the old or the new value after a power failure.

/// The subject of each 2023 certificate, the variable it belongs in, and the 2011 certificate that
/// it succeeds. A store whose owner has removed the old certificate does not get the new one.
const SUCCESSORS: [(&str, Database, &str); 4] = [
    (
        "Microsoft Corporation KEK 2K CA 2023",
        KEK,
        "Microsoft Corporation KEK CA 2011",
    ),
    (
        "Windows UEFI CA 2023",
        DB,
        "Microsoft Windows Production PCA 2011",
    ),
    (
        "Microsoft UEFI CA 2023",
        DB,
        "Microsoft Corporation UEFI CA 2011",
    ),
    (
        "Microsoft Option ROM UEFI CA 2023",
        DB,
        "Microsoft Corporation UEFI CA 2011",
    ),
];

/// The name and the vendor GUID of a variable that holds signature lists.
type Database = (&'static str, Guid);
type Guid = [u8; 16];

const GLOBAL: Guid = guid(0x8be4_df61, 0x93ca, 0x11d2, 0xaa0d_00e0_9803_2b8c);
const KEK: Database = ("KEK", GLOBAL);
const DB: Database = (
    "db",
    guid(0xd719_b2cb, 0x3d3a, 0x4596, 0xa3bc_dad0_0e67_656f),
);
const AUTHENTICATED_STORE: Guid = guid(0xaaf3_2c78, 0x947b, 0x439a, 0xa180_2e14_4ec3_7792);
const CERT_X509: Guid = guid(0xa5c0_59a1, 0x94e4, 0x4aa7, 0x87b5_ab15_5c2b_f072);
const MICROSOFT: Guid = guid(0x77fa_9abd, 0x0359, 0x4d32, 0xbd60_28f4_e78f_784b);

/// In the volume header: its length, after which the store header follows.
const VOLUME_HEADER_LEN: usize = 48;
const STORE_HEADER: usize = 28;
/// The size of a variable's header, its first two bytes, and the offsets of its fields.
const HEADER: usize = 60;
const START_ID: [u8; 2] = [0xaa, 0x55];
const STATE: usize = 2;
const NAME_LEN: usize = 36;
const DATA_LEN: usize = 40;
const VENDOR: usize = 44;
/// Variable states. Each step only clears bits, as flash memory requires.
const HEADER_VALID: u8 = 0x7f;
const ADDED: u8 = 0x3f;
const BEING_REPLACED: u8 = 0x3e;
const DELETED: u8 = 0x3c;
/// The size of a signature list's header and of an entry's owner (UEFI 2.10 §32.4.1).
const LIST_HEADER: usize = 28;
const OWNER: usize = 16;

const fn guid(first: u32, second: u16, third: u16, rest: u64) -> Guid {
    let head = first as u128 | (second as u128) << 32 | (third as u128) << 48;
    (head | (rest.swap_bytes() as u128) << 64).to_le_bytes()
}

/// Why certificates cannot be enrolled.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum EnrollError {
    /// The bytes are not a variable store.
    #[error("the UEFI variable store is damaged")]
    Damaged,
    /// The firmware reclaims the space of deleted variables when it runs.
    #[error("the UEFI variable store is full; boot the VM without this update, then try again")]
    Full,
    /// The certificates that were offered lack one.
    #[error("the certificate `{0}` is not available")]
    Missing(&'static str),
}

/// One step of an update. It must be durable before the next one begins.
#[derive(Debug, PartialEq, Eq)]
pub struct Write {
    /// The position in the store's file.
    pub offset: usize,
    /// The new content.
    pub bytes: Vec<u8>,
}

/// A parsed variable store.
pub struct Store<'a> {
    variables: Vec<Variable<'a>>,
    free: std::ops::Range<usize>,
}

struct Variable<'a> {
    offset: usize,
    header: &'a [u8],
    name: &'a [u8],
    data: &'a [u8],
}

fn number(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize)
}

fn utf16(name: &str) -> Vec<u8> {
    name.bytes().chain([0]).flat_map(|byte| [byte, 0]).collect()
}

fn mentions(certificate: &[u8], subject: &str) -> bool {
    let mut windows = certificate.windows(subject.len());
    windows.any(|window| window == subject.as_bytes())
}

impl<'a> Store<'a> {
    /// Parses the content of a variables file.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, EnrollError> {
        Self::try_parse(bytes).ok_or(EnrollError::Damaged)
    }

    fn try_parse(bytes: &'a [u8]) -> Option<Self> {
        let start = number(bytes, VOLUME_HEADER_LEN)? & 0xffff;
        let bytes = bytes.get(..start + number(bytes, start + 16)?)?;
        bytes.get(start..)?.strip_prefix(&AUTHENTICATED_STORE)?;
        let (mut variables, mut offset) = (Vec::new(), (start + STORE_HEADER).next_multiple_of(4));
        while let Some(rest) = bytes.get(offset..).filter(|it| it.starts_with(&START_ID)) {
            let (header, rest) = rest.split_at_checked(HEADER)?;
            let (name, rest) = rest.split_at_checked(number(header, NAME_LEN)?)?;
            let data = rest.get(..number(header, DATA_LEN)?)?;
            variables.push(Variable {
                offset,
                header,
                name,
                data,
            });
            offset = (offset + HEADER + name.len() + data.len()).next_multiple_of(4);
        }
        let free = offset..bytes.len();
        Some(Self { variables, free })
    }

    /// The current copy of a variable.
    fn find(&self, (name, vendor): (&str, Guid)) -> Option<&Variable<'a>> {
        let name = utf16(name);
        let in_state = |state| {
            let mut all = self.variables.iter();
            all.rfind(|it| {
                it.header[STATE] == state && it.name == name && it.header[VENDOR..] == vendor
            })
        };
        in_state(ADDED).or_else(|| in_state(BEING_REPLACED))
    }

    /// The value of a variable that the UEFI specification defines, such as `BootOrder`.
    pub fn global(&self, name: &str) -> Option<&'a [u8]> {
        self.find((name, GLOBAL)).map(|variable| variable.data)
    }

    /// The DER certificates in `KEK` and `db`.
    pub fn certificates(&self) -> Vec<Vec<u8>> {
        let variables = [KEK, DB].into_iter().filter_map(|it| self.find(it));
        let certificates = variables.flat_map(Variable::certificates);
        certificates.map(<[u8]>::to_vec).collect()
    }
}

impl Variable<'_> {
    fn certificates(&self) -> Vec<&[u8]> {
        certificates_in(self.data)
    }
}

/// The DER certificates in the signature lists of a variable such as `db`.
pub(crate) fn certificates_in(database: &[u8]) -> Vec<&[u8]> {
    let (mut certificates, mut rest) = (Vec::new(), database);
    while let Some((list, next)) = number(rest, 16)
        .filter(|len| *len >= LIST_HEADER)
        .and_then(|len| rest.split_at_checked(len))
    {
        let size = number(list, 24).filter(|size| *size > OWNER);
        if let Some(size) = size.filter(|_| list.starts_with(&CERT_X509)) {
            let entries = list[LIST_HEADER..].chunks_exact(size);
            certificates.extend(entries.map(|entry| &entry[OWNER..]));
        }
        rest = next;
    }
    certificates
}

fn signature_list(certificate: &[u8]) -> Vec<u8> {
    let size = OWNER + certificate.len();
    let sizes = [LIST_HEADER + size, 0, size].map(|size| (size as u32).to_le_bytes());
    [&CERT_X509, sizes.as_flattened(), &MICROSOFT, certificate].concat()
}

/// Adds the missing 2023 certificates, taken from `available`, to `store`. Returns the writes that
/// make the same change to its file; there are none if nothing is missing.
pub fn enroll_2023(store: &mut [u8], available: &[Vec<u8>]) -> Result<Vec<Write>, EnrollError> {
    let mut all = Vec::new();
    for database in [KEK, DB] {
        for write in update(&Store::parse(store)?, database, available)? {
            store[write.offset..][..write.bytes.len()].copy_from_slice(&write.bytes);
            all.push(write);
        }
    }
    Ok(all)
}

fn update(
    store: &Store<'_>,
    database: Database,
    available: &[Vec<u8>],
) -> Result<Vec<Write>, EnrollError> {
    let Some(old) = store.find(database) else {
        return Ok(Vec::new());
    };
    let enrolled = old.certificates();
    let has = |subject| enrolled.iter().any(|it| mentions(it, subject));
    let mut data = old.data.to_vec();
    for (subject, place, predecessor) in SUCCESSORS {
        if place == database && has(predecessor) && !has(subject) {
            let certificate = available.iter().find(|it| mentions(it, subject));
            data.extend(signature_list(
                certificate.ok_or(EnrollError::Missing(subject))?,
            ));
        }
    }
    if data.len() == old.data.len() {
        return Ok(Vec::new());
    }
    let mut new = [old.header, old.name, &data].concat();
    new[STATE] = HEADER_VALID;
    new[DATA_LEN..VENDOR].copy_from_slice(&(data.len() as u32).to_le_bytes());
    if new.len() > store.free.len() {
        return Err(EnrollError::Full);
    }
    let at = store.free.start;
    let write = |offset, bytes: &[u8]| Write {
        offset,
        bytes: bytes.to_vec(),
    };
    Ok(vec![
        write(at + STATE, &new[STATE..]),
        write(at, &START_ID),
        write(old.offset + STATE, &[BEING_REPLACED]),
        write(at + STATE, &[ADDED]),
        write(old.offset + STATE, &[DELETED]),
    ])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEK_2011: &str = SUCCESSORS[0].2;
    const WINDOWS_2011: &str = SUCCESSORS[1].2;
    const UEFI_2011: &str = SUCCESSORS[2].2;

    /// A store of `size` bytes. Subjects stand in for certificates.
    fn store(size: usize, kek: &[&str], db: &[&str]) -> Vec<u8> {
        let mut bytes = vec![0; 72];
        bytes[VOLUME_HEADER_LEN] = 72;
        bytes.extend(AUTHENTICATED_STORE);
        bytes.extend((size as u32 - 72).to_le_bytes());
        bytes.resize(72 + STORE_HEADER, 0);
        for ((name, vendor), subjects) in [(KEK, kek), (DB, db)] {
            let lists = subjects.iter().map(|it| signature_list(it.as_bytes()));
            let (name, data) = (utf16(name), lists.collect::<Vec<_>>().concat());
            let lengths = [name.len(), data.len()].map(|len| (len as u32).to_le_bytes());
            let head = [
                &START_ID[..],
                &[ADDED],
                &[0; 33],
                lengths.as_flattened(),
                &vendor,
            ];
            bytes.extend([head.concat(), name, data].concat());
            bytes.resize(bytes.len().next_multiple_of(4), 0xff);
        }
        bytes.resize(size, 0xff);
        bytes
    }

    fn available() -> Vec<Vec<u8>> {
        SUCCESSORS.iter().map(|it| it.0.into()).collect()
    }

    fn subjects(store: &[u8]) -> Vec<String> {
        let certificates = Store::parse(store).unwrap().certificates().into_iter();
        certificates
            .map(|it| String::from_utf8(it).unwrap())
            .collect()
    }

    #[test]
    fn only_the_successors_of_enrolled_certificates_are_added_once() {
        let mut bytes = store(4096, &["own"], &["mine", WINDOWS_2011]);
        enroll_2023(&mut bytes, &available()).unwrap();
        assert_eq!(
            subjects(&bytes),
            ["own", "mine", WINDOWS_2011, "Windows UEFI CA 2023"]
        );
        assert_eq!(enroll_2023(&mut bytes, &available()), Ok(vec![]));
    }

    #[test]
    fn an_interrupted_update_loses_no_certificate_and_can_be_repeated() {
        let original = store(4096, &[KEK_2011], &[WINDOWS_2011, UEFI_2011]);
        let (mut complete, mut partial) = (original.clone(), original.clone());
        let writes = enroll_2023(&mut complete, &available()).unwrap();
        assert_eq!(subjects(&complete).len(), 7);
        for write in writes {
            partial[write.offset..][..write.bytes.len()].copy_from_slice(&write.bytes);
            let found = subjects(&partial);
            assert!(subjects(&original).iter().all(|it| found.contains(it)));
            let mut repeated = partial.clone();
            enroll_2023(&mut repeated, &available()).unwrap();
            assert_eq!(subjects(&repeated), subjects(&complete));
        }
        assert_eq!(partial, complete);
    }

    #[test]
    fn a_full_or_damaged_store_is_refused() {
        let enroll = |mut bytes: Vec<u8>| enroll_2023(&mut bytes, &available());
        assert_eq!(enroll(store(400, &[KEK_2011], &[])), Err(EnrollError::Full));
        assert_eq!(enroll(vec![0; 4096]), Err(EnrollError::Damaged));
    }

    proptest! {
        #[test]
        fn no_store_causes_a_panic(edits in prop::collection::vec((40..480usize, any::<u8>()), 1..6)) {
            let mut bytes = store(1200, &[KEK_2011], &[WINDOWS_2011, UEFI_2011]);
            for (at, byte) in edits {
                bytes[at] = byte;
            }
            if enroll_2023(&mut bytes, &available()).is_ok() {
                prop_assert!(Store::parse(&bytes).is_ok());
            }
        }
    }
}
