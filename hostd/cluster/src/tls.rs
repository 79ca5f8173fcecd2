//! This host's certificate, and the authority that signs it: made at first boot, renewed live when addresses change.
//!
//! The authority's fingerprint is what the console shows and clients pin: it is sent in every handshake and stays the
//! same when the host's certificate is made anew. Keys are ECDSA P-256, in files that only their owner reads.

pub mod chain;
pub mod files;
pub mod site;

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use api::client::Fingerprint;
use api::joining::Authority;
use api::names::Name;
use api::users::Secret;
use hostd_state::records::settings::Renewed;
use hostd_sys::durable;
pub use hostd_sys::durable::write_private;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, date_time_ymd,
};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::ciphers::{self, Cipher};

/// The authority's files, and the one with this host's certificate and key.
const CERTIFICATE: &str = "ca.crt";
const KEY: &str = "ca.key";
const HOST: &str = "host.pem";
/// Another authority, until it is in the files above.
const ADOPTED: &str = "adopted.json";

/// Why there is no certificate.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file.
    #[error("could not read or write `{path}`")]
    File {
        /// Which.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// Making or signing.
    #[error("could not generate a certificate")]
    Make(#[from] rcgen::Error),
    /// What is in a file is no certificate or key.
    #[error("could not parse `{0}`")]
    Content(String),
    /// Certificate and key do not go together, or TLS refuses them.
    #[error("could not use the certificate")]
    Use(#[from] rustls::Error),
}

/// What the certificate says that this host is called.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostNames {
    /// Its name.
    pub name: Option<Name>,
    /// Its addresses now.
    pub addresses: Vec<IpAddr>,
}

/// Certificate and key in use. Clones share them.
#[derive(Clone)]
pub struct TlsIdentity {
    /// Where everything is kept; `None`: in memory only.
    dir: Option<PathBuf>,
    current: Arc<RwLock<Arc<Current>>>,
    /// Held over a change, its files included: one at a time.
    changing: Arc<Mutex<()>>,
    site: Arc<RwLock<Option<site::Site>>>,
}

struct Current {
    authority: CertificateDer<'static>,
    authority_pem: Authority,
    /// What this host is called, as far as we were told.
    names: HostNames,
    host: Arc<CertifiedKey>,
}

impl fmt::Debug for TlsIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TlsIdentity")
            .field(&self.fingerprint())
            .finish()
    }
}

impl TlsIdentity {
    /// Reads authority and certificate from `dir`, or makes what is missing. A certificate that does not name this
    /// host's names and addresses is made anew.
    pub fn open(dir: &Path, names: &HostNames) -> Result<Self, TlsError> {
        fs::create_dir_all(dir).map_err(|source| TlsError::File {
            path: dir.to_owned(),
            source,
        })?;
        finish_adopting(dir)?;
        let (cert_file, key_file) = (dir.join(CERTIFICATE), dir.join(KEY));
        if !(cert_file.exists() && key_file.exists()) {
            write_authority(dir, &make_authority()?)?;
        }
        let authority = Authority {
            certificate: read_text(&cert_file)?,
            key: Secret(read_text(&key_file)?),
        };
        let current = Current::of(Some(dir), authority, names)?;
        Ok(Self::with(Some(dir), current))
    }

    /// One that is forgotten at the end: a machine booted from a medium keeps nothing.
    pub fn ephemeral(names: &HostNames) -> Result<Self, TlsError> {
        let current = Current::of(None, make_authority()?, names)?;
        Ok(Self::with(None, current))
    }

    fn with(dir: Option<&Path>, current: Current) -> Self {
        Self {
            dir: dir.map(Path::to_owned),
            current: Arc::new(RwLock::new(Arc::new(current))),
            changing: Arc::default(),
            site: Arc::default(),
        }
    }

