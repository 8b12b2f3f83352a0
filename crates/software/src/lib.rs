//! Collects the software of jobs into a *bundle*, which the engine in `client` then sends with them. This crate prints
//! nothing. It may use `client` and the crates below that.
//!
//! Whatever the user names is either solved as a conda environment file, or reduced to an installed environment:
//!
//! ```text
//!   source        recognises what a path is
//!   conda         solves an environment file;  requirements: reads pip's files
//!   managers      has uv, pixi or pip install a project, a script or a requirements file
//!   installed     collects an installed venv or conda environment
//!   cache         stores lists and bundles
//!   step          runs a program, and reports its progress
//! ```
//!
//! A bundle has package archives, wheels, sources and declared variables, but no channel or index URLs, because those
//! may include tokens. Errors do not name the user's path, and mean that nothing was sent.

mod cache;
mod conda;
mod installed;
mod managers;
mod requirements;
mod source;
mod step;

use std::io;
use std::path::{Path, PathBuf};

use cache::BundleCache;
use conda::environment_file::EnvironmentFile;
use installed::InstalledEnvironment;
use mutirao_client::files::bundle::SoftwareBundle;
use source::SoftwareSource;
pub use step::{DownloadProgress, SoftwareReporter, StepDisplay};

/// The software that a user asks for.
#[derive(Clone, Copy, Debug)]
pub struct SoftwareRequest<'a> {
    pub path: &'a Path,
    /// Whether `path` is a conda environment file whatever its name, as with `--conda`.
    pub is_conda_file: bool,
    /// The minor version of Python, such as `3.11`, that the environment must have.
    pub python: Option<&'a str>,
    /// The Python for which a requirements file is installed. The default is the `python3` on the `PATH`.
    pub interpreter: Option<&'a Path>,
    /// An environment file whose `variables:` jobs get with an installed environment.
    pub variables_from: Option<&'a Path>,
    /// Whether to choose the versions again, if they do not come from a lock file or an installed environment.
    pub solve_again: bool,
}

/// The path from which a project's software is [prepared](prepare): the nearest directory from `start` up to `root` that
/// describes some. `None` if the project has none, so that its jobs use the workers' programs.
pub fn of_project(root: &Path, start: &Path) -> Option<PathBuf> {
    let mut above = start.ancestors().take_while(|dir| dir.starts_with(root));
    above.find(|dir| SoftwareSource::at(dir).is_ok()).map(Path::to_owned)
}

/// Returns the bundle for a request. If nothing has changed since the last one, nothing is solved or downloaded.
pub fn prepare(request: SoftwareRequest<'_>, reporter: SoftwareReporter) -> io::Result<SoftwareBundle> {
    let source = match request.is_conda_file {
        true => SoftwareSource::conda_file(request.path)?,
        false => SoftwareSource::at(request.path)?,
    };
    let cache = &BundleCache::for_current_user()?;
    let mut environment = match source {
        SoftwareSource::CondaFile(file) => return conda::prepare(&file, request.python, request.solve_again, reporter),
        SoftwareSource::Installed(prefix) => InstalledEnvironment::at(&prefix)?,
        SoftwareSource::UvProject(dir) => managers::uv_project(&dir, cache, reporter)?,
        SoftwareSource::PixiProject(manifest) => managers::pixi_project(&manifest, reporter)?,
        SoftwareSource::Script(file) => managers::script(&file, request.solve_again, reporter)?,
        SoftwareSource::Requirements(file) => managers::requirements(&file, request, cache, reporter)?,
    };
    if let Some(file) = request.variables_from {
        environment.variables = EnvironmentFile::read(file, None)?.variables;
    }
    request.python.map_or(Ok(()), |wanted| environment.expect_python(wanted))?;
    environment.bundle(cache, reporter)
}
