//! A qcow2 overlay compared with `qemu-img bench` while it is fresh, and with a raw disk once it
//! is allocated. An encrypted disk compared with a plain one, and with QEMU's LUKS driver.
//!
//! `cargo bench --workspace --bench overlay -- [FOLDER [RUNS [FILTER]]]` measures the storage under
//! that folder. The contenders alternate. Each figure is a median with its range.
#![allow(unsafe_code)] // UNSAFETY: a backend is given addresses; see `DiskBackend::submit`.

use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use rustix::fs::{Advice, fadvise};
use vmm::crypt::Key;
use vmm::disk::qcow2::{self, Below, Format};
use vmm::disk::{self, Access, DiskBackend, DiskOp, IoVec};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const SIZE: u64 = 512 * MIB;
/// Visits a different cluster with each request, all over the disk.
const SCATTERED: u64 = 1009 * 64 * KIB + 4 * KIB;

/// The pattern of `qemu-img bench`: each request starts `step` bytes after the previous one. A
/// flush waits for the requests before it.
#[derive(Clone, Copy)]
struct Load {
    name: &'static str,
    write: bool,
    len: u64,
    step: u64,
    depth: usize,
    count: u64,
    flush_every: u64,
}

const FRESH: Load = Load {
    name: "4 KiB scattered, flush every 64",
    write: true,
    len: 4 * KIB,
    step: SCATTERED,
    depth: 16,
    count: 2048,
    flush_every: 64,
};

const FRESH_LOADS: [Load; 4] = [
    FRESH,
    Load {
        name: "4 KiB sequential, flush every 64",
        step: 4 * KIB,
        count: 8192,
        ..FRESH
    },
    Load {
        name: "64 KiB sequential, flush every 64",
        len: 64 * KIB,
        step: 64 * KIB,
        ..FRESH
    },
    Load {
        name: "4 KiB scattered, depth 1, flush each",
        depth: 1,
        count: 256,
        flush_every: 1,
        ..FRESH
    },
];

const ALLOCATED: Load = Load {
    name: "read 4 KiB scattered",
    write: false,
    count: 16384,
    flush_every: 16384,
    ..FRESH
};

const ALLOCATED_LOADS: [Load; 3] = [
    ALLOCATED,
    Load {
        name: "write 4 KiB scattered",
        write: true,
        ..ALLOCATED
    },
    Load {
        name: "write 4 KiB scattered, flush every 64",
        count: 8192,
        ..FRESH
    },
];

const LARGE: Load = Load {
    name: "read 1 MiB sequential, depth 4",
    write: false,
    len: MIB,
    step: MIB,
    depth: 4,
    count: SIZE / MIB,
    flush_every: SIZE / MIB,
};

const SERIAL: Load = Load {
    name: "read 4 KiB scattered, depth 1",
    depth: 1,
    count: 2048,
    flush_every: 2048,
    ..ALLOCATED
};

const ENCRYPTED_LOADS: [Load; 6] = [
    ALLOCATED_LOADS[0],
    ALLOCATED_LOADS[1],
    SERIAL,
    Load {
        name: "write 4 KiB scattered, depth 1",
        write: true,
        ..SERIAL
    },
    LARGE,
    Load {
        name: "write 1 MiB sequential, depth 4",
        write: true,
        ..LARGE
    },
];

/// Requests per second.
fn measure(disk: &mut dyn DiskBackend, load: &Load) -> f64 {
    let len = load.len as usize;
    let mut memory = vec![1_u8; len * load.depth + 4096];
    let aligned = memory.as_ptr().align_offset(4096);
    let buffers: Vec<_> = memory[aligned..]
        .chunks_exact_mut(len)
        .map(|part| [IoVec::new(part.as_mut_ptr(), len)])
        .collect();
    let mut free: Vec<usize> = (0..load.depth).collect();
    let start = Instant::now();
    for first in (0..load.count).step_by(load.flush_every as usize) {
        let mut numbers = first..first + load.flush_every;
        while !numbers.is_empty() || free.len() < load.depth {
            while let Some(&index) = free.last()
                && let Some(number) = numbers.next()
            {
                free.pop();
                let offset = number * load.step % SIZE;
                let op = match load.write {
                    true => DiskOp::Write { offset },
                    false => DiskOp::Read { offset },
                };
                // SAFETY: the memory outlives this loop, which awaits every completion.
                unsafe { disk.submit(index as u64, op, &buffers[index]) }.expect("submit");
            }
            disk.commit().expect("commit");
            disk.wait().expect("wait");
            disk.complete(&mut |index, moved| {
                assert_eq!(moved.expect("the request succeeds") as usize, len);
                free.push(index as usize);
            });
        }
        if load.write {
            disk::flush(disk).expect("flush");
        }
    }
    load.count as f64 / start.elapsed().as_secs_f64()
}