    fn now(&self) -> Arc<Current> {
        let current = self.current.read();
        current.unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn become_this(&self, current: Current) {
        let mut now = self.current.write().unwrap_or_else(PoisonError::into_inner);
        *now = Arc::new(current);
    }

    /// Makes the host's certificate anew if it does not name all of `names`. New connections get it at once.
    /// Gives whether it did.
    pub fn renew(&self, names: &HostNames) -> Result<bool, TlsError> {
        let _alone = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.now();
        if now.names == *names {
            return Ok(false);
        }
        let before = now.host.cert.first().cloned();
        let current = Current::of(self.dir.as_deref(), now.authority_pem.clone(), names)?;
        let is_new = current.host.cert.first() != before.as_ref();
        self.become_this(current);
        Ok(is_new)
    }

    /// Has the API certified by this authority from now on. New connections find it at once, after a restart of the machine too. Gives whether
    /// it was another one.
    pub fn adopt(&self, authority: &Authority) -> Result<bool, TlsError> {
        let _alone = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.now();
        if now.authority_pem == *authority {
            return Ok(false);
        }
        // Nothing is written that could not be used.
        let trial = Current::of(None, authority.clone(), &now.names)?;
        let current = match &self.dir {
            None => trial,
            Some(dir) => {
                let text = serde_json::to_vec(authority);
                let text = text.map_err(|_| TlsError::Content(ADOPTED.to_owned()))?;
                write_file(&dir.join(ADOPTED), &text)?;
                finish_adopting(dir)?;
                Current::of(Some(dir), authority.clone(), &now.names)?
            }
        };
        self.become_this(current);
        Ok(true)
    }

    /// What the console shows and clients pin.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.now().authority)
    }

    /// The authority's certificate in DER, to be imported by browsers.
    pub fn authority(&self) -> CertificateDer<'static> {
        self.now().authority.clone()
    }

    /// Certificate and key of the authority: what a host is given that joins, and nobody else.
    pub fn authority_pem(&self) -> Authority {
        self.now().authority_pem.clone()
    }

    /// The server's side of TLS: 1.3 only, HTTP/2 and 1.1.
    pub fn server_config(&self) -> Result<Arc<ServerConfig>, TlsError> {
        let resolver = Arc::new(Resolver(self.clone()));
        let mut config = ServerConfig::builder_with_provider(ciphers::provider(Cipher::Fastest))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_no_client_auth()
            .with_cert_resolver(resolver);
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        config.ignore_client_order = !ciphers::has_aes();
        // A request in early data could be replayed by anybody.
        config.max_early_data_size = 0;
        Ok(Arc::new(config))
    }
}

#[derive(Debug)]
struct Resolver(TlsIdentity);

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0
            .site_for(&hello)
            .or_else(|| Some(self.0.now().host.clone()))
    }
}

impl Current {
    /// With the certificate that is kept, if there is one that will do.
    fn of(dir: Option<&Path>, authority: Authority, names: &HostNames) -> Result<Self, TlsError> {
        let certificate = certificate(&authority.certificate, CERTIFICATE)?;
        let key = KeyPair::from_pem(&authority.key.0)?;
        let issuer = Issuer::from_ca_cert_der(&certificate, key)?;
        let kept = dir.and_then(|dir| load_host(dir, names).ok().flatten());
        let host = match kept {
            Some((cert, key)) => certified(cert, &certificate, key)?,
            None => issue(dir, &certificate, &issuer, names, &[])?,
        };
        Ok(Self {
            authority: certificate,
            authority_pem: authority,
            names: names.clone(),
            host: Arc::new(host),
        })
    }
}

/// A machine's clock may be wrong at its first boot, and nobody renews an authority that is pinned.
pub(crate) fn long_lived(common_name: String) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.not_before = date_time_ymd(2000, 1, 1);
    params.not_after = date_time_ymd(2100, 1, 1);
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params
        .distinguished_name
        .push(DnType::OrganizationName, "limiquantix");
    params
}

fn make_authority() -> Result<Authority, TlsError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut params = long_lived(format!(
        "limiquantix authority {}",
        uuid::Uuid::new_v4().simple()
    ));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(Authority {
        certificate: params.self_signed(&key)?.pem(),
        key: Secret(key.serialize_pem()),
    })
}

/// A new authority, for all hosts of a cluster to agree on.
pub fn renewed() -> Result<Renewed, TlsError> {
    let authority = make_authority()?;
    let certificate = certificate(&authority.certificate, CERTIFICATE)?;
    Ok(Renewed {
        fingerprint: Fingerprint::of(&certificate).to_string(),
        authority,
    })
}

/// The key first: a certificate without its key would be taken for a whole authority.
fn write_authority(dir: &Path, authority: &Authority) -> Result<(), TlsError> {
    write_file(&dir.join(KEY), authority.key.0.as_bytes())?;
    write_file(&dir.join(CERTIFICATE), authority.certificate.as_bytes())
}

/// Makes this the authority in `dir`. What the one before has signed is worth nothing. May be cut off at any point, and is to be done again then.
pub fn certify(dir: &Path, authority: &Authority) -> Result<(), TlsError> {
    write_authority(dir, authority)?;
    remove_file(&dir.join(HOST))
}

