//! Builds KMIP requests and interprets responses, without I/O.

use zeroize::Zeroizing;

use super::ServerError;
use super::ttlv::{Encoded, Fields, InvalidField, Tag};

// Enumeration values (KMIP 1.1 §9.1.3.2) and the usage mask (§9.1.3.3).
const SUCCESS: u32 = 0;
const SYMMETRIC_KEY: u32 = 2;
const AES: u32 = 3;
const RAW_FORMAT: u32 = 1;
const TEXT_NAME: u32 = 1;
const ENCRYPT_AND_DECRYPT: i32 = 0x04 | 0x08;

const ID_LEN_MAX: usize = 256;
const MESSAGE_CHARS_MAX: usize = 300;

/// The KMIP operations in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Stores a key.
    Register = 0x03,
    /// Fetches a key.
    Get = 0x0a,
    /// Marks a key as in use, so that it must be revoked before it can be destroyed.
    Activate = 0x12,
}

pub(super) fn request(operation: Operation, payload: &[Encoded]) -> Encoded {
    let version = Tag::ProtocolVersion.structure(&[
        Tag::ProtocolVersionMajor.integer(1),
        Tag::ProtocolVersionMinor.integer(1),
    ]);
    Tag::RequestMessage.structure(&[
        Tag::RequestHeader.structure(&[version, Tag::BatchCount.integer(1)]),
        Tag::BatchItem.structure(&[
            Tag::Operation.enumeration(operation as u32),
            Tag::RequestPayload.structure(payload),
        ]),
    ])
}

pub(super) fn register_payload(name: &str, key: &[u8; 32]) -> [Encoded; 3] {
    let attribute = |name, value| Tag::Attribute.structure(&[Tag::AttributeName.text(name), value]);
    let name = [
        Tag::NameValue.text(name),
        Tag::NameType.enumeration(TEXT_NAME),
    ];
    let usage = Tag::AttributeValue.integer(ENCRYPT_AND_DECRYPT);
    [
        Tag::ObjectType.enumeration(SYMMETRIC_KEY),
        Tag::TemplateAttribute.structure(&[
            attribute("Cryptographic Usage Mask", usage),
            attribute("Name", Tag::AttributeValue.structure(&name)),
        ]),
        Tag::SymmetricKey.structure(&[Tag::KeyBlock.structure(&[
            Tag::KeyFormatType.enumeration(RAW_FORMAT),
            Tag::KeyValue.structure(&[Tag::KeyMaterial.bytes(key)]),
            Tag::CryptographicAlgorithm.enumeration(AES),
            Tag::CryptographicLength.integer(256),
        ])]),
    ]
}

pub(super) fn get_payload(id: &str) -> [Encoded; 2] {
    [
        Tag::UniqueIdentifier.text(id),
        Tag::KeyFormatType.enumeration(RAW_FORMAT),
    ]
}

/// The payload of a successful response.
pub(super) fn payload(operation: Operation, response: &[u8]) -> Result<Fields<'_>, ServerError> {
    let item = Fields(response).structure(Tag::BatchItem)?;
    if item.enumeration(Tag::ResultStatus)? == SUCCESS {
        return Ok(item.structure(Tag::ResponsePayload)?);
    }
    // A server may quote the request, which in the case of Register contains the key.
    let message = item.text(Tag::ResultMessage).ok();
    let message = message.filter(|_| operation != Operation::Register);
    Err(ServerError::Refused {
        operation,
        reason: item.enumeration(Tag::ResultReason)?,
        message: message.map(|text| text.chars().take(MESSAGE_CHARS_MAX).collect()),
    })
}

pub(super) fn id(payload: Fields<'_>) -> Result<String, ServerError> {
    let id = payload.text(Tag::UniqueIdentifier)?;
    if (1..=ID_LEN_MAX).contains(&id.len()) && id.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        Ok(id.to_owned())
    } else {
        Err(InvalidField(Tag::UniqueIdentifier).into())
    }
}

pub(super) fn key(payload: Fields<'_>) -> Result<Zeroizing<[u8; 32]>, ServerError> {
    if payload.enumeration(Tag::ObjectType)? != SYMMETRIC_KEY {
        return Err(ServerError::NotAes256);
    }
    let block = payload
        .structure(Tag::SymmetricKey)?
        .structure(Tag::KeyBlock)?;
    // The algorithm is optional in a key block.
    let algorithm = block.enumeration(Tag::CryptographicAlgorithm);
    if algorithm.is_ok_and(|it| it != AES) || block.structure(Tag::KeyWrappingData).is_ok() {
        return Err(ServerError::NotAes256);
    }
    let material = block.structure(Tag::KeyValue)?.bytes(Tag::KeyMaterial)?;
    let key = material.try_into().map_err(|_| ServerError::NotAes256)?;
    Ok(Zeroizing::new(key))
}

/// Describes a result reason and quotes the server's message.
pub(super) fn describe_refusal(reason: u32, message: Option<&str>) -> String {
    let reason = match reason {
        0x01 => "key not found",
        0x03 => "authentication failed",
        0x04 => "invalid message",
        0x05 | 0x08 => "not supported",
        0x06 => "missing data",
        0x07 => "invalid field",
        0x0b => "illegal operation",
        0x0c => "permission denied",
        0x0d => "the key is archived",
        0x100 => "general failure",
        other => &format!("result reason {other:#x}"),
    };
    match message {
        Some(message) => format!("{reason} ({message:?})"),
        None => reason.to_owned(),
    }
}
