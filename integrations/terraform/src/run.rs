//! What one resource must know about the others in the same run.
//!
//! Terraform starts one process of the provider to plan and another to apply. Each handles an
//! object after those that it refers to.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

#[derive(Default)]
pub struct Run(Mutex<Facts>);

#[derive(Default)]
struct Facts {
    is_applying: bool,
    replaced: BTreeSet<String>,
    volumes: BTreeSet<String>,
    superseded_images: Vec<String>,
}

impl Run {
    pub fn begin_applying(&self) {
        self.facts().is_applying = true;
    }

    /// Whether a change has been applied. A plan then only repeats one that the user has approved,
    /// with the values that were unknown.
    pub fn is_applying(&self) -> bool {
        self.facts().is_applying
    }

    /// Records that the plan replaces an object by a different one.
    pub fn replace(&self, id: &str) {
        self.facts().replaced.insert(id.to_owned());
    }

    pub fn replaces(&self, id: &str) -> bool {
        self.facts().replaced.contains(id)
    }

    /// Records that a volume is a resource of its own.
    pub fn manage_volume(&self, id: &str) {
        self.facts().volumes.insert(id.to_owned());
    }

    pub fn manages_volume(&self, id: &str) -> bool {
        self.facts().volumes.contains(id)
    }

    /// Records an image that is to be deleted once no VM uses it.
    pub fn supersede_image(&self, id: &str) {
        self.facts().superseded_images.push(id.to_owned());
    }

    pub fn superseded_images(&self) -> Vec<String> {
        self.facts().superseded_images.clone()
    }

    fn facts(&self) -> MutexGuard<'_, Facts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
