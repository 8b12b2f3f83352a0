//! The file options of `mutirao submit`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};

use clap::Args;
use indicatif::{DecimalBytes, ProgressBar, ProgressFinish, ProgressStyle};
use mutirao_client::connection::Connection;
use mutirao_client::engine::naming::name_in_job;
use mutirao_client::engine::scripts::input_naming;
use mutirao_client::files::datasets::JobDatasets;
use mutirao_client::files::inputs::{Exclusions, InputFiles, InputNaming};
use mutirao_client::files::{TRANSFER_OBSERVER, TransferObserver, is_dash, max_file_bytes};
use mutirao_client::project::Project;
use mutirao_client::transaction::NamedOutputs;
use mutirao_wire::Json;
use mutirao_wire::files::PARAMS_FILE;
use mutirao_wire::shell::shell_word;
use mutirao_wire::text::one_line;

use super::outside::TypedPaths;
use super::project::{locate, locate_dataset};
use crate::cli::path;
use crate::cli::software;

/// Installs the transfer observer, which prints notes and, on a terminal, a progress bar for each large file.
pub(crate) fn show_transfers() {
    TRANSFER_OBSERVER.get_or_init(|| TransferObserver {
        progress: |name, bytes| {
            let style = ProgressStyle::with_template("{msg} {wide_bar} {bytes}/{total_bytes}, {eta} left");
            let bar = ProgressBar::new(bytes).with_style(style.expect("the template is valid"));
            let bar = bar.with_message(one_line(name)).with_finish(ProgressFinish::AndClear);
            if bar.is_hidden() && software::SENDS_BUNDLE.load(Ordering::Relaxed) {
                let lines = software::ProgressLines::begin();
                let total = DecimalBytes(bytes);
                return Arc::new(move |at| {
                    lines.print_if_due(|| format!("{}: {} of {total}", bar.message(), DecimalBytes(at)))
                });
            }
            Arc::new(move |at| bar.set_position(at))
        },
        note: |text| eprintln!("note: {text}"),
        warning: |text| eprintln!("warning: {text}"),
    });
}

/// What is left out of the inputs.
#[derive(Args, Debug, Default)]
#[command(group = clap::ArgGroup::new("sent").arg("input").multiple(true))]
pub(crate) struct ExcludeArgs {
    /// Exclude matching files from input directories; same syntax as .gitignore and .mutiraoignore; can be repeated
    #[arg(long, value_name = "PATTERN", help_heading = "Files", requires = "sent")]
    pub(crate) exclude: Vec<String>,
}

impl ExcludeArgs {
    /// Builds the exclusion rules for input files. `output_dir` is the directory in which the command saves outputs.
    pub(crate) fn exclusions(
        &self,
        master: Connection,
        output_dir: Option<&Path>,
        project: Option<&Project>,
    ) -> Result<Exclusions, String> {
        let patterns = project.map_or_else(|| self.exclude.clone(), |project| project.patterns(&self.exclude));
        let mut exclusions = Exclusions::new(&patterns, output_dir).map_err(|error| format!("--exclude: {error}"))?;
        exclusions.project = project.map(|project| project.root.clone());
        let limit = LazyLock::new(move || max_file_bytes(&master).unwrap_or(u64::MAX));
        exclusions.max_bytes = Some(Arc::new(move || *limit));
        Ok(exclusions)
    }
}

/// The options of `mutirao submit` for files.
#[derive(Args, Debug, Default)]
pub(crate) struct SubmitFileArgs {
    /// Send this file or directory with the job; - for standard input; can be repeated. The input runs/a.csv arrives in
    /// the job's directory as a.csv, or as runs/a.csv if the command names that path. A service gets the path in its
    /// request
    #[arg(long, value_name = "FILE", help_heading = "Files", value_parser = path::parser(), conflicts_with = "redirect")]
    pub(crate) input: Vec<PathBuf>,

    /// Large read-only file or directory. A relative path is transferred and cached once per worker. An absolute path
    /// is read in place, and only workers that see the same files get the job; can be repeated
    #[arg(long, value_name = "PATH", help_heading = "Files", value_parser = crate::cli::path::parser(), group = "sent", conflicts_with = "redirect")]
    pub(crate) dataset: Vec<PathBuf>,

    #[command(flatten)]
    pub(crate) exclude: ExcludeArgs,

    /// Read PARAMS from this file; it may exceed 60 KiB
    #[arg(long, value_name = "FILE", help_heading = "Files", value_parser = path::parser(), conflicts_with_all = ["params", "command", "file", "redirect"])]
    params_file: Option<PathBuf>,

