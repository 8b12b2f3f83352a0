//! Collects the software of jobs into a *bundle*, which the engine in `client` then sends with them. This crate prints
//! nothing. It may use `client` and the crates below that.
//!
//! Whatever the user names is either solved as a conda environment file, or reduced to an installed environment:
//!
//! ```text
//!   source        recognises what a path is
//!   choice        chooses among the environments and files of a directory
//!   conda         solves an environment file;  requirements: reads pip's files
//!   managers      has uv or pip install a project, a script or a requirements file;  pixi: the same for pixi
//!   installed     collects an installed venv or conda environment
//!   cache         stores lists and bundles
//!   step          runs a program, and reports its progress
//! ```
//!
//! A bundle has package archives, wheels, sources and declared variables, but no channel or index URLs, because those
//! may include tokens. Errors do not name the user's path, and mean that nothing was sent.
//!
//! The user's own tool installs a project, and the installed files are packed. So no lock file is interpreted, the
//! tool's credentials stay with it, and a fork or a local build arrives as it is. The `-e` projects of `--conda` still
//! travel as wheels, because stored identities depend on that form.

mod cache;
mod choice;
mod conda;
mod installed;
mod managers;
mod pixi;
mod requirements;
mod source;
mod step;

use std::path::{Path, PathBuf};
use std::{env, io};

use cache::BundleCache;
use conda::environment_file::EnvironmentFile;
use installed::InstalledEnvironment;
use mutirao_client::files::bundle::SoftwareBundle;
use mutirao_wire::project::ROOT_VARIABLE;
use mutirao_wire::text::printable;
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
    /// The directory of which each job has a copy. Jobs import the editable packages below it from that copy.
    pub project: Option<ProjectCopy<'a>>,
}

/// The canonical path of a directory that jobs get, and how they get it.
#[derive(Clone, Copy, Debug)]
pub enum ProjectCopy<'a> {
    /// As with `--project`, so that the worker names it in [`ROOT_VARIABLE`].
    Project(&'a Path),
    /// As with `--input .`.
    Input(&'a Path),
}

impl<'a> ProjectCopy<'a> {
    fn root(self) -> &'a Path {
        let (ProjectCopy::Project(root) | ProjectCopy::Input(root)) = self;
        root
    }
}

/// A path in the project at `root`, as the value of a bundle's variable. The worker fills in the root.
fn in_job(root: &Path, path: &Path) -> Option<String> {
    let below = path.strip_prefix(root).ok()?.iter().map(|part| format!("/{}", part.display()));
    Some(format!("${{{ROOT_VARIABLE}}}{}", String::from_iter(below)))
}

/// The path from which a project's software is [prepared](prepare): the nearest directory from `start` up to `root` that
/// has an environment or describes software, or else the active environment. `None` if the jobs use the workers'
/// programs.
pub fn of_project(root: &Path, start: &Path) -> Option<PathBuf> {
    choice::of_project(root, start, choice::active_environment(None).as_deref())
}

/// A warning for a project without software, if it has a description that [`of_project`] has passed over.
pub fn why_project_has_none(root: &Path, start: &Path) -> Option<String> {
    let why = choice::why_none(root, start)?;
    Some(printable(&format!("warning: jobs use the workers' own programs and packages, because {why}")))
}

