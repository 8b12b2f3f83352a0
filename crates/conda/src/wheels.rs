//! Collects the wheels of a `pip:` section. As with conda, the environment's own pip installs the section. So it chooses
//! for that Python, and takes nothing that conda has brought. What it has added is then fetched or built as wheels.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use mutirao_client::files::bundle::{PACKAGES, WHEELS};
use mutirao_os::remove_all;
use serde::{Deserialize, Serialize};

use super::file::{Environment, lines, name_in};
use super::list::List;
use super::mamba::Mamba;
use super::requirements::{Requirements, Sources};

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
}

impl Collected {
    /// Whether the local packages are unchanged.
    pub(super) fn is_current(&self, requirements: &Requirements) -> bool {
        requirements.sources(&self.shipped) == self.sources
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
    collected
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
        Ok(Collected { pins, shipped, sources })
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
