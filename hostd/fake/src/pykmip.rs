//! Runs the PyKMIP key server on loopback for tests.

use std::error::Error;
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair,
};
use tempfile::TempDir;

const PROGRAM: &str = "/usr/bin/pykmip-server";
/// PyKMIP forks. The shell kills its own process group when its input closes, so no process
/// outlives a test that is killed.
const SUPERVISOR: &str =
    r#""$0" -f server.conf -l ./server.log >>server.log 2>&1 & read _; kill -KILL 0"#;

/// A key server with its own database and certificates. Methods block, and panic on failure.
pub struct PyKmip {
    /// The IP address and port.
    pub address: String,
    /// The PEM certificate of the authority that signed the server's and the client's.
    pub ca_certificate: String,
    /// A PEM certificate that the server accepts.
    pub client_certificate: String,
    /// The PEM key of that certificate.
    pub client_key: String,
    supervisor: Option<Child>,
    dir: TempDir,
}

impl PyKmip {
    /// Starts a new server, or prints why the test is skipped.
    pub fn launch() -> Option<Self> {
        if !Path::new(PROGRAM).exists() {
            println!("SKIP: python3-pykmip is not installed; `make test` installs it");
            return None;
        }
        let mut server = Self::configure().expect("PyKMIP can be configured");
        server.start();
        Some(server)
    }

    /// Starts a stopped server with the same address and keys.
    pub fn start(&mut self) {
        assert!(self.supervisor.is_none(), "PyKMIP is already running");
        let supervisor = Command::new("sh")
            .args(["-c", SUPERVISOR, PROGRAM])
            .current_dir(&self.dir)
            .env("TMPDIR", self.dir.path())
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn();
        self.supervisor = Some(supervisor.expect("a shell can be started"));
        self.wait_until(|| TcpStream::connect(&self.address).is_ok());
    }

    /// Kills the server and waits until its port is closed.
    pub fn stop(&mut self) {
        if let Some(mut supervisor) = self.supervisor.take() {
            drop(supervisor.stdin.take());
            supervisor.wait().expect("the shell is a child process");
            self.wait_until(|| TcpStream::connect(&self.address).is_err());
        }
    }

    fn wait_until(&self, condition: impl Fn() -> bool) {
        let log = || fs::read_to_string(self.dir.path().join("server.log")).unwrap_or_default();
        let is_met = hostd_testing::eventually(condition);
        assert!(is_met, "PyKMIP timed out:\n{}", log());
    }

    fn configure() -> Result<Self, Box<dyn Error>> {
        let address = SocketAddr::from(([127, 0, 0, 1], hostd_testing::ports::reserve(0)?));

        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.distinguished_name.push(DnType::CommonName, "KMIP CA");
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
        let issue = |name: &str, purpose| -> Result<_, rcgen::Error> {
            let mut params = CertificateParams::new([name.to_owned()])?;
            params.distinguished_name.push(DnType::CommonName, name);
            params.extended_key_usages.push(purpose);
            let key = KeyPair::generate()?;
            Ok((params.signed_by(&key, &ca)?.pem(), key.serialize_pem()))
        };
        let (certificate, key) = issue("127.0.0.1", ExtendedKeyUsagePurpose::ServerAuth)?;
        let (client_certificate, client_key) = issue("lqx", ExtendedKeyUsagePurpose::ClientAuth)?;

        let dir = tempfile::tempdir()?;
        let config = format!(
            "[server]\nhostname=127.0.0.1\nport={}\nauth_suite=TLS1.2\nca_path=ca.pem\n\
             certificate_path=server.pem\nkey_path=server.pem\npolicy_path=.\n\
             database_path=keys.db\n",
            address.port()
        );
        fs::write(dir.path().join("server.conf"), config)?;
        fs::write(dir.path().join("server.pem"), certificate + &key)?;
        fs::write(dir.path().join("ca.pem"), ca.pem())?;
        Ok(Self {
            address: address.to_string(),
            ca_certificate: ca.pem(),
            client_certificate,
            client_key,
            supervisor: None,
            dir,
        })
    }
}

impl Drop for PyKmip {
    fn drop(&mut self) {
        self.stop();
    }
}
