//! The serial console and display of a simulated VM.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use api::ids::VmId;
use api::vms::VmExit;
use futures_util::future::BoxFuture;
use hostd::vms::Phase;
use hostd::vms::VmProcesses;
use hostd_fake::FakeLauncher;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::agent::SimulatedAgents;
use crate::counters;

const BANNER: &[u8] = b"Simulated VM: no guest is running. Input is echoed.\r\n";
const WIDTH: u16 = 640;
const HEIGHT: u16 = 400;
const CELL_PIXELS: usize = 10;
const PICTURE: [&[u8]; 5] = [
    b"### # #   # # # #   ### ### ### ## ",
    b"#   # ## ## # # #   # #  #  #   # #",
    b"### # # # # # # #   ###  #  ##  # #",
    b"  # # #   # # # #   # #  #  #   # #",
    b"### # #   # ### ### # #  #  ### ## ",
];

pub(crate) struct SimulatedVms(pub(crate) FakeLauncher, pub(crate) SimulatedAgents);

impl SimulatedVms {
    /// Opens a stream that, like a real console, closes with its VM process.
    fn open<F>(&self, vm: VmId, serve: impl FnOnce(UnixStream) -> F) -> io::Result<UnixStream>
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let launcher = self.0.clone();
        launcher.size(vm).ok_or(io::ErrorKind::NotFound)?;
        let (client, guest) = UnixStream::pair()?;
        let serving = tokio::spawn(serve(guest));
        tokio::spawn(async move {
            while launcher.size(vm).is_some() && !serving.is_finished() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            serving.abort();
        });
        Ok(client)
    }
}

impl VmProcesses for SimulatedVms {
    fn connect(&self, vm: VmId) -> BoxFuture<'_, io::Result<UnixStream>> {
        Box::pin(async move {
            let name = self.0.name(vm).unwrap_or_default();
            match name.starts_with(api::images::TestGuest::NAME_PREFIX) {
                true => self.open(vm, crate::test_guest::serial),
                false => self.open(vm, |stream| serial(stream, self.0.clone(), vm)),
            }
        })
    }

    fn display(&self, vm: VmId) -> BoxFuture<'_, io::Result<UnixStream>> {
        Box::pin(async move { self.open(vm, display) })
    }

    fn agent(&self, vm: VmId) -> BoxFuture<'_, io::Result<UnixStream>> {
        let is_tools = self.0.platform(vm).is_some_and(|it| it.tools.is_some());
        Box::pin(async move { self.open(vm, |stream| self.1.clone().serve(stream, vm, is_tools)) })
    }

    fn renew(&self, vm: VmId) -> BoxFuture<'_, Result<Duration, String>> {
        let pause = self.0.size(vm).map(|_| Duration::ZERO);
        Box::pin(async move { pause.ok_or_else(|| "the simulated VM is not running".to_owned()) })
    }

    fn guest_interfaces(&self, vm: VmId) -> Vec<api::guests::GuestInterface> {
        vec![crate::agent::interface(vm)]
    }

    fn guest_file_systems(&self, _: VmId) -> Vec<api::guests::GuestFileSystem> {
        vec![api::guests::GuestFileSystem {
            mount_point: "/".to_owned(),
            kind: "ext4".to_owned(),
            used_bytes: Some(4 << 30),
            total_bytes: Some(20 << 30),
        }]
    }

    fn output(&self, _: VmId) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(async { Ok(BANNER.to_vec()) })
    }

    fn counters(&self, vm: VmId) -> BoxFuture<'_, BTreeMap<String, u64>> {
        Box::pin(async move { counters::of_vmm(&self.0, vm).unwrap_or_default() })
    }
}

/// Echoes input. Entering `crash` panics the guest, `bsod` reports a blue screen, and `stall` stops
/// a device.
async fn serial(mut stream: UnixStream, launcher: FakeLauncher, vm: VmId) -> io::Result<()> {
    stream.write_all(BANNER).await?;
    let (mut recent, mut incidents) = ([0; 6], hostd::vms::Incidents::default());
    loop {
        recent.rotate_left(1);
        recent[5] = stream.read_u8().await?;
        match &recent {
            b"crash\r" => launcher.becomes(vm, Phase::Ended(VmExit::GuestPanic)),
            [.., b'b', b's', b'o', b'd', b'\r'] => {
                incidents.crash = Some("simulated stop code 0x0000007B".to_owned());
                launcher.set_incidents(vm, incidents.clone());
            }
            b"stall\r" => {
                incidents.stopped_device = Some("disk.0: simulated failure".to_owned());
                launcher.set_incidents(vm, incidents.clone());
            }
            [.., b'\r'] => stream.write_all(b"\r\n").await?,
            [.., byte] => stream.write_u8(*byte).await?,
        }
    }
}

/// Serves a fixed picture over RFB (RFC 6143) and discards input. The picture is grey, which
/// suits every 32-bit pixel format.
async fn display(mut stream: UnixStream) -> io::Result<()> {
    // The version, the security type None and its result, each with the length of the answer.
    for (message, answer) in [(&b"RFB 003.008\n"[..], 12), (&[1, 1], 1), (&[0; 4], 1)] {
        stream.write_all(message).await?;
        skip(&mut stream, answer).await?;
    }
    let size = [WIDTH.to_be_bytes(), HEIGHT.to_be_bytes()].concat();
    let format = [32, 24, 0, 1, 0, 255, 0, 255, 0, 255, 16, 8, 0, 0, 0, 0];
    stream
        .write_all(&[&size[..], &format, b"\0\0\0\x09simulated"].concat())
        .await?;
    loop {
        // Each client message has a type, then padding or a flag (§7.5).
        let rest = match stream.read_u16().await?.to_be_bytes() {
            [0, _] => 18,
            [2, _] => 4 * u64::from(stream.read_u16().await?),
            [3, 0] => {
                let one_rectangle = [0, 0, 0, 1, 0, 0, 0, 0];
                stream
                    .write_all(&[&one_rectangle[..], &size, &[0; 4], &pixels()].concat())
                    .await?;
                8
            }
            [3, _] => 8,
            [4, _] => 6,
            [5, _] => 4,
            [6, _] => {
                skip(&mut stream, 2).await?;
                stream.read_u32().await?.into()
            }
            _ => return Err(io::ErrorKind::InvalidData.into()),
        };
        skip(&mut stream, rest).await?;
    }
}

async fn skip(stream: &mut UnixStream, bytes: u64) -> io::Result<u64> {
    tokio::io::copy(&mut stream.take(bytes), &mut tokio::io::sink()).await
}

fn pixels() -> Vec<u8> {
    let [columns, rows] = [WIDTH, HEIGHT].map(|pixels| usize::from(pixels) / CELL_PIXELS);
    let (left, top) = ((columns - PICTURE[0].len()) / 2, (rows - PICTURE.len()) / 2);
    let cell = |x: usize, y: usize| PICTURE.get(y.checked_sub(top)?)?.get(x.checked_sub(left)?);
    let mut pixels = Vec::new();
    for y in 0..rows {
        let shades = (0..columns).map(|x| if cell(x, y) == Some(&b'#') { 200u8 } else { 24 });
        let line: Vec<_> = shades.flat_map(|shade| [shade; 4 * CELL_PIXELS]).collect();
        pixels.extend(line.repeat(CELL_PIXELS));
    }
    pixels
}
