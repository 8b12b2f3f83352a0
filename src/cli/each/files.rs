//! The file options of `mutirao each`, and the expansion of their placeholders for each job.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::path::{Component, Path, PathBuf};

use clap::Args;
use mutirao_batch::fields::parse_checkpoint;
use mutirao_batch::inputs::{EachInput, PathTemplate, Placeholders};
use mutirao_client::engine::naming::name_in_job;
use mutirao_client::files::datasets::JobDatasets;
use mutirao_client::files::inputs::{Exclusions, InputFiles, InputNaming};
use mutirao_client::project::Project;
use mutirao_client::transaction::{JobFiles, RunFiles};
use mutirao_files::after::TakePattern;
use mutirao_files::attached::WHOLE_DIRECTORY;
use mutirao_files::scan::PathPatterns;
use mutirao_files::{Object, TreePath, listing};

use super::EachArgs;
use super::resume::values_of;
use crate::cli::submit::files::ExcludeArgs;
use crate::cli::submit::job_args::check_patterns;
use crate::cli::submit::outside::TypedPaths;
use crate::cli::submit::project::{ProjectJobs, locate, locate_dataset};

/// The options of `mutirao each` for files.
#[derive(Args, Debug)]
pub(super) struct EachFileArgs {
    /// Send this file or directory with the jobs; each then runs in its own directory. A placeholder such as {} selects
    /// a different path per job; can be repeated
    #[arg(long, value_name = "PATH", help_heading = "Files", value_parser = crate::cli::path::parser(), conflicts_with = "workdir")]
    pub(super) input: Vec<PathBuf>,

    /// Large read-only file or directory. A relative path is transferred and cached once per worker. An absolute path
    /// is read in place, and only workers that see the same files get the job; takes placeholders, and can be repeated
    #[arg(long, value_name = "PATH", help_heading = "Files", value_parser = crate::cli::path::parser(), group = "sent")]
    pub(super) dataset: Vec<PathBuf>,

    #[command(flatten)]
    pub(super) exclude: ExcludeArgs,

    /// Download this file or directory from each job; for example {.}.png. A job that does not write it fails; . merges
    /// all the jobs' changes into the current directory; can be repeated
    #[arg(long, value_name = "PATH", help_heading = "Files", value_parser = crate::cli::path::parser(), conflicts_with = "workdir")]
    pub(super) output: Vec<PathBuf>,

    /// Leave matching outputs, such as Rplots.pdf, out of the merge of --project or --output .; same syntax as .gitignore.
    /// For a path that a job has lacked or left on its worker, accept the result anyway; can be repeated
    #[arg(long, value_name = "PATTERN", help_heading = "Files")]
    pub(super) discard: Vec<String>,
}

