//! Image conversion in its sandboxed process.

use api::FaultCode;

use super::*;

/// An image of `size` bytes all of which are in the one cluster that it has.
fn repeating_image(size: u64) -> Vec<u8> {
    let mut image = hostd::fake::qcow2_image(size, &[7; 1 << 16]);
    let l2 = 4 << 16;
    let entry: [u8; 8] = image[l2..l2 + 8].try_into().unwrap();
    for number in 0..usize::try_from(size >> 16).unwrap() {
        image[l2 + 8 * number..l2 + 8 * number + 8].copy_from_slice(&entry);
    }
    image
}

/// The first child of ours that reads an image and has a system call filter, standing still. The other tests have
/// children too.
fn stopped_child() -> rustix::process::Pid {
    let me = std::process::id();
    let until = std::time::Instant::now() + Duration::from_secs(30);
    while std::time::Instant::now() < until {
        for task in fs::read_dir(format!("/proc/{me}/task")).unwrap() {
            let children = task.unwrap().path().join("children");
            let children = fs::read_to_string(children).unwrap_or_default();
            for child in children.split_whitespace() {
                let read = |file: &str| fs::read_to_string(format!("/proc/{child}/{file}"));
                if read("cmdline").is_ok_and(|line| line == "hostd\0convert\0")
                    && read("status").is_ok_and(|status| status.contains("Seccomp:\t2"))
                {
                    let pid = rustix::process::Pid::from_raw(child.parse().unwrap()).unwrap();
                    let stop = rustix::process::Signal::STOP;
                    rustix::process::kill_process(pid, stop).unwrap();
                    return pid;
                }
            }
        }
        std::thread::yield_now();
    }
    panic!("no child locked itself in");
}

