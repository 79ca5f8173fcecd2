//! What draws a VM's display.

use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;

/// Display adapter type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Graphics {
    /// A basic framebuffer. Recommended for guests without virtio drivers, such as a new Windows
    /// installation.
    #[default]
    Framebuffer,
    /// A virtio GPU. The guest is asked to match the viewer's window size.
    Virtio,
}

impl Graphics {
    /// Whether it is the one that need not be named.
    pub fn is_framebuffer(&self) -> bool {
        *self == Self::Framebuffer
    }
}