/// Requests per second by QEMU's own clock, or `None` if it lacks this kind of I/O.
fn measure_qemu(overlay: &Path, load: &Load, aio: &str) -> Option<f64> {
    let Load {
        len, step, depth, ..
    } = load;
    let (count, flush) = (load.count, load.flush_every);
    let arguments = format!(
        "bench -w -f qcow2 -t none -i {aio} --pattern=1 -s {len} -S {step} -d {depth} -c {count} \
         --flush-interval={flush}"
    );
    let mut command = Command::new("qemu-img");
    let output = command.args(arguments.split(' ')).arg(overlay).output();
    let text = String::from_utf8(output.ok()?.stdout).ok()?;
    let seconds = text.split("Run completed in ").nth(1)?.split(' ').next()?;
    Some(count as f64 / seconds.parse::<f64>().ok()?)
}

struct Files {
    base: PathBuf,
    overlay: PathBuf,
}

/// Opens a file with nothing of it in the page cache.
fn open_cold(path: &Path) -> OwnedFd {
    let file = File::options().read(true).write(true).open(path);
    let file = file.expect("the file exists");
    file.sync_all().expect("sync");
    fadvise(&file, 0, None, Advice::DontNeed).expect("the cache can be dropped");
    file.into()
}

impl Files {
    fn create(folder: &Path) -> Self {
        let (base, overlay) = (folder.join("base"), folder.join("overlay"));
        let mut file = File::create_new(&base).expect("the folder is writable");
        for _ in 0..SIZE / MIB {
            file.write_all(&[7; MIB as usize]).expect("there is space");
        }
        Self { base, overlay }
    }

    fn replace_overlay(&self) {
        let _ = std::fs::remove_file(&self.overlay);
        let file = File::create_new(&self.overlay).expect("the folder is writable");
        let (name, format) = ("base", Format::Raw);
        qcow2::create(&file, SIZE, Some(Below { name, format })).expect("there is space");
        drop((open_cold(&self.base), open_cold(&self.overlay)));
    }

    fn open_overlay(&self) -> Box<dyn DiskBackend> {
        let backing = vec![(open_cold(&self.base), Format::Raw)];
        qcow2::open(open_cold(&self.overlay), Access::ReadWrite, backing).expect("a valid chain")
    }
}

/// The median, and the text for it and the range.
fn summary(mut values: Vec<f64>, decimals: usize) -> (f64, String) {
    values.sort_by(f64::total_cmp);
    let [least, median, most] = [0, values.len() / 2, values.len() - 1].map(|at| values[at]);
    let text = format!("{median:.decimals$} ({least:.decimals$} to {most:.decimals$})");
    (median, text)
}

fn report(load: &Load, ours: Vec<f64>, other: &str, theirs: Vec<f64>) {
    let ratios = ours.iter().zip(&theirs).map(|(ours, theirs)| ours / theirs);
    let ratio = summary(ratios.collect(), 2).1;
    let (ours, theirs) = (summary(ours, 0).1, summary(theirs, 0).1);
    println!("{:38} {ours:26} {other:8} {theirs:26} {ratio}", load.name);
}

fn compare_fresh(files: &Files, load: &Load, runs: usize) {
    let mut ours = Vec::new();
    let mut qemu = ["io_uring", "native", "threads"].map(|aio| (aio, Vec::new()));
    for _ in 0..runs {
        files.replace_overlay();
        ours.push(measure(&mut *files.open_overlay(), load));
        for (aio, rates) in &mut qemu {
            files.replace_overlay();
            rates.extend(measure_qemu(&files.overlay, load, aio));
        }
    }
    let complete = qemu.into_iter().filter(|(_, rates)| rates.len() == runs);
    match complete.max_by_key(|(_, rates)| summary(rates.clone(), 0).0 as u64) {
        Some((aio, rates)) => report(load, ours, aio, rates),
        None => println!("{:38} {}; no qemu-img", load.name, summary(ours, 0).1),
    }
}

