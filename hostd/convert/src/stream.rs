//! The data of a disk, passed through a pipe from the sandboxed converter to the daemon.
//!
//! The daemon writes it to a volume that needs extending on the way, which the sandbox cannot do.
//! A frame is an offset and a length, both 64 bits and little-endian, followed by that many bytes.

use std::io::{self, Read, Write};

use crate::convert::data_runs;

const FRAME_BYTES_MAX: usize = 1 << 20;

/// Runs in the converter: sends all but the blocks of zeroes.
pub(crate) fn send(mut pipe: impl Write, at: u64, bytes: &[u8]) -> io::Result<()> {
    for (start, run) in data_runs(bytes) {
        let mut offset = at + start;
        for data in run.chunks(FRAME_BYTES_MAX) {
            let len = data.len() as u64;
            pipe.write_all(&[offset.to_le_bytes(), len.to_le_bytes()].concat())?;
            pipe.write_all(data)?;
            offset += len;
        }
    }
    Ok(())
}

/// Runs in the daemon: reads the next frame into `data`, and returns its offset. `None` at the end.
///
/// # Errors
/// The frame is too long, or [`io::ErrorKind::UnexpectedEof`] if it is incomplete.
pub fn receive(pipe: &mut impl Read, data: &mut Vec<u8>) -> io::Result<Option<u64>> {
    let (mut offset, mut len) = ([0; 8], [0; 8]);
    match pipe.read_exact(&mut offset) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        result => result?,
    }
    pipe.read_exact(&mut len)?;
    let len = u64::from_le_bytes(len);
    if len > FRAME_BYTES_MAX as u64 {
        let message = "the image converter sent an invalid frame";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    data.resize(len as usize, 0);
    pipe.read_exact(data)?;
    Ok(Some(u64::from_le_bytes(offset)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_arrives_without_zeroes_and_bad_frames_are_refused() {
        let bytes = [vec![0; 8192], vec![7; FRAME_BYTES_MAX + 5]].concat();
        let (mut sent, mut data) = (Vec::new(), Vec::new());
        send(&mut sent, 100, &bytes).unwrap();
        let (mut pipe, mut frames) = (&sent[..], Vec::new());
        while let Some(offset) = receive(&mut pipe, &mut data).unwrap() {
            assert!(data.iter().all(|byte| *byte == 7));
            frames.push((offset, data.len()));
        }
        let second = 8292 + FRAME_BYTES_MAX as u64;
        assert_eq!(frames, [(8292, FRAME_BYTES_MAX), (second, 5)]);

        let cut = receive(&mut &sent[..20], &mut data).unwrap_err();
        assert_eq!(cut.kind(), io::ErrorKind::UnexpectedEof);
        let long = receive(&mut &[0xff_u8; 16][..], &mut data).unwrap_err();
        assert_eq!(long.kind(), io::ErrorKind::InvalidData);
    }
}
