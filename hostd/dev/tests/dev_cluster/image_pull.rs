//! Images from an HTTPS server on loopback, and from a simulated NFS export.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::Arc;

use anyhow::Result;
use api::images::ImagePhase;
use hostd::storage::fixtures::{DeltaFormat, EsxiDisk};
use hostd_dev::DevCluster;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{from_value, json};
use sha2::{Digest as _, Sha256};

use super::TIMEOUT;

#[tokio::test]
async fn an_https_server_is_used_only_if_its_certificate_is_trusted() -> Result<()> {
    let cluster = DevCluster::temporary(1).await?;
    let site = rcgen::generate_simple_self_signed(["127.0.0.1".into()])?;
    let key = PrivatePkcs8KeyDer::from(site.signing_key.serialize_der());
    let config = ServerConfig::builder().with_no_client_auth();
    let config = Arc::new(config.with_single_cert(vec![site.cert.der().clone()], key.into())?);
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("https://{}/kernel", listener.local_addr()?);
    let answer = move || -> Result<()> {
        let tls = ServerConnection::new(config.clone())?;
        let mut stream = BufReader::new(StreamOwned::new(tls, listener.accept()?.0));
        while stream.read_line(&mut String::new())? > 2 {}
        let response = b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nkernel";
        Ok(stream.get_mut().write_all(response)?)
    };
    let server = std::thread::spawn(move || [answer().is_ok(), answer().is_ok()]);

    let api = cluster.client(0)?;
    let checksum = hex::encode(Sha256::digest("kernel"));
    let mut request = json!({"name": "k", "kind": "kernel", "url": url, "checksum": checksum});
    let untrusted = api.image_pull(&from_value(request.clone())?).await?;
    let error = api.task_wait(untrusted.task, TIMEOUT).await.err();
    assert!(error.is_some_and(|error| error.to_string().contains("certificate")));

    request["ca_certificate"] = site.cert.pem().into();
    let trusted = api.image_pull(&from_value(request)?).await?;
    api.task_wait(trusted.task, TIMEOUT).await?;
    let image = api.image_get("k").await?;
    assert_eq!((image.phase, image.size_bytes), (ImagePhase::Ready, 6));
    assert_eq!(server.join().ok(), Some([false, true]));
    Ok(())
}

#[tokio::test]
async fn a_vm_on_an_nfs_export_is_imported_with_its_newest_data() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = DevCluster::start(dir.path(), 1).await?;
    let folder = dir.path().join("exports/backups/esxi/web");
    fs::create_dir_all(&folder)?;
    let mut disk = EsxiDisk::new("web", 1 << 20);
    disk.snapshot(DeltaFormat::SeSparse, &[(4096, &[2; 4096])]);
    let mut content = vec![1; 1 << 20];
    fs::write(folder.join(disk.flat_name()), &content)?;
    disk.apply(&mut content);
    for (name, bytes) in disk.files() {
        fs::write(folder.join(name), bytes)?;
    }
    let vmx =
        "memSize = \"64\"\nsata0:0.present = \"TRUE\"\nsata0:0.fileName = \"web-000001.vmdk\"";
    fs::write(folder.join("web.vmx"), vmx)?;

    let api = cluster.client(0)?;
    let pull = async |file: &str, kind: &str| -> Result<()> {
        let url = format!("nfs://nas/esxi/web/{file}");
        let request = json!({"name": file, "kind": kind, "url": url, "checksum": ""});
        let accepted = api.image_pull(&from_value(request)?).await?;
        api.task_wait(accepted.task, TIMEOUT).await?;
        Ok(())
    };
    let fails = |result: Result<()>, cause: &str| {
        let error = format!("{result:?}");
        assert!(error.contains(cause), "{error}");
    };
    fails(pull("web.vmdk", "disk").await, "has old data");
    fails(pull("gone.vmx", "ova").await, "could not read");
    fs::write(folder.join(".lck-01"), "")?;
    fails(pull("web.vmx", "ova").await, "is in use");
    fs::remove_file(folder.join(".lck-01"))?;
    pull("web.vmx", "ova").await?;

    let nfs = json!({"nfs": {"server": "127.0.0.1", "export": "/vms"}});
    let pool = from_value(json!({"name": "nas", "kind": nfs}))?;
    let pool = api.pool_create(&pool).await?;
    api.task_wait(pool.task, TIMEOUT).await?;
    let request = from_value(json!({"name": "web", "pool": "nas"}))?;
    let made = api.vm_import("web.vmx", &request).await?;
    api.task_wait(made.tasks[0], TIMEOUT).await?;
    let volume = format!("exports/{}/volumes/{}.raw", pool.object.id, made.volumes[0]);
    assert!(fs::read(dir.path().join(volume))? == content);
    Ok(())
}
