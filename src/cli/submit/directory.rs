//! Decides where the command after `--` runs, and whether its changes are merged into the user's directory. A job that
//! is given as `PARAMS` runs where they say.

use std::env;

use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::engine::piped_input::is_unread_file;
use mutirao_wire::shell::{ignores_directory, quoted_line};

use super::{SubmitArgs, work};

impl SubmitArgs {
    /// The job's `dir`.
    pub(super) fn directory(&self) -> Result<Option<String>, &'static str> {
        if !self.has_default_dir() {
            return self.workdir.as_deref().map(work::workdir).transpose();
        }
        let here = env::current_dir().ok().and_then(|dir| dir.into_os_string().into_string().ok());
        here.map(Some).ok_or("the current directory is gone, or its path is not valid UTF-8; add --workdir with a path")
    }

    /// Whether the command runs in the current directory. One such as `echo` names none, so that any worker can run it.
    pub(super) fn has_default_dir(&self) -> bool {
        let line = match &self.command[..] {
            [] => return false,
            [line] if self.shell.is_some() || self.as_line => line.clone(),
            [shell, option, line] if matches!(shell.as_str(), "sh" | "bash") && option == "-c" => line.clone(),
            words => quoted_line(words),
        };
        self.workdir.is_none() && !self.has_private_directory() && !ignores_directory(&line)
    }

    /// Refuses a command such as `sh -c 'sort > out' < in`, whose shell would empty the user's file before the worker
    /// sees that the command lacks its input.
    pub(super) fn check_redirection(&self) -> CliResult<()> {
        if self.has_default_dir() && self.command.iter().any(|word| word.contains('>')) && is_unread_file() {
            let hint = "send it with `--project --input -`, or add `< /dev/null` if the command needs no input";
            let error = CommandError::usage("nothing was sent: the job would not get the file on standard input");
            return Err(error.with_hint(hint));
        }
        Ok(())
    }

    pub(super) fn has_private_directory(&self) -> bool {
        let options = self.job.options();
        let has_own_files = self.files.needs_private_directory()
            || self.job.has_setup()
            || options.after.is_some()
            || !self.job.table.checkpoints.is_empty();
        has_own_files && !self.command.is_empty() && self.workdir.is_none()
    }

    /// Whether the job runs in a private directory, and its files have no other destination than the current one. A
    /// named batch is a destination: it keeps them for `--after` and `batch results`.
    pub(super) fn returns_files(&self) -> bool {
        let has_destination =
            self.job.project.get().is_some() || self.files.has_outputs() || self.job.options().batch.is_some();
        self.wait.is_some() && self.has_private_directory() && !has_destination
    }

    pub(super) fn merges(&self) -> bool {
        self.job.project.get().is_some() || self.returns_files()
    }
}
