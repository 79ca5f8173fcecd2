//! Bytes from one file to a new one, holes and zeroes left out.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use crate::Progress;
use crate::convert::write_sparse;
use crate::file::on_server;

/// How much is copied between two reports of progress.
const COPY_STEP_BYTES: u64 = 16 << 20;
/// How much of it is in memory at a time where no server copies by itself.
const COPY_BUFFER_BYTES: usize = 1 << 20;

/// Copies `length` bytes to a file that reads as zeroes: shared blocks where the file system can, else by the server that has both.
pub(crate) fn copy(
    source: &File,
    target: &File,
    length: u64,
    progress: &Progress,
) -> io::Result<()> {
    crate::progress::report(progress, 0)?;
    if rustix::fs::ioctl_ficlone(target, source).is_ok() {
        return Ok(());
    }
    let served = on_server(target);
    let mut buffer = Vec::new();
    let mut at = 0;
    while at < length {
        at = match rustix::fs::seek(source.as_fd(), SeekFrom::Data(at)) {
            Ok(data) => data,
            // Only a hole is left.
            Err(Errno::NXIO) => break,
            Err(errno) => return Err(errno.into()),
        };
        let hole = rustix::fs::seek(source.as_fd(), SeekFrom::Hole(at))?.min(length);
        while at < hole {
            let step =
                usize::try_from((hole - at).min(COPY_STEP_BYTES)).map_err(io::Error::other)?;
            let (mut from, mut to) = (at, at);
            let copied = match served {
                true => rustix::fs::copy_file_range(
                    source,
                    Some(&mut from),
                    target,
                    Some(&mut to),
                    step,
                ),
                false => Err(Errno::OPNOTSUPP),
            };
            let copied = match copied {
                // Or from one file system to another one.
                Err(Errno::XDEV | Errno::OPNOTSUPP | Errno::INVAL) => {
                    copy_bytes(source, target, at, step, &mut buffer)?
                }
                copied => copied?,
            };
            if copied == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            at += copied as u64;
            crate::progress::report(progress, at * 100 / length)?;
        }
    }
    Ok(())
}

/// Copies at most `length` bytes from and to the same place through memory.
fn copy_bytes(
    source: &File,
    target: &File,
    at: u64,
    length: usize,
    buffer: &mut Vec<u8>,
) -> io::Result<usize> {
    buffer.resize(length.min(COPY_BUFFER_BYTES), 0);
    let read = source.read_at(buffer, at)?;
    write_sparse(target, at, buffer.get(..read).unwrap_or_default())?;
    Ok(read)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_go_through_memory_where_they_must() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str| {
            File::options()
                .read(true)
                .write(true)
                .create_new(true)
                .open(folder.path().join(name))
                .unwrap()
        };
        let (source, target) = (file("source"), file("target"));
        source.write_all_at(&[7; 100], 4096).unwrap();
        let mut buffer = Vec::new();
        let copied = copy_bytes(&source, &target, 4096, 1 << 30, &mut buffer);
        assert_eq!(copied.unwrap(), 100);
        let mut copied = [0; 100];
        target.read_exact_at(&mut copied, 4096).unwrap();
        assert_eq!(copied, [7; 100]);
    }
}
