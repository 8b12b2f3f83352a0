//! Collects the wheels of a `pip:` section. As with conda, the environment's own pip installs the section. So it chooses
//! for that Python, and takes nothing that conda has brought. What it has added is then fetched or built as wheels.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use mutirao_client::files::bundle::{PACKAGES, WHEELS};
use mutirao_os::remove_all;
use serde::{Deserialize, Serialize};

use super::Reporter;
use super::editable::Editable;
use super::file::{Environment, lines, name_in};
use super::list::List;
use super::mamba::Mamba;
use super::requirements::{Requirements, Sources, local_path};

/// The time of the files in a wheel that is built here, so that the same sources give the same wheel. It is in 1980.
const BUILT_AT: &str = "315619200";

/// What pip has chosen, and from which local files.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct Collected {
    /// Lines of `pip freeze`.
    pins: Vec<String>,
    /// The names of the files that local packages have installed, without their directories.
    shipped: BTreeSet<String>,
    sources: Sources,
    /// `None` in a list from release 0.4.0, whose wheels are as pip has built them.
    editables: Option<Vec<Editable>>,
}

impl Collected {
    /// Whether the local packages are unchanged.
    pub(super) fn is_current(&self, requirements: &Requirements) -> bool {
        let sources = requirements.sources(&self.shipped);
        let is_traced = self.editables.is_some() || requirements.editable.is_empty();
        is_traced && sources == self.sources && self.editables.iter().flatten().all(|it| it.is_current(&sources))
    }

    /// Updates the editable wheels in `dir` without pip. `None` if a change needs a new build.
    pub(super) fn refreshed(
        &self,
        dir: &Path,
        requirements: &Requirements,
        reporter: Reporter,
    ) -> io::Result<Option<Collected>> {
        let sources = requirements.sources(&self.shipped);
        let is_absorbed = |key: &String| {
            let path = Path::new(key);
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            // A new file may be a new package, but one that the last build has left out is only a script.
            let is_script = name.ends_with(".py")
                && self.sources.contains_key(key)
                && !self.shipped.contains(&*name)
                && !["setup", "build", "version"].iter().any(|word| name.contains(word));
            let project = requirements.local.iter().filter(|dir| path.starts_with(dir)).max();
            let mut editables = self.editables.iter().flatten();
            editables.any(|it| Some(&it.project) == project && (is_script || it.absorbs(path)))
        };
        let mut all = sources.keys().chain(self.sources.keys());
        if !all.all(|key| sources.get(key) == self.sources.get(key) || is_absorbed(key)) {
            return Ok(None);
        }
        let mut editables = self.editables.clone().map_or_else(|| self.trace(dir, requirements, reporter), Ok)?;
        for editable in editables.iter_mut().filter(|it| !it.is_current(&sources)) {
            editable.repack(dir, &sources, reporter)?;
        }
        Ok(Some(Collected { sources, editables: Some(editables), ..self.clone() }))
    }

    /// Finds the editable projects among the wheels that pip has put into `dir`.
    fn trace(&self, dir: &Path, requirements: &Requirements, reporter: Reporter) -> io::Result<Vec<Editable>> {
        let mut found = Vec::new();
        for wheel in fs::read_dir(dir).into_iter().flatten().flatten() {
            let name = name_in(wheel.file_name().to_string_lossy().split('-').next().unwrap_or_default());
            let project = self.pins.iter().find(|pin| name_in(pin) == name).and_then(|pin| local_path(pin, dir));
            if let Some(project) = project.filter(|path| requirements.editable.contains(path)) {
                found.push(Editable::trace(&project, &wheel.path(), &self.sources, reporter)?);
            }
        }
        Ok(found)
    }
}

/// Adds the wheels to a bundle that has its archives. Errors are in the words of pip.
pub(super) fn collect(bundle: &Path, list: &List, environment: &Environment, mamba: &Mamba) -> io::Result<Collected> {
    mamba.install(list.packages.iter().map(|package| bundle.join(PACKAGES).join(&package.file)))?;
    let pip = Pip { environment, mamba };
    let builds = environment.pip.local.iter().filter(|path| path.is_dir()).map(|dir| dir.join("build"));
    let new_builds = Vec::from_iter(builds.filter(|dir| !dir.exists()));
    let is_kept = !list.id.is_empty() && list.pip.is_current(&environment.pip);
    let chosen = if is_kept { Ok(list.pip.clone()) } else { pip.choose(&list.pip) };
    let collected = chosen.and_then(|chosen| pip.make_wheels(&chosen.pins, &bundle.join(WHEELS)).map(|()| chosen));
    // From there, setuptools would put deleted modules into the next wheel.
    new_builds.iter().try_for_each(|dir| remove_all(dir))?;
    let collected = collected?;
    let mut editables = collected.trace(&bundle.join(WHEELS), &environment.pip, mamba.reporter)?;
    for editable in &mut editables {
        editable.reported.extend(list.pip.editables.iter().flatten().flat_map(|earlier| earlier.reported.clone()));
        editable.repack(&bundle.join(WHEELS), &collected.sources, mamba.reporter)?;
    }
    Ok(Collected { editables: Some(editables), ..collected })
}

struct Pip<'a> {
    environment: &'a Environment,
    mamba: &'a Mamba,
}

impl Pip<'_> {
    fn choose(&self, earlier: &Collected) -> io::Result<Collected> {
        let requirements = &self.environment.pip;
        let sources_before = requirements.sources(&earlier.shipped);
        let of_conda = self.installed()?;
        // An edit of a local package changes no other version, unless the package now demands that.
        let versions = Vec::from_iter(earlier.pins.iter().filter(|pin| !pin.contains('@')).cloned());
        match self.install(&versions) {
            Err(_) if !versions.is_empty() => self.install(&[])?,
            outcome => outcome?,
        }
        let pins = Vec::from_iter(self.installed()?.into_iter().filter(|pin| !of_conda.contains(pin)));
        let mut shipped = BTreeSet::new();
        for pin in &pins {
            let name = name_in(pin);
            if of_conda.iter().any(|other| name_in(other) == name) {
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
        // A file that was edited meanwhile must count as changed the next time.
        let mut sources = requirements.sources(&shipped);
        sources.extend(sources_before);
        Ok(Collected { pins, shipped, sources, editables: None })
    }

    /// A package that the file takes from conda does not give way to a mere dependency of the `pip:` section.
    fn allow_replacing(&self, name: &str, pin: &str) -> io::Result<()> {
        let what = format!("the pip section needs {pin} in place of conda's {name}");
        if self.environment.names(name) && !self.environment.pip.wanted.iter().any(|line| name_in(line) == name) {
            return Err(io::Error::other(format!("{what}; ask conda for that version, or name it for pip too")));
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
        let pins = Vec::from_iter(pins.iter().map(|pin| for_wheel(pin, &self.environment.pip.wanted)));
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

/// Gives the address in a pin the login that the user has written for its host, and that `pip freeze` has left out.
fn for_wheel(pin: &str, wanted: &[String]) -> String {
    let logins = wanted.iter().filter_map(|line| line.split_once("://")?.1.split('/').next()?.rsplit_once('@'));
    logins
        .fold(pin.to_owned(), |pin, (login, host)| pin.replace(&format!("://{host}/"), &format!("://{login}@{host}/")))
}
