//! The signing keys: generation, rotation and the Secure Boot enrolment files.
//!
//! ```text
//! PK ─signs─► KEK ─signs─► db ─issues─► signing-N, signing-N+1
//! ```
//! Firmware trusts `db`, so a rotation changes no firmware setting. Images are signed with key N
//! and accept updates from N and N+1. A build needs only the private key N.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use boot_trust::pkcs7::{Certificate, Signer};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
};
use uuid::{Uuid, uuid};

use crate::paths::Paths;

const GLOBAL_VARIABLE: Uuid = uuid!("8be4df61-93ca-11d2-aa0d-00e098032b8c");
const SECURITY_DATABASE: Uuid = uuid!("d719b2cb-3d3a-4596-a3bc-dad00e67656f");
const CERT_X509: Uuid = uuid!("a5c059a1-94e4-4aa7-87b5-ab155c2bf072");
const CERT_PKCS7: Uuid = uuid!("4aafd29d-68df-49ee-8aa9-347d375665a7");
/// Each Secure Boot variable, its vendor and the key that authorizes writing it.
const VARIABLES: [(&str, Uuid, &str); 3] = [
    ("PK", GLOBAL_VARIABLE, "PK"),
    ("KEK", GLOBAL_VARIABLE, "PK"),
    ("db", SECURITY_DATABASE, "KEK"),
];

/// A key directory.
#[derive(Debug)]
pub struct Keys {
    dir: PathBuf,
    /// The number of the key that signs.
    current: u32,
}

impl Keys {
    /// `LQX_KEYS`, or `keys/` in the repository.
    pub fn directory(paths: &Paths) -> PathBuf {
        std::env::var_os("LQX_KEYS").map_or_else(|| paths.repo.join("keys"), PathBuf::from)
    }

    /// The keys for a build. Only the default directory is created on demand, so that a mistyped
    /// `LQX_KEYS` cannot sign a release with new keys.
    pub fn for_build(paths: &Paths) -> Result<Self> {
        match std::env::var_os("LQX_KEYS") {
            Some(dir) => Self::open(dir.as_ref()),
            None => Self::open_or_create(&Self::directory(paths)),
        }
    }

    /// Opens existing keys.
    pub fn open(dir: &Path) -> Result<Self> {
        let missing = || {
            format!(
                "no signing keys in {}; `make keys` creates them",
                dir.display()
            )
        };
        let mut newest = 0;
        for entry in fs::read_dir(dir).with_context(missing)? {
            let name = entry?.file_name();
            let number = || -> Option<u32> {
                name.to_str()?
                    .strip_prefix("signing-")?
                    .strip_suffix(".cer")?
                    .parse()
                    .ok()
            };
            newest = newest.max(number().unwrap_or(0));
        }
        ensure!(newest >= 2, missing());
        Ok(Self {
            dir: dir.to_owned(),
            current: newest - 1,
        })
    }

