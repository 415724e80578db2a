//! Writes a Rust file for each page of the manual, and `pages.rs`, which includes all of them.

#![allow(
    clippy::disallowed_methods,
    reason = "a build script reads and writes files"
)]

mod blocks;

use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// The pages, and the directories with pages, from the repository's root. The changelog is not among
/// them, because its upgrade steps may show code that no longer compiles.
const MANUAL: &[&str] = &["README.md", "client/README.md", "docs", "examples"];

fn main() -> io::Result<()> {
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    // Cargo runs a build script in the directory of its package.
    let root = Path::new("../..");
    let mut pages = Vec::new();
    for path in MANUAL.iter().map(|name| root.join(name)) {
        println!("cargo::rerun-if-changed={}", path.display());
        collect_pages(path, &mut pages)?;
    }
    pages.sort();

    let mut modules = String::new();
    for (number, page) in pages.iter().enumerate() {
        // The compiler's messages then name the page.
        let file = out.join(page.strip_prefix(root).expect("a page is below the root"));
        fs::create_dir_all(file.with_file_name(""))?;
        fs::write(&file, blocks::to_rust(&fs::read_to_string(page)?))?;
        modules += &format!("mod page_{number} {{ include!({file:?}); }}\n");
    }
    fs::write(out.join("pages.rs"), modules)
}

fn collect_pages(path: PathBuf, pages: &mut Vec<PathBuf>) -> io::Result<()> {
    if fs::metadata(&path)?.is_dir() {
        for entry in fs::read_dir(path)? {
            collect_pages(entry?.path(), pages)?;
        }
    } else if path.extension().is_some_and(|extension| extension == "md") {
        pages.push(path);
    }
    Ok(())
}
