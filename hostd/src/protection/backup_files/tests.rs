//! Scripted guests, honest and hostile. The clock is paused, so time limits pass at once.

use std::io::Read;
use std::time::Duration;

use api::backup_files::{BackupFileListing, INCOMPLETE, OMISSIONS_NAME};
use futures_util::{FutureExt, TryStreamExt};
use lqx_agent::reader::protocol::{
    Bytes, Entry, Failure, FileSystem, Kind, Location, Reply, Request,
};
use tokio::io::{AsyncWriteExt, DuplexStream};

use super::*;

const BUDGET: u64 = 1 << 20;

type Frames = Box<dyn Iterator<Item = Vec<u8>> + Send>;
/// A member's path, its type (`d`, `f` or `l`), and its content or target.
type Member = (Vec<u8>, char, Vec<u8>);

fn entry(name: &[u8], kind: Kind, size: u64) -> Entry {
    Entry {
        name: Bytes(name.to_vec()),
        kind,
        size,
        modified: 1_700_000_000,
        mode: 0o6755,
        uid: 1000,
        gid: 1000,
        target: None,
        unreadable: None,
    }
}

fn frame(reply: Reply) -> Vec<u8> {
    reply.frame(&[])
}

fn folder(name: &[u8]) -> Vec<u8> {
    frame(Reply::Entry(entry(name, Kind::Folder, 0)))
}

fn file_entry(name: &[u8], size: u64) -> Vec<u8> {
    frame(Reply::Entry(entry(name, Kind::File, size)))
}

fn file(name: &[u8]) -> Vec<u8> {
    let content = [Reply::Data.frame(b"abc"), frame(Reply::Hole(2))];
    [file_entry(name, 5), content.concat()].concat()
}

fn link(name: &[u8], target: &[u8]) -> Vec<u8> {
    let mut link = entry(name, Kind::Link, 0);
    link.target = Some(Bytes(target.to_vec()));
    frame(Reply::Entry(link))
}

fn unreadable(name: &[u8]) -> Vec<u8> {
    let mut file = entry(name, Kind::File, 5);
    file.unreadable = Some("it is deduplicated\x1b".to_owned());
    frame(Reply::Entry(file))
}

fn walk(frames: &[Vec<u8>]) -> Frames {
    let all = [folder(b""), frames.concat(), frame(Reply::End)];
    Box::new(all.into_iter())
}

fn endless(first: Vec<u8>, next: impl FnMut(u32) -> Vec<u8> + Send + 'static) -> Frames {
    Box::new([folder(b""), first].into_iter().chain((0..).map(next)))
}

/// A guest that ignores its requests, and waits for `pause` before each frame.
fn connect(frames: Frames, pause: Duration) -> DuplexStream {
    let (ours, mut theirs) = tokio::io::duplex(1 << 20);
    hostd_sys::tasks::spawn(async move {
        for frame in frames {
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            theirs.write_all(&frame).await?;
        }
        theirs.shutdown().await?;
        tokio::io::copy(&mut theirs, &mut tokio::io::sink()).await
    });
    ours
}

fn root() -> Location {
    let (file_system, path) = ("disk0".to_owned(), Bytes::default());
    Location { file_system, path }
}

async fn download(mut stream: DuplexStream, format: Option<Format>) -> Result<Vec<u8>, String> {
    let content = Output::stream(move |output| {
        let work = async move {
            let mut guest = Guest::new(&mut stream);
            let first = guest.open(&Request::Walk(root())).await?;
            match format {
                Some(_) if first.kind != Kind::Folder => Err(unsuitable(&first, "a folder")),
                Some(it) => archive(&mut guest, (b"top", first), it, BUDGET, output).await,
                None => guest.file(first.size, output).await,
            }
        };
        work.map(|result| result.map_err(io::Error::other)).boxed()
    });
    let chunks: io::Result<Vec<bytes::Bytes>> = content.try_collect().await;
    Ok(chunks.map_err(|error| error.to_string())?.concat())
}

async fn pack(frames: Frames, format: Format) -> Result<Vec<u8>, String> {
    download(connect(frames, Duration::ZERO), Some(format)).await
}

async fn list(frames: Vec<u8>, is_top: bool) -> Result<BackupFileListing, FileError> {
    let mut stream = connect(Box::new([frames].into_iter()), Duration::ZERO);
    let at = (!is_top).then(|| (root(), &b"disk0"[..]));
    listing(&mut Guest::new(&mut stream), at, b"a".to_vec()).await
}