fn compare_allocated(files: &Files, loads: &[&Load], runs: usize) {
    files.replace_overlay();
    let fill = Load {
        len: MIB,
        step: MIB,
        count: SIZE / MIB,
        ..FRESH
    };
    measure(&mut *files.open_overlay(), &fill);
    for load in loads {
        let (mut overlay, mut raw) = (Vec::new(), Vec::new());
        for _ in 0..runs {
            overlay.push(measure(&mut *files.open_overlay(), load));
            let disk = disk::open(open_cold(&files.base), Access::ReadWrite);
            raw.push(measure(&mut *disk.expect("a valid volume"), load));
        }
        report(load, overlay, "raw", raw);
    }
}

/// Runs `qemu-img` with the secret `s`, and returns how many seconds it took.
fn time_qemu(folder: &Path, verb: &str, arguments: &str) -> f64 {
    let mut command = Command::new("qemu-img");
    command.args([verb, "--object", "secret,id=s,data=bench"]);
    command.args(arguments.split(' ')).current_dir(folder);
    let start = Instant::now();
    let output = command.output().expect("qemu-img is installed");
    assert!(output.status.success(), "{output:?}");
    start.elapsed().as_secs_f64()
}

/// MiB per second through QEMU's LUKS driver, without the time to start and to unlock.
///
/// `qemu-img bench` takes no secret, so this converts from or to the null driver. The LUKS driver
/// issues requests of 1 MiB, and its default cipher is ours.
fn measure_luks(folder: &Path, load: &Load) -> f64 {
    if !folder.join("luks").exists() {
        let options = "key-secret=s,iter-time=10,preallocation=full";
        time_qemu(
            folder,
            "create",
            &format!("-f luks -o {options} luks {SIZE}"),
        );
    }
    drop(open_cold(&folder.join("luks")));
    let convert = |from: &str, to: &str| {
        let options = format!("-t none -T none -m {} -W -n -S 0", load.depth);
        let arguments = format!("{options} --image-opts {from} --target-image-opts {to}");
        time_qemu(folder, "convert", &arguments)
    };
    let luks = "driver=luks,key-secret=s,file.filename=luks,file.aio=native";
    let null = format!("driver=null-co,size={SIZE}");
    let seconds = match load.write {
        true => convert(&null, luks),
        false => convert(luks, &null),
    };
    load.count as f64 / (seconds - convert("driver=null-co,size=0", luks))
}

fn compare_encrypted(folder: &Path, files: &Files, load: &Load, runs: usize) {
    let key = Key::generate().expect("the kernel has random numbers");
    let rate = |key: Option<&Key>| {
        let raw = disk::open(open_cold(&files.base), Access::ReadWrite).expect("a valid volume");
        measure(&mut *disk::encrypted::wrap(raw, key), load)
    };
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for _ in 0..runs {
        ours.push(rate(Some(&key)));
        theirs.push(match load.len {
            MIB => measure_luks(folder, load),
            _ => rate(None),
        });
    }
    let other = if load.len == MIB { "LUKS" } else { "plain" };
    report(load, ours, other, theirs);
}

fn main() {
    let mut arguments = std::env::args().skip(1).filter(|it| !it.starts_with("--"));
    let parent = arguments.next().map_or_else(std::env::temp_dir, Into::into);
    let runs = arguments
        .next()
        .map_or(5, |it| it.parse().expect("a number"));
    let filter = arguments.next().unwrap_or_default();
    let folder = tempfile::tempdir_in(parent).expect("the folder is writable");
    let files = Files::create(folder.path());
    let selected = |group: &str, load: &Load| format!("{group} {}", load.name).contains(&filter);

    println!("Fresh overlay, writes per second: ours, the fastest I/O mode of qemu-img, ratio");
    for load in FRESH_LOADS.iter().filter(|load| selected("fresh", load)) {
        compare_fresh(&files, load, runs);
    }
    let loads = ALLOCATED_LOADS.iter();
    let loads: Vec<_> = loads.filter(|load| selected("allocated", load)).collect();
    if !loads.is_empty() {
        println!("Allocated overlay, requests per second: ours, our raw disk, ratio");
        compare_allocated(&files, &loads, runs);
    }
    println!("Encrypted raw disk, requests per second: ours, plain or QEMU's LUKS, ratio");
    for load in ENCRYPTED_LOADS
        .iter()
        .filter(|load| selected("encrypted", load))
    {
        compare_encrypted(folder.path(), &files, load, runs);
    }
}
