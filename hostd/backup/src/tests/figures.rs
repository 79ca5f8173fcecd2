//! Measurements for `docs/benchmarks/backup.md`.

use std::env;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use super::s3_server::{self, Server};
use super::*;

/// A disk whose chunks all differ, and begin with the given random bytes. The rest is constant.
struct Generated(Vec<u8>);

impl DiskSource for Generated {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> std::io::Result<()> {
        buffer.copy_from_slice(&vec![b'x'; buffer.len()]);
        buffer[..self.0.len()].copy_from_slice(&self.0);
        for block in buffer.chunks_mut(64 << 10) {
            block[..8].copy_from_slice(&offset.to_le_bytes());
        }
        Ok(())
    }
}

fn sizes_gib(variable: &str, default: &str) -> Vec<usize> {
    let list = env::var(variable).unwrap_or_else(|_| default.into());
    list.split(',').map(|it| it.parse().unwrap()).collect()
}

/// Prints the elapsed time, and the CPU time of this process and its children.
fn timed<T>(label: &str, work: impl FnOnce() -> T) -> T {
    let cpu_seconds = || {
        let stat = fs::read_to_string("/proc/self/stat").unwrap();
        let ticks = stat
            .rsplit(')')
            .next()
            .unwrap()
            .split_whitespace()
            .skip(11)
            .take(4);
        ticks.map(|it| it.parse::<f64>().unwrap()).sum::<f64>() / 100.0
    };
    let (started, before) = (Instant::now(), cpu_seconds());
    let result = work();
    println!(
        "{label}: {:.2?} elapsed, {:.2} s CPU",
        started.elapsed(),
        cpu_seconds() - before
    );
    result
}

#[test]
#[ignore = "measurement"]
fn figures_of_backup_time_beside_restic() {
    for gib in sizes_gib("LQX_BACKUP_GIB", "1") {
        let (fixture, size) = (Fixture::new(), gib << 30);
        let Some(restic) = restic(fixture.directory.path().join("restic")) else {
            return;
        };
        let path = fixture.directory.path().join(DISK);
        let (file, source) = (
            File::create_new(&path).unwrap(),
            Generated(noise(1, MIB / 2)),
        );
        let mut chunk = vec![0; MIB];
        for offset in (0..size as u64).step_by(MIB) {
            source.read_at(&mut chunk, offset).unwrap();
            file.write_all_at(&chunk, offset).unwrap();
        }
        file.sync_all().unwrap();
        stdout(restic(&["init", "--repository-version", "2"]));
        let (target, progress) = (Target::Directory(fixture.root()), &Progress::default());
        // Both programs derive the key in each run.
        let open = || Repository::open(&target, PASSPHRASE, "host1").unwrap();
        let stock = || stdout(restic(&["backup", path.to_str().unwrap()]));
        let mut request = request(&file, size);
        println!("{gib} GiB");
        timed("open", open);
        timed("full, restic", stock);
        let parent = timed("full", || open().backup(&request, progress).unwrap()).id;

        let changed = noise(2, MIB);
        let mut extents = Vec::new();
        for offset in (0..size as u64).step_by(100 * MIB) {
            Generated(changed[..MIB / 2].to_vec())
                .read_at(&mut chunk, offset)
                .unwrap();
            file.write_all_at(&chunk, offset).unwrap();
            extents.push(offset..offset + CHUNK_BYTES);
        }
        file.sync_all().unwrap();
        request.disks[0].changes = Some(Changes { parent, extents });
        timed("1 % changed, restic", stock);
        let made = timed("1 % changed", || open().backup(&request, progress).unwrap());
        assert!(made.stats.read_bytes < size as u64 / 90);
        timed("restore", || {
            let reader = open().reader(made.id, progress).unwrap();
            reader.restore(DISK, &mut |_, _| Ok(()), progress).unwrap()
        });
    }
}

