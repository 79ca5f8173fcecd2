//! Single sign-on with real `oidc-provider`, `slapd` and Samba servers on loopback, and TOTP.

mod ldap;
mod oidc;
mod samba;

use std::fs;
use std::net::TcpStream;
use std::process::{Child, Command};

use api::units::Millis;
use hostd_testing::eventually;
use totp_rs::Totp;

use crate::lab::Lab;

/// A server process, which is killed when dropped.
struct Server(Child);

impl Server {
    fn start(command: &mut Command, port: u16) -> Self {
        Self::start_at(command, "127.0.0.1", port)
    }

    fn start_at(command: &mut Command, address: &str, port: u16) -> Self {
        let mut server = Self(command.spawn().unwrap());
        assert!(eventually(|| {
            assert_eq!(server.0.try_wait().unwrap(), None, "{command:?} exited");
            TcpStream::connect((address, port)).is_ok()
        }));
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn free_port() -> u16 {
    hostd_testing::ports::reserve(0).unwrap()
}

/// Writes a self-signed certificate for 127.0.0.1 to `NAME.pem` and its key to `NAME.key`.
fn write_certificate(lab: &Lab, name: &str) {
    let pair = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::write(lab.file(&format!("{name}.pem")), pair.cert.pem()).unwrap();
    let key = pair.signing_key.serialize_pem();
    fs::write(lab.file(&format!("{name}.key")), key).unwrap();
}

/// The command that saves a login as `own`. The administrator's login is `dev-1`.
fn login(lab: &Lab, options: &str) -> String {
    let address = lab.cluster.hosts.last().unwrap().address;
    let fingerprint = lab.cluster.fingerprint;
    format!("login {address} --fingerprint {fingerprint} --as own {options}")
}

fn admin(line: &str) -> String {
    format!("--appliance dev-1 {line}")
}

#[test]
fn login_asks_for_a_code_after_totp_enrollment() {
    let lab = Lab::start(1);
    let password = format!("{}\n", lab.cluster.password.0);
    let enrolled = lab
        .spawn("totp enroll --password-stdin")
        .input(&password)
        .exits(0);
    let app = Totp::from_url(enrolled.split_whitespace().last().unwrap()).unwrap();
    let now = Millis::now().0 / 1000;
    let recovery = lab.json(&format!("totp confirm {}", app.generate(now)));
    assert_eq!(lab.json("user show admin")["totp"], true);

    let login = login(&lab, "--password-stdin");
    let next = app.generate(now + 30).to_string();
    let recovery = recovery["codes"][0].as_str().unwrap();
    for (code, status) in [("", 2), (&*next, 0), (&*next, 1), (recovery, 0)] {
        let input = format!("{password}{code}\n");
        lab.spawn(&login).input(&input).exits(status);
    }
    lab.ok("totp reset admin");
    lab.spawn(&login).input(&password).exits(0);
}
