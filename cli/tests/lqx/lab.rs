//! A development cluster, and a working directory for `lqx`.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use hostd_dev::DevCluster;
use hostd_testing::{TIMEOUT, eventually, within};
use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};
use serde_json::Value;
use tempfile::{NamedTempFile, TempDir};
use tokio::runtime::Runtime;

pub struct Lab {
    pub cluster: DevCluster,
    pub runtime: Runtime,
    /// How long a command may take.
    pub timeout: Duration,
    dir: TempDir,
}

impl Lab {
    /// Waits until the cluster accepts an update.
    pub fn wait_for_cluster_updates(&self) {
        assert!(eventually(
            || self.json("cluster update --status")["available"] == true
        ));
    }

    pub fn start(hosts: usize) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), hosts)
    }

    /// Resumes the cluster in the subdirectory `cluster`, if there is one.
    pub fn start_in(dir: TempDir, hosts: usize) -> Self {
        let runtime = Runtime::new().unwrap();
        let cluster = runtime
            .block_on(DevCluster::start(&dir.path().join("cluster"), hosts))
            .unwrap();
        Self {
            cluster,
            runtime,
            timeout: TIMEOUT,
            dir,
        }
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn spawn(&self, line: &str) -> Lqx {
        self.spawn_with(line, Stdio::piped(), &[])
    }

    /// Runs a command whose standard input is a terminal, and answers its question.
    #[track_caller]
    pub fn answers(&self, status: i32, line: &str, answer: &str) -> String {
        let (mut lqx, mut keyboard) = self.spawn_on_terminal(line, &[]);
        lqx.wait_for("[y/N]");
        writeln!(keyboard, "{answer}").unwrap();
        lqx.exits(status)
    }

    /// Starts a command whose standard input is a terminal, and also returns its keyboard.
    pub fn spawn_on_terminal(&self, line: &str, environment: &[(String, String)]) -> (Lqx, File) {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let keyboard = File::from(openpt(flags).unwrap());
        unlockpt(&keyboard).unwrap();
        let path = ptsname(&keyboard, Vec::new()).unwrap();
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let terminal = rustix::fs::open(path, flags, Mode::empty()).unwrap();
        (
            self.spawn_with(line, terminal.into(), environment),
            keyboard,
        )
    }

    pub fn spawn_with(&self, line: &str, stdin: Stdio, environment: &[(String, String)]) -> Lqx {
        // With `current_dir`, a static program forks, which copies the page tables of the cluster.
        let mut lqx = Command::new("/usr/bin/env");
        lqx.arg("--chdir")
            .arg(self.dir.path())
            .arg(env!("CARGO_BIN_EXE_lqx"))
            .env_clear()
            .env("LQX_CONFIG", &self.cluster.lqx_config)
            .env("TZ", "UTC")
            .envs(environment.iter().cloned())
            .stdin(stdin);
        self.launch(&mut lqx, line)
    }

    /// Starts any build of `lqx` in the working directory.
    pub fn spawn_program(&self, lqx: &mut Command, line: &str) -> Lqx {
        lqx.env_remove("LQX_ADDRESS").env_remove("LQX_TOKEN");
        self.launch(lqx.current_dir(&self.dir), line)
    }

    fn launch(&self, lqx: &mut Command, line: &str) -> Lqx {
        println!("$ lqx {line}");
        let [out, err] = [(); 2].map(|()| NamedTempFile::new().unwrap());
        let child = lqx
            .args(shlex::split(line).unwrap())
            .stdout(File::create(&out).unwrap())
            .stderr(File::create(&err).unwrap())
            .spawn()
            .unwrap();
        Lqx {
            child,
            out,
            err,
            timeout: self.timeout,
        }
    }

    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        self.spawn(line).exits(0)
    }

    /// Checks the exit status, and that the output contains `expected`.
    #[track_caller]
    pub fn prints(&self, status: i32, line: &str, expected: &str) {
        let text = self.spawn(line).exits(status);
        assert!(text.contains(expected), "expected `{expected}` in: {text}");
    }

    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        let mut lqx = self.spawn(&format!("{line} -o json"));
        assert_eq!(lqx.status(), Some(0), "{}", lqx.text());
        serde_json::from_slice(&fs::read(&lqx.out).unwrap()).unwrap()
    }

    /// The sorted names that a list command returns.
    #[track_caller]
    pub fn names(&self, line: &str) -> Vec<String> {
        let list = self.json(line);
        let mut names: Vec<_> = list
            .as_array()
            .unwrap()
            .iter()
            .map(|item| item["name"].as_str().unwrap().to_owned())
            .collect();
        names.sort();
        names
    }
}

/// A running `lqx`, which is killed when dropped.
pub struct Lqx {
    pub child: Child,
    out: NamedTempFile,
    err: NamedTempFile,
    timeout: Duration,
}

impl Lqx {
    pub fn input(&mut self, text: &str) -> &mut Self {
        let stdin = self.child.stdin.as_mut().unwrap();
        // A command that fails before it reads its input may have exited already.
        if let Err(error) = stdin.write_all(text.as_bytes()) {
            assert_eq!(error.kind(), std::io::ErrorKind::BrokenPipe);
        }
        self
    }

    #[track_caller]
    pub fn wait_for(&self, expected: &str) {
        assert!(
            eventually(|| self.text().contains(expected)),
            "expected `{expected}` in: {}",
            self.text()
        );
    }

    /// Returns standard error followed by standard output.
    #[track_caller]
    pub fn exits(&mut self, expected: i32) -> String {
        let status = self.status();
        print!("{}", self.text());
        assert_eq!(status, Some(expected));
        self.text()
    }

    /// Waits for the exit status. Returns `None` after a timeout.
    pub fn status(&mut self) -> Option<i32> {
        let _ = within(self.timeout, || self.child.try_wait().unwrap().is_some());
        self.child.try_wait().unwrap()?.code()
    }

    pub fn text(&self) -> String {
        fs::read_to_string(&self.err).unwrap() + &self.standard_output()
    }

    pub fn standard_output(&self) -> String {
        fs::read_to_string(&self.out).unwrap()
    }
}

impl Drop for Lqx {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub fn repository() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}
