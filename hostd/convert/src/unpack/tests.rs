//! Disks as `qemu-img`, `tar`, `zip` and the compressors write them.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use api::appliances::Appliance;
use api::images::ImageFormat;
use hostd_state::records::volumes::ImagePart;
use vmm::disk::content::{ImageFormat as Packed, Parts};

use super::{Scratch, Unpacker, open_disk};
use crate::convert::{ConvertError, Converter, Found, Job};
use crate::fixtures::OpenConverter;

/// A folder in which a test makes files with ordinary tools.
pub(crate) struct Folder(tempfile::TempDir);

impl Folder {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(crate) fn write(&self, name: &str, bytes: &[u8]) {
        fs::write(self.0.path().join(name), bytes).unwrap();
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.0.path().join(name)).unwrap()
    }

    pub(crate) fn run(&self, command: &str) {
        let mut shell = Command::new("sh");
        let done = shell
            .args(["-ec", command])
            .current_dir(&self.0)
            .output()
            .unwrap();
        assert!(done.status.success(), "{command}: {done:?}");
    }

    fn job(&self, name: &str, job: Job, volume: Option<&File>) -> Result<Found, ConvertError> {
        let image = File::open(self.0.path().join(name)).unwrap();
        OpenConverter.run(job, &image, volume, None)
    }

    pub(crate) fn appliance(&self, name: &str) -> Result<Appliance, ConvertError> {
        match self.job(name, Job::Appliance, None)? {
            Found::Appliance(vm) => Ok(*vm),
            other => panic!("{other:?}"),
        }
    }

    fn detect(&self, name: &str) -> Result<Found, ConvertError> {
        let format = Packed::Auto;
        self.job(name, Job::Examine { format }, None)
    }

    /// The content of a volume, and the bytes allocated to it.
    fn convert(&self, name: &str, part: Option<ImagePart>, size_bytes: u64) -> (Vec<u8>, u64) {
        let mut volume = tempfile::tempfile().unwrap();
        volume.set_len(size_bytes).unwrap();
        let job = Job::Convert {
            part,
            format: Packed::Auto,
            size_bytes,
        };
        self.job(name, job, Some(&volume)).unwrap();
        let mut content = Vec::new();
        volume.read_to_end(&mut content).unwrap();
        (content, volume.metadata().unwrap().blocks() * 512)
    }

    pub(crate) fn part(&self, name: &str, start: u64, size_bytes: u64) -> Vec<u8> {
        let part = ImagePart { start, length: 1 };
        self.convert(name, Some(part), size_bytes).0
    }
}

const SIZE: usize = 2 << 20;

/// A folder with the sparse file `d.raw`: 12 different blocks between holes, and a hole at the end.
fn with_disk() -> (Folder, Vec<u8>) {
    let mut disk = vec![0; SIZE];
    for (number, stretch) in disk.chunks_mut(128 << 10).take(12).enumerate() {
        let bytes = stretch.iter_mut().take(4096).enumerate();
        bytes.for_each(|(at, byte)| *byte = (at * (number + 1) % 251) as u8 | 1);
    }
    let folder = Folder::new();
    folder.write("dense", &disk);
    folder.run("cp --sparse=always dense d.raw");
    (folder, disk)
}

const CONVERT: &str = "c() { qemu-img convert -f raw d.raw \"$@\"; }";

