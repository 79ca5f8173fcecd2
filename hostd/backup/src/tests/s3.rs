//! The S3 store against MinIO, SeaweedFS and rclone, and against scripted servers on loopback.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};

use super::*;

pub(super) const SECRET: &str = "secret+key/1";
const WRONG_REGION: &str = "<Error><Code>AuthorizationHeaderMalformed</Code><Message>the region \
    &#39;a&#39; is wrong;\n SIGNATURE expecting &apos;b&apos;</Message></Error>";

pub(super) fn config(endpoint: String, authority: Option<&CertificateDer<'static>>) -> S3Config {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authority.cloned());
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    S3Config {
        endpoint,
        region: "us-east-1".into(),
        bucket: "backups".into(),
        prefix: "/site/one/".into(),
        access_key: "test".into(),
        secret_key: SECRET.into(),
        path_style: true,
        lock_days: 0,
        retry: Retry {
            opening: Duration::ZERO,
            working: Duration::from_secs(30),
            progress: Arc::default(),
        },
        tls: Arc::new(
            tls.unwrap()
                .with_root_certificates(roots)
                .with_no_client_auth(),
        ),
        check_address: Arc::new(|_| Ok(())),
    }
}

/// Answers one request per connection with each status and body in turn.
fn scripted(responses: Vec<(u16, String)>) -> S3Config {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for (status, body) in responses {
            let mut stream = BufReader::new(listener.accept().unwrap().0);
            while stream.read_line(&mut String::new()).unwrap() > 2 {}
            let head = format!(
                "HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n",
                body.len()
            );
            stream.get_mut().write_all((head + &body).as_bytes()).ok();
        }
    });
    config(endpoint, None)
}

#[test]
fn answers_of_a_server_become_clear_errors() {
    let error = |status, code| {
        (
            status,
            format!("<Error><Code>{code}</Code>{SECRET}</Error>"),
        )
    };
    for (responses, expected) in [
        (
            vec![error(503, "SlowDown"), error(404, "NoSuchKey")],
            "contains no repository",
        ),
        (
            vec![error(404, "NoSuchBucket")],
            "the bucket does not exist",
        ),
        (vec![error(404, "<b>")], "the S3 server answered 404"),
        (
            vec![error(403, "AccessDenied")],
            "denied access: the S3 server answered 403 AccessDenied",
        ),
        (
            vec![error(400, "InvalidRequest")],
            "not be compatible: the S3 server answered 400 InvalidRequest",
        ),
        (
            vec![(400, WRONG_REGION.replace("SIGNATURE", &SECRET.repeat(4)))],
            "AuthorizationHeaderMalformed (the region 'a' is wrong; expecting 'b'); check the keys",
        ),
        (vec![error(507, "XMinioStorageFull")], "is full"),
        (vec![error(403, "QuotaExceeded")], "is full"),
        (
            vec![error(500, "InternalError"); 3],
            "answered 500 InternalError",
        ),
        (vec![(200, "x".repeat(MIB))], "`config` is too large"),
        (
            vec![(200, "x".into()), (200, "<html>".into())],
            "an invalid listing",
        ),
    ] {
        let target = Target::S3(scripted(responses));
        let error = Repository::open(&target, PASSPHRASE, "host1").unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert!(!format!("{error} {target:?}").contains(SECRET));
    }
    let mut refused = scripted(vec![error(404, "NoSuchKey")]);
    refused.check_address = Arc::new(|address| Err(format!("{address} is refused")));
    let error = Repository::open(&Target::S3(refused), PASSPHRASE, "host1").unwrap_err();
    assert!(
        error.to_string().ends_with("127.0.0.1 is refused"),
        "{error}"
    );
}

#[test]
fn a_whole_object_is_not_taken_for_a_range() {
    let store = Target::S3(scripted(vec![(200, "abcd".into())])).store();
    let (offset, length) = (2, 4);
    let read = (store.unwrap()).read(Kind::Pack, &Id::random(), Part::Range { offset, length });
    assert!(read.unwrap_err().to_string().contains("ignores the range"));
}

#[test]
fn the_region_is_derived_from_aws_endpoints_only() {
    for (host, region) in [
        ("s3.eu-central-1.amazonaws.com", "eu-central-1"),
        ("s3-us-west-2.amazonaws.com:443", "us-west-2"),
        (
            "s3.dualstack.ap-southeast-3.amazonaws.com",
            "ap-southeast-3",
        ),
        ("s3-fips.us-gov-west-1.amazonaws.com", "us-gov-west-1"),
        (
            "bucket.vpce-1a-2b.s3.eu-west-1.vpce.amazonaws.com",
            "eu-west-1",
        ),
        ("s3.cn-north-1.amazonaws.com.cn", "cn-north-1"),
        ("s3-external-1.amazonaws.com", "us-east-1"),
        ("s3.amazonaws.com", "us-east-1"),
        ("s3.eu-west-1.example.org", "us-east-1"),
    ] {
        assert_eq!(S3Config::default_region(&format!("https://{host}")), region);
    }
}

