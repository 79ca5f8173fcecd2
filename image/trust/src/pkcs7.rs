//! Deterministic PKCS #7 `SignedData` (RFC 2315) with RSA-2048 and SHA-256, the algorithms that
//! UEFI requires firmware to support.

use aws_lc_rs::digest;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    KeyPair as _, RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_SHA256, RsaKeyPair, UnparsedPublicKey,
};
use der::asn1::AnyRef;
use der::{Encode as _, Tag, TagNumber};

pub(crate) const SIGNATURE_LEN: usize = 256;

const INTEGER: Tag = Tag::Integer;
pub(crate) const OCTETS: Tag = Tag::OctetString;
pub(crate) const SEQUENCE: Tag = Tag::Sequence;
pub(crate) const SET: Tag = Tag::Set;
/// The tag `[0]`.
pub(crate) const TAGGED: Tag = Tag::ContextSpecific {
    constructed: true,
    number: TagNumber(0),
};

/// The `AlgorithmIdentifier` 2.16.840.1.101.3.4.2.1.
pub(crate) const SHA256: &[u8] = b"\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01\x05\x00";
/// The `AlgorithmIdentifier` 1.2.840.113549.1.1.1.
const RSA: &[u8] = b"\x30\x0d\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01\x05\x00";
/// 1.2.840.113549.1.7.1.
const DATA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x01";

/// Unusable key material.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The certificate cannot be parsed.
    #[error("not a DER-encoded X.509 certificate")]
    Certificate,
    /// The private key has the wrong format or size.
    #[error("not an RSA-2048 private key in PKCS #8 format")]
    PrivateKey,
    /// The certificate is for a different key.
    #[error("the private key does not match the certificate")]
    Mismatch,
}

/// An X.509 certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    der: Vec<u8>,
    issuer: Vec<u8>,
    serial: Vec<u8>,
    public_key: Vec<u8>,
    /// The `TBSCertificate`, which the issuer signed.
    body: Vec<u8>,
    signature: Vec<u8>,
}

impl Certificate {
    /// Parses a DER certificate.
    pub fn parse(der: &[u8]) -> Result<Self, KeyError> {
        let Ok(([], parsed)) = x509_parser::parse_x509_certificate(der) else {
            return Err(KeyError::Certificate);
        };
        Ok(Self {
            der: der.to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
            serial: parsed.raw_serial().to_vec(),
            public_key: parsed.public_key().subject_public_key.data.to_vec(),
            body: parsed.tbs_certificate.as_ref().to_vec(),
            signature: parsed.signature_value.data.to_vec(),
        })
    }

    /// The DER encoding.
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// The hexadecimal SHA-256 of the DER encoding.
    pub fn fingerprint(&self) -> String {
        hex::encode(crate::sha256(&[&self.der]))
    }

    /// Whether a UEFI signature database names this certificate's issuer. This predicts the
    /// firmware's decision and is not a security check.
    pub fn issuer_is_in(&self, database: &[u8]) -> bool {
        contains(database, &self.issuer)
    }

    /// Whether Secure Boot accepts an image with this signer and Authenticode digest: `db` holds
    /// the signer, its issuer or the digest, and `dbx` names none of them.
    pub fn passes_secure_boot(&self, image: &crate::Digest, db: &[u8], dbx: &[u8]) -> bool {
        (contains(db, image) || !self.anchors_in(db).is_empty()) && !self.is_revoked(image, db, dbx)
    }

    /// Whether `dbx` names the image, this signer or its issuer (UEFI, "Authorization Process").
    /// As in EDK2's `IsForbiddenByDbx`, an issuer's certificate counts even if `db` lacks it.
    pub fn is_revoked(&self, image: &crate::Digest, db: &[u8], dbx: &[u8]) -> bool {
        contains(dbx, image)
            || self.is_listed_in(dbx)
            || !self.anchors_in(dbx).is_empty()
            || self.anchors_in(db).iter().any(|it| it.is_listed_in(dbx))
    }

    /// The certificates in a signature database that are this one or have issued it.
    fn anchors_in(&self, database: &[u8]) -> Vec<Self> {
        crate::variables::certificates_in(database)
            .into_iter()
            .filter_map(|der| Self::parse(der).ok())
            .filter(|it| it == self || it.verifies(&self.body, &self.signature))
            .collect()
    }

    /// A revocation holds a certificate or a hash of its body.
    fn is_listed_in(&self, dbx: &[u8]) -> bool {
        let mut hashes = [&digest::SHA256, &digest::SHA384, &digest::SHA512].into_iter();
        contains(dbx, &self.body)
            || hashes.any(|hash| contains(dbx, digest::digest(hash, &self.body).as_ref()))
    }

    pub(crate) fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, &self.public_key)
            .verify(message, signature)
            .is_ok()
    }

    /// Encodes `SignedData`. The signature is its last field.
    pub(crate) fn signed_data(
        &self,
        content: &[u8],
        attributes: &[u8],
        signature: &[u8],
    ) -> Vec<u8> {
        let version = der(INTEGER, &[&[1]]);
        let id = der(SEQUENCE, &[&self.issuer, &der(INTEGER, &[&self.serial])]);
        let signature = der(OCTETS, &[signature]);
        let signer = der(
            SEQUENCE,
            &[&version, &id, SHA256, attributes, RSA, &signature],
        );
        let (digests, signers) = (der(SET, &[SHA256]), der(SET, &[&signer]));
        let certificates = der(TAGGED, &[&self.der]);
        der(
            SEQUENCE,
            &[&version, &digests, content, &certificates, &signers],
        )
    }
}

/// A private key and its certificate.
pub struct Signer {
    key: RsaKeyPair,
    certificate: Certificate,
}

impl Signer {
    /// Pairs a PKCS #8 key with its certificate.
    pub fn new(pkcs8: &[u8], certificate: Certificate) -> Result<Self, KeyError> {
        let key = RsaKeyPair::from_pkcs8(pkcs8).map_err(|_| KeyError::PrivateKey)?;
        if key.public_modulus_len() != SIGNATURE_LEN {
            return Err(KeyError::PrivateKey);
        }
        if key.public_key().as_ref() != certificate.public_key {
            return Err(KeyError::Mismatch);
        }
        Ok(Self { key, certificate })
    }

    /// The signer's certificate.
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Returns `SignedData` without content or attributes, as authenticated UEFI variables use.
    pub fn sign_detached(&self, message: &[u8]) -> Vec<u8> {
        let content = der(SEQUENCE, &[DATA]);
        self.certificate
            .signed_data(&content, &[], &self.sign(message))
    }

    pub(crate) fn sign(&self, message: &[u8]) -> [u8; SIGNATURE_LEN] {
        let mut signature = [0; SIGNATURE_LEN];
        self.key
            .sign(
                &RSA_PKCS1_SHA256,
                &SystemRandom::new(),
                message,
                &mut signature,
            )
            .expect("`new` validated the key and its size");
        signature
    }
}

/// Encodes one DER value.
pub(crate) fn der(tag: Tag, parts: &[&[u8]]) -> Vec<u8> {
    let encoded = AnyRef::new(tag, &parts.concat()).and_then(|it| it.to_der());
    encoded.expect("a signature is far below the length limit of DER")
}

/// Whether `haystack`, such as a signature database, holds these bytes.
pub fn contains(haystack: &[u8], needle: &[u8]) -> bool {
    haystack
        .windows(needle.len())
        .any(|window| window == needle)
}
