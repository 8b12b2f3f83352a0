//! Collects the software of jobs into a *bundle*, which the engine in `client` then sends with them. This crate prints
//! nothing. It may use `client` and the crates below that.
//!
//! Whatever the user names is either solved as a conda environment file, or reduced to an installed environment:
//!
//! ```text
//!   source        recognises what a path is
//!   choice        chooses among the environments and files of a directory
//!   run_line      follows `uv run` and the like in a command, and stands in for these tools in jobs
//!   conda         solves an environment file;  requirements: reads pip's files
//!   managers      has uv or pip install a project, a script or a requirements file;  pixi: the same for pixi
//!   installed     collects an installed venv or conda environment
//!   cache         stores lists and bundles;  cache_limit: bounds their size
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
mod cache_limit;
mod choice;
mod conda;
mod installed;
mod managers;
mod pixi;
mod requirements;
mod run_line;
mod source;
mod step;

use std::path::{Path, PathBuf};
use std::{env, io};

use cache::BundleCache;
pub use cache_limit::{measure_cache, trim_cache};
use conda::environment_file::EnvironmentFile;
use installed::InstalledEnvironment;
use mutirao_client::files::bundle::SoftwareBundle;
use mutirao_wire::project::ROOT_VARIABLE;
use mutirao_wire::text::printable;
pub use run_line::RunLine;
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
    /// The line that decides the environment, instead of `path`.
    pub run_line: Option<&'a RunLine>,
}

impl<'a> SoftwareRequest<'a> {
    /// The root that jobs have in [`ROOT_VARIABLE`].
    fn project_root(self) -> Option<&'a Path> {
        if let Some(ProjectCopy::Project(root)) = self.project { Some(root) } else { None }
    }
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
    let found = choice::of_project(root, start, choice::active_environment(None).as_deref());
    let is_nearer = |dir: &&Path| dir.starts_with(root) && Some(*dir) != found.as_deref();
    let of_poetry = start.ancestors().take_while(is_nearer).find(|dir| poetry_environment(dir).is_some());
    of_poetry.map(Path::to_owned).or(found)
}

/// The installed environment of a directory that is a project of Poetry, and of no other manager.
fn poetry_environment(dir: &Path) -> Option<PathBuf> {
    if dir.join("poetry.lock").exists() && !source::is_locked(dir) { run_line::poetry_environment(dir) } else { None }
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
    let root = request.project.map(ProjectCopy::root);
    if let Some(line) = request.run_line {
        let mut line = line.clone();
        let summary = line.summary();
        let (environment, _process) = line.prepare(request, reporter)?;
        let bundle = bundle_of(environment, request, reporter)?;
        (reporter.line)(&printable(&format!("software: using the environment of `{summary}`")));
        return line.add_launchers(bundle, root);
    }
    let (bundle, line) = choose(request, reporter)?;
    line.add_launchers(bundle, root)
}

/// The run line that would choose the environment that a `source` has given.
fn implied_line(source: &SoftwareSource, bundle: &SoftwareBundle) -> io::Result<RunLine> {
    let plain = |tool, dir: &Path| RunLine::parse(tool, &["run"], dir).unwrap_or_default();
    let is_script = matches!(source, SoftwareSource::Script(_));
    let prefix = if is_script { source.path() } else { bundle.environment.as_deref().unwrap_or(source.path()) };
    let dir = prefix.parent().unwrap_or(prefix);
    let name = prefix.file_name().unwrap_or_default().to_string_lossy().into_owned();
    if let Some(manifest) = source::pixi_manifest_of(prefix) {
        let mut line = plain("pixi", manifest.parent().unwrap_or(dir));
        return line.choose_pixi_environment(&name).map(|()| line);
    }
    Ok(match source {
        SoftwareSource::UvProject(project) => plain("uv", project),
        SoftwareSource::Script(_) => RunLine::parse("uv", &["run", "--script", &name], dir).unwrap_or_default(),
        SoftwareSource::CondaFile(file) => RunLine::for_conda(choice::value_in(file, "name:").into_iter()),
        _ if prefix.join("conda-meta").exists() => RunLine::for_conda([name].into_iter()),
        // Outside a project, `uv run` uses the directory's venv.
        _ if name == ".venv" && !dir.join("pyproject.toml").exists() => plain("uv", dir),
        _ => RunLine::default(),
    })
}