/// Makes what was adopted the authority, also if that was cut off before.
fn finish_adopting(dir: &Path) -> Result<(), TlsError> {
    let adopted = dir.join(ADOPTED);
    if !adopted.exists() {
        return Ok(());
    }
    let authority = serde_json::from_str(&read_text(&adopted)?);
    let authority = authority.map_err(|_| TlsError::Content(ADOPTED.to_owned()))?;
    certify(dir, &authority)?;
    remove_file(&adopted)
}

fn issue(
    dir: Option<&Path>,
    authority: &CertificateDer<'static>,
    issuer: &Issuer<'static, KeyPair>,
    names: &HostNames,
    aliases: &[String],
) -> Result<CertifiedKey, TlsError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut params = long_lived(
        names
            .name
            .as_ref()
            .map_or("limiquantix".to_owned(), Name::hostname),
    );
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    for name in dns_names(names).into_iter().chain(aliases.iter().cloned()) {
        params
            .subject_alt_names
            .push(SanType::DnsName(name.try_into()?));
    }
    params.subject_alt_names.extend(
        names
            .addresses
            .iter()
            .map(|address| SanType::IpAddress(*address)),
    );
    let cert = params.signed_by(&key, issuer)?;
    if let Some(dir) = dir {
        // One file for both: a crash between two renames would leave a key that is not the certificate's.
        let both = format!("{}{}", key.serialize_pem(), cert.pem());
        write_file(&dir.join(HOST), both.as_bytes())?;
    }
    certified(
        cert.der().clone(),
        authority,
        private_key(&key.serialize_pem(), HOST)?,
    )
}

/// The kept certificate, if it names this host as it is now.
fn load_host(
    dir: &Path,
    names: &HostNames,
) -> Result<Option<(CertificateDer<'static>, PrivateKeyDer<'static>)>, TlsError> {
    let text = read_text(&dir.join(HOST))?;
    let cert = certificate(&text, HOST)?;
    let key = private_key(&text, HOST)?;
    Ok(covers(&cert, names).then_some((cert, key)))
}

fn certified(
    cert: CertificateDer<'static>,
    authority: &CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, TlsError> {
    let chain = vec![cert, authority.clone()];
    Ok(CertifiedKey::from_der(
        chain,
        key,
        &aws_lc_rs::default_provider(),
    )?)
}

fn dns_names(names: &HostNames) -> Vec<String> {
    let own = names.name.as_ref().map(Name::hostname);
    own.into_iter().chain(["localhost".to_owned()]).collect()
}

fn covers(cert: &CertificateDer<'_>, names: &HostNames) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(cert) else {
        return false;
    };
    let Ok(Some(alternatives)) = parsed.subject_alternative_name() else {
        return false;
    };
    let mut said = BTreeSet::new();
    for name in &alternatives.value.general_names {
        match name {
            GeneralName::DNSName(name) => said.insert((*name).to_owned()),
            GeneralName::IPAddress(bytes) => said.insert(address_text(bytes)),
            _ => false,
        };
    }
    let mut wanted = dns_names(names)
        .into_iter()
        .chain(names.addresses.iter().map(IpAddr::to_string));
    wanted.all(|name| said.contains(&name))
}

fn address_text(bytes: &[u8]) -> String {
    if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        IpAddr::from(v4).to_string()
    } else if let Ok(v6) = <[u8; 16]>::try_from(bytes) {
        IpAddr::from(v6).to_string()
    } else {
        String::new()
    }
}

pub(crate) fn certificate(pem: &str, file: &str) -> Result<CertificateDer<'static>, TlsError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| TlsError::Content(file.to_owned()))
}

pub(crate) fn private_key(pem: &str, file: &str) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| TlsError::Content(file.to_owned()))
}

pub(crate) fn read_text(path: &Path) -> Result<String, TlsError> {
    fs::read_to_string(path).map_err(|source| TlsError::File {
        path: path.to_owned(),
        source,
    })
}

pub(crate) fn write_file(path: &Path, content: &[u8]) -> Result<(), TlsError> {
    write_private(path, content).map_err(|source| TlsError::File {
        path: path.to_owned(),
        source,
    })
}

