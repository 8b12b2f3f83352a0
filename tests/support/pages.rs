//! The pages of the documentation.

use std::fs;
use std::path::{Path, PathBuf};

/// The English lessons. Their translations are in a directory below, and are compared instead of run.
pub(crate) const LESSONS: &str = "docs/lessons";

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The READMEs, protocol.md and every page below docs/, from the root.
pub(crate) fn pages() -> Vec<PathBuf> {
    let mut found = vec![PathBuf::from("README.md"), PathBuf::from("README.pt-BR.md"), PathBuf::from("protocol.md")];
    let mut waiting = vec![PathBuf::from("docs")];
    while let Some(directory) = waiting.pop() {
        for entry in fs::read_dir(root().join(&directory)).expect("docs/ can be read") {
            let path = directory.join(entry.expect("docs/ can be read").file_name());
            if root().join(&path).is_dir() {
                waiting.push(path);
            } else if path.extension().is_some_and(|extension| extension == "md") {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

pub(crate) fn read(page: &Path) -> String {
    fs::read_to_string(root().join(page)).unwrap_or_else(|error| panic!("{}: {error}", page.display()))
}

pub(crate) fn pages_in(directory: &Path) -> Vec<PathBuf> {
    pages().into_iter().filter(|page| page.parent() == Some(directory)).collect()
}
