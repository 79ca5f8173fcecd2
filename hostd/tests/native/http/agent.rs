//! Guest operations through the API, with the real agent running inside the test process.

use std::io::{self, Cursor, Write};
use std::sync::{Arc, Mutex};

use api::ErrorCode;
use api::client::Client;
use api::guests::{Base64, GuestExec, GuestPasswordSet, GuestSshKeysUpdate};
use api::images::ImagePhase;
use api::users::Permission::{GuestCredentials, GuestExec as Exec, GuestFiles};
use api::users::{Role, Secret, UserUpdate};
use lqx_agent::Agent;
use lqx_agent::config::Config;
use tokio::net::UnixStream;

use super::journey::{image, vm_spec};
use super::lab::Lab;

const TOOLS_CD: &[u8] = b"guest tools";

/// An agent for this machine. Everything that would change the system is disabled.
pub struct LocalAgent(Arc<Mutex<Agent>>);

impl Default for LocalAgent {
    fn default() -> Self {
        let config = Config::parse("disable = passwords ssh-keys freeze shutdown time vcpus");
        Self(Arc::new(Mutex::new(Agent::new(config.unwrap()))))
    }
}

impl LocalAgent {
    pub fn connect(&self) -> io::Result<UnixStream> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        let agent = Arc::clone(&self.0);
        std::thread::spawn(move || agent.lock().unwrap().serve(theirs));
        ours.set_nonblocking(true)?;
        UnixStream::from_std(ours)
    }
}

pub fn tools_cd() -> io::Result<Vec<u8>> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(TOOLS_CD)?;
    encoder.finish()
}

pub async fn grant_all(admin: &Client, user: &str) {
    let update = UserUpdate {
        grant: [Exec, GuestFiles, GuestCredentials].into(),
        ..UserUpdate::default()
    };
    admin.user_update(user, &update).await.unwrap();
}

async fn lab_with_vm() -> (Lab, Client) {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    image(&admin, "kernel", b"vmlinuz").await;
    admin.vm_create(&vm_spec()).await.unwrap();
    (lab, admin)
}

fn shell(script: &str) -> GuestExec {
    GuestExec {
        program: "sh".to_owned(),
        args: vec!["-c".to_owned(), script.to_owned()],
        input: Some(Base64(b"secret input".into())),
    }
}

#[tokio::test]
async fn guest_operations_need_a_grant_and_the_operator_role() {
    let (lab, admin) = lab_with_vm().await;
    let operator = lab.user(&admin, "operator", Role::Operator).await;
    let viewer = lab.user(&admin, "viewer", Role::Viewer).await;
    grant_all(&admin, "viewer").await;
    for client in [&admin, &operator, &viewer] {
        let password = GuestPasswordSet {
            account: "nobody".to_owned(),
            password: Secret("p".to_owned()),
        };
        let keys = GuestSshKeysUpdate::default();
        for error in [
            client.vm_exec("web", &shell("true")).await.err(),
            client.vm_exec_status("web", 1).await.err(),
            client.vm_file_read("web", "/missing/file").await.err(),
            client
                .vm_file_write("web", "/missing/file", &b""[..], 0, None)
                .await
                .err(),
            client.vm_password_set("web", &password).await.err(),
            client.vm_ssh_keys_get("web", "nobody").await.err(),
            client
                .vm_ssh_keys_update("web", "nobody", &keys)
                .await
                .err(),
        ] {
            assert_eq!(error.unwrap().code(), Some(ErrorCode::Forbidden));
        }
    }

    grant_all(&admin, "operator").await;
    operator.vm_exec("web", &shell("true")).await.unwrap();
    let revoke = UserUpdate {
        revoke: [Exec].into(),
        ..UserUpdate::default()
    };
    let user = admin.user_update("operator", &revoke).await.unwrap();
    assert_eq!(user.permissions, [GuestFiles, GuestCredentials].into());
    let error = operator.vm_exec("web", &shell("true")).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::Forbidden));
    let actions = operator.session_actions().await.unwrap().items;
    let is_allowed = |name| {
        actions
            .iter()
            .any(|it| it.action == name && it.why_not.is_none())
    };
    assert!(is_allowed("vm_file_read") && !is_allowed("vm_exec"));
}

#[tokio::test]
async fn guest_operations_pass_through_any_host_and_are_audited_without_secrets() {
    let (lab, admin) = lab_with_vm().await;
    grant_all(&admin, "admin").await;
    let other = lab.beside("other").await;
    let client = other.sign_in("admin").await;

    let pid = client
        .vm_exec("web", &shell("cat; exit 7 # secret"))
        .await
        .unwrap()
        .pid;
    let status = loop {
        match client.vm_exec_status("web", pid).await.unwrap() {
            status if status.exited => break status,
            _ => {}
        }
    };
    assert_eq!(
        (status.exit_code, &status.stdout.0[..]),
        (Some(7), &b"secret input"[..])
    );

    let file = lab.dir.path().join("a b%2F?#.txt");
    let (path, content) = (file.to_str().unwrap(), b"secret data".repeat(30_000));
    let size = content.len() as u64;
    let source = Cursor::new(content.clone());
    client
        .vm_file_write("web", path, source, size, None)
        .await
        .unwrap();
    assert!(std::fs::read(&file).unwrap() == content);
    let mut download = client.vm_file_read("web", path).await.unwrap();
    let mut copy = Vec::new();
    while let Some(bytes) = download.next().await.unwrap() {
        copy.extend(bytes);
    }
    assert!(copy == content);

    for (account, password, code) in [
        ("nobody", "secret", ErrorCode::WrongPhase),
        ("nobody", "secret\nroot:x", ErrorCode::Invalid),
        ("root:x", "secret", ErrorCode::Invalid),
    ] {
        let request = GuestPasswordSet {
            account: account.to_owned(),
            password: Secret(password.to_owned()),
        };
        let error = client.vm_password_set("web", &request).await.unwrap_err();
        assert_eq!(error.code(), Some(code), "{error}");
    }
    let relative = client.vm_file_read("web", "file").await.err().unwrap();
    assert_eq!(relative.code(), Some(ErrorCode::Invalid));

    let audit = admin.audit_list(None).await.unwrap().items;
    assert!(!format!("{audit:?}").contains("secret"));
    for expected in [
        (
            "user_update",
            "admin +guest_exec +guest_files +guest_credentials",
            "ok",
        ),
        ("vm_exec", "web: sh", "ok"),
        ("vm_file_write", &format!("web: {path}"), "ok"),
        ("vm_file_read", &format!("web: {path}"), "ok"),
        ("vm_password_set", "web: nobody", "wrong_phase"),
    ] {
        let mut records = audit
            .iter()
            .map(|it| (&*it.action, &*it.object, &*it.outcome));
        assert!(records.any(|record| record == expected), "{expected:?}");
    }
}

#[tokio::test]
async fn the_agent_tools_cd_becomes_one_image_per_host() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let other = lab.beside("other").await;
    let here = admin.guest_tools_create("lqx-test").await.unwrap();
    let image = admin.guest_tools_create("other").await.unwrap();
    assert_eq!(
        (image.phase, Some(image.host)),
        (ImagePhase::Ready, other.context.host().ok())
    );
    assert_ne!(here.id, image.id);
    assert_eq!(
        admin.guest_tools_create("other").await.unwrap().id,
        image.id
    );
    let mut download = admin.image_download(image.id).await.unwrap();
    assert_eq!(download.next().await.unwrap().unwrap(), TOOLS_CD);
}
