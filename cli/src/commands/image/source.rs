//! The bytes to upload for a local file. An OVF or VMDK descriptor or a `.vmx` file is sent together
//! with the files that it references, as a tar archive that is generated while it is read.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, SeekFrom};
use std::path::{Path, PathBuf};

use api::appliances::files::{DESCRIPTOR_BYTES_MAX, decode_text, normalize_path, referenced_paths};
use api::appliances::vmware::References;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeekExt, AsyncWrite, AsyncWriteExt};

use crate::failure::Failure;

const BLOCK: u64 = 512;

#[derive(Debug, Clone)]
enum Piece {
    Bytes(Vec<u8>),
    File(PathBuf, u64),
}

impl Piece {
    fn len(&self) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes.len() as u64,
            Self::File(_, len) => *len,
        }
    }
}

/// The content of an upload. The same files always give the same bytes, so an upload can resume.
#[derive(Debug)]
pub(super) struct Source {
    pieces: Vec<Piece>,
}

impl Source {
    /// A file as it is.
    pub(super) fn file(path: &Path) -> Result<Self, Failure> {
        let len = path.metadata().map_err(Failure::reading(path))?.len();
        Ok(Self {
            pieces: vec![Piece::File(path.to_owned(), len)],
        })
    }

    /// A descriptor with its files, or any other file as it is.
    pub(super) fn with_references(path: &Path) -> Result<Self, Failure> {
        let Some(references) = references(path)? else {
            return Self::file(path);
        };
        let folder = path.parent().filter(|it| !it.as_os_str().is_empty());
        let folder = folder.unwrap_or(Path::new(".")).canonicalize();
        let mut bundle = Bundle {
            folder: folder.map_err(Failure::reading(path))?,
            files: BTreeMap::new(),
        };
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        bundle.files.insert(normalize_path(&name), path.to_owned());
        bundle.add_all(references)?;
        if let Some(stem) = name.len().checked_sub(4).filter(|_| is_ovf(path)) {
            for extension in ["mf", "cert"] {
                bundle.add("", &format!("{}.{extension}", &name[..stem]))?;
            }
        }
        Ok(Self {
            pieces: bundle.archive().map_err(Failure::reading(path))?,
        })
    }

    pub(super) fn len(&self) -> u64 {
        self.pieces.iter().map(Piece::len).sum()
    }

    /// Reads from `offset` to the end.
    pub(super) async fn open(
        &self,
        offset: u64,
    ) -> Result<Box<dyn AsyncRead + Send + Unpin>, Failure> {
        for piece in &self.pieces {
            if let Piece::File(path, len) = piece
                && path.metadata().map_err(Failure::reading(path))?.len() != *len
            {
                let path = path.display();
                return Err(Failure::Ended(format!(
                    "`{path}` changed during the upload"
                )));
            }
        }
        if let [Piece::File(path, _)] = &self.pieces[..] {
            let file = open_at(path, offset).await;
            return Ok(Box::new(file.map_err(Failure::reading(path))?));
        }
        let (reader, mut writer) = tokio::io::duplex(1 << 20);
        let pieces = self.pieces.clone();
        tokio::spawn(async move {
            // After an error the stream is short, which the length check of the upload reports.
            if let Err(error) = copy(&pieces, offset, &mut writer).await
                && error.kind() != io::ErrorKind::BrokenPipe
            {
                crate::output::note(&format!("could not read the files to upload: {error}"));
            }
        });
        Ok(Box::new(reader))
    }
}

async fn open_at(path: &Path, offset: u64) -> io::Result<tokio::fs::File> {
    let mut file = tokio::fs::File::open(path).await?;
    file.seek(SeekFrom::Start(offset)).await?;
    Ok(file)
}