    /// Wait, then download this file or directory, which a command must write; a service's only output can also be saved
    /// under a new name; - for standard output; can be repeated
    #[arg(short, long, value_name = "FILE", help_heading = "Files", value_parser = path::parser(), conflicts_with_all = ["file", "redirect"])]
    pub(super) output: Vec<PathBuf>,

    /// Wait, then download all outputs to this directory
    #[arg(long, value_name = "DIR", help_heading = "Files", value_parser = path::parser(), conflicts_with_all = ["file", "redirect"])]
    pub(super) output_dir: Option<PathBuf>,
}

impl SubmitFileArgs {
    pub(super) fn outputs(&self) -> NamedOutputs<'_> {
        NamedOutputs { files: &self.output, dir: self.output_dir.as_deref() }
    }

    pub(super) fn has_outputs(&self) -> bool {
        !self.outputs().is_empty()
    }

    /// The options that make `mutirao job show` save the same outputs, each preceded by a space.
    pub(super) fn output_options(&self) -> String {
        let options = self
            .output
            .iter()
            .map(|path| ("--output", path))
            .chain(self.output_dir.iter().map(|dir| ("--output-dir", dir)));
        options.map(|(option, path)| format!(" {option} {}", shell_word(&path.to_string_lossy()))).collect()
    }

    pub(super) fn typed_paths(&mut self) -> TypedPaths<'_> {
        TypedPaths { input: &mut self.input, dataset: &mut self.dataset, output: &mut self.output }
    }

    /// Adds the paths of other options, which are typed in the user's directory.
    pub(super) fn extend(&mut self, other: SubmitFileArgs, project: Option<&Project>) {
        self.input.extend(other.input.iter().map(|path| locate(project, path)));
        self.output.extend(other.output.iter().map(|path| locate(project, path)));
        self.dataset.extend(other.dataset.iter().map(|path| locate_dataset(project, path)));
    }

    /// Rewrites the paths for the root of the project, and adds that to the inputs.
    pub(super) fn move_to_root(&mut self, project: &Project) {
        self.output.retain(|path| !name_in_job(path).is_empty());
        let paths = self.input.iter_mut().chain(&mut self.output).chain(&mut self.output_dir);
        paths.for_each(|path| *path = locate(Some(project), path));
        self.dataset.iter_mut().for_each(|path| *path = locate_dataset(Some(project), path));
        self.input.push(".".into());
    }

    /// Whether these options give the job a private directory.
    pub(super) fn needs_private_directory(&self) -> bool {
        !self.input.is_empty() || self.dataset.iter().any(|path| path.is_relative()) || self.has_outputs()
    }

    /// Whether these options consume standard input.
    pub(super) fn reads_stdin(&self) -> bool {
        self.input.iter().chain(&self.params_file).any(|path| is_dash(path))
    }

    /// The paths of `--input` and `--output`.
    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        [&self.input[..], &self.output].concat()
    }

    /// Scans the paths of `--dataset`.
    pub(crate) fn datasets(&self) -> Result<JobDatasets, String> {
        JobDatasets::shared(&self.dataset).map_err(|error| format!("--dataset {error}"))
    }

    /// Finds the inputs of one job.
    pub(crate) fn inputs(
        &self,
        master: &Connection,
        params: &Json,
        project: Option<&Project>,
    ) -> io::Result<InputFiles> {
        let mut exclusions = self
            .exclude
            .exclusions(master.duplicate(), self.output_dir.as_deref(), project)
            .map_err(io::Error::other)?;
        if project.is_some() {
            self.dataset.iter().filter(|path| path.is_absolute()).for_each(|path| exclusions.leave_out(path));
            return InputFiles::with_datasets(&self.input, &self.dataset, InputNaming::AsTyped, &exclusions);
        }
        let naming = input_naming(&self.input, params);
        let mut inputs = InputFiles::with_datasets(&self.input, &self.dataset, naming, &exclusions)?;
        self.params_file.as_deref().map_or(Ok(()), |path| inputs.add_params(path))?;
        let is_named = self.input.iter().any(|path| path.file_name().is_some_and(|name| name == PARAMS_FILE));
        if is_named && matches!(params.as_str(), "null" | "{}") {
            inputs.use_params_file()?;
        }
        Ok(inputs)
    }

    /// Whether the job transfers files, and therefore runs in its own directory.
    pub(crate) fn transfers_files(&self, inputs: &InputFiles) -> bool {
        !inputs.is_empty() || !self.input.is_empty() || self.has_outputs()
    }
}
