//! An S3 server for appliances: MinIO on a free port of this machine. Start it before the machines.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Stdio};

use anyhow::{Context, Result};
use api::backup_targets::{BackupLocation, S3Location};
use api::users::Secret;

use crate::expect::{eventually, secs};
use crate::lab::Lab;
use crate::machine::free_ports;
use crate::nfs::ADDRESS;
use crate::process;

const PORT: u16 = 9000;
const BUCKET: &str = "backups";
const ACCESS_KEY: &str = "lab";
const SECRET_KEY: &str = "lab-secret-key";

/// A running server with one bucket. Dropping it kills the server.
pub struct S3Server(Child);

impl S3Server {
    /// The server's program, which `make test-full` installs if micromamba is available.
    pub fn program() -> Option<PathBuf> {
        let program = std::env::var_os("LQX_MINIO").map(PathBuf::from);
        program.filter(|program| program.exists())
    }

    /// Starts the server, and makes it reachable for the machines that are started afterwards.
    pub async fn start(lab: &mut Lab) -> Result<Self> {
        let (_, port) = *free_ports(&[PORT], None)?.first().context("no free port")?;
        let data = lab.file("minio");
        fs::create_dir_all(data.join(BUCKET))?;
        let log = File::create(lab.file("minio.log"))?;
        let mut command = process::mortal(Self::program().context("MinIO is not installed")?);
        command
            .args(["server", "--address", &format!("127.0.0.1:{port}")])
            .arg("--certs-dir")
            .args([lab.file("minio-certs"), data])
            .envs(["MINIO_UPDATE", "MINIO_CALLHOME_ENABLE", "MINIO_BROWSER"].map(|it| (it, "off")))
            .env("MINIO_ROOT_USER", ACCESS_KEY)
            .env("MINIO_ROOT_PASSWORD", SECRET_KEY)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let server = Self(process::spawn(command)?);
        eventually("MinIO listens", secs(120), async || {
            Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok())
        })
        .await?;
        lab.forward(PORT, port);
        Ok(server)
    }

    /// The bucket as appliances reach it.
    pub fn location(&self) -> BackupLocation {
        BackupLocation::S3(S3Location {
            endpoint: format!("http://{ADDRESS}:{PORT}"),
            bucket: BUCKET.to_owned(),
            prefix: "lab".to_owned(),
            region: None,
            access_key: ACCESS_KEY.to_owned(),
            secret_key: Some(Secret(SECRET_KEY.to_owned())),
            ca_certificate: None,
            virtual_hosted: false,
            object_lock_days: 0,
        })
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        // The server may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
