//! Has the user's tool prepare the environment of a run line, exactly as it would in the terminal. So it may update a lock
//! file or a `.venv`.

use std::io::{self, BufRead, BufReader, Seek};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use mutirao_wire::text::printable;

use super::RunLine;
use super::pixi_tasks::PixiManifest;
use crate::choice::is_installed;
use crate::installed::InstalledEnvironment;
use crate::managers::{self, tool};
use crate::{SoftwareReporter, SoftwareRequest, pixi, source};

/// Prints the environment, and keeps it from being deleted until its input ends.
const HOLD: &str = "import os, sys; os.write(1, os.fsencode(sys.prefix) + b'\\n'); sys.stdin.read()";

/// A running `uv run`, whose temporary environment exists until this is dropped.
pub(crate) struct UvProcess(Child);

impl Drop for UvProcess {
    fn drop(&mut self) {
        // This closes its input first.
        let _: io::Result<_> = self.0.wait();
    }
}

/// The environment that `poetry run` uses in `dir`, if the user has Poetry and has installed one.
pub(crate) fn poetry_environment(dir: &Path) -> Option<PathBuf> {
    let mut info = Command::new(tool("poetry")?);
    let printed = info.args(["env", "info", "--path"]).current_dir(dir).stdin(Stdio::null()).output().ok()?.stdout;
    Some(PathBuf::from(String::from_utf8(printed).ok()?.trim_end())).filter(|it| it.is_absolute() && is_installed(it))
}

impl RunLine {
    fn command(&self) -> Command {
        let mut command = Command::new(tool(self.tool).unwrap_or(self.tool.into()));
        command.current_dir(&self.dir).arg("run").args(&self.options);
        command
    }

    fn manifest(&self) -> io::Result<PathBuf> {
        let found = self.project.as_deref().and_then(source::pixi_project);
        Ok(found.ok_or_else(|| io::Error::other("there is no pixi.toml here or above"))?.path().to_owned())
    }

    /// Selects a pixi environment, and translates its tasks for the launcher.
    pub(crate) fn choose_pixi_environment(&mut self, name: &str) -> io::Result<()> {
        let path = self.manifest()?;
        let text = crate::conda::environment_file::read_text(&path)?;
        self.functions = PixiManifest::parse(&text)?.functions(name, &pixi::active_name(&path));
        self.selection.retain(|option| !option.starts_with("--environment="));
        self.selection.insert(0, format!("--environment={name}"));
        Ok(())
    }

    /// The line's environment, and the process that keeps it.
    pub(crate) fn prepare(
        &mut self,
        request: SoftwareRequest<'_>,
        reporter: SoftwareReporter,
    ) -> io::Result<(InstalledEnvironment, Option<UvProcess>)> {
        let environment = match self.family() {
            "uv" => return self.prepare_uv(request, reporter).map(|(it, process)| (it, Some(process))),
            "pixi" => self.prepare_pixi(request, reporter)?,
            "poetry" => {
                let missing = || io::Error::other("Poetry has no environment here; run `poetry install`");
                InstalledEnvironment::at(
                    &poetry_environment(self.project.as_ref().unwrap_or(&self.dir)).ok_or_else(missing)?,
                )?
            }
            _ => {
                let printed =
                    reporter.run("finding the environment", self.command().args(["printenv", "CONDA_PREFIX"]))?;
                InstalledEnvironment::at(printed.trim_end().lines().last().unwrap_or_default().as_ref())?
            }
        };
        Ok((environment, None))
    }

    fn prepare_pixi(
        &mut self,
        request: SoftwareRequest<'_>,
        reporter: SoftwareReporter,
    ) -> io::Result<InstalledEnvironment> {
        let path = self.manifest()?;
        let mut options = self.options.clone();
        let name = match self.selection.iter().find_map(|option| option.strip_prefix("--environment=")) {
            Some(name) => name.to_owned(),
            None => {
                let text = crate::conda::environment_file::read_text(&path)?;
                let task = self.program.split(' ').next().unwrap_or_default();
                let name = PixiManifest::parse(&text)?.environment_of(task).unwrap_or_else(|| pixi::active_name(&path));
                options.extend(["--environment".to_owned(), name.clone()]);
                name
            }
        };
        let options = Vec::from_iter(options.iter().map(String::as_str));
        let mut environment = pixi::prepared(&path, &options, request.project_root(), reporter)?;
        // They concern the project's activation, which the launcher runs.
        environment.warnings.clear();
        self.choose_pixi_environment(&name)?;
        Ok(environment)
    }

    fn prepare_uv(
        &self,
        request: SoftwareRequest<'_>,
        reporter: SoftwareReporter,
    ) -> io::Result<(InstalledEnvironment, UvProcess)> {
        let mut more = Vec::<PathBuf>::new();
        if !self.metadata.is_empty() {
            let python = self.selection.iter().find(|option| option.starts_with("--python="));
            let script = managers::script(&self.dir.join(&self.program), python, request.solve_again, reporter)?;
            more.push("--no-project".into());
            more.push(format!("--python={}", script.prefix.join("bin/python").display()).into());
        } else if let Some(project) = &self.project {
            more.extend(["--project".into(), project.clone()]);
        }
        let mut started = self.start_uv(&more, reporter)?;
        if !is_installed(&started.0) {
            // Without a project or packages, uv runs a bare Python.
            more.push("--isolated".into());
            started = self.start_uv(&more, reporter)?;
        }
        let (prefix, process) = started;
        let own = managers::without_overlays(&prefix);
        let mut environment = InstalledEnvironment::at(&own)?;
        environment.overlays = managers::uv_overlays(&prefix, &own);
        Ok((environment, process))
    }

    /// Starts `uv run` with `more` options, which replace its `--python`. Returns the directory of its environment.
    fn start_uv(&self, more: &[PathBuf], reporter: SoftwareReporter) -> io::Result<(PathBuf, UvProcess)> {
        let mut line = self.clone();
        if let Some(at) = line.options.iter().position(|option| option == "--python" && !self.metadata.is_empty()) {
            line.options.drain(at..at + 2);
        }
        let mut errors = tempfile::tempfile()?;
        let mut command = line.command();
        command.args(more).args(["python", "-I", "-c", HOLD]);
        let mut process =
            UvProcess(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(errors.try_clone()?).spawn()?);
        let printed = process.0.stdout.take().map(BufReader::new);
        let prefix = reporter.during("preparing the environment", &|| None, || printed?.lines().next()?.ok());
        if let Some(prefix) = prefix {
            return Ok((prefix.into(), process));
        }
        drop(process);
        errors.rewind()?;
        let message = Vec::from_iter(io::read_to_string(errors)?.trim().lines().map(printable)).join("\n");
        Err(io::Error::other(format!("preparing the environment failed:\n{message}")))
    }
}