impl EachFileArgs {
    pub(super) fn typed_paths(&mut self) -> TypedPaths<'_> {
        TypedPaths { input: &mut self.input, dataset: &mut self.dataset, output: &mut self.output }
    }

    /// Resolves the file options. `args` is the full command line that they belong to.
    pub(super) fn paths(&self, args: &EachArgs, inputs: &Placeholders) -> Result<(BatchPaths, RunFiles), String> {
        let job = &args.job;
        let output_dir = args.output_dir.as_deref();
        let template = |path: &Path| inputs.path(path.as_os_str().as_encoded_bytes());
        let project = job.project.get();
        let fixed_start = |path: &PathBuf| {
            let start = PathBuf::from_iter(path.iter().take_while(|part| !part.as_encoded_bytes().contains(&b'{')));
            locate(project, &start)
        };
        let root = project.map(|_| PathBuf::from("."));
        let destinations =
            self.output.iter().map(fixed_start).chain(output_dir.map(Path::to_owned)).chain(root.clone());
        let (shared, own) = split_shared_paths(&self.input, inputs, project);
        let shared = Vec::from_iter(shared.iter().map(|path| locate(project, path)).chain(root));
        let (shared_datasets, own_datasets) = split_shared_paths(&self.dataset, inputs, project);
        let shared_datasets = Vec::from_iter(shared_datasets.iter().map(|path| locate_dataset(project, path)));
        let mut exclusions = self.exclude.exclusions(args.request.to.open(), output_dir, project)?;
        if project.is_some() {
            shared_datasets.iter().filter(|path| path.is_absolute()).for_each(|path| exclusions.leave_out(path));
        }
        let is_here = |path: &PathBuf| path.components().eq([Component::CurDir]);
        let merges = project.is_some() || self.output.iter().any(is_here);
        if !merges && self.discard.iter().any(|pattern| pattern.contains(['*', '?', '['])) {
            return Err(
                "a pattern of --discard applies to merged outputs, so it needs --project or `--output .`".to_owned()
            );
        }
        let discards = project.map_or_else(|| self.discard.clone(), |project| project.patterns(&self.discard));
        PathPatterns::new(&discards).map_err(|error| format!("--discard: {error}"))?;
        let run = RunFiles {
            batch: job.options().batch,
            project: project.cloned(),
            destinations: destinations.collect(),
            folders_in: args.output_dir.clone(),
            command: args.command_digest(),
            template: Some(args.inputs.command.clone().unwrap_or_default()),
            merges,
            tracks_edits: project.is_some() || !self.output.is_empty(),
            has_setup: job.has_setup(),
            discards,
            is_update: job.update,
            again: args.again,
            is_detached: args.detach,
            is_dry_run: args.dry_run,
        };
        let paths = BatchPaths {
            merges,
            has_dependencies: job.options().after.is_some() || self.dataset.iter().any(|path| path.is_absolute()),
            project: project.cloned(),
            project_jobs: None,
            transfers_files: project.is_some()
                || !self.input.is_empty()
                || !self.output.is_empty()
                || shared_datasets.iter().any(|path| path.is_relative()),
            shared,
            inputs: own,
            datasets: JobDatasets::shared(&shared_datasets).map_err(|error| format!("--dataset {error}"))?,
            shared_datasets,
            own_datasets,
            outputs: self.output.iter().filter(|path| !is_here(path)).map(|path| template(path)).collect(),
            take: job.take.iter().map(|pattern| inputs.path(pattern.as_bytes())).collect(),
            exclusions,
            checkpoints: job.table.checkpoints.iter().map(|path| inputs.path(path.as_bytes())).collect(),
            targets: HashMap::new(),
        };
        Ok((paths, run))
    }
}

/// Splits paths into those shared by all jobs and per-job templates that contain a placeholder.
fn split_shared_paths(
    paths: &[PathBuf],
    inputs: &Placeholders,
    project: Option<&Project>,
) -> (Vec<PathBuf>, Vec<PathTemplate>) {
    let mut shared = Vec::new();
    let mut own = Vec::new();
    for path in paths {
        // Take an existing path literally even if it has braces. The exception is `{}`: a file of that name was
        // probably created by mistake.
        let is_literal = locate(project, path).exists() && !path.to_string_lossy().contains("{}");
        match inputs.path(path.as_os_str().as_encoded_bytes()) {
            _ if is_literal => shared.push(path.clone()),
            fixed if fixed.is_fixed() => shared.extend(fixed.fill(0, &[], append_raw).into_iter().map(path_from_bytes)),
            template => own.push(template),
        }
    }
    (shared, own)
}

/// The input, output, dataset and checkpoint paths of a batch.
pub(super) struct BatchPaths {
    /// Whether the jobs' changes are applied to the current directory, with `--output .`. That path is not listed in
    /// `outputs`.
    merges: bool,
    /// Whether the jobs read something whose changes the client cannot see.
    has_dependencies: bool,
    /// The project of `--project`. The templates of paths are relative to the user's directory in it, and all other paths
    /// to its root.
    project: Option<Project>,
    pub(super) project_jobs: Option<ProjectJobs>,
    /// Whether files are transferred, so that each job runs in its own directory.
    pub(super) transfers_files: bool,
    /// The input paths shared by all jobs.
    shared: Vec<PathBuf>,
    inputs: Vec<PathTemplate>,
    shared_datasets: Vec<PathBuf>,
    /// The datasets found at `shared_datasets`.
    datasets: JobDatasets,
    own_datasets: Vec<PathTemplate>,
    outputs: Vec<PathTemplate>,
    take: Vec<PathTemplate>,
    checkpoints: Vec<PathTemplate>,
    exclusions: Exclusions,
    /// Maps the hash of each output path seen so far to its input number, to detect two jobs writing the same file.
    targets: HashMap<u128, u64>,
}

