//! Revocations against NFS-Ganesha, and against a server that sends damaged replies.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use hostd_testing::until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

async fn listen() -> (TcpListener, NfsClient) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = NfsClient {
        server: listener.local_addr().unwrap(),
        owner: "host".to_owned(),
        minor_version: 1,
    };
    (listener, client)
}

struct Ganesha {
    _process: tokio::process::Child,
    folder: tempfile::TempDir,
    host: NfsClient,
}

impl Ganesha {
    async fn start() -> Self {
        // Ganesha needs file handles, which a container's /tmp may lack.
        let program = std::env::current_exe().unwrap();
        let folder = tempfile::tempdir_in(program.parent().unwrap()).unwrap();
        let host = listen().await.1;
        let (root, port) = (folder.path().display(), host.server.port());
        let file = |name| folder.path().join(name);
        let settings = format!(
            "NFS_CORE_PARAM {{ Protocols = 4; NFS_Port = {port}; Bind_addr = 127.0.0.1;
               Enable_RQUOTA = false; Enable_UDP = false; Allow_Set_Io_Flusher_Fail = true; }}
             NFSv4 {{ Graceless = true; RecoveryRoot = {root}; }}
             EXPORT {{ Export_Id = 1; Path = {root}/export; Pseudo = /vms; Protocols = 4;
               Access_Type = RW; Squash = No_Root_Squash; FSAL {{ Name = VFS; }} }}"
        );
        fs::create_dir(file("export")).unwrap();
        fs::write(file("settings"), settings).unwrap();
        fs::write(file("stall.c"), include_str!("tests/stall.c")).unwrap();
        let mut compile = Command::new("cc");
        compile.args(["-shared", "-fPIC", "stall.c", "-o", "stall.so"]);
        assert!(compile.current_dir(&folder).status().unwrap().success());
        let mut server = tokio::process::Command::new("ganesha.nfsd");
        for (flag, name) in [("-f", "settings"), ("-L", "log"), ("-p", "pid")] {
            server.arg(flag).arg(file(name));
        }
        server.env("LD_PRELOAD", file("stall.so"));
        server.envs([("STALL", file("stall")), ("STALLED", file("stalled"))]);
        let _process = server.arg("-F").kill_on_drop(true).spawn().unwrap();
        until(async || {
            fs::read_to_string(file("log")).is_ok_and(|it| it.contains("SERVER INITIALIZED"))
        })
        .await;
        Self {
            _process,
            folder,
            host,
        }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }
}

async fn locked(client: &NfsClient) -> OpenFile {
    let file = OpenFile::create(client, "/vms", "disk", deadline()).await;
    let mut file = file.unwrap();
    assert!(file.lock().await.unwrap());
    file
}

#[tokio::test]
#[ignore = "full tier"]
async fn ganesha_is_checked_without_harm_to_the_hosts_locks() {
    let server = Ganesha::start().await;
    let host = &server.host;
    assert_eq!(
        identify(host, deadline()).await.unwrap(),
        NfsServerKind::Ganesha
    );
    let problem = check(host, "/vms", deadline()).await.unwrap();
    assert!(problem.unwrap().contains("another identity"));
    assert!(!revoke(host, deadline()).await.unwrap());

    let mut disk = locked(host).await;
    assert_eq!(check(host, "/vms", deadline()).await.unwrap(), None);
    disk.write().await.unwrap();
    assert_eq!(server.file("export").read_dir().unwrap().count(), 1);
}

/// This is why the setting is refused for NFS-Ganesha.
#[tokio::test]
#[ignore = "full tier"]
async fn ganesha_lets_a_stalled_write_overwrite_the_next_owners_data() {
    let server = Ganesha::start().await;
    let contents = || fs::read(server.file("export/disk")).unwrap();
    let mut old = locked(&server.host).await;
    fs::write(server.file("stall"), "").unwrap();
    let take_over = async {
        until(async || server.file("stalled").exists()).await;
        assert!(revoke(&server.host, deadline()).await.unwrap());
        let mut new = locked(&scratch(&server.host)).await;
        new.write().await.unwrap();
        assert_eq!(contents(), new.session.client_id);
        fs::remove_file(server.file("stalled")).unwrap();
    };
    tokio::join!(old.write(), take_over).0.unwrap();
    assert_eq!(contents(), old.session.client_id);
}

#[tokio::test]
async fn nothing_is_sent_after_the_deadline() {
    let (listener, client) = listen().await;
    let connection = Connection::open(&client, deadline()).await.unwrap();
    let (mut stream, _) = listener.accept().await.unwrap();
    tokio::time::pause();
    tokio::time::sleep_until(deadline()).await;
    assert!(matches!(
        connection.boot().await,
        Err(RequestError::NoReply(_))
    ));
    let reset = stream.read_u8().await.unwrap_err();
    assert_eq!(reset.kind(), std::io::ErrorKind::ConnectionReset);
}

/// Identifies a server that answers every call with these words, after the call's ID.
async fn identify_from(mark: u32, words: &[u32]) -> Option<NfsServerKind> {
    let (listener, client) = listen().await;
    let serve = async {
        let (mut stream, _) = listener.accept().await?;
        while let Ok(len) = stream.read_u32().await {
            let mut call = vec![0; len as usize & 0xffff];
            stream.read_exact(&mut call).await?;
            let mut reply = [&mark.to_be_bytes(), &call[..4]].concat();
            reply.extend(words.iter().flat_map(|it| it.to_be_bytes()));
            stream.write_all(&reply).await?;
        }
        std::io::Result::Ok(())
    };
    tokio::join!(identify(&client, deadline()), serve).0.ok()
}

#[tokio::test]
async fn damaged_replies_cause_no_panic_and_other_handles_are_not_taken_for_linux() {
    let kind =
        async |words: &[u32]| identify_from(0x8000_0004 + 4 * words.len() as u32, words).await;
    let valid = [&[1][..], &[0; 22], &[8, 0x0100_0100, 0]].concat();
    assert_eq!(kind(&valid).await, Some(NfsServerKind::Linux));
    assert_eq!(identify_from(u32::MAX, &valid).await, None);
    for index in 0..valid.len() {
        assert_eq!(kind(&valid[..index]).await, None);
        for word in [3, 64, 0x0100_0000, 0x0100_ff00, u32::MAX] {
            let mut damaged = valid.clone();
            damaged[index] = word;
            let is_linux = kind(&damaged).await == Some(NfsServerKind::Linux);
            // The RPC and NFS statuses, and the length and header of the handle.
            assert!(
                !(is_linux && [0, 1, 4, 5, 23, 24].contains(&index)),
                "{damaged:x?}"
            );
        }
    }
}

mod fuzz {
    use super::*;

    #[test]
    fn fuzz_nfs_replies() {
        hostd_testing::fuzz(300, |random| {
            let valid = [&[1_u32][..], &[0; 22], &[8, 0x0100_0100, 0]].concat();
            let mut bytes = Vec::from_iter(valid.iter().flat_map(|it| it.to_be_bytes()));
            random.mutate(&mut bytes);
            let words = bytes.as_chunks::<4>().0.iter();
            let words = Vec::from_iter(words.map(|it| u32::from_be_bytes(*it)));
            let mut builder = tokio::runtime::Builder::new_current_thread();
            let runtime = builder.enable_all().build().unwrap();
            let kind = runtime.block_on(identify_from(0x8000_0004 + bytes.len() as u32, &words));
            kind.is_some()
        });
    }
}
