//! The options of `node each` for files, and what their placeholders make of them for each job.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use mutirao_batch::fields::parse_checkpoint;
use mutirao_batch::inputs::{Input, Inputs, PathTemplate};
use mutirao_client::engine::naming::name_in_job;
use mutirao_client::files::datasets::Datasets;
use mutirao_client::files::edits::{Candidate, Edits};
use mutirao_client::files::incidental::Incidental;
use mutirao_client::files::inputs::{self as files, Exclusions, Naming};
use mutirao_client::files::merge::Merge;
use mutirao_client::files::saved::Saved;
use mutirao_files::after::Pattern;
use mutirao_files::attached::WHOLE_DIRECTORY;
use mutirao_files::{Name, Object, listing};
use mutirao_wire::{JobId, Json};

use super::EachArgs;
use super::earlier::values_of;
use crate::cli::submit::files::ExcludeArgs;
use crate::cli::submit::job_args::check_patterns;

/// The options of `node each` for files.
#[derive(Args, Debug)]
pub(super) struct FileArgs {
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
}

impl FileArgs {
    /// `args` are all options, which include these.
    pub(super) fn paths(&self, args: &EachArgs, inputs: &Inputs) -> Result<Paths, String> {
        let job = &args.job;
        let output_dir = args.results.as_deref();
        let template = |path: &Path| inputs.path(path.as_os_str().as_encoded_bytes());
        let fixed_start =
            |path: &PathBuf| path.iter().take_while(|part| !part.as_encoded_bytes().contains(&b'{')).collect();
        let places = self.output.iter().map(fixed_start).chain(output_dir.map(Path::to_owned));
        let (shared, own) = shared_and_own(&self.input, inputs);
        let (shared_datasets, own_datasets) = shared_and_own(&self.dataset, inputs);
        let is_here = |path: &PathBuf| path.components().eq([Component::CurDir]);
        let mut saved = Saved::new(job.options().batch.as_ref(), places, job.update);
        let command = args.command_digest();
        saved.merging_command = self.output.iter().any(is_here).then_some(command);
        let updated = job.update.then(|| job.options().batch.map(|batch| batch.to_string())).flatten();
        // This may roll back the files of a killed command, so it comes before any of them is read.
        let open_edits = || Arc::new(Edits::open(command, updated, args.again, (!args.dry_run).then_some(&saved)));
        Ok(Paths {
            merge: saved.merging_command.map(|_| Arc::default()),
            edits: (!self.output.is_empty()).then(open_edits),
            saved,
            incidental: Incidental::default(),
            is_continued: false,
            are_sent: !self.input.is_empty()
                || !self.output.is_empty()
                || shared_datasets.iter().any(|path| path.is_relative()),
            shared,
            inputs: own,
            datasets: Datasets::shared(&shared_datasets).map_err(|error| format!("--dataset {error}"))?,
            shared_datasets,
            own_datasets,
            outputs: self.output.iter().filter(|path| !is_here(path)).map(|path| template(path)).collect(),
            take: job.take.iter().map(|pattern| inputs.path(pattern.as_bytes())).collect(),
            exclusions: self.exclude.exclusions(args.request.to.open(), output_dir)?,
            checkpoints: Vec::new(),
            targets: HashMap::new(),
            has_warned: false,
        })
    }
}

/// The paths that are the same for all jobs, and those with a placeholder.
fn shared_and_own(paths: &[PathBuf], inputs: &Inputs) -> (Vec<PathBuf>, Vec<PathTemplate>) {
    let mut shared = Vec::new();
    let mut own = Vec::new();
    for path in paths {
        // A file may have braces in its name, but one that is named `{}` is the remains of a mistake.
        let is_literal = path.exists() && !path.to_string_lossy().contains("{}");
        match inputs.path(path.as_os_str().as_encoded_bytes()) {
            _ if is_literal => shared.push(path.clone()),
            fixed if fixed.is_fixed() => shared.extend(fixed.fill(0, &[], as_it_is).into_iter().map(path_of)),
            template => own.push(template),
        }
    }
    (shared, own)
}

/// The files of a batch.
pub(super) struct Paths {
    pub(super) saved: Saved,
    /// Present with any `--output`.
    pub(super) edits: Option<Arc<Edits>>,
    /// Present with `--output .`, which is not among `outputs`.
    pub(super) merge: Option<Arc<Merge>>,
    /// What does not count among the inputs of all jobs.
    incidental: Incidental,
    /// Whether jobs of an interrupted run may be kept, which have not seen the edits since then.
    pub(super) is_continued: bool,
    /// Whether files travel, so that each job runs in a directory of its own.
    pub(super) are_sent: bool,
    /// The inputs of all jobs.
    shared: Vec<PathBuf>,
    inputs: Vec<PathTemplate>,
    shared_datasets: Vec<PathBuf>,
    /// What was found at those paths.
    datasets: Datasets,
    own_datasets: Vec<PathTemplate>,
    outputs: Vec<PathTemplate>,
    take: Vec<PathTemplate>,
    pub(super) checkpoints: Vec<PathTemplate>,
    exclusions: Exclusions,
    /// The hashes of the paths of all outputs so far, each with the number of its input.
    targets: HashMap<u128, u64>,
    has_warned: bool,
}

