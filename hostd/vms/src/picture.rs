//! One look at a VM's display, as a client of the RFB server in the VM's process (RFC 6143). That process is not trusted:
//! what it sends is bounded in size, and the caller bounds the time.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// As many as a display can show.
const PIXELS_MAX: usize = vmm::devices::vnc::picture::PIXELS_MAX as usize;
const NAME_BYTES_MAX: u32 = 4096;
const VERSION: &[u8; 12] = b"RFB 003.008\n";
const SECURITY_NONE: u8 = 1;
const PIXEL_BYTES: usize = 4;
/// The server's pixels, as we want them: red, green and blue in the first three of four bytes.
const SET_FORMAT: [u8; 20] = [
    0, 0, 0, 0, 32, 24, 0, 1, 0, 255, 0, 255, 0, 255, 0, 8, 16, 0, 0, 0,
];
/// Raw, and nothing else.
const SET_ENCODINGS: [u8; 8] = [2, 0, 0, 1, 0, 0, 0, 0];

/// Why there is none.
#[derive(Debug, thiserror::Error)]
pub enum NoPicture {
    /// The connection.
    #[error("the connection to the display failed")]
    Broken(#[from] io::Error),
    /// The other side.
    #[error("display protocol error: {0}")]
    Answer(&'static str),
}

/// Pixels, red, green, blue, line by line from the top.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Picture {
    /// Pixels across.
    pub width: u16,
    /// Lines.
    pub height: u16,
    /// Three bytes for each.
    pub pixels: Vec<u8>,
}

impl Picture {
    /// As a PNG file (W3C PNG, third edition).
    ///
    /// # Errors
    /// The encoder's.
    pub fn png(&self) -> io::Result<Vec<u8>> {
        let mut file = Vec::new();
        let mut encoder = png::Encoder::new(&mut file, self.width.into(), self.height.into());
        encoder.set_color(png::ColorType::Rgb);
        let mut image = encoder.write_header()?;
        image.write_image_data(&self.pixels)?;
        image.finish()?;
        Ok(file)
    }
}

/// Takes one.
///
/// # Errors
/// The other side is gone, or does not behave.
pub async fn take(mut display: impl AsyncRead + AsyncWrite + Unpin) -> Result<Picture, NoPicture> {
    let (width, height) = greet(&mut display).await?;
    let mut ask = [&SET_FORMAT[..], &SET_ENCODINGS, &[3, 0, 0, 0, 0, 0]].concat();
    ask.extend(width.to_be_bytes());
    ask.extend(height.to_be_bytes());
    display.write_all(&ask).await?;

    let mut pixels = vec![0; usize::from(width) * usize::from(height) * 3];
    let mut missing = usize::from(width) * usize::from(height);
    if display.read_u8().await? != 0 {
        return Err(NoPicture::Answer("expected a framebuffer update"));
    }
    display.read_u8().await?;
    let mut line = Vec::new();
    for _ in 0..display.read_u16().await? {
        let mut rect = [0; 4];
        for value in &mut rect {
            *value = display.read_u16().await?;
        }
        let [x, y, across, down] = rect.map(usize::from);
        let inside = x + across <= usize::from(width) && y + down <= usize::from(height);
        if display.read_i32().await? != 0 || !inside || across * down == 0 {
            return Err(NoPicture::Answer("a rectangle does not match the request"));
        }
        let area = across * down;
        missing = missing
            .checked_sub(area)
            .ok_or(NoPicture::Answer("too much pixel data"))?;
        line.resize(across * PIXEL_BYTES, 0);
        for row in y..y + down {
            display.read_exact(&mut line).await?;
            let start = (row * usize::from(width) + x) * 3;
            let to = pixels.get_mut(start..start + across * 3).unwrap_or(&mut []);
            for (to, from) in to.chunks_exact_mut(3).zip(line.chunks_exact(PIXEL_BYTES)) {
                to.copy_from_slice(from.get(..3).unwrap_or(&[0; 3]));
            }
        }
    }
    if missing > 0 {
        return Err(NoPicture::Answer("incomplete pixel data"));
    }
    Ok(Picture {
        width,
        height,
        pixels,
    })
}

/// The handshake; returns width and height.
async fn greet(
    display: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> Result<(u16, u16), NoPicture> {
    let mut version = [0; 12];
    display.read_exact(&mut version).await?;
    if &version != VERSION {
        return Err(NoPicture::Answer("the server does not support RFB 3.8"));
    }
    display.write_all(VERSION).await?;
    let count = display.read_u8().await?;
    let mut offered = vec![0; usize::from(count)];
    display.read_exact(&mut offered).await?;
    if !offered.contains(&SECURITY_NONE) {
        return Err(NoPicture::Answer("the server requires authentication"));
    }
    // The display may have other guests.
    display.write_all(&[SECURITY_NONE, 1]).await?;
    if display.read_u32().await? != 0 {
        return Err(NoPicture::Answer("the server rejected the connection"));
    }
    let (width, height) = (display.read_u16().await?, display.read_u16().await?);
    let mut format = [0; 16];
    display.read_exact(&mut format).await?;
    let name = display.read_u32().await?;
    if name > NAME_BYTES_MAX {
        return Err(NoPicture::Answer("the desktop name is too long"));
    }
    display.read_exact(&mut vec![0; name as usize]).await?;
    let area = usize::from(width) * usize::from(height);
    if !(1..=PIXELS_MAX).contains(&area) {
        return Err(NoPicture::Answer("invalid framebuffer size"));
    }
    Ok((width, height))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELLO: &[u8] = b"RFB 003.008\n\x01\x01\0\0\0\0";

    /// What a server says, for a display of this size.
    fn said(width: u16, height: u16, update: &[u8]) -> Vec<u8> {
        let mut bytes = HELLO.to_vec();
        bytes.extend([width.to_be_bytes(), height.to_be_bytes()].concat());
        bytes.extend([0; 16]);
        bytes.extend(*b"\0\0\0\x03web");
        bytes.extend(update);
        bytes
    }

    fn rect(x: u16, y: u16, width: u16, height: u16, pixels: &[u8]) -> Vec<u8> {
        let mut bytes = [x, y, width, height].map(u16::to_be_bytes).concat();
        bytes.extend([0; 4]);
        bytes.extend(pixels);
        bytes
    }

    async fn taken(said: &[u8]) -> Result<Picture, NoPicture> {
        let (ours, mut theirs) = tokio::io::duplex(1 << 16);
        theirs.write_all(said).await.unwrap();
        let (mut read, write) = tokio::io::split(theirs);
        let listener = tokio::spawn(async move {
            let mut heard = vec![];
            let _ = read.read_to_end(&mut heard).await;
            heard
        });
        drop(write);
        let taken = tokio::time::timeout(std::time::Duration::from_millis(200), take(ours)).await;
        let taken = taken.unwrap_or(Err(NoPicture::Answer("nothing more")));
        listener.await.unwrap();
        taken
    }

    #[tokio::test]
    async fn a_picture_comes_in_parts() {
        let mut update = vec![0, 0, 0, 2];
        update.extend(rect(1, 0, 1, 2, &[4, 5, 6, 0, 10, 11, 12, 0]));
        update.extend(rect(0, 0, 1, 2, &[1, 2, 3, 0, 7, 8, 9, 0]));
        let picture = taken(&said(2, 2, &update)).await.unwrap();
        assert_eq!(picture.pixels, (1..=12).collect::<Vec<u8>>());
        let file = picture.png().unwrap();
        let mut reader = png::Decoder::new(io::Cursor::new(file))
            .read_info()
            .unwrap();
        let mut pixels = [0; 12];
        let frame = reader.next_frame(&mut pixels).unwrap();
        assert_eq!((frame.width, frame.height), (2, 2));
        assert_eq!(pixels[..], picture.pixels);
    }

    #[tokio::test]
    async fn what_is_not_a_picture_of_the_size_told_is_refused() {
        let whole = rect(0, 0, 1, 1, &[0; 4]);
        let with = |head: [u8; 4], rect: &[u8]| said(1, 1, &[&head, rect].concat());
        for (bytes, why) in [
            (said(0, 9, &[]), "invalid framebuffer size"),
            (said(4097, 2304, &[]), "invalid framebuffer size"),
            (with([2, 0, 0, 1], &whole), "expected a framebuffer update"),
            (with([0, 0, 0, 0], &[]), "incomplete"),
            (
                with([0, 0, 0, 2], &[&whole[..], &whole].concat()),
                "too much",
            ),
            (
                with([0, 0, 0, 1], &rect(1, 0, 1, 1, &[0; 4])),
                "does not match",
            ),
            (with([0, 0, 0, 1], &rect(0, 0, 0, 1, &[])), "does not match"),
            (b"RFB 003.003\n".to_vec(), "3.8"),
            (b"RFB 003.008\n\x01\x02".to_vec(), "authentication"),
            (HELLO[..15].to_vec(), "nothing more"),
        ] {
            let error = taken(&bytes).await.unwrap_err().to_string();
            assert!(error.contains(why), "{error} instead of {why}");
        }
    }
}