/// The first file is converted while it is looked at, the second one is cut off in the middle.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_image_is_read_inside_the_walls_and_a_torn_volume_does_not_stay() {
    const SIZE: u64 = 64 << 20;
    let folder = tempfile::tempdir().unwrap();
    let Some(config) = launch_config(folder.path()) else {
        return;
    };
    let data = folder.path().join("data");
    let converter = Arc::new(ConvertProcess {
        program: config.program,
        root: folder.path().join("convert"),
    });
    let open = || {
        let pool = FileVolumes::open_pool(&data).unwrap();
        pool.with_converter(converter.clone()).standalone()
    };
    let pool = open();
    let image = ImageId::mint();
    fs::write(
        data.join("images").join(image.to_string()),
        repeating_image(SIZE),
    )
    .unwrap();
    let wanted = || VolumePlan {
        kind: Default::default(),
        volume: VolumeId::mint(),
        size_bytes: SIZE,
        from: Some(Source {
            image,
            format: ImageFormat::Qcow2,
            part: None,
            linked: None,
        }),
    };
    let begin = |plan: VolumePlan| {
        let pool = pool.clone();
        let progress = watch::Sender::new(Percent(0));
        let told = progress.subscribe();
        (
            tokio::spawn(async move { pool.create(plan, progress).await }),
            told,
        )
    };

    let plan = wanted();
    let (whole, told) = begin(plan.clone());
    let child = tokio::task::spawn_blocking(stopped_child).await.unwrap();
    let pid = u32::try_from(child.as_raw_pid()).unwrap();
    let uid = (UID_FIRST - 1).to_string();
    assert!(status(pid, "Uid").split_whitespace().all(|id| id == uid));
    assert!(status(pid, "Gid").split_whitespace().all(|id| id == uid));
    for set in ["CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"] {
        assert_eq!(status(pid, set), "0000000000000000", "{set}");
    }
    assert_eq!(status(pid, "NoNewPrivs"), "1");
    assert_eq!(status(pid, "Threads"), "1");
    for kind in ["pid", "mnt", "net", "ipc", "uts"] {
        let link = |of: &str| fs::read_link(format!("/proc/{of}/ns/{kind}")).unwrap();
        assert_ne!(link(&pid.to_string()), link("self"), "{kind}");
    }
    let its_root = fs::read_dir(format!("/proc/{pid}/root")).unwrap();
    assert_eq!(its_root.count(), 0, "its root is empty");
    let mut files: Vec<String> = held_by(pid)
        .into_iter()
        .filter(|file| file != "/dev/null" && !file.starts_with("pipe:"))
        .collect();
    files.retain(|file| !file.starts_with("/memfd:convert-config"));
    files.sort();
    let top = data.canonicalize().unwrap();
    let [read, written] = <[String; 2]>::try_from(files).unwrap();
    let named = |folder: &str, id: String| top.join(folder).join(id).display().to_string();
    assert_eq!(read, named("images", image.to_string()));
    let unfinished = written.strip_prefix(&named("volumes", plan.volume.to_string()));
    assert!(
        unfinished.is_some_and(|rest| rest.ends_with(".tmp")),
        "{written}"
    );
    let limits = fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
    let limit = |name: &str| {
        let line = limits.lines().find(|line| line.starts_with(name)).unwrap();
        let hard = line[name.len()..].split_whitespace().nth(1).unwrap();
        hard.to_owned()
    };
    assert_eq!(limit("Max file size"), SIZE.to_string());
    assert_eq!(limit("Max address space"), (512_u64 << 20).to_string());
    assert_eq!(pool.list().await.unwrap(), [], "half a volume is none");
    rustix::process::kill_process(child, rustix::process::Signal::CONT).unwrap();
    whole.await.unwrap().unwrap();
    assert_eq!(*told.borrow(), Percent(100));
    let mut volume = fs::File::open(data.join(format!("volumes/{}.raw", plan.volume))).unwrap();
    let mut piece = vec![0; 1 << 20];
    let mut length = 0;
    loop {
        let got = std::io::Read::read(&mut volume, &mut piece).unwrap();
        if got == 0 {
            break;
        }
        assert!(piece[..got].iter().all(|byte| *byte == 7), "at {length}");
        length += got as u64;
    }
    assert_eq!(length, SIZE);
    pool.remove(plan.volume).await.unwrap();

    let (torn, _told) = begin(wanted());
    let child = tokio::task::spawn_blocking(stopped_child).await.unwrap();
    rustix::process::kill_process(child, rustix::process::Signal::KILL).unwrap();
    let fault = torn.await.unwrap().unwrap_err();
    assert_eq!(fault.code, FaultCode::ConversionFailed);
    assert!(fault.cause.contains("killed by signal 9"), "{fault:?}");
    assert_eq!(fs::read_dir(data.join("volumes")).unwrap().count(), 0);

    // Another format, and its zlib, behind the same walls.
    let foreign = ImageId::mint();
    fs::write(
        data.join("images").join(foreign.to_string()),
        hostd::fake::vmdk_image(SIZE, &[9; 5 << 20]),
    )
    .unwrap();
    let mut plan = wanted();
    plan.from = Some(Source {
        image: foreign,
        format: ImageFormat::Vmdk,
        part: None,
        linked: None,
    });
    let (whole, _told) = begin(plan.clone());
    whole.await.unwrap().unwrap();
    let volume = fs::read(data.join(format!("volumes/{}.raw", plan.volume))).unwrap();
    let (content, rest) = volume.split_at(5 << 20);
    assert!(content.iter().all(|byte| *byte == 9));
    assert!(rest.iter().all(|byte| *byte == 0) && volume.len() as u64 == SIZE);
    pool.remove(plan.volume).await.unwrap();

    // An archive, its description and its checksums too.
    let exported = ImageId::mint();
    let ova = hostd::fake::ova(hostd::fake::DESCRIPTION, [b"a", &[5; 1 << 20]]);
    // Compressed, so that the converter also needs its scratch file.
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::Write::write_all(&mut gzip, &ova).unwrap();
    let ova = gzip.finish().unwrap();
    fs::write(data.join("images").join(exported.to_string()), ova).unwrap();
    let store = FileImages::open_store(&data).unwrap();
    let store = store.with_converter(converter.clone());
    let Ok(Found::Appliance(vm)) = store.examine(exported, Job::Appliance).await else {
        panic!("no appliance");
    };
    assert_eq!((vm.vcpus, vm.nics.len()), (2, 2));
    let mut plan = wanted();
    plan.from = Some(Source {
        image: exported,
        format: ImageFormat::Vmdk,
        linked: None,
        part: Some(ImagePart {
            start: vm.disks[1].start,
            length: vm.disks[1].length,
        }),
    });
    let (whole, _told) = begin(plan.clone());
    whole.await.unwrap().unwrap();
    let volume = fs::read(data.join(format!("volumes/{}.raw", plan.volume))).unwrap();
    assert!(volume[..1 << 20].iter().all(|byte| *byte == 5));
    assert!(volume[1 << 20..].iter().all(|byte| *byte == 0));
    pool.remove(plan.volume).await.unwrap();

    // Overlays, merged into another one and into a raw file.
    let volume = VolumeId::mint();
    let plan = VolumePlan {
        kind: Default::default(),
        volume,
        from: None,
        ..wanted()
    };
    let (whole, _told) = begin(plan);
    whole.await.unwrap().unwrap();
    let overlay = |number| Overlay { volume, number };
    pool.create_overlay(overlay(1), 0, SIZE, false)
        .await
        .unwrap();
    let mut bytes = hostd::fake::qcow2_image(SIZE, &[6; 1 << 16]);
    // Its backing file's name, which nobody follows.
    bytes[8..16].copy_from_slice(&512_u64.to_be_bytes());
    bytes[16..20].copy_from_slice(&1_u32.to_be_bytes());
    fs::write(data.join(format!("volumes/{volume}.2.qcow2")), bytes).unwrap();
    pool.merge_overlay(overlay(2), 1, SIZE).await.unwrap();
    pool.merge_overlay(overlay(1), 0, SIZE).await.unwrap();
    let merged = fs::read(data.join(format!("volumes/{volume}.raw"))).unwrap();
    assert!(merged[..1 << 16].iter().all(|byte| *byte == 6));
    assert!(merged[1 << 16..].iter().all(|byte| *byte == 0));
    pool.remove(volume).await.unwrap();

    // The image's own fault is told from inside.
    let path = data.join("images").join(image.to_string());
    let store = FileImages::open_store(&data).unwrap();
    let store = store.with_converter(converter.clone());
    let look = Job::Examine {
        format: Packed::Qcow2,
    };
    assert_eq!(store.examine(image, look).await, Ok(Found::Disk(SIZE)));
    let mut bytes = repeating_image(SIZE);
    bytes[15] = 200;
    fs::write(&path, bytes).unwrap();
    assert_eq!(
        store.examine(image, look).await.unwrap_err().code,
        FaultCode::ImageUnusable
    );
    let fault = pool
        .create(wanted(), watch::Sender::new(Percent(0)))
        .await
        .unwrap_err();
    assert_eq!(fault.code, FaultCode::ImageUnusable);
    assert!(fault.cause.contains("backing file"), "{fault:?}");
}