/// Commands that turn `d.raw` into `out`, and the format that is detected.
const FORMS: [(&str, ImageFormat); 26] = [
    ("cp d.raw out", ImageFormat::Raw),
    ("c -O qcow2 -o extended_l2=on out", ImageFormat::Qcow2),
    (
        "c -O qcow2 -c -o compression_type=zstd out",
        ImageFormat::Qcow2,
    ),
    ("c -O vmdk out", ImageFormat::Vmdk),
    ("c -O vhdx -o block_size=1M out", ImageFormat::Vhdx),
    (
        "c -O vpc -o subformat=fixed,force_size=on out",
        ImageFormat::Vhd,
    ),
    ("c -O vdi out", ImageFormat::Vdi),
    ("c -O vdi -o static=on out", ImageFormat::Vdi),
    ("gzip < d.raw > out", ImageFormat::Archive),
    ("(gzip < d.raw; echo signed) > out", ImageFormat::Archive),
    (
        "split -b 700000 --filter=gzip d.raw > out",
        ImageFormat::Archive,
    ),
    (
        "split -b 700000 --filter=bzip2 d.raw > out",
        ImageFormat::Archive,
    ),
    (
        "split -b 700000 --filter=zstd d.raw > out",
        ImageFormat::Archive,
    ),
    (
        "split -b 700000 --filter=xz d.raw > out",
        ImageFormat::Archive,
    ),
    (
        "xz -T2 --block-size=1MiB -C sha256 < d.raw > out",
        ImageFormat::Archive,
    ),
    ("pzstd -q -c d.raw > out", ImageFormat::Archive),
    ("c -O qcow2 x; xz < x > out", ImageFormat::Archive),
    (
        "c -O vpc -o subformat=fixed,force_size=on x.vhd; zip -q - x.vhd dense | cat > out",
        ImageFormat::Archive,
    ),
    ("zip -q -fz x.zip d.raw; mv x.zip out", ImageFormat::Archive),
    ("zip -q -0 x.zip d.raw; mv x.zip out", ImageFormat::Archive),
    ("tar --format=oldgnu -Sczf out d.raw", ImageFormat::Archive),
    ("tar --format=pax -Scf out d.raw", ImageFormat::Archive),
    (
        "c -O vmdk -o subformat=monolithicFlat x.vmdk; tar cf out x*",
        ImageFormat::Archive,
    ),
    (
        "c -O vmdk -o subformat=twoGbMaxExtentFlat x.vmdk; tar cf out x*",
        ImageFormat::Archive,
    ),
    (
        "c -O vmdk -o subformat=twoGbMaxExtentSparse x.vmdk; tar cf out x*",
        ImageFormat::Archive,
    ),
    (SPANNED, ImageFormat::Archive),
];

/// An ESXi-style descriptor with a flat, a sparse, an offset and a zero extent.
const SPANNED: &str = r#"
    head -c 512K d.raw > x-flat.vmdk
    tail -c +524289 d.raw > y; qemu-img convert -f raw -O vmdk y x-s002.vmdk
    printf '# Disk DescriptorFile\r\nparentCID=ffffffff\r\nRW 1024 VMFS "x-flat.vmdk"\r\n' > x.vmdk
    printf 'RW 1024 SPARSE "x-s002.vmdk"\nRW 1024 FLAT "d.raw" 2048\nRW 1024 ZERO\n' >> x.vmdk
    tar cSf out x* d.raw"#;

#[test]
fn every_form_of_a_disk_is_detected_and_converts_to_the_same_sparse_volume() {
    for (command, format) in FORMS {
        let (folder, disk) = with_disk();
        folder.run(&format!("{CONVERT}; {command}"));
        let virtual_bytes = SIZE as u64;
        let expected = Found::Detected {
            format,
            virtual_bytes,
        };
        assert_eq!(folder.detect("out"), Ok(expected), "{command}");
        let (content, allocated) = folder.convert("out", None, virtual_bytes);
        assert!(content == disk, "{command}");
        assert!(allocated <= 64 << 10, "{command}: {allocated} bytes");
    }
}