impl BatchPaths {
    pub(super) fn shared_inputs(&self) -> Result<InputFiles, String> {
        Ok(InputFiles::find_for_batch(&self.shared, &self.shared_datasets, InputNaming::AsTyped, &self.exclusions)?)
    }

    /// The inputs and datasets that all jobs get.
    pub(super) fn shared_paths(&self) -> Vec<PathBuf> {
        [&self.shared[..], &self.shared_datasets].concat()
    }

    /// The dataset paths that are specific to this input's job.
    pub(super) fn own_datasets(&self, input: &EachInput) -> Vec<PathBuf> {
        self.own_datasets
            .iter()
            .flat_map(|path| path.fill(input.number, &input.values, append_raw))
            .map(|path| locate_dataset(self.project.as_ref(), &path_from_bytes(path)))
            .collect()
    }

    /// All datasets for this input's job, both shared and specific.
    pub(super) fn datasets_of(&self, input: &EachInput) -> Result<JobDatasets, String> {
        let own = self.own_datasets(input);
        if !self.transfers_files && own.iter().any(|path| path.is_relative()) {
            return Err("--dataset: expected an absolute path, because the first job's dataset path is absolute; \
                 use only absolute or only relative paths"
                .to_owned());
        }
        self.datasets.clone().with(&own).map_err(|error| format!("--dataset {error}"))
    }

    fn inputs_of(&self, input: &EachInput) -> Vec<PathBuf> {
        self.fill(&self.inputs, input).into_iter().map(path_from_bytes).collect()
    }

    /// The paths that these templates have for an input.
    fn fill(&self, templates: &[PathTemplate], input: &EachInput) -> Vec<Vec<u8>> {
        let typed = templates.iter().flat_map(|path| path.fill(input.number, &input.values, append_raw));
        let at_root = |path: Vec<u8>| self.locate(path).into_os_string().into_encoded_bytes();
        if self.project.is_some() { typed.map(at_root).collect() } else { typed.collect() }
    }

    fn locate(&self, typed: Vec<u8>) -> PathBuf {
        locate(self.project.as_ref(), &path_from_bytes(typed))
    }

    /// Whether named outputs might be saved inside a shared input directory, without a merge to record that.
    pub(super) fn may_save_into_inputs(&self) -> bool {
        !self.merges && !self.outputs.is_empty() && self.shared.iter().any(|path| path.is_dir())
    }

    pub(super) fn outputs_of(&self, input: &EachInput) -> Vec<PathBuf> {
        self.fill(&self.outputs, input).into_iter().map(path_from_bytes).collect()
    }

    pub(super) fn checkpoints_of(&self, input: &EachInput) -> Result<Vec<String>, String> {
        let parse = |path: Vec<u8>| {
            let path = String::from_utf8(path).map_err(|_| "--checkpoint: expected a path in UTF-8")?;
            parse_checkpoint(&path).map_err(|why| format!("--checkpoint {path:?}: {why}"))
        };
        self.fill(&self.checkpoints, input).into_iter().map(parse).collect()
    }

    /// The outputs that this input's command must write, in the form used in `PARAMS`.
    pub(super) fn expected_outputs(&self, input: &EachInput) -> Result<Vec<String>, String> {
        let expected = |path: PathBuf| match name_in_job(&path) {
            name if name.is_empty() || path.as_os_str() == "-" => {
                Err(format!("--output {}: expected the path of a file; --output-dir saves all files", path.display()))
            }
            name => Ok(listing::escape(&name)),
        };
        let whole = self.merges.then(|| Ok(WHOLE_DIRECTORY.to_owned()));
        self.outputs_of(input).into_iter().map(expected).chain(whole).collect()
    }

