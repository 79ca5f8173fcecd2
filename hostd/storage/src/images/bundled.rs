//! Extracts an ISO image from an OVA into the image store.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use api::ids::ImageId;
use hostd_state::records::volumes::ImagePart;
use sha2::{Digest, Sha256};
use vmm::disk::content::ImageFormat;

use crate::Promise;
use crate::convert::{ConvertError, Converter, Job};
use crate::error::{StorageError, at};
use crate::file::sync_folder;
use crate::images::image_path;

/// Writes `image` in the folder `images`, durably. After an error nothing is left of it.
pub(crate) fn extract(
    images: &Path,
    converter: &dyn Converter,
    image: ImageId,
    (ova, part): (ImageId, ImagePart),
    promise: &Promise,
) -> Result<(), StorageError> {
    let (source, unfinished) = (image_path(images, ova), images.join(format!("{image}.tmp")));
    let write = || {
        let ova = File::open(&source).map_err(at("open", &source))?;
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        let file = options.mode(0o600).open(&unfinished);
        let mut file = file.map_err(at("create", &unfinished))?;
        let size_bytes = promise.size_bytes;
        let job = Job::Convert {
            part: Some(part),
            format: ImageFormat::Auto,
            size_bytes,
        };
        let converted = converter.run(job, &ova, Some(&file), None);
        converted.map_err(StorageError::Convert)?;
        file.set_len(size_bytes).map_err(at("size", &unfinished))?;
        // Other VMs reuse this image by its checksum, so the converter is not trusted for it.
        let mut digest = Sha256::new();
        io::copy(&mut file, &mut digest).map_err(at("read", &unfinished))?;
        if hex::encode(digest.finalize()) != promise.sha256 {
            let error = ConvertError::damaged("the extracted ISO image has the wrong checksum");
            return Err(StorageError::Convert(error));
        }
        file.sync_all().map_err(at("sync", &unfinished))?;
        fs::rename(&unfinished, image_path(images, image)).map_err(at("rename", &unfinished))?;
        sync_folder(images)
    };
    write().inspect_err(|_| drop(fs::remove_file(&unfinished)))
}