#[test]
fn a_container_that_cannot_be_read_is_never_taken_as_raw() {
    for (command, cause) in [
        ("c -O qed out", "a QED image"),
        ("c -O parallels out", "a Parallels image"),
        ("c -O qcow out", "version 1"),
        ("c -O qcow2 -o data_file=x out", "an external data file"),
        (
            "c -O qcow2 x; qemu-img create -f qcow2 -b x -F qcow2 out",
            "a backing file",
        ),
        (
            "c -O vmdk x; qemu-img create -f vmdk -b x -F vmdk out",
            "a delta disk",
        ),
        (
            "c -O vmdk -o subformat=monolithicFlat out",
            "only a descriptor",
        ),
        (
            "c -O vmdk -o subformat=monolithicFlat x.vmdk; tar cf out x.vmdk",
            "`x-flat.vmdk` is missing",
        ),
        (
            "c -O vmdk -o subformat=monolithicFlat x.vmdk; truncate -s 1M x-*; tar cf out x*",
            "shorter than",
        ),
        (
            "cp d.raw e.img; tar cf out d.raw e.img",
            "not 2 (d.raw, e.img)",
        ),
        ("touch a.ovf; tar cf out d.raw a.ovf", "kind `ova`"),
        ("zip -q -P x x.zip d.raw; mv x.zip out", "encrypted"),
        ("xz --format=lzma < d.raw > out", "an LZMA file"),
        ("echo '<html>' > out", "a web page"),
        (
            "gzip < d.raw | head -c -4 > out",
            "gzip data cannot be decompressed",
        ),
        (
            "(gzip < d.raw; gzip < d.raw | head -c 2) > out",
            "gzip data cannot be decompressed",
        ),
        (
            "xz < d.raw | head -c -20 > out",
            "xz data cannot be decompressed",
        ),
        (
            "bzip2 < d.raw | head -c -4 > out",
            "bzip2 data cannot be decompressed",
        ),
        (
            "(zstd < d.raw | head -c -4; printf 1234) > out",
            "checksum mismatch",
        ),
        (
            "gzip < d.raw | gzip | gzip | gzip | gzip > out",
            "more than 4 layers",
        ),
    ] {
        let (folder, _) = with_disk();
        folder.run(&format!("{CONVERT}; {command}"));
        let error = folder.detect("out").expect_err(command);
        assert!(
            error.is_the_images() && error.to_string().contains(cause),
            "{command}: {error}"
        );
    }
}

/// Opens an image in memory with a scratch file of `budget` bytes, and reads its start.
fn read_start(bytes: Vec<u8>, budget: u64, limit: u64) -> Result<(), ConvertError> {
    let (file, mut heartbeat) = (Parts::new(bytes), || Ok(()));
    let scratch = Scratch::new(tempfile::tempfile().unwrap(), budget);
    let mut unpacker = Unpacker::new(&file, Some(scratch), &mut heartbeat);
    unpacker.limit = unpacker.limit.min(limit);
    let mut disk = open_disk(&file, Packed::Auto, &mut unpacker)?.content;
    let mut at = 0;
    for _ in 0..64 {
        let len = match disk.at(at)? {
            Some(vmm::disk::content::Stretch::Bytes(bytes)) => bytes.len() as u64,
            Some(vmm::disk::content::Stretch::Zeroes(len)) => len,
            None => break,
        };
        at += len;
        assert!(len > 0 && at <= disk.size());
    }
    Ok(())
}

#[test]
fn unpacking_stops_at_the_size_limit_and_when_space_runs_out() {
    let (folder, _) = with_disk();
    folder.run("gzip < d.raw > out; zip -q -fz x.zip d.raw");
    assert_eq!(read_start(folder.read("out"), 12 * 4096, u64::MAX), Ok(()));
    let full = read_start(folder.read("out"), 11 * 4096, u64::MAX);
    assert_eq!(full, Err(ConvertError::ScratchFull));
    let large = read_start(folder.read("out"), u64::MAX, 1 << 20).unwrap_err();
    assert!(
        large.to_string().contains("unpacks to more than"),
        "{large}"
    );

    // A declared size is refused before anything is written.
    let mut zip = folder.read("x.zip");
    let size = zip
        .windows(8)
        .rposition(|it| it == (SIZE as u64).to_le_bytes());
    zip[size.unwrap() + 5] = 1;
    let large = read_start(zip, 0, u64::MAX).unwrap_err();
    assert!(large.to_string().contains("more than 16 GiB"), "{large}");
}

