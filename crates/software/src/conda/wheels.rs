//! Collects the wheels of a `pip:` section. As with conda, the environment's own pip installs the section, so it
//! resolves for that Python and skips what conda provides. The packages that it added are then downloaded or built as
//! wheels.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use mutirao_client::files::bundle::{PACKAGES, WHEELS};
use mutirao_os::remove_all;
use serde::{Deserialize, Serialize};

use super::editable::EditableProject;
use super::environment_file::{EnvironmentFile, lines, package_name};
use super::mamba::Micromamba;
use super::solved_list::SolvedList;
use crate::SoftwareReporter;
use crate::requirements::{PipRequirements, SourceHashes, local_path};

/// The fixed timestamp (in 1980) for files in locally built wheels, which makes the builds reproducible.
const BUILT_AT: &str = "315619200";

/// The packages that pip has resolved, and the local source files that they were built from.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct PipResolution {
    /// Lines of `pip freeze`.
    pins: Vec<String>,
    /// The names of the files that local packages have installed, without their directories.
    shipped: BTreeSet<String>,
    sources: SourceHashes,
    /// The editable projects. `None` in a list from release 0.4.0, whose wheels were not repacked.
    pub(super) editables: Option<Vec<EditableProject>>,
}

impl PipResolution {
    /// Whether the local packages are unchanged.
    pub(crate) fn is_current(&self, requirements: &PipRequirements) -> bool {
        let sources = requirements.sources(&self.shipped);
        let is_traced = self.editables.is_some() || requirements.editable.is_empty();
        is_traced && sources == self.sources && self.editables.iter().flatten().all(|it| it.is_current(&sources))
    }

    /// Updates the editable wheels in `dir` without pip. `None` if a change needs a new build.
    pub(crate) fn refreshed(
        &self,
        dir: &Path,
        requirements: &PipRequirements,
        reporter: SoftwareReporter,
    ) -> io::Result<Option<PipResolution>> {
        let sources = requirements.sources(&self.shipped);
        let needs_no_rebuild = |key: &String| {
            let path = Path::new(key);
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            // A new Python file may be a new package. One that the last build saw but left out is only a script.
            let is_script = name.ends_with(".py")
                && self.sources.contains_key(key)
                && !self.shipped.contains(&*name)
                && !["setup", "build", "version"].iter().any(|word| name.contains(word));
            let project = requirements.local.iter().filter(|dir| path.starts_with(dir)).max();
            let mut editables = self.editables.iter().flatten();
            editables.any(|it| Some(&it.project) == project && (is_script || it.can_repack_for(path)))
        };
        let mut all = sources.keys().chain(self.sources.keys());
        if !all.all(|key| sources.get(key) == self.sources.get(key) || needs_no_rebuild(key)) {
            return Ok(None);
        }
        let mut editables = self.editables.clone().map_or_else(|| self.trace(dir, requirements, reporter), Ok)?;
        for editable in editables.iter_mut().filter(|it| !it.is_current(&sources)) {
            editable.repack(dir, &sources, reporter)?;
        }
        Ok(Some(PipResolution { sources, editables: Some(editables), ..self.clone() }))
    }

    /// Finds the editable projects among the wheels that pip has put into `dir`.
    fn trace(
        &self,
        dir: &Path,
        requirements: &PipRequirements,
        reporter: SoftwareReporter,
    ) -> io::Result<Vec<EditableProject>> {
        let mut found = Vec::new();
        for wheel in fs::read_dir(dir).into_iter().flatten().flatten() {
            let name = package_name(wheel.file_name().to_string_lossy().split('-').next().unwrap_or_default());
            let project = self.pins.iter().find(|pin| package_name(pin) == name).and_then(|pin| local_path(pin, dir));
            if let Some(project) = project.filter(|path| requirements.editable.contains(path)) {
                found.push(EditableProject::trace(&project, &wheel.path(), &self.sources, reporter)?);
            }
        }
        Ok(found)
    }
}

/// Adds the wheels to a bundle that already has its conda archives. Errors contain pip's own message.
pub(crate) fn collect(
    bundle: &Path,
    list: &SolvedList,
    environment: &EnvironmentFile,
    mamba: &Micromamba,
) -> io::Result<PipResolution> {
    mamba.install(list.packages.iter().map(|package| bundle.join(PACKAGES).join(&package.file)))?;
    let pip = Pip { environment, mamba };
    let builds = environment.pip.local.iter().filter(|path| path.is_dir()).map(|dir| dir.join("build"));
    let new_builds = Vec::from_iter(builds.filter(|dir| !dir.exists()));
    let is_kept = !list.id.is_empty() && list.pip.is_current(&environment.pip);
    let chosen = if is_kept { Ok(list.pip.clone()) } else { pip.resolve(&list.pip) };
    let collected = chosen.and_then(|chosen| pip.make_wheels(&chosen.pins, &bundle.join(WHEELS)).map(|()| chosen));
    // Remove new `build` directories, from which setuptools would put deleted modules into the next wheel.
    new_builds.iter().try_for_each(|dir| remove_all(dir))?;
    let collected = collected?;
    let mut editables = collected.trace(&bundle.join(WHEELS), &environment.pip, mamba.reporter)?;
    for editable in &mut editables {
        editable.reported.extend(list.pip.editables.iter().flatten().flat_map(|earlier| earlier.reported.clone()));
        editable.repack(&bundle.join(WHEELS), &collected.sources, mamba.reporter)?;
    }
    Ok(PipResolution { editables: Some(editables), ..collected })
}

