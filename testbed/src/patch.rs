//! Applies small fixes to the source of an emulator.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail};

/// Each patch is a file below `source`, a text that occurs in it exactly once, and its replacement.
/// The files need not be UTF-8.
pub(crate) fn apply(source: &Path, patches: &[(&str, &str, &str)]) -> Result<()> {
    for (file, old, new) in patches {
        let path = source.join(file);
        let text = fs::read(&path).with_context(|| format!("reading {file}"))?;
        let mut places = (0..text.len()).filter(|at| text[*at..].starts_with(old.as_bytes()));
        let (Some(at), None) = (places.next(), places.next()) else {
            bail!("patching {file}: expected {old:?} exactly once");
        };
        let patched = [&text[..at], new.as_bytes(), &text[at + old.len()..]].concat();
        fs::write(&path, patched).with_context(|| format!("writing {file}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_text_that_occurs_once_is_replaced() {
        let source = tempfile::tempdir().unwrap();
        let path = source.path().join("cpu.c");
        fs::write(&path, b"\xe9 once twice twice").unwrap();
        let replace = |old| apply(source.path(), &[("cpu.c", old, "new")]).is_ok();
        assert_eq!(
            ["never", "twice", "once"].map(replace),
            [false, false, true]
        );
        assert_eq!(fs::read(&path).unwrap(), b"\xe9 new twice twice");
    }
}
