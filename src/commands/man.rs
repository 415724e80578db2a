//! `catena man DIR`: writes a man page for each command.

use std::path::{Path, PathBuf};

use clap::Command;

use crate::cert_dir::write_failed;
use crate::cli::arguments;
use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// Arguments of `catena man`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  catena man ~/.local/share/man/man1\n  man catena-serve-node")]
pub(crate) struct Args {
    /// Directory for the pages; it is created if it is missing
    #[arg(value_parser = arguments::path())]
    dir: PathBuf,
}

/// Writes the pages of `definition` and of its subcommands.
pub(crate) fn run(
    args: &Args,
    mut definition: Command,
    output: &mut Output,
) -> Result<(), Failure> {
    let dir = &args.dir;
    std::fs::create_dir_all(dir).map_err(|why| write_failed(dir, &why))?;
    definition.build();
    let pages = write_pages(&definition, dir)?;
    if output.is_json() {
        return output.json(&serde_json::json!({ "dir": dir.to_string_lossy(), "pages": pages }));
    }
    output.line(format!("wrote {pages} pages to {}", dir.display()).as_bytes())
}

/// Returns the number of pages written.
fn write_pages(command: &Command, dir: &Path) -> Result<usize, Failure> {
    let page = clap_mangen::Man::new(command.clone())
        .source(concat!("Catena ", env!("CARGO_PKG_VERSION")))
        .manual("Catena manual");
    page.generate_to(dir)
        .map_err(|why| write_failed(&dir.join(page.get_filename()), &why))?;
    let mut pages = 1;
    for subcommand in command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set())
    {
        pages += write_pages(subcommand, dir)?;
    }
    Ok(pages)
}
