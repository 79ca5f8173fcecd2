//! `lqx man-pages`: the help of every command as a man page.

use std::io;
use std::path::Path;

use clap_mangen::Man;
use serde_json::json;

use crate::failure::Failure;
use crate::output::Output;

pub(super) fn write(folder: &Path, output: Output) -> Result<(), Failure> {
    let shown = folder.display().to_string();
    let mut tree = super::tree().disable_help_subcommand(true);
    tree.build();
    std::fs::create_dir_all(folder)
        .and_then(|()| write_pages(&tree, folder))
        .map_err(Failure::here(format!("could not write to `{shown}`")))?;
    let text = format!("man pages written to {shown}");
    output.object(&json!({"folder": shown}), text)
}

fn write_pages(command: &clap::Command, folder: &Path) -> io::Result<()> {
    for subcommand in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        write_pages(subcommand, folder)?;
    }
    let man = Man::new(command.clone()).source(concat!("lqx ", env!("CARGO_PKG_VERSION")));
    let mut page = Vec::new();
    man.render(&mut page)?;
    // This section holds syntax and examples, which `man` must not reflow or hyphenate.
    let page = String::from_utf8_lossy(&page).replace("\n.SH EXTRA\n", "\n.SH EXTRA\n.nf\n");
    std::fs::write(folder.join(man.get_filename()), page)
}
