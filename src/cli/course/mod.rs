//! Options and commands for generation 2026/2 of the course, and the manifests that they share.
//!
//! Imported manifests are kept in `manifests` under the default state directory, one file for each group.

pub(super) mod team;

use std::fs;
use std::path::{Path, PathBuf};

use crate::store::default_base;
use crate::text::{self, printable};
use crate::wire::course::Manifest;

fn import_dir() -> Result<PathBuf, String> {
    default_base().map(|base| base.join("manifests")).map_err(|error| error.to_string())
}

/// The imported files, ordered by name.
fn imported() -> Vec<PathBuf> {
    let entries = import_dir().into_iter().flat_map(fs::read_dir).flatten().flatten();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    files.retain(|file| file.extension().is_some_and(|it| it == "json"));
    files.sort();
    files
}

/// Like [`Manifest::read`]. The error names the file.
fn read_partly(file: &Path) -> Result<(Manifest, Vec<String>), String> {
    let text = fs::read(file).map_err(|error| format!("cannot read the file: {error}")).and_then(text::decode);
    let read = text.and_then(|text| Manifest::read(&text).map_err(|error| format!("this is no manifest: {error}")));
    read.map_err(|error| printable(&format!("{}: {error}", file.display())))
}

/// Reads a manifest whose entries must all be usable.
fn read(file: &Path) -> Result<Manifest, String> {
    let (manifest, faults) = read_partly(file)?;
    if faults.is_empty() { Ok(manifest) } else { Err(printable(&format!("{}: {}", file.display(), faults.join("; ")))) }
}
