//! Attaches a software environment's package bundle to jobs, and lists the packages that a job received.
//!
//! A job refers to its bundle only by a digest, so its packages are derived from the names of its input files.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use mutirao_files::{TreePath, refused};
use mutirao_wire::JobId;
use mutirao_wire::conda::{BUNDLE, MEMBER};
use serde_json::Value;

use super::inputs::{Exclusions, InputFiles, InputNaming};
use crate::connection::Connection;

/// The program that installs the conda archives of a bundle.
pub const INSTALLER: &str = "micromamba";
/// The file that lists the archives in the order of installation.
pub const ORDER_FILE: &str = "explicit.txt";
/// The directory of the archives.
pub const PACKAGES: &str = "pkgs";
/// The directory of the wheels.
pub const WHEELS: &str = "wheels";

/// A local bundle of conda archives and wheels, with its files hashed.
pub struct SoftwareBundle {
    pub path: PathBuf,
    /// A digest of everything that the bundle installs.
    pub id: String,
    /// The named resources that a worker needs to install the bundle.
    pub needs: Vec<String>,
    /// The directory of the user's environment that the bundle reproduces, such as `.venv` in their project.
    pub environment: Option<PathBuf>,
    /// The files of the editable packages that jobs import from their copy of the project.
    pub project_sources: Vec<PathBuf>,
    /// A line to show if a job fails, about files that were left out.
    pub failure_note: Option<String>,
    files: InputFiles,
}

impl fmt::Debug for SoftwareBundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

/// The path of the conda installer among a job's inputs. The installer's version does not affect the job's result.
pub(super) fn installer() -> TreePath {
    TreePath::default().child(BUNDLE.as_ref()).child(INSTALLER.as_ref())
}

impl SoftwareBundle {
    /// Opens and hashes the bundle at `path`, which must end with [`BUNDLE`]. Fails if it cannot be read, or has
    /// conda archives but no installer.
    pub fn open(path: &Path, needs: Vec<String>) -> io::Result<SoftwareBundle> {
        if path.join(ORDER_FILE).exists() {
            path.join(INSTALLER).metadata()?;
        }
        let files = InputFiles::find(&[path.to_owned()], InputNaming::LastPart, &Exclusions::default())?;
        Ok(SoftwareBundle {
            path: path.to_owned(),
            id: files.digest(),
            needs,
            environment: None,
            project_sources: Vec::new(),
            failure_note: None,
            files,
        })
    }

    /// The paths that the bundle's files have among a job's inputs.
    pub fn paths(&self) -> Vec<String> {
        self.files.scan.tree.files().map(|(name, _)| name.to_string()).collect()
    }

    /// The bundle's packages, as `conda list --export` prints them.
    pub fn packages(&self) -> Vec<String> {
        self.paths().iter().filter_map(|path| package_at(path)).collect()
    }

    /// Adds the bundle's files to `inputs`. Fails if an input already has the bundle's name.
    pub fn send_with(&self, inputs: &mut InputFiles) -> io::Result<()> {
        if inputs.scan.tree.get(&installer().parent()).is_some() {
            return Err(refused(format!("with --software or --conda, no input may be named {BUNDLE}")));
        }
        inputs.root = None;
        inputs.scan.tree.merge_missing(&self.files.scan.tree);
        inputs.scan.local.files.extend(self.files.scan.local.files.clone());
        Ok(())
    }
}

/// Lists a job's packages, like [`SoftwareBundle::packages`]. Fails if the master no longer has the job's inputs.
pub fn packages_of(master: &Connection, job: &JobId) -> io::Result<Vec<String>> {
    let mut answer = Vec::new();
    super::remote(master, "/inputs".to_owned()).download(job.as_str(), 0, &mut answer)?;
    let answer: Value = serde_json::from_slice(&answer)?;
    let paths = answer[MEMBER]
        .as_array()
        .ok_or_else(|| io::Error::other("the master did not list the job's conda packages"))?;
    Ok(paths.iter().filter_map(|path| package_at(path.as_str()?)).collect())
}

/// `NAME=VERSION=BUILD`, if this input of a job is an archive or a wheel in its bundle.
pub(crate) fn package_at(path: &str) -> Option<String> {
    let (dir, file) = path.strip_prefix(BUNDLE)?.strip_prefix('/')?.rsplit_once('/')?;
    if dir != PACKAGES && dir != WHEELS {
        return None;
    }
    let Some(wheel) = file.strip_suffix(".whl") else { return Some(parse_archive_name(file)?.join("=")) };
    let mut parts = wheel.split('-');
    Some(format!("{}={}=pypi_0", parts.next()?.replace('_', "-"), parts.next()?))
}

/// The file name of a conda archive without its extension. `None` for other files, and for names that contain a slash.
pub fn archive_stem(file: &str) -> Option<&str> {
    file.strip_suffix(".conda").or(file.strip_suffix(".tar.bz2")).filter(|stem| !stem.contains(['/', '\\']))
}

/// Splits an archive's file name into package name, version and build.
pub fn parse_archive_name(file: &str) -> Option<[&str; 3]> {
    let (rest, build) = archive_stem(file)?.rsplit_once('-')?;
    let (name, version) = rest.rsplit_once('-')?;
    Some([name, version, build])
}