    /// Opens the keys in `dir`, generating them if the directory is missing or empty.
    pub fn open_or_create(dir: &Path) -> Result<Self> {
        let is_used = || fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some());
        if !is_used() {
            let dir = std::path::absolute(dir)?;
            let parent = dir.parent().context("the key directory has no parent")?;
            let staging = tempfile::Builder::new()
                .prefix(".keys-")
                .permissions(fs::Permissions::from_mode(0o700))
                .tempdir_in(parent)?;
            Self {
                dir: staging.path().to_owned(),
                current: 1,
            }
            .generate()?;
            match fs::rename(&staging, &dir) {
                Ok(()) => eprintln!(
                    "keys: created {}; back it up to sign updates",
                    dir.display()
                ),
                // A concurrent build created them first.
                Err(_) if is_used() => {}
                Err(error) => return Err(error).context(format!("creating {}", dir.display())),
            }
        }
        Self::open(dir)
    }

    /// Switches to the next signing key and generates its successor.
    pub fn rotate(&mut self) -> Result<()> {
        self.load_signer(&signing(self.current + 1))?;
        self.issue(self.current + 2)?;
        self.current += 1;
        Ok(())
    }

    /// The key that signs images.
    pub fn signer(&self) -> Result<Signer> {
        self.load_signer(&signing(self.current))
    }

    /// The current and the next signing certificate.
    pub fn trusted(&self) -> Result<[Certificate; 2]> {
        let certificate = |number| self.certificate(&signing(number));
        Ok([certificate(self.current)?, certificate(self.current + 1)?])
    }

    /// The names and paths of the public files that firmware enrols.
    pub fn enrolment_files(&self) -> Vec<(String, PathBuf)> {
        let formats = |(name, ..): (&str, Uuid, &str)| {
            ["cer", "esl", "auth"].map(|format| format!("{name}.{format}"))
        };
        let names = VARIABLES.into_iter().flat_map(formats);
        names
            .map(|name| (name.clone(), self.dir.join(name)))
            .collect()
    }

    fn generate(&self) -> Result<()> {
        let owner = Uuid::new_v4();
        for (name, vendor, authority) in VARIABLES {
            let (key, mut request) = self.new_key(name)?;
            request.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let certificate = request.self_signed(&key)?;
            self.write(&format!("{name}.cer"), certificate.der())?;
            let list = signature_list(owner, certificate.der());
            self.write(&format!("{name}.esl"), &list)?;
            let update = authenticated(name, vendor, &list, &self.load_signer(authority)?);
            self.write(&format!("{name}.auth"), &update)?;
        }
        self.issue(1)?;
        self.issue(2)
    }

    /// Creates a signing key. Writing its certificate, the last step, makes it take effect.
    fn issue(&self, number: u32) -> Result<()> {
        let authority = self.load_signer("db")?;
        let authority = authority.certificate().der().into();
        let issuer = Issuer::from_ca_cert_der(&authority, self.private_key("db")?)?;
        let name = signing(number);
        let (key, mut request) = self.new_key(&name)?;
        request.is_ca = IsCa::ExplicitNoCa;
        request.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning];
        self.write(
            &format!("{name}.cer"),
            request.signed_by(&key, &issuer)?.der(),
        )
    }

    fn new_key(&self, name: &str) -> Result<(KeyPair, CertificateParams)> {
        let key = KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, rcgen::RsaKeySize::_2048)?;
        self.write(&format!("{name}.key"), key.serialize_pem().as_bytes())?;
        let id = crate::digest::of_bytes(key.public_key_raw());
        let mut request = CertificateParams::default();
        request
            .distinguished_name
            .push(DnType::CommonName, format!("limiquantix {name} {id:.12}"));
        Ok((key, request))
    }

    fn load_signer(&self, name: &str) -> Result<Signer> {
        Signer::new(
            self.private_key(name)?.serialized_der(),
            self.certificate(name)?,
        )
        .with_context(|| format!("in {name}.key"))
    }

    fn private_key(&self, name: &str) -> Result<KeyPair> {
        let pem = self.read(&format!("{name}.key"))?;
        KeyPair::from_pem(&String::from_utf8_lossy(&pem)).with_context(|| format!("in {name}.key"))
    }

    fn certificate(&self, name: &str) -> Result<Certificate> {
        Certificate::parse(&self.read(&format!("{name}.cer"))?)
            .with_context(|| format!("in {name}.cer"))
    }

    fn read(&self, name: &str) -> Result<Vec<u8>> {
        let path = self.dir.join(name);
        fs::read(&path).with_context(|| format!("reading {}", path.display()))
    }

    /// Writes a file durably, readable only by its owner.
    fn write(&self, name: &str, bytes: &[u8]) -> Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(&self.dir)?;
        file.write_all(bytes)?;
        file.as_file().sync_all()?;
        file.persist(self.dir.join(name))?;
        Ok(fs::File::open(&self.dir)?.sync_all()?)
    }
}

