//! Uploads in the forms that OpenSSL writes, which include the schemes of Windows' exports.

use std::process::Command;

use api::certificates::file_text;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    date_time_ymd,
};
use tempfile::TempDir;

use super::*;
use crate::tls::files::repair_authorities;
use crate::tls::site::Site;

struct Issued {
    pem: String,
    key: String,
    issuer: Issuer<'static, KeyPair>,
}

fn issue(name: &str, by: Option<&Issued>, edit: impl FnOnce(&mut CertificateParams)) -> Issued {
    let mut params = CertificateParams::new(["lqx.example.org".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    edit(&mut params);
    let key = KeyPair::generate().unwrap();
    let certificate = match by {
        Some(by) => params.signed_by(&key, &by.issuer),
        None => params.self_signed(&key),
    };
    Issued {
        pem: pem("CERTIFICATE", certificate.unwrap().der()),
        key: key.serialize_pem(),
        issuer: Issuer::new(params, key),
    }
}

fn authority(name: &str, by: Option<&Issued>) -> Issued {
    issue(name, by, |it| {
        it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)
    })
}

/// A root, an intermediate and a server.
fn hierarchy() -> [Issued; 3] {
    let root = authority("root", None);
    let issuing = authority("issuing", Some(&root));
    let server = issue("server", Some(&issuing), |_| {});
    [root, issuing, server]
}

/// The chain that hosts would serve.
fn upload(chain: &str, key: &str, password: &str) -> Result<String, ChainError> {
    let stored = assemble(&SiteCertificateSet {
        certificate_chain: chain.to_owned(),
        private_key: Secret(key.to_owned()),
        password: Some(Secret(password.to_owned())),
    })?;
    assert!(stored.password.is_none() && Site::parse(&stored).is_ok());
    Ok(stored.certificate_chain)
}

#[test]
fn a_chain_expires_with_its_earliest_certificate() {
    let end = date_time_ymd(2040, 1, 1);
    let issuing = issue("issuing", None, |it| it.not_after = end);
    let server = issue("server", Some(&issuing), |_| {});
    let site = Site::parse(&SiteCertificateSet {
        certificate_chain: joined(&[&server, &issuing]),
        private_key: Secret(server.key),
        password: None,
    });
    let seconds = site.unwrap().summary.expires_at.0 / 1000;
    assert_eq!(seconds.cast_signed(), end.unix_timestamp());
}

fn joined(all: &[&Issued]) -> String {
    all.iter().map(|it| it.pem.as_str()).collect()
}

/// A directory with the files `server`, `issuing` and `key`.
fn files(server: &Issued, issuing: &Issued) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in [
        ("server", &server.pem),
        ("issuing", &issuing.pem),
        ("key", &server.key),
    ] {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    dir
}

fn openssl(dir: &TempDir, line: &str) -> String {
    let mut command = Command::new("openssl");
    let output = command
        .args(line.split_whitespace())
        .current_dir(dir)
        .output()
        .unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    file_text(&output.stdout).unwrap()
}

#[test]
fn a_chain_is_sorted_however_its_files_were_joined() {
    let [root, issuing, server] = &hierarchy();
    let expected = joined(&[server, issuing]);
    for chain in [
        joined(&[issuing, server, issuing]),
        format!("{}{}", server.pem.trim_end(), issuing.pem),
        format!("\u{feff}{}\u{feff}{}", server.pem, issuing.pem),
        format!("Bag Attributes\n{}{expected}", server.key).replace('\n', "\r\n  "),
        expected.replace('\n', " "),
        expected.replace('\n', "\\n"),
    ] {
        assert_eq!(upload(&chain, &server.key, "").unwrap(), expected);
    }
    // The two files were swapped.
    assert_eq!(upload(&server.key, &expected, "").unwrap(), expected);
    let bundle = joined(&[root, &authority("other", None), issuing, server]);
    assert_eq!(
        upload(&bundle, &server.key, "").unwrap(),
        expected + &root.pem
    );
}

#[test]
fn a_chain_that_clients_would_reject_is_refused() {
    let [root, issuing, server] = &hierarchy();
    let namesake = authority("issuing", Some(root));
    let client = issue("client", Some(issuing), |it| {
        it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]
    });
    let expired = issue("old", Some(root), |it| {
        it.not_after = date_time_ymd(2020, 1, 1)
    });
    let (below_expired, below_server) = (
        issue("a", Some(&expired), |_| {}),
        issue("b", Some(server), |_| {}),
    );
    for (chain, owner, reason) in [
        (
            joined(&[server, &namesake]),
            server,
            "did not issue `CN=server`",
        ),
        (
            joined(&[server, root]),
            server,
            "issuer `CN=issuing` is missing",
        ),
        (
            joined(&[&client, issuing]),
            &client,
            "not valid for servers",
        ),
        (
            joined(&[&below_expired, &expired]),
            &below_expired,
            "`CN=old` has expired",
        ),
        (joined(&[&below_server, server]), &below_server, "not a CA"),
        (joined(&[server, issuing]), &client, "does not match"),
        (
            server.pem.clone() + &issuing.pem[..200],
            server,
            "incomplete",
        ),
        (String::new(), server, "no certificate"),
    ] {
        let error = upload(&chain, &owner.key, "").unwrap_err().to_string();
        assert!(error.contains(reason), "{reason}: {error}");
    }
    assert_eq!(upload(&server.pem, "", ""), Err(ChainError::NoKey));
}

