//! Writes archives of directories. The same files always give the same bytes, so that a bundle keeps its id.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use ignore::WalkBuilder;
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipWriter};

/// The archives are compressed again for a slow link, so speed matters more here.
const ZSTD_LEVEL: i32 = 1;

/// Writes a tar archive with the files and links below `dir` whose relative paths are `wanted`.
pub(super) fn write_tar<W: Write>(out: W, dir: &Path, wanted: impl Fn(&Path) -> bool) -> io::Result<W> {
    let mut archive = tar::Builder::new(out);
    archive.mode(tar::HeaderMode::Deterministic);
    archive.follow_symlinks(false);
    archive.sparse(false);
    for entry in WalkBuilder::new(dir).standard_filters(false).sort_by_file_name(Ord::cmp).build() {
        let entry = entry.map_err(io::Error::other)?;
        let name = entry.path().strip_prefix(dir).map_err(io::Error::other)?;
        if entry.file_type().is_some_and(|kind| !kind.is_dir()) && wanted(name) {
            archive.append_path_with_name(entry.path(), name)?;
        }
    }
    archive.into_inner()
}

/// Packs a package that conda has extracted into `target`, a `.conda` archive with this `stem`.
pub(super) fn write_conda_archive(target: &Path, stem: &str, extracted: &Path) -> io::Result<()> {
    let options = SimpleFileOptions::default().compression_method(CompressionMethod::Stored);
    let mut archive = ZipWriter::new(File::create(target)?);
    archive.start_file("metadata.json", options)?;
    archive.write_all(br#"{"conda_pkg_format_version": 2}"#)?;
    for part in ["info", "pkg"] {
        archive.start_file(format!("{part}-{stem}.tar.zst"), options.large_file(true))?;
        // The installer has added the record of its download, whose URL may have a token.
        let wanted = |name: &Path| {
            name.starts_with("info") == (part == "info") && name != Path::new("info/repodata_record.json")
        };
        write_tar(zstd::Encoder::new(&mut archive, ZSTD_LEVEL)?, extracted, wanted)?.finish()?;
    }
    archive.finish().map(drop).map_err(io::Error::other)
}
