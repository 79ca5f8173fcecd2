//! Reads certificates and private keys from the files that CAs, Windows and OpenSSL produce.
//!
//! The content of a PEM block decides what it is, because Windows labels PKCS#7 as `CERTIFICATE`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use p12_keystore::Pkcs12Archive;
use pkcs8::EncryptedPrivateKeyInfoRef;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::asn1_rs::{Any, FromBer};
use x509_parser::prelude::{FromDer, X509Certificate};

const BEGIN: &str = "-----BEGIN ";
/// The object identifier of PKCS#7 signed data (RFC 2315 §14).
const SIGNED_DATA: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x07\x02";
/// The tag of the certificates in signed data (RFC 2315 §9.1).
const CERTIFICATES_TAG: u8 = 0xa0;
/// The same limit as in a PKCS#12 file.
const ITERATIONS_MAX: u32 = 1_000_000;

/// Why a file could not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    /// No supported format.
    #[error("the file is not a certificate or private key in PEM, DER, PKCS#7 or PKCS#12 format")]
    Unknown,
    /// A block without its end, or with other text than Base64.
    #[error("a PEM block is incomplete or damaged")]
    Damaged,
    /// A CSR.
    #[error("the file is a certificate request, not the certificate that the CA issued for it")]
    Request,
    /// No password was given.
    #[error("the PKCS#12 file or private key is encrypted and needs its password")]
    NoPassword,
    /// Decryption failed.
    #[error("the password of the PKCS#12 file or private key is incorrect")]
    WrongPassword,
    /// An obsolete or unusual scheme.
    #[error("the private key's encryption is not supported; decrypt the key with `openssl pkey`")]
    Encryption,
    /// An obsolete scheme, BER, or damage.
    #[error(
        "the PKCS#12 file is damaged or not supported; convert it to PEM with `openssl pkcs12 -nodes`"
    )]
    Pkcs12,
}

/// The certificates and keys of one or more files, without repetitions.
#[derive(Default)]
pub(super) struct Contents {
    pub(super) certificates: Vec<Vec<u8>>,
    pub(super) keys: Vec<PrivateKeyDer<'static>>,
}

/// The plain PEM form of the CA certificates in `text`, if TLS clients would not read all of them
/// or if `text` also has a private key. `None` leaves the text to the client's own check.
pub fn repair_authorities(text: &str) -> Option<String> {
    let mut contents = Contents::default();
    contents.add(text, None).ok()?;
    let plain = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
    let is_plain = plain.is_ok_and(|plain| {
        let is_read = |der: &Vec<u8>| plain.iter().any(|it| it[..] == der[..]);
        contents.keys.is_empty() && contents.certificates.iter().all(is_read)
    });
    let blocks = contents
        .certificates
        .iter()
        .map(|der| pem("CERTIFICATE", der));
    (!is_plain).then(|| blocks.collect())
}

/// The plain PEM form of the private key in `text`, if TLS clients would not read it as it is.
pub fn repair_key(text: &str) -> Option<String> {
    PrivateKeyDer::from_pem_slice(text.as_bytes()).err()?;
    let mut contents = Contents::default();
    contents.add(text, None).ok()?;
    contents.keys.first().map(key_pem)
}

pub(super) fn key_pem(key: &PrivateKeyDer<'_>) -> String {
    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    pem(label, key.secret_der())
}

impl Contents {
    /// Reads PEM text, or a binary file in Base64. Without `password`, nothing is decrypted.
    pub(super) fn add(&mut self, text: &str, password: Option<&str>) -> Result<(), FileError> {
        if !text.contains(BEGIN) {
            let der = base64(text).ok_or(FileError::Unknown)?;
            return if der.is_empty() {
                Ok(())
            } else {
                self.add_der(&der, password)
            };
        }
        for block in text.split(BEGIN).skip(1) {
            let (label, rest) = block.split_once("-----").ok_or(FileError::Damaged)?;
            let (body, _) = rest.split_once("-----END").ok_or(FileError::Damaged)?;
            if label.ends_with("REQUEST") {
                return Err(FileError::Request);
            }
            if body.contains("Proc-Type:") {
                return Err(FileError::Encryption);
            }
            if label.ends_with("PARAMETERS") || label.ends_with("CRL") {
                continue;
            }
            match self.add_der(&base64(body).ok_or(FileError::Damaged)?, password) {
                Err(FileError::Unknown) if label.starts_with("ENCRYPTED") => {
                    return Err(FileError::Encryption);
                }
                Err(FileError::Unknown) if label == "CERTIFICATE" => {
                    return Err(FileError::Damaged);
                }
                result => result?,
            }
        }
        Ok(())
    }