fn signing(number: u32) -> String {
    format!("signing-{number}")
}

/// An `EFI_SIGNATURE_LIST` with one certificate.
fn signature_list(owner: Uuid, certificate: &[u8]) -> Vec<u8> {
    let entry_len = 16 + certificate.len() as u32;
    let sizes = [28 + entry_len, 0, entry_len]
        .map(u32::to_le_bytes)
        .concat();
    [
        &CERT_X509.to_bytes_le()[..],
        &sizes,
        &owner.to_bytes_le(),
        certificate,
    ]
    .concat()
}

/// A variable's value behind an `EFI_VARIABLE_AUTHENTICATION_2` header.
fn authenticated(name: &str, vendor: Uuid, value: &[u8], signer: &Signer) -> Vec<u8> {
    /// Non-volatile, accessible at boot and run time, with time-based authentication.
    const ATTRIBUTES: &[u8] = &[0x27, 0, 0, 0];
    /// The `EFI_TIME` 2024-01-01. Later updates need a later time.
    const TIME: &[u8] = &[0xe8, 0x07, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    /// Revision 2.0 of `WIN_CERT_TYPE_EFI_GUID`.
    const KIND: &[u8] = &[0, 2, 0xf1, 0x0e];
    let name: Vec<u8> = name.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let message = [&name[..], &vendor.to_bytes_le(), ATTRIBUTES, TIME, value].concat();
    let signature = signer.sign_detached(&message);
    let len = (24 + signature.len() as u32).to_le_bytes();
    [
        TIME,
        &len,
        KIND,
        &CERT_PKCS7.to_bytes_le(),
        &signature,
        value,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_signs_with_the_announced_key_and_retires_the_old_key() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("keys");
        assert!(Keys::open(&dir).is_err());
        let [old, announced] = Keys::open_or_create(&dir).unwrap().trusted().unwrap();
        for path in [dir.clone(), dir.join("db.key")] {
            assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o077, 0);
        }
        Keys::open_or_create(&dir).unwrap().rotate().unwrap();
        for offline in ["PK", "KEK", "db", "signing-1", "signing-3"] {
            fs::remove_file(dir.join(format!("{offline}.key"))).unwrap();
        }
        let mut keys = Keys::open(&dir).unwrap();
        assert!(keys.rotate().is_err());
        assert_eq!(*keys.signer().unwrap().certificate(), announced);
        assert!(!keys.trusted().unwrap().contains(&old));
        assert!(announced.issuer_is_in(&keys.read("db.esl").unwrap()));
        assert!(!announced.issuer_is_in(&keys.read("KEK.esl").unwrap()));
    }

    #[test]
    fn secure_boot_needs_an_enrolled_issuer_and_no_revocation() {
        let dir = tempfile::tempdir().unwrap();
        let keys = Keys::open_or_create(dir.path()).unwrap();
        let signer = keys.signer().unwrap().certificate().clone();
        let (db, other) = (keys.read("db.esl").unwrap(), keys.read("KEK.esl").unwrap());
        let image = [7; 32];
        assert!(signer.passes_secure_boot(&image, &db, &other));
        assert!(!signer.passes_secure_boot(&image, &other, &[]));
        assert!(signer.passes_secure_boot(&image, &image, &[]));
        assert!(!signer.passes_secure_boot(&image, &image, &image));
        let (_, parsed) = x509_parser::parse_x509_certificate(signer.der()).unwrap();
        let hash = boot_trust::sha256(&[parsed.tbs_certificate.as_ref()]);
        for dbx in [&image[..], &db[..], &hash[..], signer.der()] {
            assert!(!signer.passes_secure_boot(&image, &db, dbx));
        }
        let only_signer = signature_list(Uuid::nil(), signer.der());
        assert!(signer.passes_secure_boot(&image, &only_signer, &other));
        assert!(!signer.passes_secure_boot(&image, &only_signer, &db));
    }
}
