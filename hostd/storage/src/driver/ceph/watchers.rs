//! Finds the hosts of a former cluster: a client watches each image that it has mapped for writing.

use std::thread;

use serde_json::Value;

use super::{Ceph, ENOENT};
use crate::driver::{DriverError, Result};
use crate::error::StorageError;

/// How many images are checked at a time. Each check starts a program.
const CHECKS_MAX: usize = 8;

impl Ceph {
    /// Fails while a client uses an image with the ID of a pool that this cluster is adding.
    pub(super) fn check_unwatched(&self) -> Result<()> {
        let mut images = self.query_images()?;
        images.retain(|it| it.starts_with(&self.prefix));
        let status = |image: &str| self.rbd(&format!("status --format json {image}"));
        check(&images, &status, &|| self.owner.is_founded())
    }
}

/// Once another host has accepted the pool, it `is_founded`, and a watcher may be that host.
fn check(
    images: &[String],
    status: &(dyn Fn(&str) -> Result<String> + Sync),
    is_founded: &dyn Fn() -> bool,
) -> Result<()> {
    for batch in images.chunks(CHECKS_MAX) {
        let answers = thread::scope(|scope| {
            let start = |image| thread::Builder::new().spawn_scoped(scope, move || status(image));
            let running = Vec::from_iter(batch.iter().map(String::as_str).map(start));
            Vec::from_iter(
                running
                    .into_iter()
                    .map(|it| -> Result<String> { it?.join().map_err(|_| StorageError::Worker)? }),
            )
        });
        if is_founded() {
            break;
        }
        for (image, answer) in batch.iter().zip(answers) {
            let status: Value = match answer {
                // The listing includes images whose removal has begun.
                Err(DriverError::Program { status: ENOENT, .. }) => continue,
                answer => serde_json::from_str(&answer?)?,
            };
            if let Some(watcher) = status["watchers"].get(0) {
                return Err(DriverError::Watched {
                    image: image.clone(),
                    client: watcher["address"].as_str().unwrap_or("unknown").to_owned(),
                });
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_is_refused_while_any_of_its_images_is_watched() {
        let status = |image: &str| match image {
            "11" => {
                Ok(r#"{"watchers":[{"address":"192.0.2.7:0/41","client":9,"cookie":1}]}"#.into())
            }
            "3" | "12" => Err(DriverError::Program {
                program: "rbd",
                status: if image == "3" { ENOENT } else { 5 },
                message: String::new(),
            }),
            _ => Ok(r#"{"watchers":[]}"#.to_owned()),
        };
        let images = Vec::from_iter((0..13).map(|it: u32| it.to_string()));
        check(&images[..11], &status, &|| false).unwrap();
        let refusal = check(&images, &status, &|| false).unwrap_err().to_string();
        assert!(refusal.contains("`11`") && refusal.contains("192.0.2.7"));
        assert!(check(&images[12..], &status, &|| false).is_err());
        check(&images, &status, &|| true).unwrap();
    }
}