    /// The outputs that this input's command may leave unchanged, as a formatter or `make` does. These are the outputs
    /// that are also named by `--input` or are the input value `{}` itself. Any other output found among the input
    /// files is left over from an earlier run.
    pub(super) fn in_place_outputs(&self, input: &EachInput) -> Vec<PathBuf> {
        let value = if let [only] = &input.values[..] { Some(self.locate(only.clone())) } else { None };
        let own = self.inputs_of(input);
        let named = || own.iter().chain(&self.shared).chain(&value);
        let mut outputs = self.outputs_of(input);
        outputs.retain(|output| named().any(|path| name_in_job(path) == name_in_job(output)));
        outputs
    }

    /// The files that this input's job names.
    pub(super) fn files_of(&self, input: &EachInput) -> JobFiles {
        JobFiles {
            number: input.number,
            values: values_of(input).to_owned(),
            paths: input.values.iter().map(|value| self.locate(value.clone())).collect(),
            line: input.line.clone(),
            outputs: self.outputs_of(input),
            in_place: self.in_place_outputs(input),
            has_dependencies: self.has_dependencies,
        }
    }

    /// Scans the inputs that only this input's job has, if there are any.
    pub(super) fn own_inputs(&self, input: &EachInput) -> Result<Option<InputFiles>, String> {
        let paths = self.inputs_of(input);
        let datasets = self.own_datasets(input);
        if paths.is_empty() && datasets.iter().all(|path| path.is_absolute()) {
            return Ok(None);
        }
        Ok(Some(InputFiles::find_for_batch(&paths, &datasets, InputNaming::AsTyped, &self.exclusions)?))
    }

    /// Fails if another job has one of these `outputs` of an input's job. Call it once per input.
    pub(super) fn claim_outputs(&mut self, input: &EachInput, outputs: &[PathBuf]) -> Result<(), String> {
        // Jobs may share a directory outside the current one, which no merge covers.
        let is_shared =
            |path: &Path| TreePath::from_path(path).is_none() && (path.is_dir() || self.merges && !path.exists());
        for path in outputs.iter().filter(|path| !is_shared(path)) {
            let parts = PathBuf::from_iter(path.components().filter(|part| *part != Component::CurDir));
            let hash = Object::of(parts.as_os_str().as_encoded_bytes()).hash;
            let key = u128::from_le_bytes(*hash.first_chunk().expect("a hash has 32 bytes"));
            if let Some(other) = self.targets.insert(key, input.number).filter(|other| *other != input.number) {
                let advice = "expected a placeholder that differs for each job, such as {#}, or `--output .`";
                return Err(format!("--output {} is also the output path of input {other}; {advice}", path.display()));
            }
        }
        Ok(())
    }

    /// The patterns of `--take` for this input.
    pub(super) fn take_of(&self, input: &EachInput) -> Result<Vec<String>, String> {
        let take = self.take.iter().flat_map(|pattern| pattern.fill(input.number, &input.values, append_escaped));
        let take = Vec::from_iter(take.map(|pattern| String::from_utf8_lossy(&pattern).into_owned()));
        check_patterns(&take).map(|()| take)
    }
}

fn append_raw(path: &mut Vec<u8>, value: &[u8]) {
    path.extend_from_slice(value);
}

/// Appends a value to a pattern, escaped so that it matches only itself. Patterns are text, so bytes that are not valid
/// UTF-8 become `?`.
fn append_escaped(pattern: &mut Vec<u8>, value: &[u8]) {
    for chunk in value.utf8_chunks() {
        for byte in chunk.valid().bytes() {
            pattern.extend(TakePattern::SPECIAL.as_bytes().contains(&byte).then_some(b'\\'));
            pattern.push(byte);
        }
        pattern.extend(chunk.invalid().iter().map(|_| b'?'));
    }
}

/// Converts raw bytes to a path. The conversion is lossy except on Unix.
pub(super) fn path_from_bytes(bytes: Vec<u8>) -> PathBuf {
    #[cfg(unix)]
    let text: &OsStr = std::os::unix::ffi::OsStrExt::from_bytes(&bytes);
    #[cfg(not(unix))]
    let text = String::from_utf8_lossy(&bytes);
    #[cfg(not(unix))]
    let text = OsStr::new(&*text);
    PathBuf::from(text)
}
