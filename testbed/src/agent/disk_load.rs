//! A direct I/O load on a block device, which runs unchanged on a host and in a guest.
//!
//! `lab-agent disk-load DEVICE read|write random|sequential BYTES THREADS SECONDS` prints the
//! requests per second. Each thread has one request in flight, like a job of fio's `psync` engine.
//! Two more arguments, `FIRST_MIB MIB`, restrict the load to a part of the device.
//! Writes destroy the device's contents, and their time includes a final flush.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use rustix::fs::OFlags;

const ALIGNMENT: usize = 4096;
/// Multiplying by this number scatters consecutive integers (Fibonacci hashing).
const SCATTER: u64 = 0x9e37_79b9_7f4a_7c15;

pub(super) fn main(arguments: &[String]) -> Result<()> {
    let [path, direction, pattern, bytes, threads, seconds, part @ ..] = arguments else {
        bail!("usage: disk-load DEVICE read|write random|sequential BYTES THREADS SECONDS");
    };
    let writes = is_second(direction, ["read", "write"])?;
    let is_random = is_second(pattern, ["sequential", "random"])?;
    let (bytes, threads): (usize, usize) = (bytes.parse()?, threads.parse()?);
    let duration = Duration::from_secs(seconds.parse()?);
    let mut device = File::options()
        .read(true)
        .write(writes)
        .custom_flags(OFlags::DIRECT.bits().cast_signed())
        .open(path)
        .with_context(|| format!("opening {path}"))?;
    let (first, length) = match part {
        [] => (0, device.seek(SeekFrom::End(0))?),
        [first, mib] => (first.parse::<u64>()? << 20, mib.parse::<u64>()? << 20),
        _ => bail!("a part of the device is FIRST_MIB MIB"),
    };
    let blocks = length.checked_div(bytes as u64).unwrap_or(0);
    ensure!(blocks > 0, "{path} holds no request of {bytes} bytes");

    let (requests, started) = (AtomicU64::new(0), Instant::now());
    let job = || -> io::Result<()> {
        let mut memory = vec![0x5a_u8; bytes + ALIGNMENT];
        let from = memory.as_ptr().align_offset(ALIGNMENT);
        let buffer = &mut memory[from..from + bytes];
        while started.elapsed() < duration {
            let mut block = requests.fetch_add(1, Ordering::Relaxed);
            if is_random {
                block = block.wrapping_mul(SCATTER) >> 32;
            }
            let offset = first + block % blocks * bytes as u64;
            match writes {
                true => device.write_all_at(buffer, offset)?,
                false => device.read_exact_at(buffer, offset)?,
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| -> Result<()> {
        let jobs: Vec<_> = (0..threads).map(|_| scope.spawn(job)).collect();
        for job in jobs {
            job.join().map_err(|_| anyhow!("a thread panicked"))??;
        }
        Ok(())
    })?;
    if writes {
        device.sync_data()?;
    }
    let requests = requests.load(Ordering::Relaxed) as f64;
    println!("{:.3}", requests / started.elapsed().as_secs_f64());
    Ok(())
}

fn is_second(word: &str, choices: [&str; 2]) -> Result<bool> {
    ensure!(choices.contains(&word), "`{word}` is not in {choices:?}");
    Ok(word == choices[1])
}
