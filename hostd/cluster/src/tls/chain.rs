//! Turns an upload into the chain and key that hosts store and serve.
//!
//! These checks apply to new uploads only. A stored certificate is served as it was accepted.

use api::certificates::SiteCertificateSet;
use api::users::Secret;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::PrivateKeyDer;
use x509_parser::error::X509Error;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::files::{Contents, FileError, key_pem, pem};

/// Why clients could not use an uploaded certificate. Certificates are named by their subject.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // The messages describe the variants.
pub enum ChainError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("the upload has no certificate")]
    NoCertificate,
    #[error("the upload has no private key")]
    NoKey,
    #[error("the private key is not supported; use RSA with 2048 bits or more, ECDSA or Ed25519")]
    UnsupportedKey,
    #[error("the private key does not match any of the certificates")]
    Mismatch,
    #[error("certificate `{0}` is not valid for servers: its extended key usage lacks serverAuth")]
    NotForServers(String),
    #[error("certificate `{0}` has expired or is not valid yet")]
    Expired(String),
    #[error("certificate `{other}` did not issue `{subject}`, whose issuer `{issuer}` is missing")]
    MissingIssuer {
        other: String,
        subject: String,
        issuer: String,
    },
    #[error("certificate `{0}` has signed another certificate but is not a CA certificate")]
    NotAnAuthority(String),
}

struct Certificate<'a> {
    der: &'a [u8],
    parsed: X509Certificate<'a>,
}

/// Finds the key's certificate, and puts its issuers after it. Decryption can take seconds.
pub fn assemble(upload: &SiteCertificateSet) -> Result<SiteCertificateSet, ChainError> {
    let password = upload.password.as_ref().map_or("", |it| it.0.as_str());
    let mut contents = Contents::default();
    contents.add(&upload.certificate_chain, Some(password))?;
    contents.add(&upload.private_key.0, Some(password))?;
    let parsed = contents.certificates.iter().filter_map(|der| {
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        Some(Certificate { der, parsed })
    });
    let mut others: Vec<_> = parsed.collect();
    // Of several candidates, a valid one is taken, and a cross-signed CA before its root.
    others.sort_by_key(|it| (!it.parsed.validity().is_valid(), it.is_root()));
    let (key, index) = find_server(&contents.keys, &others)?;
    let mut chain = vec![others.remove(index)];
    while let Some(last) = chain.last().filter(|it| !it.is_root())
        && let Some(index) = others.iter().position(|it| it.has_issued(last))
    {
        chain.push(others.remove(index));
    }
    check(&chain, &others)?;
    Ok(SiteCertificateSet {
        certificate_chain: chain.iter().map(|it| pem("CERTIFICATE", it.der)).collect(),
        private_key: Secret(key_pem(key)),
        password: None,
    })
}

/// A key, and the index of its certificate.
fn find_server<'a>(
    keys: &'a [PrivateKeyDer<'static>],
    certificates: &[Certificate<'_>],
) -> Result<(&'a PrivateKeyDer<'static>, usize), ChainError> {
    if certificates.is_empty() {
        return Err(ChainError::NoCertificate);
    }
    let (loader, mut error) = (
        aws_lc_rs::default_provider().key_provider,
        ChainError::NoKey,
    );
    for key in keys {
        let Ok(signer) = loader.load_private_key(key.clone_key()) else {
            error = ChainError::UnsupportedKey;
            continue;
        };
        let public = signer.public_key().ok_or(ChainError::UnsupportedKey)?;
        match (certificates.iter()).position(|it| it.parsed.public_key().raw == &public[..]) {
            Some(index) => return Ok((key, index)),
            None => error = ChainError::Mismatch,
        }
    }
    Err(error)
}

fn check(chain: &[Certificate<'_>], others: &[Certificate<'_>]) -> Result<(), ChainError> {
    let (server, last) = (&chain[0], &chain[chain.len() - 1]);
    let usage = server.parsed.extended_key_usage().ok().flatten();
    if usage.is_some_and(|it| !it.value.server_auth && !it.value.any) {
        return Err(ChainError::NotForServers(server.name()));
    }
    if let Some(expired) = chain.iter().find(|it| !it.parsed.validity().is_valid()) {
        return Err(ChainError::Expired(expired.name()));
    }
    // Old roots have no extensions.
    if let Some(issuer) = (chain[1..].iter()).find(|it| !it.parsed.is_ca() && !it.is_root()) {
        return Err(ChainError::NotAnAuthority(issuer.name()));
    }
    // Clients have the root, so a chain can end without it. But a certificate that fits nowhere
    // then shows that the wrong intermediate was chosen.
    let is_alternative = |other: &Certificate<'_>| {
        let key = other.parsed.public_key().raw;
        chain.iter().any(|it| it.parsed.public_key().raw == key)
    };
    match others.iter().find(|it| !is_alternative(it)) {
        Some(other) if !last.is_root() => Err(ChainError::MissingIssuer {
            other: other.name(),
            subject: last.name(),
            issuer: printable(&last.parsed.issuer().to_string()),
        }),
        _ => Ok(()),
    }
}

impl Certificate<'_> {
    fn name(&self) -> String {
        printable(&self.parsed.subject().to_string())
    }

    fn is_root(&self) -> bool {
        self.has_issued(self)
    }

    /// The name alone decides if the signature's algorithm is unknown.
    fn has_issued(&self, other: &Certificate<'_>) -> bool {
        let verify = || {
            other
                .parsed
                .verify_signature(Some(self.parsed.public_key()))
        };
        self.parsed.subject().to_string() == other.parsed.issuer().to_string()
            && !matches!(verify(), Err(X509Error::SignatureVerificationError))
    }
}

fn printable(name: &str) -> String {
    name.chars().filter(|c| !c.is_control()).take(200).collect()
}

#[cfg(test)]
mod tests;