/// Absent is fine. Gone for good when this returns.
fn remove_file(path: &Path) -> Result<(), TlsError> {
    durable::remove_durably(path).map_err(|source| TlsError::File {
        path: path.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn names(addresses: &[&str]) -> HostNames {
        HostNames {
            name: Some("lqx-1".parse().unwrap()),
            addresses: addresses.iter().map(|a| a.parse().unwrap()).collect(),
        }
    }

    fn leaf(identity: &TlsIdentity) -> CertificateDer<'static> {
        identity.now().host.cert[0].clone()
    }

    #[test]
    fn a_certificate_uses_the_ascii_form_of_the_host_name() {
        let named = |name: &str| HostNames {
            name: Some(name.parse().unwrap()),
            ..names(&[])
        };
        let dir = tempfile::tempdir().unwrap();
        let identity = TlsIdentity::open(dir.path(), &named("Zürich 1")).unwrap();
        assert!(covers(&leaf(&identity), &named("zurich-1")));
    }

    #[test]
    fn a_restart_keeps_both_and_a_new_address_keeps_the_authority() {
        let dir = tempfile::tempdir().unwrap();
        let first = TlsIdentity::open(dir.path(), &names(&["192.0.2.7"])).unwrap();
        let again = TlsIdentity::open(dir.path(), &names(&["192.0.2.7"])).unwrap();
        assert_eq!(leaf(&first), leaf(&again));
        assert_eq!(first.fingerprint(), again.fingerprint());

        assert!(!again.renew(&names(&["192.0.2.7"])).unwrap());
        assert!(again.renew(&names(&["192.0.2.8", "2001:db8::8"])).unwrap());
        assert!(covers(&leaf(&again), &names(&["192.0.2.8", "2001:db8::8"])));
        assert!(!covers(&leaf(&again), &names(&["192.0.2.7"])));
        assert_ne!(leaf(&first), leaf(&again));
        let moved = TlsIdentity::open(dir.path(), &names(&["192.0.2.8"])).unwrap();
        assert_eq!(leaf(&moved), leaf(&again));
        assert_eq!(moved.fingerprint(), first.fingerprint());
    }

    #[test]
    fn nobody_else_reads_the_keys() {
        let dir = tempfile::tempdir().unwrap();
        TlsIdentity::open(dir.path(), &names(&[])).unwrap();
        for entry in fs::read_dir(dir.path()).unwrap() {
            let entry = entry.unwrap();
            let mode = entry.metadata().unwrap().permissions().mode() & 0o777;
            assert_eq!(mode, 0o600, "{:?}", entry.file_name());
        }
    }

    #[test]
    fn a_damaged_host_certificate_is_made_anew() {
        let dir = tempfile::tempdir().unwrap();
        let first = TlsIdentity::open(dir.path(), &names(&[])).unwrap();
        fs::write(dir.path().join("host.pem"), "half a").unwrap();
        let again = TlsIdentity::open(dir.path(), &names(&[])).unwrap();
        assert_ne!(leaf(&first), leaf(&again));
        assert_eq!(first.fingerprint(), again.fingerprint());
    }

    #[test]
    fn another_authority_is_adopted_wholly_wherever_the_power_goes() {
        let dir = tempfile::tempdir().unwrap();
        let host = names(&["192.0.2.7"]);
        let identity = TlsIdentity::open(dir.path(), &host).unwrap();
        let (before, old) = (identity.authority_pem(), identity.fingerprint());
        let next = renewed().unwrap();
        assert!(identity.adopt(&next.authority).unwrap());
        assert!(!identity.adopt(&next.authority).unwrap());
        assert_eq!(identity.fingerprint().to_string(), next.fingerprint);
        let again = TlsIdentity::open(dir.path(), &host).unwrap();
        assert_eq!(again.authority_pem(), next.authority);
        assert_eq!(leaf(&again), leaf(&identity));
        // Cut off after the first write, and after the key: both times it is done at the next start.
        for key in [&next.authority.key, &before.key] {
            let text = serde_json::to_vec(&before).unwrap();
            write_file(&dir.path().join(ADOPTED), &text).unwrap();
            write_file(&dir.path().join(KEY), key.0.as_bytes()).unwrap();
            let after = TlsIdentity::open(dir.path(), &host).unwrap();
            assert_eq!(after.fingerprint(), old);
            assert_eq!(after.authority_pem(), before);
            assert!(!dir.path().join(ADOPTED).exists());
            after.adopt(&next.authority).unwrap();
        }
        // What is none changes nothing.
        let none = Authority {
            certificate: "none".to_owned(),
            ..before
        };
        assert!(identity.adopt(&none).is_err());
        assert_eq!(identity.fingerprint().to_string(), next.fingerprint);
    }
}