/// Returns the bundle for the request's path, and the run line that it serves.
fn choose(request: SoftwareRequest<'_>, reporter: SoftwareReporter) -> io::Result<(SoftwareBundle, RunLine)> {
    let described = SoftwareSource::at(request.path);
    let is_named = request.project_root().is_none();
    if !request.path.is_dir() || is_named && choice::is_installed(request.path) {
        let source = described?;
        let bundle = collect(&source, request, reporter)?.0;
        return implied_line(&source, &bundle).map(|line| (bundle, line));
    }
    let dir = &request.path.canonicalize()?;
    let active = choice::active_environment(request.interpreter).map(|prefix| managers::without_overlays(&prefix));
    let has_manager = match &described {
        Ok(SoftwareSource::UvProject(_)) => managers::tool("uv").is_some(),
        Ok(SoftwareSource::PixiProject(_)) => managers::tool("pixi").is_some(),
        Ok(SoftwareSource::Installed(_)) => true,
        _ => described.is_err() && source::is_locked(dir),
    };
    let of_poetry = poetry_environment(dir);
    let installed =
        if has_manager { None } else { of_poetry.clone().or_else(|| choice::installed_for(dir, active.as_deref())) };
    let warn = |text: String| (reporter.line)(&format!("warning: {text}"));
    let from = |source: SoftwareSource| collect(&source, request, reporter).map(|collected| (collected, source));
    let ((bundle, chosen), source) = match installed {
        None => from(described?)?,
        Some(own) => match (from(SoftwareSource::Installed(own.clone())), described) {
            (Ok(collected), file) => {
                if let Some(warning) = file.ok().and_then(|file| differences(&file, &own)) {
                    warn(warning);
                }
                collected
            }
            (Err(error), Ok(file)) => {
                warn(format!("jobs cannot get {}, so their packages may differ: {error}", shown(&own)));
                from(file)?
            }
            (Err(error), Err(_)) => return Err(io::Error::other(format!("{}: {error}", shown(&own)))),
        },
    };
    let is_chosen = |active: &Path| bundle.environment.as_ref().is_some_and(|own| choice::is_same(own, active));
    let other = active.filter(|active| !is_chosen(active)).map(|it| format!(", not the active {}", shown(&it)));
    (reporter.line)(&format!("software: using {}{}", shown(&chosen), other.unwrap_or_default()));
    let line = match &source {
        SoftwareSource::Installed(_) if of_poetry.is_some() => {
            RunLine::parse("poetry", &["run"], dir).unwrap_or_default()
        }
        _ => implied_line(&source, &bundle)?,
    };
    Ok((bundle, line))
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
    let named_root = request.project_root();
    let mut environment = match source {
        SoftwareSource::CondaFile(file) => return Ok((conda::prepare(file, request, reporter)?, file.clone())),
        SoftwareSource::Installed(prefix) => match source::pixi_manifest_of(prefix) {
            Some(manifest) => pixi::installed(prefix, &manifest, named_root, reporter)?,
            None => InstalledEnvironment::at(&managers::without_overlays(prefix))?,
        },
        SoftwareSource::UvProject(dir) => managers::uv_project(dir, cache, reporter)?,
        SoftwareSource::PixiProject(manifest) => pixi::locked(manifest, named_root, reporter)?,
        SoftwareSource::Script(file) => managers::script(file, None, request.solve_again, reporter)?,
        SoftwareSource::Requirements(file) => managers::requirements(file, request, cache, reporter)?,
    };
    if let Some((active, own)) = choice::active_environment(request.interpreter).zip(environment.origin.as_ref()) {
        environment.overlays = managers::uv_overlays(&active, own);
        environment.overlays.retain(|site| managers::adds_packages(site));
    }
    let chosen = match (&environment.origin, source) {
        (Some(own), _) if choice::is_same(own, &environment.prefix) => own.clone(),
        (_, SoftwareSource::UvProject(dir)) => source::uv_workspace(dir).unwrap_or(dir).join("uv.lock"),
        _ => source.path().to_owned(),
    };
    Ok((bundle_of(environment, request, reporter)?, chosen))
}

fn bundle_of(
    mut environment: InstalledEnvironment,
    request: SoftwareRequest<'_>,
    reporter: SoftwareReporter,
) -> io::Result<SoftwareBundle> {
    if let Some(file) = request.variables_from {
        environment.variables = EnvironmentFile::read(file, None)?.variables;
    }
    environment.project = request.project.map(|project| project.root().to_owned());
    request.python.map_or(Ok(()), |wanted| environment.expect_python(wanted))?;
    let mut bundle = environment.bundle(&BundleCache::for_current_user()?, reporter)?;
    bundle.environment = environment.origin;
    Ok(bundle)
}