fn page(total: u64, more: bool, entries: &[Vec<u8>]) -> Vec<u8> {
    let (start, end) = (frame(Reply::Folder { total, more }), frame(Reply::End));
    [folder(b""), end.clone(), start, entries.concat(), end].concat()
}

fn members(archive: &[u8], format: Format) -> Vec<Member> {
    let mut all = Vec::new();
    if format == Format::Tar {
        for member in tar::Archive::new(archive).entries().unwrap() {
            let (mut member, mut content) = (member.unwrap(), Vec::new());
            assert_eq!(member.header().mode().unwrap() & 0o6000, 0);
            member.read_to_end(&mut content).unwrap();
            content.extend_from_slice(&member.link_name_bytes().unwrap_or_default());
            let kind = match member.header().entry_type() {
                tar::EntryType::Directory => 'd',
                tar::EntryType::Symlink => 'l',
                _ => 'f',
            };
            all.push((member.path_bytes().to_vec(), kind, content));
        }
        return all;
    }
    let zip = rawzip::ZipArchive::from_slice(archive).unwrap();
    let mut entries = zip.entries();
    while let Some(member) = entries.next_entry().unwrap() {
        let (mut path, mut content) = (member.file_path().as_bytes().to_vec(), Vec::new());
        if member.is_dir() {
            path.pop();
            all.push((path, 'd', content));
            continue;
        }
        let stored = zip.get_entry(member.wayfinder()).unwrap();
        let mut reader = stored.verifying_reader(flate2::read::DeflateDecoder::new(stored.data()));
        reader.read_to_end(&mut content).unwrap();
        let kind = if member.mode().is_symlink() { 'l' } else { 'f' };
        all.push((path, kind, content));
    }
    all
}

fn described(archive: &[u8], format: Format) -> Vec<String> {
    let describe = |(path, kind, content): Member| {
        format!("{kind} {} {}", path.escape_ascii(), content.escape_ascii())
    };
    members(archive, format).into_iter().map(describe).collect()
}

#[tokio::test(start_paused = true)]
async fn an_archive_has_every_file_and_folder_and_then_the_links_deepest_first() {
    let long = "n".repeat(200);
    let frames = [
        link(b"A", b"/etc"),
        folder(b"a"),
        file(b"a/caf\xe9"),
        link(b"a/l", format!(".//{long}").as_bytes()),
        frame(Reply::Entry(entry(b"a-socket", Kind::Other, 0))),
        file(long.as_bytes()),
    ];
    for (format, name) in [(Format::Tar, r"caf\xe9"), (Format::Zip, "caf%xe9")] {
        let archive = pack(walk(&frames), format).await.unwrap();
        let expected = [
            "d top ".to_owned(),
            "d top/a ".to_owned(),
            format!(r"f top/a/{name} abc\x00\x00"),
            format!(r"f top/{long} abc\x00\x00"),
            format!("l top/a/l .//{long}"),
            "l top/A /etc".to_owned(),
        ];
        assert_eq!(described(&archive, format), expected);
        assert_eq!(archive.last(), Some(&0));
    }
}