#[test]
#[ignore = "measurement"]
fn figures_of_backup_memory() {
    for gib in sizes_gib("LQX_BACKUP_GIB", "1,10") {
        let (fixture, progress) = (Fixture::new(), &Progress::default());
        let (repository, source) = (&fixture.repository, Generated(noise(1, MIB / 8)));
        let made = repository
            .backup(&request(&source, gib << 30), progress)
            .unwrap();
        repository.verify(made.id, progress).unwrap();
        prune(repository).unwrap();
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let peak = status
            .split_once("VmHWM:")
            .unwrap()
            .1
            .split_whitespace()
            .next()
            .unwrap();
        let peak_mib = peak.parse::<u64>().unwrap() >> 10;
        println!("{gib} GiB: peak resident memory {peak_mib} MiB");
        assert!(peak_mib <= 256);
    }
}

#[test]
#[ignore = "measurement"]
fn figures_of_restore_with_latency() {
    for gib in sizes_gib("LQX_BACKUP_GIB", "2") {
        let (fixture, progress) = (Fixture::new(), &Progress::default());
        let source = Generated(noise(1, MIB / 2));
        let made = (fixture.repository).backup(&request(&source, gib << 30), progress);
        let (id, (server, config)) = (made.unwrap().id, Server::start(&fixture));
        let repository = s3_server::open(&config);
        // The first run fills the server's page cache.
        let [_, near, far] = [0, 0, 100].map(|latency_ms| {
            server.latency_ms.store(latency_ms, Relaxed);
            let label = format!("{gib} GiB, {latency_ms} ms");
            let open = || repository.reader(id, progress).unwrap();
            let reader = timed(&format!("{label}, opening"), open);
            let started = Instant::now();
            timed(&format!("{label}, data"), || {
                reader.restore(DISK, &mut |_, _| Ok(()), progress).unwrap()
            });
            started.elapsed().as_secs_f64()
        });
        println!("speed with latency: {:.0} %", 100.0 * near / far);
    }
}

#[test]
#[ignore = "measurement"]
fn figures_of_an_unchanged_backup_by_repository_size() {
    let (fixture, progress) = (Fixture::new(), &Progress::default());
    let (server, config) = Server::start(&fixture);
    let source = Generated(noise(1, 64));
    let mut request = request(&source, 1 << 30);
    let parent = fixture.repository.backup(&request, progress).unwrap().id;
    let extents = Vec::new();
    request.disks[0].changes = Some(Changes { parent, extents });
    let mut stored_gib = 1;
    for (seed, gib) in (1..).zip(sizes_gib("LQX_REPOSITORY_GIB", "20,200")) {
        // Each small blob stands for a chunk.
        cache::add_blobs(&fixture.repository, seed, (gib - stored_gib) << 10);
        stored_gib = gib;
        for (label, survey) in [("with a survey", true), ("cached", false)] {
            server.requests.lock().unwrap().clear();
            // What the daemon does for each backup, including the derivation of the key.
            let made = timed(&format!("{gib} GiB, {label}"), || {
                let directory = fixture.directory.path().join("cache");
                let repository = s3_server::open(&config).with_cache(directory);
                repository.update_cache(survey, progress).unwrap();
                repository.backup(&request, progress).unwrap()
            });
            assert_eq!(made.stats.reused_bytes, 1 << 30);
            println!("{} requests", server.requests.lock().unwrap().len());
        }
    }
}

#[test]
#[ignore = "measurement"]
fn figures_of_backing_up_1_gib_in_10_tib() {
    let source = Generated(noise(1, MIB / 2));
    for gib in [1, 10 << 10, 1, 10 << 10] {
        let (fixture, size) = (Fixture::new(), gib << 30);
        let mut request = request(&source, size);
        // 1,024 extents of 1 MiB, evenly spread.
        let stride = size as u64 / 1024;
        let gap = |number: u64| number * stride + CHUNK_BYTES..(number + 1) * stride;
        request.disks[0].zero = (0..1024).map(gap).collect();
        let backup = || fixture.repository.backup(&request, &Progress::default());
        let stats = timed(&format!("1 GiB in {gib} GiB"), backup).unwrap().stats;
        assert_eq!(stats.read_bytes >> 20, 1024);
    }
    let status = fs::read_to_string("/proc/self/status").unwrap();
    println!(
        "{}",
        status.lines().find(|it| it.starts_with("VmHWM")).unwrap()
    );
}
