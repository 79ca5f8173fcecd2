//! Tests against the simulator, against scripted servers, and of the parser alone.

mod fuzz;
mod hostile;
mod replies;
mod vcenter;

use crate::DatastoreFile;

fn file(path: &str) -> DatastoreFile {
    DatastoreFile::parse("DC0", &format!("[LocalDS_0] {path}")).unwrap()
}
