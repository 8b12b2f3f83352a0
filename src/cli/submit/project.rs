//! `--project`, for `mutirao submit` and `mutirao each`.
//!
//! A command with `--project` changes to the project's root once it has read its arguments, so that the merge, the
//! trash and the records of saved files work there as they do for `--input . --output .`. Every path that the user
//! typed must then go through [`ProjectArgs::locate`]. Later commands about the batch [do the same](InProject).

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{env, io};

use clap::Args;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::files::bundle::SoftwareBundle;
use mutirao_client::files::inputs::InputFiles;
use mutirao_client::files::is_dash;
use mutirao_client::project::{Project, own_path_is_offered};
use mutirao_client::project_run::{NoOwnPath, OwnPathCheck};
use mutirao_client::user_files::undo::{LogSubject, project_root_of};
use mutirao_wire::command::CommandSpec;
use mutirao_wire::project::ProjectSpec;

use crate::cli::node_args::ToArgs;

pub(crate) const DIRECTORY_TIP: &str = "to name the project's root, write --project=DIR, with the `=`";

/// Whether the argument after `--project` was probably meant as its value. `make` may also be the name of a directory.
pub(crate) fn is_directory(word: &OsString) -> bool {
    let is_path = word.as_encoded_bytes().iter().any(|byte| b"./".contains(byte));
    is_path && Path::new(word).is_dir()
}

/// The options for running in the user's project.
#[derive(Args, Debug, Default)]
pub(crate) struct ProjectArgs {
    /// Run in a copy of your project, with its installed software, and merge the changes back. Its root is the nearest
    /// directory with .git, else with pyproject.toml or pixi.toml, else the current one
    #[arg(long, value_name = "DIR", num_args = 0..=1, require_equals = true, help_heading = "Files", group = "sent",
          conflicts_with = "workdir", value_parser = crate::cli::path::parser())]
    #[expect(clippy::option_option, reason = "this is how clap declares an optional value")]
    project: Option<Option<PathBuf>>,

    /// What [`ProjectArgs::find`] has found.
    #[arg(skip)]
    found: Option<Box<Project>>,
}

impl ProjectArgs {
    pub(crate) fn find(&mut self) -> CliResult<()> {
        let Some(named) = &self.project else { return Ok(()) };
        let found = Project::find(Path::new("."), named.as_deref());
        self.found = Some(Box::new(found.map_err(|error| CommandError::usage(format!("--project: {error}")))?));
        Ok(())
    }

    pub(crate) fn get(&self) -> Option<&Project> {
        self.found.as_deref()
    }

    /// Changes to the root.
    pub(crate) fn enter(&self) -> io::Result<()> {
        self.get().map_or(Ok(()), |project| env::set_current_dir(&project.root))
    }

    /// A typed path, as it must be written after [`ProjectArgs::enter`].
    pub(crate) fn locate(&self, typed: &Path) -> PathBuf {
        locate(self.get(), typed)
    }

    /// Tells the user what is sent, and returns what completes the jobs' commands. `inputs` must not have the software
    /// yet.
    pub(crate) fn jobs(
        &self,
        inputs: &InputFiles,
        bundle: Option<&SoftwareBundle>,
        to: &ToArgs,
        is_plain: bool,
    ) -> Option<ProjectJobs> {
        let project = self.get()?;
        project.upload_note(inputs).inspect(|line| eprintln!("{line}"));
        project.environments_note(inputs, bundle.is_some()).inspect(|note| eprintln!("note: {note}"));
        let master = to.open();
        let mut own_path = OwnPathCheck::new(project, inputs, move || own_path_is_offered(&master));
        if is_plain {
            own_path.make_plain();
        }
        Some(ProjectJobs { spec: project.spec(bundle.and_then(|it| it.environment.as_deref()), false), own_path })
    }
}

/// Like [`ProjectArgs::locate`].
pub(crate) fn locate(project: Option<&Project>, typed: &Path) -> PathBuf {
    match project {
        Some(project) if !is_dash(typed) => project.at_root(typed),
        _ => typed.to_owned(),
    }
}

/// Like [`locate`], but a path stays absolute or relative, because only an absolute dataset is read in place.
pub(crate) fn locate_dataset(project: Option<&Project>, typed: &Path) -> PathBuf {
    match (project, locate(project, typed)) {
        _ if typed.is_absolute() => typed.to_owned(),
        (Some(project), outside) if outside.is_absolute() => {
            outside.strip_prefix(&project.root).map_or_else(|_| outside.clone(), Path::to_owned)
        }
        (_, located) => located,
    }
}

/// Describes the project to each job of a run.
pub(crate) struct ProjectJobs {
    spec: ProjectSpec,
    own_path: OwnPathCheck,
}

impl ProjectJobs {
    /// The `project` of this command, which has these variables from `--env`.
    pub(crate) fn spec_for(
        &mut self,
        command: &CommandSpec,
        env: &[(String, String)],
    ) -> Result<ProjectSpec, NoOwnPath> {
        let texts = Vec::from_iter(command.texts().chain(env.iter().map(|(_, value)| value.as_str())));
        let is_named_from_home = self.own_path.is_named_from_home(texts.iter().copied());
        Ok(ProjectSpec {
            needs_own_path: self.own_path.is_needed(texts.into_iter())?,
            is_named_from_home,
            ..self.spec.clone()
        })
    }
}

/// Keeps this process in the root of the project in which a run with `--project` has started, until it is dropped.
pub(crate) struct InProject(Option<Project>);

impl InProject {
    /// Changes nothing unless the current directory is in such a project.
    pub(crate) fn of(subject: LogSubject<'_>) -> InProject {
        let project = project_root_of(subject).and_then(|root| Project::find(Path::new("."), Some(&root)).ok());
        InProject(project.filter(|project| env::set_current_dir(&project.root).is_ok()))
    }

    pub(crate) fn get(&self) -> Option<&Project> {
        self.0.as_ref()
    }
}

impl Drop for InProject {
    fn drop(&mut self) {
        // An undo may have removed the user's directory.
        let _: Option<io::Result<()>> = self.get().map(|project| env::set_current_dir(project.directory()));
    }
}
