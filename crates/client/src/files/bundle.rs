//! Gives jobs the bundle of a conda environment, and tells which packages a job has got.
//!
//! A job names its bundle only by a digest. Its packages are known from the names of its inputs.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use mutirao_files::{Name, refused};
use mutirao_wire::JobId;
use mutirao_wire::conda::{BUNDLE, MEMBER};
use serde_json::Value;

use super::inputs::{Exclusions, Inputs, Naming};
use crate::connection::Connection;

/// The program that installs a bundle.
pub const INSTALLER: &str = "micromamba";
/// The file that lists the archives in the order of installation.
pub const ORDER: &str = "explicit.txt";
/// The directory of the archives.
pub const PACKAGES: &str = "pkgs";
/// The directory of the wheels.
pub const WHEELS: &str = "wheels";

/// A bundle on this machine, whose files are hashed.
pub struct Bundle {
    pub path: PathBuf,
    /// A digest of all that is installed.
    pub id: String,
    /// The names that a worker must have.
    pub needs: Vec<String>,
    files: Inputs,
}

impl fmt::Debug for Bundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

/// The installer among the inputs of a job. Another version of it changes no result.
pub(super) fn installer() -> Name {
    Name::default().child(BUNDLE.as_ref()).child(INSTALLER.as_ref())
}

impl Bundle {
    /// `path` must end with [`BUNDLE`]. Fails if it cannot be read, or has no installer.
    pub fn open(path: &Path, needs: Vec<String>) -> io::Result<Bundle> {
        path.join(INSTALLER).metadata()?;
        let files = Inputs::find(&[path.to_owned()], Naming::LastPart, &Exclusions::default())?;
        Ok(Bundle { path: path.to_owned(), id: files.digest(), needs, files })
    }

    /// The paths of its files among the inputs of a job.
    pub fn paths(&self) -> Vec<String> {
        self.files.scan.tree.files().map(|(name, _)| name.to_string()).collect()
    }

    /// Its packages, as `conda list --export` prints them.
    pub fn packages(&self) -> Vec<String> {
        self.paths().iter().filter_map(|path| package_at(path)).collect()
    }

    /// Adds its files to these inputs. Fails if one of them has its name.
    pub fn send_with(&self, inputs: &mut Inputs) -> io::Result<()> {
        if inputs.scan.tree.get(&installer().parent()).is_some() {
            return Err(refused(format!("with --conda, no input may be named {BUNDLE}")));
        }
        inputs.root = None;
        inputs.scan.tree.underlay(&self.files.scan.tree);
        inputs.scan.local.files.extend(self.files.scan.local.files.clone());
        Ok(())
    }
}

/// The packages of a job, like [`Bundle::packages`]. Fails if its master no longer has its inputs, or is too old to tell.
pub fn packages_of(master: &Connection, job: &JobId) -> io::Result<Vec<String>> {
    let mut answer = Vec::new();
    super::remote(master, "/inputs".to_owned()).download(job.as_str(), 0, &mut answer)?;
    let answer: Value = serde_json::from_slice(&answer)?;
    let paths = answer[MEMBER].as_array().ok_or_else(|| io::Error::other("the master does not list them"))?;
    Ok(paths.iter().filter_map(|path| package_at(path.as_str()?)).collect())
}

/// `NAME=VERSION=BUILD`, if this input of a job is an archive or a wheel in its bundle.
pub(super) fn package_at(path: &str) -> Option<String> {
    let (_, file) = path.strip_prefix(BUNDLE)?.rsplit_once('/')?;
    let Some(wheel) = file.strip_suffix(".whl") else { return Some(parts_of_archive(file)?.join("=")) };
    let mut parts = wheel.split('-');
    Some(format!("{}={}=pypi_0", parts.next()?.replace('_', "-"), parts.next()?))
}

/// The name of an archive without its ending. `None` for other files, and for paths.
pub fn stem_of_archive(file: &str) -> Option<&str> {
    file.strip_suffix(".conda").or(file.strip_suffix(".tar.bz2")).filter(|stem| !stem.contains(['/', '\\']))
}

/// The name, the version and the build in the name of an archive.
pub fn parts_of_archive(file: &str) -> Option<[&str; 3]> {
    let (rest, build) = stem_of_archive(file)?.rsplit_once('-')?;
    let (name, version) = rest.rsplit_once('-')?;
    Some([name, version, build])
}