#[tokio::test(start_paused = true)]
async fn windows_finds_no_path_in_a_name() {
    let frames = [file(br"..\..\x"), file(b"C:x"), file(br"a\x2db")];
    for (format, expected) in [
        (Format::Tar, r"top top/..%x5c..%x5cx top/C:x top/a\x2db"),
        (
            Format::Zip,
            "top top/..%x5c..%x5cx top/C%x3ax top/a%x5cx2db",
        ),
    ] {
        let members = members(&pack(walk(&frames), format).await.unwrap(), format);
        let paths = Vec::from_iter(members.into_iter().map(|(path, ..)| path));
        assert_eq!(paths.join(&b' '), expected.as_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn what_cannot_be_read_is_named_and_never_an_empty_member() {
    let huge = [file_entry(b"huge", 1 << 62), frame(Reply::Hole(1 << 62))].concat();
    let frames = [unreadable(b"dedup"), huge, link(b"l", b""), file(b"ok")];
    for format in [Format::Tar, Format::Zip] {
        let archive = pack(walk(&frames), format).await.unwrap();
        assert!(archive.ends_with(INCOMPLETE.as_bytes()));
        let [_, (kept, ..), (name, _, text)] = &members(&archive, format)[..] else {
            panic!("{:?}", described(&archive, format));
        };
        assert_eq!(
            (&kept[..], &name[..]),
            (&b"top/ok"[..], OMISSIONS_NAME.as_bytes())
        );
        assert_eq!(
            str::from_utf8(text).unwrap(),
            "top/dedup: it is deduplicated\\x1b\n\
             top/huge: the file is too large for the archive\n\
             top/l: the link has no valid target\n"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_entry_outside_the_walked_folders_is_refused() {
    let cases: [&[Vec<u8>]; 9] = [
        &[file(b"../x")],
        &[file(b"/etc/passwd")],
        &[file(b"")],
        &[file(b"a\0b")],
        &[file(b"missing/x")],
        &[link(b"a", b"/etc"), file(b"a/passwd")],
        &[link(b"a", b"/etc"), folder(b"a")],
        &[folder(b"a"), folder(b"a/.."), file(b"a/../x")],
        &[folder(b"a"), file(b"b"), file(b"a/late")],
    ];
    for frames in cases {
        let error = pack(walk(frames), Format::Tar).await.unwrap_err();
        assert!(error.contains("invalid or out of order"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_that_differs_from_its_size_fails_its_download() {
    let (data, end) = (Reply::Data.frame(b"abc"), frame(Reply::End));
    let failed = frame(Reply::Failed(Failure {
        cause: Cause::Damaged,
        message: format!("bad\n{}", "x".repeat(9000)),
    }));
    let run = |rest: &[u8]| {
        let frames = [file_entry(b"", 5), data.clone(), rest.to_vec()];
        download(connect(Box::new(frames.into_iter()), Duration::ZERO), None)
    };
    let whole = [frame(Reply::Hole(2)), end.clone()].concat();
    assert_eq!(run(&whole).await.unwrap(), b"abc\0\0");
    for (rest, expected) in [
        (end, "shorter than its size"),
        (data.clone(), "does not match its size"),
        (frame(Reply::Hole(0)), "does not match its size"),
        (frame(Reply::Hole(2)), "has ended"),
        (vec![0xff; 8], "a frame is too long"),
        (failed, r"bad\x0axxx"),
    ] {
        let error = run(&rest).await.unwrap_err();
        assert!(error.contains(expected) && error.len() < 400, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_endless_answer_ends_in_an_error() {
    let cycle = endless(Vec::new(), |depth| {
        folder(
            vec!["d".repeat(100); depth as usize + 1]
                .join("/")
                .as_bytes(),
        )
    });
    let zeros = endless(file_entry(b"f", u64::MAX), |_| frame(Reply::Hole(1 << 18)));
    let links = endless(Vec::new(), |number| {
        link(format!("{number:09}").as_bytes(), &[b't'; 4000])
    });
    for (frames, expected) in [
        (cycle, "too deep"),
        (zeros, "too much data"),
        (links, "too many entries"),
    ] {
        let error = pack(frames, Format::Tar).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn silence_and_a_trickle_end_within_minutes_but_a_slow_download_does_not() {
    for pause in [1, 3600].map(Duration::from_secs) {
        let trickle = endless(file_entry(b"f", BUDGET), |_| Reply::Data.frame(b"x"));
        let began = tokio::time::Instant::now();
        let error = download(connect(trickle, pause), Some(Format::Zip)).await;
        assert!(error.unwrap_err().contains("stopped making progress"));
        assert!(began.elapsed() < Duration::from_secs(130));
    }
    let data = std::iter::repeat_n(Reply::Data.frame(&[1; 1 << 18]), 20);
    let frames = [file_entry(b"", 20 << 18)].into_iter().chain(data);
    let frames = Box::new(frames.chain([frame(Reply::End)]));
    let slow = download(connect(frames, Duration::from_secs(10)), None).await;
    assert_eq!(slow.unwrap().len(), 20 << 18);
}

#[tokio::test(start_paused = true)]
async fn a_download_that_nobody_receives_ends_and_fails() {
    let frames = [file_entry(b"", 1 << 40), frame(Reply::Hole(1 << 40))];
    let mut stream = connect(Box::new(frames.into_iter()), Duration::ZERO);
    let (held, released) = tokio::sync::oneshot::channel::<()>();
    let content = Output::stream(move |output| {
        let work = async move {
            let (_held, mut guest) = (held, Guest::new(&mut stream));
            let first = guest.open(&Request::Walk(root())).await?;
            guest.file(first.size, output).await
        };
        work.map(|result| result.map_err(io::Error::other)).boxed()
    });
    released.await.unwrap_err();
    let chunks: io::Result<Vec<bytes::Bytes>> = content.try_collect().await;
    assert!(chunks.unwrap_err().to_string().contains("paused"));
}

#[tokio::test(start_paused = true)]
async fn a_page_must_be_sorted_complete_and_bounded() {
    let good = page(3, false, &[file_entry(b"b\xff", 1), unreadable(b"c")]);
    let found = list(good, false).await.unwrap();
    assert_eq!(found.entries[0].name, r"b\xff");
    assert!(found.entries[1].unreadable.is_some());
    let many = Vec::from_iter((0..1001).map(|it| folder(format!("b{it:04}").as_bytes())));
    for bad in [
        page(2, false, &[folder(b"a")]),
        page(2, false, &[folder(b"c"), folder(b"b")]),
        page(2, false, &[folder(b"b/c")]),
        page(2, true, &[folder(b"b")]),
        page(2000, true, &many),
    ] {
        assert!(list(bad, false).await.unwrap_err().ends_session());
    }
    let error = list(page(u64::MAX, false, &[]), false).await.unwrap_err();
    assert_eq!(ApiError::from(error).code, ErrorCode::TooLarge);
    let error = list(file_system().repeat(2000), true).await.unwrap_err();
    assert!(error.to_string().contains("too many file systems"));
}

fn file_system() -> Vec<u8> {
    frame(Reply::FileSystem(FileSystem {
        name: "disk0".to_owned(),
        kind: "ext4".to_owned(),
        label: Some("\x1b[2J".to_owned()),
        size: 1,
        unreadable: None,
    }))
}

mod fuzz {
    use super::*;

    /// Rounds where no time is given.
    const ROUNDS: u64 = 400;
    const PARTS: [&[u8]; 12] = [
        b"a", b"A", b"b", b"a/", b"A/", b"/", b"..", b"\\", b":", b" ", b"\xff", b"\n",
    ];

    /// Frames with names that nearly fit together, sometimes with a changed byte.
    fn frames(next: &mut dyn FnMut(usize) -> usize) -> Vec<u8> {
        let mut names = Vec::new();
        for _ in 0..next(6) {
            let parts = Vec::from_iter((0..=next(3)).map(|_| PARTS[next(PARTS.len())]));
            names.push(parts.concat());
        }
        names.sort();
        let mut bytes = Vec::new();
        for name in &names {
            bytes.extend(match next(8) {
                0..=2 => folder(name),
                3 | 4 => file(name),
                5 | 6 => link(name, PARTS[next(PARTS.len())]),
                _ => unreadable(name),
            });
        }
        if !bytes.is_empty() && next(3) == 0 {
            let at = next(bytes.len());
            bytes[at] ^= 1 << next(8);
        }
        bytes
    }

    /// Reads the paths as Windows does: both slashes separate, and case does not matter.
    fn assert_confined(members: &[Member]) {
        let mut links: Vec<Vec<&[u8]>> = Vec::new();
        let paths = Vec::from_iter(members.iter().map(|it| it.0.to_ascii_lowercase()));
        for (path, (_, kind, _)) in paths.iter().zip(members) {
            let steps = Vec::from_iter(path.split(|it| b"/\\".contains(it)));
            assert!(steps[0] == b"top" || path == b"unreadable.txt");
            assert!(
                steps
                    .iter()
                    .all(|it| it.iter().any(|it| !b". ".contains(it)))
            );
            let written = &steps[..steps.len() - usize::from(*kind == 'l')];
            assert!(!links.iter().any(|link| written.starts_with(link)));
            if *kind == 'l' {
                links.push(steps);
            }
        }
    }

    async fn round(bytes: Vec<u8>) -> bool {
        let top = [file_system(), bytes.clone(), frame(Reply::End)].concat();
        let page = page(9, false, std::slice::from_ref(&bytes));
        for found in [list(top, true).await, list(page, false).await] {
            let text = match found {
                Ok(found) => serde_json::to_string(&found).unwrap(),
                Err(error) => error.to_string(),
            };
            assert!(!text.contains(char::is_control) && !text.contains(r"\u00"));
        }
        let mut is_accepted = false;
        for format in [Format::Tar, Format::Zip] {
            if let Ok(archive) = pack(walk(std::slice::from_ref(&bytes)), format).await {
                assert_confined(&members(&archive, format));
                is_accepted = true;
            }
        }
        is_accepted
    }

    #[test]
    fn fuzz_replies_of_the_guest_that_reads_a_backup() {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        hostd_testing::fuzz(ROUNDS, |random| {
            runtime.block_on(round(frames(&mut |limit| random.below(limit))))
        });
    }
}
