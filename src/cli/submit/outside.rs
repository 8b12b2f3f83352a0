//! The command line's part in [checking results](mutirao_client::outside): `--discard`, the question, and the options
//! that an answer adds to a run.

use std::path::{Path, PathBuf};

use clap::Args;
use mutirao_client::outside::{Answer, Answers, CheckSettings, FileOption, JobOrigin, Remedy, ResultCheck};
use mutirao_client::project::Project;
use mutirao_client::user_files::canonical;
use mutirao_os::PROGRAM;

use super::job_args::JobSettings;
use super::progress::print_over_bar;
use crate::cli::confirmation;

/// `--discard` for a command that merges nothing of its own.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct DiscardArgs {
    /// Accept a result although its job has lacked this file or directory, or has left it on its worker; can be repeated
    #[arg(long, value_name = "PATH", value_parser = crate::cli::path::parser())]
    pub(crate) discard: Vec<PathBuf>,
}

impl DiscardArgs {
    /// The check of jobs that earlier commands have submitted. Call it in the directory where the user has typed.
    pub(crate) fn check(&self) -> ResultCheck {
        let options = self.discard.iter().map(|path| remedy(FileOption::Discard, Path::new("."), path)).collect();
        ResultCheck::new(CheckSettings { options, ask: question(), ..CheckSettings::default() })
    }
}

/// A line that says how `command` delivers the refused results without running their jobs again, if it can.
pub(crate) fn kept_note(check: &ResultCheck, command: &str) -> String {
    match check.discard_options() {
        none if none.is_empty() => none,
        options => format!("note: the outputs are kept; to accept them as they are: {PROGRAM} {command}{options}\n"),
    }
}

fn remedy(option: FileOption, dir: &Path, typed: &Path) -> Remedy {
    Remedy { option, path: canonical(&dir.join(typed)), is_relative: typed.is_relative() }
}

fn question() -> Option<fn(&str) -> Answer> {
    let ask = |text: &str| {
        print_over_bar(text);
        match confirmation::read_answer("y: yes, n: no, d: discard it, because it does not matter [y/N/d]").as_str() {
            "y" | "yes" => Answer::Yes,
            "d" | "discard" => Answer::Discard,
            _ => Answer::No,
        }
    };
    confirmation::is_possible().then_some(ask)
}

/// The paths of a command's file options, as the user would type them.
pub(crate) struct TypedPaths<'a> {
    pub(crate) input: &'a mut Vec<PathBuf>,
    pub(crate) dataset: &'a mut Vec<PathBuf>,
    pub(crate) output: &'a mut Vec<PathBuf>,
}

/// What the user has said about the paths outside the jobs' directory, with options or with answers. It outlasts a
/// *round*: one submission of a command's jobs, some of which an answer may make it submit again.
#[derive(Debug, Default)]
pub(crate) struct OutsideOptions {
    /// The user's directory.
    dir: PathBuf,
    options: Vec<Remedy>,
    is_repetition: bool,
}

impl OutsideOptions {
    /// Reads the typed options, and adds those that the user has agreed to for the project.
    pub(crate) fn new(project: Option<&Project>, mut paths: TypedPaths<'_>, discards: &[PathBuf]) -> OutsideOptions {
        let dir = project.map_or_else(|| canonical(Path::new(".")), Project::directory);
        let root = project.map_or(&dir, |project| &project.root);
        let all = [
            (FileOption::Input, &paths.input[..]),
            (FileOption::Dataset, &paths.dataset[..]),
            (FileOption::Output, &paths.output[..]),
            (FileOption::Discard, discards),
        ];
        let all = all.into_iter().flat_map(|(option, paths)| paths.iter().map(move |path| (option, path)));
        let mut options = Vec::from_iter(all.map(|(option, path)| remedy(option, &dir, path)));
        options.retain(|it| it.option == FileOption::Discard || !it.path.starts_with(root));
        let answers = project.map(|project| Answers::of(&project.root)).unwrap_or_default();
        let mut outside = OutsideOptions { dir, options, is_repetition: false };
        answers.options().for_each(|answer| outside.add(answer.clone(), &mut paths));
        outside
    }

    fn add(&mut self, remedy: Remedy, paths: &mut TypedPaths<'_>) {
        let is_output = |it: &Remedy| it.option == FileOption::Output;
        let real = canonical(&remedy.path);
        if self.options.iter().any(|it| is_output(it) == is_output(&remedy) && real.starts_with(&it.path)) {
            return;
        }
        let typed = remedy.typed(&self.dir);
        match remedy.option {
            FileOption::Input => paths.input.push(typed),
            FileOption::Dataset => paths.dataset.push(typed),
            FileOption::Output => paths.output.push(typed),
            FileOption::Discard => {}
        }
        self.options.push(Remedy { path: real, ..remedy });
    }

    /// The check of one round's results.
    pub(crate) fn check(&self, job: &JobSettings, origin: JobOrigin, can_repeat: bool) -> ResultCheck {
        ResultCheck::new(CheckSettings {
            origin: Some(origin),
            options: self.options.clone(),
            ask: question(),
            can_repeat,
            keeps_jobs: job.update && !self.is_repetition,
        })
    }

    /// Whether a check may ask for another round.
    pub(crate) fn may_repeat(&self, job: &JobSettings) -> bool {
        confirmation::is_possible() || job.wants_neighbours() || job.update && !self.options.is_empty()
    }

    /// Adds what the jobs that `check` repeats have lacked to `paths` and `job`, and tells the user.
    pub(crate) fn prepare_round(&mut self, check: &ResultCheck, job: &mut JobSettings, mut paths: TypedPaths<'_>) {
        let (remedies, needs_lab) = check.take_remedies();
        let options = String::from_iter(remedies.iter().map(|remedy| format!(" {}", remedy.text(&self.dir))));
        let place = if needs_lab { " in this lab" } else { "" };
        eprintln!("running again{place}{}{options}", if options.is_empty() { "" } else { " with" });
        remedies.into_iter().for_each(|remedy| self.add(remedy, &mut paths));
        job.stays_in_lab |= needs_lab;
        self.is_repetition = true;
    }
}