    fn add_der(&mut self, der: &[u8], password: Option<&str>) -> Result<(), FileError> {
        let fields = elements(der).next().map(|(_, content)| elements(content));
        let fields: Vec<_> = fields.into_iter().flatten().take(2).collect();
        match fields[..] {
            [(_, SIGNED_DATA), (_, explicit)] => {
                let signed = elements(explicit).flat_map(|(_, content)| elements(content));
                let lists = signed.filter(|(whole, _)| whole.first() == Some(&CERTIFICATES_TAG));
                let mut all = lists.flat_map(|(_, list)| elements(list));
                all.try_for_each(|(certificate, _)| self.add_certificate(certificate))
            }
            // PKCS#12 has version 3 (RFC 7292 §4). Private keys have version 0 or 1.
            [([0x02, 1, 3], _), _] => self.add_pkcs12(der, password.ok_or(FileError::NoPassword)?),
            [([0x02, ..], _), _] => self.add_key(der),
            _ => match EncryptedPrivateKeyInfoRef::try_from(der) {
                Ok(key) => self.add_encrypted_key(&key, password.unwrap_or_default()),
                Err(_) => self.add_certificate(der),
            },
        }
    }

    fn add_certificate(&mut self, der: &[u8]) -> Result<(), FileError> {
        // OpenSSL's `TRUSTED CERTIFICATE` has trust settings after the certificate.
        let (rest, _) = X509Certificate::from_der(der).map_err(|_| FileError::Unknown)?;
        let der = der[..der.len() - rest.len()].to_vec();
        if !self.certificates.contains(&der) {
            self.certificates.push(der);
        }
        Ok(())
    }

    fn add_key(&mut self, der: &[u8]) -> Result<(), FileError> {
        let key = PrivateKeyDer::try_from(der).map_err(|_| FileError::Unknown)?;
        self.keys.push(key.clone_key());
        Ok(())
    }

    fn add_encrypted_key(
        &mut self,
        key: &EncryptedPrivateKeyInfoRef<'_>,
        password: &str,
    ) -> Result<(), FileError> {
        let pbkdf2 = (key.encryption_algorithm.pbes2()).and_then(|it| it.kdf.pbkdf2());
        if pbkdf2.is_none_or(|it| it.iteration_count > ITERATIONS_MAX) {
            return Err(FileError::Encryption);
        }
        if password.is_empty() {
            return Err(FileError::NoPassword);
        }
        let plain = key
            .decrypt(password)
            .map_err(|_| FileError::WrongPassword)?;
        self.add_key(plain.as_bytes())
    }

    fn add_pkcs12(&mut self, der: &[u8], password: &str) -> Result<(), FileError> {
        let archive = Pkcs12Archive::from_pkcs12(der, password).map_err(|error| match error {
            p12_keystore::error::Error::MacError(_) if password.is_empty() => FileError::NoPassword,
            p12_keystore::error::Error::MacError(_) => FileError::WrongPassword,
            _ => FileError::Pkcs12,
        })?;
        for bag in &archive.certs {
            self.add_certificate(bag.cert.as_der())?;
        }
        (archive.keys.iter()).try_for_each(|bag| self.add_key(bag.key.as_der()))
    }
}

/// Each ASN.1 element up to the first malformed one: its whole encoding, and its content.
fn elements(mut bytes: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || {
        let (rest, element) = Any::from_ber(bytes).ok()?;
        let whole = &bytes[..bytes.len() - rest.len()];
        bytes = rest;
        Some((whole, element.data))
    })
}

/// Ignores blank space, and the escaped line breaks of text that was copied out of JSON.
fn base64(text: &str) -> Option<Vec<u8>> {
    let text = text.replace("\\r", "").replace("\\n", "");
    let digits = text.replace(|c: char| c.is_whitespace() || c == '\u{feff}', "");
    STANDARD.decode(digits).ok()
}

pub(super) fn pem(label: &str, der: &[u8]) -> String {
    let lines: String = der
        .chunks(48)
        .map(|it| STANDARD.encode(it) + "\n")
        .collect();
    format!("{BEGIN}{label}-----\n{lines}-----END {label}-----\n")
}