#[test]
fn pkcs12_files_and_encrypted_keys_are_read_with_their_password() {
    let [_, issuing, server] = &hierarchy();
    let (dir, expected) = (files(server, issuing), joined(&[server, issuing]));
    let export = "pkcs12 -export -in server -inkey key -certfile issuing";
    let windows =
        "-keypbe PBE-SHA1-3DES -certpbe PBE-SHA1-3DES -macalg sha1 -LMK -CSP provider -keyex";
    // The first is OpenSSL 3's default, and `-legacy` is OpenSSL 1's.
    for options in ["", "-legacy", windows] {
        for password in ["", "sesame"] {
            let file = openssl(
                &dir,
                &format!("{export} {options} -passout pass:{password}"),
            );
            assert_eq!(
                upload(&file, "", password).as_ref(),
                Ok(&expected),
                "{options}"
            );
            assert_eq!(
                upload(&file, "", "wrong"),
                Err(FileError::WrongPassword.into())
            );
        }
    }
    for cipher in ["aes256", "des3"] {
        let key = openssl(
            &dir,
            &format!("pkey -in key -{cipher} -passout pass:sesame"),
        );
        assert_eq!(upload(&expected, &key, "sesame").as_ref(), Ok(&expected));
        assert_eq!(
            upload(&expected, &key, ""),
            Err(FileError::NoPassword.into())
        );
    }
    let traditional = openssl(&dir, "ec -in key -aes128 -passout pass:sesame");
    assert_eq!(
        upload(&expected, &traditional, "sesame"),
        Err(FileError::Encryption.into())
    );
}

#[test]
fn der_and_pkcs7_are_read_for_servers_and_authorities() {
    let [_, issuing, server] = &hierarchy();
    let (dir, expected) = (files(server, issuing), joined(&[server, issuing]));
    let key = openssl(&dir, "ec -in key -outform der");
    let bundle = "crl2pkcs7 -nocrl -certfile issuing -certfile server";
    let as_windows = openssl(&dir, bundle).replace("PKCS7", "CERTIFICATE");
    for chain in [as_windows, openssl(&dir, &format!("{bundle} -outform der"))] {
        assert_eq!(upload(&chain, &key, "").unwrap(), expected);
    }
    let request = openssl(&dir, "req -new -key key -subj /CN=a");
    assert_eq!(upload(&request, &key, ""), Err(FileError::Request.into()));

    let der = openssl(&dir, "x509 -in issuing -outform der");
    for repairable in [der, issuing.pem.clone() + &issuing.key] {
        assert_eq!(repair_authorities(&repairable).as_ref(), Some(&issuing.pem));
    }
    assert_eq!(
        repair_authorities(&expected.replace("-\n-", "--")).as_ref(),
        Some(&expected)
    );
    assert_eq!(repair_authorities(&format!("# our CA\n{expected}")), None);
}

#[test]
fn no_damaged_byte_makes_the_reader_panic() {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    let [_, issuing, server] = &hierarchy();
    let bundle = "crl2pkcs7 -nocrl -certfile server -outform der";
    let der = STANDARD
        .decode(openssl(&files(server, issuing), bundle))
        .unwrap();
    for at in 0..der.len() {
        assert_eq!(
            repair_authorities(&STANDARD.encode(&der[..=at])).is_some(),
            at + 1 == der.len()
        );
        for byte in [0, 0x30, 0x80, 0xff] {
            let mut damaged = der.clone();
            damaged[at] = byte;
            repair_authorities(&STANDARD.encode(damaged));
        }
    }
}