/// Prints the conversion times of a disk of `LQX_GIB` GiB, a quarter of which is text.
#[test]
#[ignore = "measurement"]
fn figures_of_conversion_time_beside_qemu_img() {
    let gib: u64 = std::env::var("LQX_GIB").map_or(1, |gib| gib.parse().unwrap());
    let folder = Folder::new();
    folder.run(&format!(
        "head -c 192M /dev/urandom | base64 -w0 > data; for n in $(seq 0 {}); do \
         dd if=data of=d.raw bs=1M seek=$((n * 1024)) status=none; done; truncate -s {gib}G d.raw",
        gib - 1
    ));
    for options in [
        "qcow2",
        "vhdx",
        "qcow2 -c -o compression_type=zstd",
        "vmdk -o subformat=streamOptimized",
    ] {
        folder.run(&format!(
            "{CONVERT}; rm -f out; c -O {options} out; sync out"
        ));
        let start = std::time::Instant::now();
        folder.run("qemu-img convert -O raw out theirs");
        let theirs = start.elapsed();
        folder.run("rm theirs");
        let volume = File::create(folder.0.path().join("ours")).unwrap();
        volume.set_len(gib << 30).unwrap();
        let job = Job::Convert {
            part: None,
            format: Packed::Auto,
            size_bytes: gib << 30,
        };
        let start = std::time::Instant::now();
        folder.job("out", job, Some(&volume)).unwrap();
        let ours = start.elapsed();
        let mib = volume.metadata().unwrap().blocks() >> 11;
        folder.run("qemu-img compare -f raw -F raw ours d.raw; rm ours");
        println!("{options}: {ours:.2?}, qemu-img {theirs:.2?}, {mib} MiB allocated");
    }
    let status = fs::read_to_string("/proc/self/status").unwrap();
    println!(
        "{}",
        status.lines().find(|it| it.starts_with("VmHWM")).unwrap()
    );
}

pub(crate) mod fuzz {
    use super::*;

    /// Returns a seeded random number below its argument.
    pub(crate) type Next<'a> = &'a mut dyn FnMut(usize) -> usize;

    /// Runs a target that reports whether its input was accepted. Some inputs must be, and some not.
    pub(crate) fn run(target: impl Fn(Next<'_>) -> bool) {
        hostd_testing::fuzz(300, |random| target(&mut |limit| random.below(limit)));
    }

    /// Changes a few bytes, mostly in headers, and sometimes truncates.
    pub(crate) fn mutate(original: &[u8], next: Next<'_>) -> Vec<u8> {
        let mut bytes = original.to_vec();
        let len = bytes.len();
        for _ in 0..next(4) {
            let at = match next(5) {
                0 => next(512),
                1 => len.saturating_sub(next(512)),
                2 => next(len / 512) * 512 + next(180),
                3 => next(len >> 16) * 65536 + next(64),
                _ => next(len),
            };
            let value = [0, 0xff, b'7', next(256) as u8][next(4)];
            bytes
                .iter_mut()
                .skip(at)
                .take(1 + next(2) * 7)
                .for_each(|it| *it = value);
            // A valid checksum lets a changed tar header reach the parser.
            let block = bytes
                .get_mut(at / 512 * 512..)
                .and_then(|it| it.get_mut(..512));
            if let Some(block) = block.filter(|block| block[257..262] == *b"ustar") {
                let mut header = tar::Header::from_byte_slice(block).clone();
                header.set_cksum();
                block.copy_from_slice(header.as_bytes());
            }
        }
        bytes.truncate(if next(10) == 0 { next(len) } else { len });
        bytes
    }

    #[test]
    fn fuzz_disk_containers() {
        let seeds = FORMS.map(|(command, _)| {
            let (folder, _) = with_disk();
            folder.run(&format!("{CONVERT}; {command}"));
            folder.read("out")
        });
        run(|next| {
            let seed = &seeds[next(seeds.len())];
            read_start(mutate(seed, next), 16 << 20, 16 << 20).is_ok()
        });
    }
}
