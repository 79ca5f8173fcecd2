//! The Windows build of `lqx`, under Wine.

use std::ffi::OsString;
use std::fs;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::display::{assert_shows_the_screen, log_in, password};
use crate::lab::{Lab, Lqx};
use crate::wine_prefix::Wine;

struct Windows {
    wine: Wine,
    program: OsString,
    lab: Lab,
}

impl Windows {
    fn command(&self) -> Command {
        let mut command = self.wine.command("wine");
        command.arg(&self.program).env_remove("LQX_CONFIG");
        command
    }

    fn spawn(&self, line: &str) -> Lqx {
        (self.lab).spawn_program(self.command().stdin(Stdio::piped()), line)
    }
}

#[test]
#[ignore = "full tier: `make test ONLY=windows::`"]
fn lqx_works_on_windows() {
    let Some(program) = std::env::var_os("LQX_WINDOWS_CLI") else {
        return println!("SKIP: LQX_WINDOWS_CLI does not name lqx.exe");
    };
    let windows = Windows {
        wine: Wine::start(),
        program,
        lab: Lab::start(1),
    };
    let vm = "vm create web --memory 64M --disk-size 8M --start";
    windows.lab.ok(vm);
    // The second login replaces the file of the first.
    logs_in(&windows);
    logs_in(&windows);
    lists(&windows);
    uploads_and_downloads(&windows);
    opens_the_display(&windows);
    windows.spawn("logout").exits(0);
    assert!(windows.spawn("vm list").exits(2).contains("not logged in"));
}

fn logs_in(windows: &Windows) {
    let cluster = &windows.lab.cluster;
    let (address, fingerprint) = (cluster.hosts[0].address, cluster.fingerprint);
    let login = format!("login {address} --fingerprint {fingerprint} --password-stdin");
    let password = format!("{}\r\n", cluster.password.0);
    windows.spawn(&login).input(&password).exits(0);
    let profiles = fs::read_dir(windows.wine.drive_c().join("users")).unwrap();
    let saved = (profiles.map(|it| it.unwrap().path()))
        .filter(|it| it.join("AppData/Local/limiquantix/config.toml").exists());
    assert_eq!(saved.count(), 1);
}

fn lists(windows: &Windows) {
    assert!(windows.spawn("vm list").exits(0).contains("web"));
    let mut list = windows.spawn("vm list -o json");
    list.exits(0);
    let list: Value = serde_json::from_str(&list.standard_output()).unwrap();
    assert_eq!(list[0]["id"], windows.lab.json("vm show web")["id"]);
    windows.spawn("vm show nothing").exits(1);
}

fn uploads_and_downloads(windows: &Windows) {
    let folder = windows.wine.drive_c().join("Données de l'été");
    fs::create_dir(&folder).unwrap();
    // Line endings and Ctrl-Z must survive, and so must zeroes in the middle and at the end.
    let mut disk = b"\r\n\n\x1a".repeat(1 << 18);
    disk.resize(2 << 20, 0);
    disk.extend_from_within(..);
    fs::write(folder.join("disk.raw"), &disk).unwrap();
    let upload = r#"image upload "C:\\Données de l'été\\disk.raw""#;
    windows.spawn(upload).exits(0);
    let download = r#"image download disk.raw "C:\\Données de l'été\\copy.raw""#;
    windows.spawn(download).exits(0);
    assert!(fs::read(folder.join("copy.raw")).unwrap() == disk);
    assert!(windows.spawn(download).exits(1).contains("already exists"));
    assert_eq!(fs::read_dir(&folder).unwrap().count(), 2);

    // A drive letter is not the name of a VM.
    let copy = windows.spawn(r"vm cp 'C:\a' 'C:\b'").exits(2);
    assert!(copy.contains("exactly one side"));
    let copy = windows.spawn(r"vm cp 'C:\missing' web:/tmp/").exits(1);
    assert!(copy.contains(r"C:\missing"));
}

fn opens_the_display(windows: &Windows) {
    let mut display = windows.spawn("vm display web --once");
    assert_shows_the_screen(log_in(&display, &password(&display)));
    display.exits(0);
    assert!(
        windows
            .spawn("vm display web --unix x")
            .exits(1)
            .contains("--port")
    );
}