async fn copy(
    pieces: &[Piece],
    mut skip: u64,
    out: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    for piece in pieces {
        let start = skip.min(piece.len());
        skip -= start;
        match piece {
            Piece::Bytes(bytes) => out.write_all(&bytes[start as usize..]).await?,
            Piece::File(path, len) => {
                let file = open_at(path, start).await?.take(len - start);
                let mut file = tokio::io::BufReader::with_capacity(1 << 20, file);
                if tokio::io::copy_buf(&mut file, out).await? < len - start {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
        }
    }
    Ok(())
}

fn is_ovf(path: &Path) -> bool {
    path.extension()
        .is_some_and(|it| it.eq_ignore_ascii_case("ovf"))
}

/// The files that an OVF descriptor, a `.vmx` file or a VMDK disk names. `None` if it stands alone.
fn references(path: &Path) -> Result<Option<Vec<String>>, Failure> {
    let file = std::fs::File::open(path).map_err(Failure::reading(path))?;
    if !is_ovf(path) {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let references = References::read(&name, &file).map_err(Failure::reading(path))?;
        let is_vmx = name.to_lowercase().ends_with(".vmx");
        return Ok(Some(references.all()).filter(|names| is_vmx || !names.is_empty()));
    }
    let mut bytes = Vec::new();
    let read = file.take(DESCRIPTOR_BYTES_MAX).read_to_end(&mut bytes);
    read.map_err(Failure::reading(path))?;
    let text = decode_text(&bytes)
        .map_err(|error| Failure::Ended(format!("`{}`: {error}", path.display())))?;
    Ok(Some(hrefs(&text)))
}

/// The `href` of each `File` element. The host parses the descriptor in a sandbox and reports its
/// errors; this scan has no recursion and cannot fail.
fn hrefs(descriptor: &str) -> Vec<String> {
    let pattern =
        r#"(?s)<!--.*?-->|<(?:[\w.-]+:)?File\s[^>]*?\bhref\s*=\s*(?:"([^"]*)"|'([^']*)')"#;
    let pattern = regex::Regex::new(pattern).expect("the pattern is valid");
    let found = pattern.captures_iter(descriptor);
    found
        .filter_map(|it| Some(unescape(it.get(1).or(it.get(2))?.as_str())))
        .collect()
}

/// Replaces XML character references.
fn unescape(text: &str) -> String {
    let mut parts = text.split('&');
    let mut plain = parts.next().unwrap_or("").to_owned();
    for (name, rest) in parts.filter_map(|part| part.split_once(';')) {
        let code = match name {
            "amp" => Some('&'.into()),
            "lt" => Some('<'.into()),
            "gt" => Some('>'.into()),
            "quot" => Some('"'.into()),
            "apos" => Some('\''.into()),
            _ => match name.strip_prefix("#x") {
                Some(hex) => u32::from_str_radix(hex, 16).ok(),
                None => name.trim_start_matches('#').parse().ok(),
            },
        };
        plain.extend(code.and_then(char::from_u32));
        plain += rest;
    }
    plain
}

/// The files beside a descriptor, by their names in the archive.
struct Bundle {
    folder: PathBuf,
    files: BTreeMap<String, PathBuf>,
}

impl Bundle {
    /// Adds referenced files or their chunks. The host reports those that are missing and needed.
    fn add_all(&mut self, references: Vec<String>) -> Result<(), Failure> {
        let mut pending = Vec::from_iter(references.into_iter().map(|it| (String::new(), it)));
        let mut followed = BTreeSet::new();
        while let Some((base, reference)) = pending.pop() {
            if let Some((name, path)) = self.add(&base, &reference)? {
                // A VMDK descriptor references its extents and its parent. A guest controls the
                // content of a flat extent.
                if !name.ends_with("-flat.vmdk") && followed.insert(path.clone()) {
                    let base = &name[..name.rfind('/').map_or(0, |slash| slash + 1)];
                    let more = self::references(&path)?.unwrap_or_default();
                    pending.extend(more.into_iter().map(|it| (base.to_owned(), it)));
                }
                continue;
            }
            let mut chunk = 0;
            while self
                .add(&base, &format!("{reference}.{chunk:09}"))?
                .is_some()
            {
                chunk += 1;
            }
        }
        Ok(())
    }

    fn add(&mut self, base: &str, reference: &str) -> Result<Option<(String, PathBuf)>, Failure> {
        let names = referenced_paths(reference).map(|name| format!("{base}{name}"));
        let found = names
            .into_iter()
            .find_map(|name| Some((self.find(&name)?, name)));
        let Some((path, name)) = found else {
            return Ok(None);
        };
        // A descriptor is untrusted, and must not make this program upload arbitrary files.
        let path = path.canonicalize().map_err(Failure::reading(&path))?;
        if !path.starts_with(&self.folder) || !path.is_file() {
            return Err(Failure::Ended(format!(
                "the descriptor references `{}`, which is not a regular file in its folder",
                reference.escape_debug()
            )));
        }
        self.files.insert(name.clone(), path.clone());
        Ok(Some((name, path)))
    }

    /// Finds a file, ignoring case and Unicode normalization if there is no exact match.
    fn find(&self, name: &str) -> Option<PathBuf> {
        name.split('/')
            .try_fold(self.folder.clone(), |folder, part| {
                let exact = folder.join(part);
                if exact.exists() {
                    return Some(exact);
                }
                let fold = |name: &str| normalize_path(name).to_lowercase();
                let mut entries = folder.read_dir().ok()?.flatten();
                let found =
                    entries.find(|it| fold(&it.file_name().to_string_lossy()) == fold(part));
                found.map(|entry| entry.path())
            })
    }

    fn archive(self) -> io::Result<Vec<Piece>> {
        let mut pieces = Vec::new();
        for (name, path) in self.files {
            let len = path.metadata()?.len();
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o644);
            header.set_size(len);
            // With no data appended, the builder holds only the headers of this file.
            let mut builder = tar::Builder::new(Vec::new());
            builder.append_data(&mut header, &name, io::empty())?;
            pieces.push(Piece::Bytes(builder.get_ref().clone()));
            pieces.push(Piece::File(path, len));
            pieces.push(Piece::Bytes(vec![
                0;
                (len.next_multiple_of(BLOCK) - len)
                    as usize
            ]));
        }
        pieces.push(Piece::Bytes(vec![0; 2 * BLOCK as usize]));
        Ok(pieces)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(source: &Source, offset: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut reader = source.open(offset).await.unwrap();
        reader.read_to_end(&mut bytes).await.unwrap();
        bytes
    }

    #[tokio::test]
    async fn a_descriptor_is_sent_with_exactly_the_files_that_it_references() {
        let folder = tempfile::tempdir().unwrap();
        let files = [
            (
                "R&D disk.vmdk",
                "# Disk DescriptorFile\nRW 1 VMFS \"Flat.vmdk\"",
            ),
            ("big.vmdk.000000000", "first"),
            ("big.vmdk.000000001", "second"),
            ("flat.vmdk", "data"),
            ("private.txt", "not referenced"),
            ("vm.mf", "checksums"),
            (
                "vm.ovf",
                "<File ovf:href='R&amp;D%20disk.vmdk'/><ovf:File href=\"big.vmdk\"/>\
                 <!-- <File href='private.txt'/> -->",
            ),
        ];
        for (name, content) in files {
            std::fs::write(folder.path().join(name), content).unwrap();
        }
        let source = Source::with_references(&folder.path().join("vm.ovf")).unwrap();
        let bytes = read(&source, 0).await;
        assert_eq!(bytes.len() as u64, source.len());
        assert_eq!(read(&source, 514).await, bytes[514..]);
        let mut archive = tar::Archive::new(&bytes[..]);
        let entries = archive.entries().unwrap().map(|entry| {
            let entry = entry.unwrap();
            let name = entry.path().unwrap().display().to_string();
            (name.to_lowercase(), io::read_to_string(entry).unwrap())
        });
        let expected = files.iter().filter(|(name, _)| *name != "private.txt");
        let expected = expected.map(|(name, text)| (name.to_lowercase(), (*text).to_owned()));
        assert_eq!(entries.collect::<BTreeMap<_, _>>(), expected.collect());
    }

    #[tokio::test]
    async fn a_vmx_is_sent_with_its_snapshot_chain_and_older_disks_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        let files = [
            ("web-000001-sesparse.vmdk", "delta"),
            (
                "web-000001.vmdk",
                "# Disk DescriptorFile\nparentFileNameHint=\"/vmfs/volumes/a/web/web.vmdk\"\n\
                 RW 1 SESPARSE \"web-000001-sesparse.vmdk\"",
            ),
            ("web-flat.vmdk", "base"),
            (
                "web.vmdk",
                "# Disk DescriptorFile\nRW 1 VMFS \"web-flat.vmdk\"",
            ),
            (
                "web.vmx",
                "scsi0:0.present = \"TRUE\"\nscsi0:0.fileName = \"web-000001.vmdk\"",
            ),
        ];
        for (name, content) in files.into_iter().chain([("vmware.log", "unused")]) {
            std::fs::write(path(name), content).unwrap();
        }
        let bytes = read(&Source::with_references(&path("web.vmx")).unwrap(), 0).await;
        let mut archive = tar::Archive::new(&bytes[..]);
        let entries = archive.entries().unwrap();
        let names = entries.map(|it| it.unwrap().path().unwrap().display().to_string());
        assert_eq!(names.collect::<Vec<_>>(), files.map(|(name, _)| name));

        let check = |name: &str| {
            api::appliances::vmware::check_folder(&path(name)).map_err(|it| it.to_string())
        };
        assert_eq!(
            (check("web.vmx"), check("web-000001.vmdk")),
            (Ok(()), Ok(()))
        );
        for old in ["web.vmdk", "web-flat.vmdk"] {
            assert!(check(old).unwrap_err().contains("\"web-000001.vmdk\""));
        }
        std::fs::remove_file(path("web-000001.vmdk")).unwrap();
        assert!(check("web.vmdk").unwrap_err().contains("sesparse"));
        std::fs::write(path(".lck-0100"), "").unwrap();
        assert!(check("web.vmx").unwrap_err().contains("in use"));
    }

    #[test]
    fn a_descriptor_cannot_reference_a_file_outside_its_folder() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name| folder.path().join(name);
        std::fs::create_dir(path("export")).unwrap();
        std::fs::write(path("private"), "x").unwrap();
        std::os::unix::fs::symlink(path("private"), path("export/link")).unwrap();
        for name in ["../private", "link"] {
            let text = format!("# Disk DescriptorFile\nRW 1 FLAT \"{name}\" 0");
            std::fs::write(path("export/a.vmdk"), text).unwrap();
            let error = Source::with_references(&path("export/a.vmdk")).unwrap_err();
            assert!(
                error
                    .to_string()
                    .contains("not a regular file in its folder")
            );
        }
    }
}