struct Pip<'a> {
    environment: &'a EnvironmentFile,
    mamba: &'a Micromamba,
}

impl Pip<'_> {
    fn resolve(&self, earlier: &PipResolution) -> io::Result<PipResolution> {
        let requirements = &self.environment.pip;
        let sources_before = requirements.sources(&earlier.shipped);
        let from_conda = self.installed()?;
        // Keep the earlier versions pinned, so that editing a local package changes no other version unless it now
        // requires that.
        let versions = Vec::from_iter(earlier.pins.iter().filter(|pin| !pin.contains('@')).cloned());
        match self.install(&versions) {
            Err(_) if !versions.is_empty() => self.install(&[])?,
            outcome => outcome?,
        }
        let pins = Vec::from_iter(self.installed()?.into_iter().filter(|pin| !from_conda.contains(pin)));
        let mut shipped = BTreeSet::new();
        for pin in &pins {
            let name = package_name(pin);
            if from_conda.iter().any(|other| package_name(other) == name) {
                self.allow_replacing(&name, pin)?;
            }
            if pin.contains("@ file:") {
                let files = self
                    .mamba
                    .reporter
                    .run("listing a local package", self.mamba.pip().args(["show", "--files", &name]))?;
                shipped.extend(lines(&files).filter_map(|path| path.rsplit(['/', '\\']).next()).map(str::to_owned));
            }
        }
        // Prefer the hashes from before the build, so that a file edited in the meantime counts as changed next time.
        let mut sources = requirements.sources(&shipped);
        sources.extend(sources_before);
        Ok(PipResolution { pins, shipped, sources, editables: None })
    }

    /// Fails if pip has replaced a package that the file requests from conda, unless the `pip:` section names it too.
    fn allow_replacing(&self, name: &str, pin: &str) -> io::Result<()> {
        let what = format!("the pip section needs {pin} in place of conda's {name}");
        if self.environment.requests(name) && !self.environment.pip.wanted.iter().any(|line| package_name(line) == name)
        {
            return Err(io::Error::other(format!(
                "{what}; pin that version in the conda dependencies, or add it to the pip section to allow this"
            )));
        }
        (self.mamba.reporter.line)(&format!("note: {what}"));
        Ok(())
    }

    fn installed(&self) -> io::Result<Vec<String>> {
        let text = self.mamba.reporter.run("listing Python's packages", self.mamba.pip().args(["freeze", "--all"]))?;
        Ok(lines(&text).map(str::to_owned).collect())
    }

    fn install(&self, versions: &[String]) -> io::Result<()> {
        let constraints = self.mamba.scratch.join("constraints.txt");
        fs::write(&constraints, [&self.environment.pip.constraints, versions].concat().join("\n"))?;
        let mut command = self.command("install", &self.environment.pip.wanted)?;
        self.mamba
            .reporter
            .run("solving the pip section", command.args(["--no-compile", "--constraint"]).arg(constraints))
            .map(drop)
    }

    fn make_wheels(&self, pins: &[String], dir: &Path) -> io::Result<()> {
        if pins.is_empty() {
            return Ok(());
        }
        let pins = Vec::from_iter(pins.iter().map(|pin| with_credentials(pin, &self.environment.pip.wanted)));
        let mut command = self.command("wheel", &pins)?;
        self.mamba.reporter.run("collecting wheels", command.args(["--no-deps", "--wheel-dir"]).arg(dir)).map(drop)
    }

    fn command(&self, action: &str, wanted: &[String]) -> io::Result<Command> {
        let file = self.mamba.scratch.join("requirements.txt");
        fs::write(&file, [&self.environment.pip.options, wanted].concat().join("\n"))?;
        let mut command = self.mamba.pip();
        command.args([action, "--requirement"]).arg(file);
        command.current_dir(&self.environment.dir).env("SOURCE_DATE_EPOCH", BUILT_AT);
        Ok(command)
    }
}

/// Restores the credentials that `pip freeze` removed from a pinned URL, using the user's requirement for the same
/// host.
fn with_credentials(pin: &str, wanted: &[String]) -> String {
    let logins = wanted.iter().filter_map(|line| line.split_once("://")?.1.split('/').next()?.rsplit_once('@'));
    logins
        .fold(pin.to_owned(), |pin, (login, host)| pin.replace(&format!("://{host}/"), &format!("://{login}@{host}/")))
}
