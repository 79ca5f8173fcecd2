//! Debian's Network UPS Tools server with one simulated UPS.
//!
//! Only `upsd` and `dummy-ups` run. `upsmon`, which would power off this machine, is in another
//! package. The development cluster's tests include this file, so it uses only `ports`.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

/// The name of the UPS on the server.
pub const DEVICE: &str = "dummy";

/// A running server. Dropping it ends its processes.
#[derive(Debug)]
pub struct NutServer {
    /// The server's port on loopback.
    pub port: u16,
    /// The unpacked package.
    root: PathBuf,
    dir: PathBuf,
    /// The driver, then the server.
    processes: Vec<Child>,
}

impl NutServer {
    /// Starts the package unpacked in `root`, on mains power. The configuration is the package's
    /// own, with only the UPS and the port added.
    pub fn start(root: &Path, dir: &Path) -> Result<Self> {
        let port = hostd_testing::ports::reserve(0)?;
        // The driver reads a `.seq` file again and again, whatever its modification time.
        let device = format!("[{DEVICE}]\ndriver = dummy-ups\nport = ups.seq\n");
        for (file, addition) in [
            ("ups.conf", device),
            ("upsd.conf", format!("LISTEN 127.0.0.1 {port}\n")),
            ("upsd.users", String::new()),
        ] {
            let default = fs::read_to_string(root.join("etc/nut").join(file))?;
            fs::write(dir.join(file), format!("{default}\n{addition}"))?;
        }
        let mut server = Self {
            port,
            root: root.to_owned(),
            dir: dir.to_owned(),
            processes: Vec::new(),
        };
        server.write("OL", 1800)?;
        server.spawn("dummy-ups", &["-a", DEVICE])?;
        server.spawn("upsd", &[])?;
        server.set("OL", 1800)?;
        Ok(server)
    }

    /// Changes what the UPS reports, and waits until the server does so too.
    pub fn set(&self, status: &str, runtime_seconds: u32) -> Result<()> {
        self.write(status, runtime_seconds)?;
        let deadline = Instant::now() + Duration::from_secs(60);
        while !(self.status()).is_ok_and(|it| it.contains(&format!("\"{status}\""))) {
            ensure!(
                Instant::now() < deadline,
                "the server says {:?}",
                self.status()
            );
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    fn status(&self) -> Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        stream.write_all(format!("GET VAR {DEVICE} ups.status\n").as_bytes())?;
        Ok(BufReader::new(stream)
            .lines()
            .next()
            .context("no reply")??)
    }

    fn write(&self, status: &str, runtime_seconds: u32) -> Result<()> {
        let text = format!("battery.runtime: {runtime_seconds}\nups.status: {status}\n");
        let (new, file) = (self.dir.join("ups.new"), self.dir.join("ups.seq"));
        fs::write(&new, text)?;
        Ok(fs::rename(new, file)?)
    }

    /// Ends the driver, as if the cable to the UPS were pulled.
    pub fn stop_driver(&mut self) -> Result<()> {
        Ok(self.processes.first_mut().context("no driver")?.kill()?)
    }

    fn spawn(&mut self, program: &str, arguments: &[&str]) -> Result<()> {
        let user = String::from_utf8(Command::new("id").arg("-un").output()?.stdout)?;
        // Debian 13 has moved the files into /usr.
        let places = ["lib/nut", "usr/lib/nut", "usr/libexec/nut"];
        let mut paths = places.iter().map(|it| self.root.join(it).join(program));
        let path = paths.find(|it| it.exists());
        let libraries = ["lib", "usr/lib"].map(|it| self.root.join(it).join("x86_64-linux-gnu"));
        let log = File::create(self.dir.join(format!("{program}.log")))?;
        let child = Command::new(path.with_context(|| format!("the package lacks {program}"))?)
            .args(arguments)
            .args(["-F", "-u", user.trim()])
            .envs(["NUT_CONFPATH", "NUT_STATEPATH", "NUT_ALTPIDPATH"].map(|it| (it, &self.dir)))
            .env("LD_LIBRARY_PATH", std::env::join_paths(libraries)?)
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        self.processes.push(child);
        Ok(())
    }
}

impl Drop for NutServer {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
