//! Lists and reads the Markdown pages of the documentation.

use std::fs;
use std::path::{Path, PathBuf};

use super::files::files;

/// The directory of the English lessons. Translations are in a subdirectory, and tests compare them with the originals
/// instead of running them.
pub(crate) const LESSONS: &str = "docs/lessons";

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The paths of all pages, relative to the repository: the top-level ones, the README of the study example, and those
/// below docs/.
pub(crate) fn pages() -> Vec<PathBuf> {
    let top = ["README.md", "README.pt-BR.md", "protocol.md", "CONTRIBUTING.md", "CHANGELOG.md"];
    let mut found = Vec::from(top.map(PathBuf::from));
    found.push("examples/study/README.md".into());
    let below = files(&root().join("docs")).into_iter().filter(|path| path.extension().is_some_and(|it| it == "md"));
    found.extend(below.map(|path| path.strip_prefix(root()).expect("it is below the root").to_owned()));
    found.sort();
    found
}

pub(crate) fn read(page: &Path) -> String {
    fs::read_to_string(root().join(page)).unwrap_or_else(|error| panic!("{}: {error}", page.display()))
}

pub(crate) fn pages_in(directory: &Path) -> Vec<PathBuf> {
    pages().into_iter().filter(|page| page.parent() == Some(directory)).collect()
}
