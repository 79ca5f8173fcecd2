//! The tag-type-length-value encoding (KMIP 1.1 §9.1).
//!
//! Decoding looks up one field at a time in the received bytes. It neither recurses nor copies,
//! and it skips unknown fields.

use zeroize::Zeroizing;

pub(super) const HEADER_LEN: usize = 8;
const ALIGNMENT: usize = 8;

/// An encoded item. It may contain a key, so it is erased on drop.
pub(super) type Encoded = Zeroizing<Vec<u8>>;

/// The last byte of the tags 0x4200XX (§9.1.3.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tag {
    Attribute = 0x08,
    AttributeName = 0x0a,
    AttributeValue = 0x0b,
    BatchCount = 0x0d,
    BatchItem = 0x0f,
    CryptographicAlgorithm = 0x28,
    CryptographicLength = 0x2a,
    KeyBlock = 0x40,
    KeyFormatType = 0x42,
    KeyMaterial = 0x43,
    KeyValue = 0x45,
    KeyWrappingData = 0x46,
    NameType = 0x54,
    NameValue = 0x55,
    ObjectType = 0x57,
    Operation = 0x5c,
    ProtocolVersion = 0x69,
    ProtocolVersionMajor = 0x6a,
    ProtocolVersionMinor = 0x6b,
    RequestHeader = 0x77,
    RequestMessage = 0x78,
    RequestPayload = 0x79,
    ResponseMessage = 0x7b,
    ResponsePayload = 0x7c,
    ResultMessage = 0x7d,
    ResultReason = 0x7e,
    ResultStatus = 0x7f,
    SymmetricKey = 0x8f,
    TemplateAttribute = 0x91,
    UniqueIdentifier = 0x94,
}

#[derive(Clone, Copy)]
enum Type {
    Structure = 1,
    Integer = 2,
    Enumeration = 5,
    Text = 7,
    Bytes = 8,
}

/// A response lacks a field, or the field has the wrong type, length or value.
#[derive(Debug, thiserror::Error)]
#[error("the response has no valid KMIP field {0:?}")]
pub struct InvalidField(pub(super) Tag);

impl Tag {
    pub(super) fn structure(self, fields: &[Encoded]) -> Encoded {
        let fields: Vec<_> = fields.iter().map(|field| field.as_slice()).collect();
        self.encode(Type::Structure, &Zeroizing::new(fields.concat()))
    }

    pub(super) fn integer(self, value: i32) -> Encoded {
        self.encode(Type::Integer, &value.to_be_bytes())
    }

    pub(super) fn enumeration(self, value: u32) -> Encoded {
        self.encode(Type::Enumeration, &value.to_be_bytes())
    }

    pub(super) fn text(self, value: &str) -> Encoded {
        self.encode(Type::Text, value.as_bytes())
    }

    pub(super) fn bytes(self, value: &[u8]) -> Encoded {
        self.encode(Type::Bytes, value)
    }

    fn encode(self, kind: Type, value: &[u8]) -> Encoded {
        let len = u32::try_from(value.len()).expect("requests are far smaller than 4 GiB");
        let padding = &[0; ALIGNMENT][..value.len().next_multiple_of(ALIGNMENT) - value.len()];
        Zeroizing::new([&self.prefix(kind), &len.to_be_bytes(), value, padding].concat())
    }

    fn prefix(self, kind: Type) -> [u8; 4] {
        [0x42, 0, self as u8, kind as u8]
    }
}

/// The number of bytes that follow the header of a response.
pub(super) fn response_len(header: &[u8; HEADER_LEN]) -> Result<usize, InvalidField> {
    if header.starts_with(&Tag::ResponseMessage.prefix(Type::Structure)) {
        Ok(value_len(header))
    } else {
        Err(InvalidField(Tag::ResponseMessage))
    }
}

fn value_len(&[.., a, b, c, d]: &[u8; HEADER_LEN]) -> usize {
    u32::from_be_bytes([a, b, c, d]) as usize
}

/// The contents of a received structure.
#[derive(Clone, Copy)]
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    pub(super) fn structure(self, tag: Tag) -> Result<Self, InvalidField> {
        self.find(tag, Type::Structure).map(Self)
    }

    pub(super) fn enumeration(self, tag: Tag) -> Result<u32, InvalidField> {
        let value = self.find(tag, Type::Enumeration)?.try_into();
        value.map(u32::from_be_bytes).map_err(|_| InvalidField(tag))
    }

    pub(super) fn text(self, tag: Tag) -> Result<&'a str, InvalidField> {
        str::from_utf8(self.find(tag, Type::Text)?).map_err(|_| InvalidField(tag))
    }

    pub(super) fn bytes(self, tag: Tag) -> Result<&'a [u8], InvalidField> {
        self.find(tag, Type::Bytes)
    }

    fn find(self, tag: Tag, kind: Type) -> Result<&'a [u8], InvalidField> {
        let mut rest = self.0;
        while let Some((header, body)) = rest.split_first_chunk() {
            let len = value_len(header);
            let Some((value, next)) = body.split_at_checked(len.next_multiple_of(ALIGNMENT)) else {
                break;
            };
            if header.starts_with(&tag.prefix(kind)) {
                return Ok(&value[..len]);
            }
            rest = next;
        }
        Err(InvalidField(tag))
    }
}