/// The files of one job.
pub(super) struct JobFiles {
    /// `None` if it has only those of all jobs.
    pub(super) inputs: Option<files::Inputs>,
    /// The paths at which its outputs are saved.
    pub(super) outputs: Vec<Vec<u8>>,
    pub(super) take: Vec<String>,
    /// Whether an output replaces one of its own inputs.
    pub(super) is_in_place: bool,
    /// What does not count among its own inputs.
    pub(super) incidental: Incidental,
}

impl Paths {
    pub(super) fn shared_inputs(&mut self) -> Result<files::Inputs, String> {
        let mut inputs =
            files::Inputs::for_many(&self.shared, &self.shared_datasets, Naming::AsTyped, &self.exclusions)?;
        self.incidental = inputs.leave_out_saved(&self.saved);
        Ok(inputs)
    }

    /// The paths of the datasets that only the job of this input has.
    pub(super) fn own_datasets(&self, input: &Input) -> Vec<PathBuf> {
        self.own_datasets
            .iter()
            .flat_map(|path| path.fill(input.number, &input.values, as_it_is))
            .map(path_of)
            .collect()
    }

    /// All datasets of the job for an input.
    pub(super) fn datasets_of(&self, input: &Input) -> Result<Datasets, String> {
        let own = self.own_datasets(input);
        if !self.are_sent && own.iter().any(|path| path.is_relative()) {
            return Err("--dataset: expected an absolute path, like that of the first input".to_owned());
        }
        self.datasets.clone().with(&own).map_err(|error| format!("--dataset {error}"))
    }

    fn inputs_of(&self, input: &Input) -> Vec<PathBuf> {
        self.inputs.iter().flat_map(|path| path.fill(input.number, &input.values, as_it_is)).map(path_of).collect()
    }

    /// Whether a saved output may be found among the inputs of all jobs.
    pub(super) fn may_save_into_inputs(&self) -> bool {
        !self.outputs.is_empty() && self.shared.iter().any(|path| path.is_dir())
    }

    pub(super) fn outputs_of(&self, input: &Input) -> Vec<Vec<u8>> {
        self.outputs.iter().flat_map(|path| path.fill(input.number, &input.values, as_it_is)).collect()
    }

    pub(super) fn checkpoints_of(&self, input: &Input) -> Result<Vec<String>, String> {
        let parse = |path: Vec<u8>| {
            let path = String::from_utf8(path).map_err(|_| "--checkpoint: expected a path in UTF-8")?;
            parse_checkpoint(&path).map_err(|why| format!("--checkpoint {path:?}: {why}"))
        };
        self.checkpoints.iter().flat_map(|path| path.fill(input.number, &input.values, as_it_is)).map(parse).collect()
    }

    /// The outputs that a command must write, as `PARAMS` names them.
    pub(super) fn expected(&self, input: &Input) -> Result<Vec<String>, String> {
        let expected = |path: PathBuf| match name_in_job(&path) {
            name if name.is_empty() || path.as_os_str() == "-" => {
                Err(format!("--output {}: expected the path of a file; --output-dir saves all files", path.display()))
            }
            name => Ok(listing::escape(&name)),
        };
        let whole = self.merge.is_some().then(|| Ok(WHOLE_DIRECTORY.to_owned()));
        self.outputs_of(input).into_iter().map(path_of).map(expected).chain(whole).collect()
    }

    /// Those of them that it may find up to date, as a formatter or `make` does: what `--input` names too, and `{}`. Any
    /// other output that is among the inputs is left from an earlier run.
    pub(super) fn in_place(&self, input: &Input) -> Vec<String> {
        let outputs = self.outputs_of(input).into_iter().map(|path| name_in_job(&path_of(path)));
        outputs.filter(|name| self.is_in_place(input, name)).map(|name| listing::escape(&name)).collect()
    }

    fn is_in_place(&self, input: &Input, output: &Name) -> bool {
        let value = if let [only] = &input.values[..] { Some(path_of(only.clone())) } else { None };
        self.inputs_of(input).iter().chain(&self.shared).chain(&value).any(|path| name_in_job(path) == *output)
    }

    /// The earlier job that has edited the files of this input already. `own` are the inputs that only its job gets.
    /// Call it once for each input.
    pub(super) fn done_by(&self, input: &Input, own: Option<&files::Inputs>, has_dependencies: bool) -> Option<JobId> {
        let edits = self.edits.as_ref()?;
        let targets = if self.merge.is_some() {
            Vec::from_iter(
                input
                    .values
                    .iter()
                    .cloned()
                    .map(path_of)
                    .filter(|path| Name::of_path(path).is_some_and(|it| !it.is_empty())),
            )
        } else {
            let outputs = self.outputs_of(input).into_iter().map(path_of);
            Vec::from_iter(
                outputs
                    .filter(|path| self.is_in_place(input, &name_in_job(path)) || own.is_some_and(|own| own.has(path))),
            )
        };
        if targets.is_empty() && self.merge.is_none() {
            return None;
        }
        let Input { number, line, .. } = input;
        let values = values_of(input);
        edits
            .skips(Candidate { number: *number, values, line, targets, own_inputs: own, has_dependencies }, &self.saved)
    }