/// Returns the bundle for a request. If nothing has changed since the last one, nothing is solved or downloaded. For a
/// project's directory, a line names the choice.
pub fn prepare(request: SoftwareRequest<'_>, reporter: SoftwareReporter) -> io::Result<SoftwareBundle> {
    if request.is_conda_file {
        return Ok(collect(&SoftwareSource::conda_file(request.path)?, request, reporter)?.0);
    }
    let described = SoftwareSource::at(request.path);
    let is_named = !matches!(request.project, Some(ProjectCopy::Project(_)));
    if !request.path.is_dir() || is_named && choice::is_installed(request.path) {
        return Ok(collect(&described?, request, reporter)?.0);
    }
    let dir = &request.path.canonicalize()?;
    let active = choice::active_environment(request.interpreter).map(|prefix| managers::without_overlays(&prefix));
    let has_manager = match &described {
        Ok(SoftwareSource::UvProject(_)) => managers::tool("uv").is_some(),
        Ok(SoftwareSource::PixiProject(_)) => managers::tool("pixi").is_some(),
        Ok(SoftwareSource::Installed(_)) => true,
        _ => described.is_err() && source::is_locked(dir),
    };
    let installed = if has_manager { None } else { choice::installed_for(dir, active.as_deref()) };
    let warn = |text: String| (reporter.line)(&format!("warning: {text}"));
    let (bundle, chosen) = match installed {
        None => collect(&described?, request, reporter)?,
        Some(own) => match (collect(&SoftwareSource::Installed(own.clone()), request, reporter), described) {
            (Ok(collected), file) => {
                if let Some(warning) = file.ok().and_then(|file| differences(&file, &own)) {
                    warn(warning);
                }
                collected
            }
            (Err(error), Ok(file)) => {
                warn(format!("jobs cannot get {}, so their packages may differ: {error}", shown(&own)));
                collect(&file, request, reporter)?
            }
            (Err(error), Err(_)) => return Err(io::Error::other(format!("{}: {error}", shown(&own)))),
        },
    };
    let is_chosen = |active: &Path| bundle.environment.as_ref().is_some_and(|own| choice::is_same(own, active));
    let other = active.filter(|active| !is_chosen(active)).map(|it| format!(", not the active {}", shown(&it)));
    (reporter.line)(&format!("software: using {}{}", shown(&chosen), other.unwrap_or_default()));
    Ok(bundle)
}

/// A warning if the environment at `prefix` may not be what its project's `file` describes.
fn differences(file: &SoftwareSource, prefix: &Path) -> Option<String> {
    let own = shown(prefix);
    match file {
        SoftwareSource::UvProject(_) => Some(format!("uv is not on the PATH, so {own} may not match uv.lock")),
        SoftwareSource::PixiProject(_) => Some(format!("pixi is not on the PATH, so {own} may not match pixi.lock")),
        SoftwareSource::Requirements(file) => {
            let unmet = step::listed(&choice::unmet(file, prefix).filter(|unmet| !unmet.is_empty())?);
            Some(format!("{own} does not have {unmet} as {} requires; to use that file, name it", shown(file)))
        }
        _ => None,
    }
}

/// A path for a message, relative if it is below the current directory.
fn shown(path: &Path) -> String {
    let below = env::current_dir().ok().and_then(|dir| path.strip_prefix(dir).ok());
    printable(&below.filter(|path| !path.as_os_str().is_empty()).unwrap_or(path).to_string_lossy())
}

/// Returns the bundle, and the environment or file that has decided its packages.
fn collect(
    source: &SoftwareSource,
    request: SoftwareRequest<'_>,
    reporter: SoftwareReporter,
) -> io::Result<(SoftwareBundle, PathBuf)> {
    let cache = &BundleCache::for_current_user()?;
    let named_root = match request.project {
        Some(ProjectCopy::Project(root)) => Some(root),
        _ => None,
    };
    let mut environment = match source {
        SoftwareSource::CondaFile(file) => return Ok((conda::prepare(file, request, reporter)?, file.clone())),
        SoftwareSource::Installed(prefix) => match source::pixi_manifest_of(prefix) {
            Some(manifest) => pixi::installed(prefix, &manifest, named_root, reporter)?,
            None => InstalledEnvironment::at(&managers::without_overlays(prefix))?,
        },
        SoftwareSource::UvProject(dir) => managers::uv_project(dir, cache, reporter)?,
        SoftwareSource::PixiProject(manifest) => pixi::locked(manifest, named_root, reporter)?,
        SoftwareSource::Script(file) => managers::script(file, request.solve_again, reporter)?,
        SoftwareSource::Requirements(file) => managers::requirements(file, request, cache, reporter)?,
    };
    if let Some(file) = request.variables_from {
        environment.variables = EnvironmentFile::read(file, None)?.variables;
    }
    environment.project = request.project.map(|project| project.root().to_owned());
    if let Some((active, own)) = choice::active_environment(request.interpreter).zip(environment.origin.as_ref()) {
        environment.overlays = managers::uv_overlays(&active, own);
    }
    request.python.map_or(Ok(()), |wanted| environment.expect_python(wanted))?;
    let mut bundle = environment.bundle(cache, reporter)?;
    let chosen = match (&environment.origin, source) {
        (Some(own), _) if choice::is_same(own, &environment.prefix) => own.clone(),
        (_, SoftwareSource::UvProject(dir)) => source::uv_workspace(dir).unwrap_or(dir).join("uv.lock"),
        _ => source.path().to_owned(),
    };
    bundle.environment = environment.origin;
    Ok((bundle, chosen))
}