#[test]
fn invalid_addresses_are_refused() {
    let valid = config("https://s3.example:9000".into(), None);
    Target::S3(valid.clone()).validate().unwrap();
    let mistakes: [fn(&mut S3Config); 6] = [
        |it| it.endpoint = "ftp://s3.example".into(),
        |it| it.endpoint = "https://user:key@s3.example".into(),
        |it| it.endpoint = "https://s3.example/bucket".into(),
        |it| it.bucket = "a/b".into(),
        |it| it.prefix = "a/../b".into(),
        |it| (it.endpoint, it.path_style) = ("http://192.0.2.1".into(), false),
    ];
    for mistake in mistakes {
        let mut config = valid.clone();
        mistake(&mut config);
        assert!(matches!(
            Target::S3(config).validate(),
            Err(Error::Invalid(_))
        ));
    }
}

pub(super) struct Minio(Child);

impl Minio {
    /// The program, or `None` after printing why the test is skipped.
    pub(super) fn program() -> Option<PathBuf> {
        let program = env::var_os("LQX_MINIO").map(PathBuf::from);
        let program = program.filter(|it| it.exists());
        if program.is_none() {
            println!("SKIP: MinIO is missing; `make test-full` installs it with micromamba");
        }
        program
    }

    pub(super) fn start(program: &Path, directory: &Path, config: &S3Config) -> Self {
        let mut command = Command::new(program);
        command.args([
            "server",
            "--address",
            config.endpoint.split_once("://").unwrap().1,
            "--certs-dir",
        ]);
        command.args([directory.join("certs"), directory.join("data")]);
        command
            .envs(["MINIO_UPDATE", "MINIO_CALLHOME_ENABLE", "MINIO_BROWSER"].map(|it| (it, "off")));
        command
            .env("MINIO_ROOT_USER", "test")
            .env("MINIO_ROOT_PASSWORD", SECRET);
        let server = Self(
            command
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .unwrap(),
        );
        let (store, started) = (Target::S3(config.clone()).store().unwrap(), Instant::now());
        while let Err(error) = store.list(Kind::Key) {
            assert!(started.elapsed() < Duration::from_secs(120), "{error}");
            thread::sleep(Duration::from_millis(200));
        }
        server
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

#[test]
#[ignore = "needs MinIO"]
fn minio_stores_backups_over_tls() {
    let Some(program) = Minio::program() else {
        return;
    };
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::create_dir_all(directory.join("data/backups")).unwrap();
    fs::create_dir(directory.join("certs")).unwrap();
    fs::write(directory.join("certs/public.crt"), identity.cert.pem()).unwrap();
    fs::write(
        directory.join("certs/private.key"),
        identity.signing_key.serialize_pem(),
    )
    .unwrap();
    let address = format!("127.0.0.1:{}", free_port());
    let good = config(format!("https://{address}"), Some(identity.cert.der()));
    let server = Minio::start(&program, directory, &good);

    let open = |config| Repository::open(&Target::S3(config), PASSPHRASE, "host2");
    assert!(matches!(open(good.clone()), Err(Error::NoRepository)));
    let repository = &Repository::create(&Target::S3(good.clone()), PASSPHRASE, "host1").unwrap();
    repository.check_requests().unwrap();
    for (config, expected) in [
        (
            S3Config {
                secret_key: "wrong".into(),
                ..good.clone()
            },
            "SignatureDoesNotMatch",
        ),
        (
            S3Config {
                bucket: "other".into(),
                ..good.clone()
            },
            "the bucket does not exist",
        ),
        (
            config(good.endpoint.clone(), None),
            "invalid peer certificate",
        ),
    ] {
        let error = open(config).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    repository
        .store
        .write(Kind::Config, &Id::default(), "a slower creator".into())
        .unwrap();
    assert_eq!(open(good.clone()).unwrap().id(), repository.id());

    let mut disk = noise(1, 40 * MIB);
    let first = back_up(repository, &disk).unwrap().id;
    disk[..8 * MIB].copy_from_slice(&noise(2, 8 * MIB));
    let second = back_up_changes(repository, &disk, first, &[(0, 8 * MIB)]).id;
    repository.forget(first).unwrap();
    assert!(prune(repository).unwrap().repacked_bytes > 0);
    repository.verify(second, &Progress::default()).unwrap();

    // More files than one page of a listing holds.
    let ids = Vec::from_iter((0..1010).map(|_| Id::random()));
    workers::for_each(&ids, |id| {
        repository.store.write(Kind::Damage, id, Bytes::new())
    })
    .unwrap();
    assert_eq!(
        repository.store.list(Kind::Damage).unwrap().len(),
        ids.len()
    );

    drop(server);
    assert!(matches!(
        back_up(repository, &disk),
        Err(Error::Unreachable(_))
    ));
    let _server = thread::scope(|scope| {
        let during_restart = scope.spawn(|| back_up(repository, &noise(3, MIB)));
        let server = Minio::start(&program, directory, &good);
        during_restart.join().unwrap().unwrap();
        server
    });
    assert_restores(repository, second, &disk);

    let Some(restic) = restic(format!("s3:{}/backups/site/one", good.endpoint)) else {
        return;
    };
    let run = |arguments: &[&str]| {
        let mut command = restic(arguments);
        command
            .env("AWS_ACCESS_KEY_ID", "test")
            .env("AWS_SECRET_ACCESS_KEY", SECRET);
        command
            .arg("--cacert")
            .arg(directory.join("certs/public.crt"));
        stdout(command)
    };
    run(&["check", "--read-data"]);
    assert!(run(&["dump", &second.to_string(), DISK]) == disk);
}

/// Starts a server with its default settings, and uses a new bucket as a cluster does.
fn use_server(variable: &str, arguments: &dyn Fn(&Path, u16) -> String) {
    let Some(program) = env::var_os(variable) else {
        return println!("SKIP: {variable} is not set; `make test ONLY=tests::s3::` provides it");
    };
    let directory = tempfile::tempdir().unwrap();
    let port = free_port();
    let mut command = Command::new(program);
    command
        .args(arguments(directory.path(), port).split_whitespace())
        .current_dir(directory.path())
        .env("AWS_ACCESS_KEY_ID", "test")
        .env("AWS_SECRET_ACCESS_KEY", SECRET)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let _server = Minio(command.spawn().unwrap());
    let good = config(format!("http://127.0.0.1:{port}"), None);
    let (target, started) = (Target::S3(good.clone()), Instant::now());
    let store = target.store().unwrap();
    let s3 = store.as_s3().unwrap();
    let create_bucket = s3.request(hyper::Method::PUT, String::new());
    while !s3.send(&create_bucket).is_ok_and(|it| it.status == 200) {
        assert!(started.elapsed() < Duration::from_secs(120), "no bucket");
        thread::sleep(Duration::from_millis(200));
    }

    let repository = &Repository::create(&target, PASSPHRASE, "host1").unwrap();
    repository.check_requests().unwrap();
    assert_eq!(repository.store.list(Kind::Lock).unwrap(), []);
    let wrong = Target::S3(S3Config {
        secret_key: "wrong".into(),
        ..good
    });
    let error = Repository::open(&wrong, PASSPHRASE, "host2").unwrap_err();
    assert!(
        error.to_string().contains("SignatureDoesNotMatch"),
        "{error}"
    );

    let mut disk = noise(1, 40 * MIB);
    let first = back_up(repository, &disk).unwrap().id;
    disk[..8 * MIB].copy_from_slice(&noise(2, 8 * MIB));
    let second = back_up_changes(repository, &disk, first, &[(0, 8 * MIB)]).id;
    repository.forget(first).unwrap();
    assert!(prune(repository).unwrap().repacked_bytes > 0);
    repository.verify(second, &Progress::default()).unwrap();
    assert_restores(repository, second, &disk);

    // More files than one page of a listing holds.
    let ids = Vec::from_iter((0..1010).map(|_| Id::random()));
    workers::for_each(&ids, |id| store.write(Kind::Damage, id, Bytes::new())).unwrap();
    assert_eq!(store.list(Kind::Damage).unwrap().len(), ids.len());
}

pub(super) fn free_port() -> u16 {
    hostd_testing::ports::reserve(0).unwrap()
}

#[test]
#[ignore = "needs rclone"]
fn rclone_stores_backups() {
    use_server("LQX_RCLONE", &|directory, port| {
        let directory = directory.display();
        format!("serve s3 {directory} --addr 127.0.0.1:{port} --auth-key test,{SECRET}")
    });
}

#[test]
#[ignore = "needs SeaweedFS"]
fn seaweedfs_stores_backups() {
    use_server("LQX_SEAWEEDFS", &|directory, port| {
        let ports = ["master", "volume", "filer"].map(|it| {
            let (http, grpc) = (free_port(), free_port());
            format!("-{it}.port={http} -{it}.port.grpc={grpc}")
        });
        // The default volumes need hundreds of gigabytes of free space.
        format!(
            "server -dir={} -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -s3 \
             -s3.port={port} -s3.port.grpc={} -s3.port.iceberg=0 {} \
             -master.volumeSizeLimitMB=64 -volume.max=50",
            directory.display(),
            free_port(),
            ports.join(" ")
        )
    });
}