    /// The files that count for a job only because it names them. `own` comes from [`Paths::files_of`].
    pub(super) fn named(&self, input: &Input, params: &Json, own: &Incidental) -> Vec<(Name, PathBuf)> {
        let outputs = self.outputs_of(input).into_iter().map(path_of);
        let outputs = outputs.filter(|path| !(self.is_in_place(input, &name_in_job(path)) && path.is_file()));
        let outputs =
            Vec::from_iter(outputs.map(|path| name_in_job(&path)).chain(self.merge.is_some().then(Name::default)));
        [&self.incidental, own].map(|files| files.named(params, &outputs, &self.saved)).concat()
    }

    /// See [`Saved::expect`].
    pub(super) fn expect_outputs(&self, input: &Input) {
        for path in self.outputs_of(input).into_iter().map(path_of) {
            self.saved.expect(&path, !self.is_continued && self.is_in_place(input, &name_in_job(&path)));
        }
    }

    /// Warns once if a command has the path of a file that its job has under another name.
    fn warn_if_elsewhere(&mut self, path: &Path, line: &str) {
        if !self.has_warned && Name::of_path(path).is_none() && line.contains(&*path.to_string_lossy()) {
            self.has_warned = true;
            eprintln!(
                "warning: in the directory of its job, {} is {:?}; write {{/}} and {{/.}} in the command, or give paths \
                 below the current directory",
                path.display(),
                name_in_job(path)
            );
        }
    }

    /// Finds the files of the job for an input. Call it once for each.
    pub(super) fn files_of(&mut self, input: &Input) -> Result<JobFiles, String> {
        let Input { number, values, .. } = input;
        let outputs = self.outputs_of(input);
        for path in outputs.iter().cloned().map(path_of) {
            let parts = PathBuf::from_iter(path.components().filter(|part| *part != Component::CurDir));
            let hash = Object::of(parts.as_os_str().as_encoded_bytes()).hash;
            let key = u128::from_le_bytes(*hash.first_chunk().expect("a hash has 32 bytes"));
            if let Some(other) = self.targets.insert(key, *number).filter(|other| other != number) {
                let advice = "expected a placeholder that differs for each job, such as {#}, or `--output .`";
                return Err(format!("--output {} is also that of input {other}; {advice}", path.display()));
            }
        }
        let paths = self.inputs_of(input);
        for path in paths.iter().cloned().chain(outputs.iter().cloned().map(path_of)) {
            self.warn_if_elsewhere(&path, &input.line);
        }
        let datasets = self.own_datasets(input);
        let mut inputs = (!paths.is_empty() || datasets.iter().any(|path| path.is_relative()))
            .then(|| files::Inputs::for_many(&paths, &datasets, Naming::AsTyped, &self.exclusions))
            .transpose()?;
        let incidental = inputs.as_mut().map(|own| own.leave_out_saved(&self.saved)).unwrap_or_default();
        if let Some((merge, own)) = self.merge.as_ref().zip(inputs.as_mut()) {
            merge.add_inputs(own);
        }
        let is_in_place =
            inputs.as_ref().is_some_and(|inputs| outputs.iter().any(|path| inputs.has(&path_of(path.clone()))));
        let take = self.take.iter().flat_map(|pattern| pattern.fill(*number, values, as_text));
        let take = Vec::from_iter(take.map(|pattern| String::from_utf8_lossy(&pattern).into_owned()));
        check_patterns(&take).map(|()| JobFiles { inputs, outputs, take, is_in_place, incidental })
    }
}

fn as_it_is(path: &mut Vec<u8>, value: &[u8]) {
    path.extend_from_slice(value);
}

/// Adds a value to a pattern, so that it matches only itself. A pattern is text, so `?` stands for a byte that is not.
fn as_text(pattern: &mut Vec<u8>, value: &[u8]) {
    for chunk in value.utf8_chunks() {
        for byte in chunk.valid().bytes() {
            pattern.extend(Pattern::SPECIAL.as_bytes().contains(&byte).then_some(b'\\'));
            pattern.push(byte);
        }
        pattern.extend(chunk.invalid().iter().map(|_| b'?'));
    }
}

/// The path with these bytes.
pub(super) fn path_of(bytes: Vec<u8>) -> PathBuf {
    #[cfg(unix)]
    let text: &OsStr = std::os::unix::ffi::OsStrExt::from_bytes(&bytes);
    #[cfg(not(unix))]
    let text = String::from_utf8_lossy(&bytes);
    #[cfg(not(unix))]
    let text = OsStr::new(&*text);
    PathBuf::from(text)
}
