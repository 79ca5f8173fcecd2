//! Saves what the display showed when the guest reset or crashed, as a PNG image.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use super::{Vm, refuse};
use crate::control::{Answer, ExitReason, Outcome, RefusalCode};
use crate::devices::vnc::frame::Frame;
use crate::devices::vnc::picture::Picture;

impl Vm {
    pub(super) fn keep_last_screen(&mut self, file: Option<OwnedFd>) -> Outcome {
        if self.machine.picture.is_none() {
            return refuse(RefusalCode::NotFound, "the VM has no display".to_owned());
        }
        self.last_screen = file;
        Outcome::Result(Answer::Done)
    }

    /// Called after the vCPUs have stopped.
    pub(super) fn save_last_screen(&mut self, reason: &ExitReason) {
        let is_wanted = matches!(reason, ExitReason::GuestReset | ExitReason::Error { .. })
            || self.has_crashed(reason);
        // Some displays read guest memory, which would block forever if its loading failed.
        let is_readable = self.machine.parts.arrival.is_there();
        let file = self.last_screen.take_if(|_| is_wanted && is_readable);
        if let (Some(file), Some(picture)) = (file, &self.machine.picture)
            && let Err(error) = write_png(picture, &file.into())
        {
            eprintln!("vmm: could not save the last screen: {error}");
        }
    }
}

/// Writes nothing if the display is off.
fn write_png(picture: &Arc<dyn Picture>, file: &File) -> io::Result<()> {
    let mut frame = Frame::default();
    frame.refresh(picture)?;
    if picture.mode().is_none() {
        return Ok(());
    }
    let (width, height) = frame.size();
    let mut encoder = png::Encoder::new(file, width.into(), height.into());
    encoder.set_color(png::ColorType::Rgb);
    let mut image = encoder.write_header()?;
    // The image is never held in memory.
    let mut lines = image.stream_writer()?;
    let mut pixels = Vec::new();
    for y in 0..height {
        frame.line(0, y, width, &mut pixels);
        let line = pixels
            .iter()
            .flat_map(|it| it.to_be_bytes().into_iter().skip(1));
        lines.write_all(&Vec::from_iter(line))?;
    }
    lines.finish()?;
    Ok(image.finish()?)
}
