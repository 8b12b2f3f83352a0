//! Detects local files that a job's command or input values refer to, but that are neither sent as inputs nor part of a
//! dataset.

use std::collections::HashSet;
use std::env;
use std::path::{Path, PathBuf};

use mutirao_files::after::TakePattern;
use mutirao_files::project::is_environment;
use mutirao_files::{TreePath, listing};
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::is_optional;
use mutirao_wire::{is_shell, shell};
use serde_json::Value;

use super::JobDraft;
use crate::files::inputs::InputFiles;
use crate::project::Project;

/// System directories, whose files every worker has itself.
const SYSTEM_DIRS: &str =
    "/bin /sbin /lib /lib64 /usr /etc /opt /nix /snap /proc /sys /dev /run /System /Library /private/etc";

/// The maximum number of files to report, and of words to cache.
const MAX_NAMED: usize = 5;
const MAX_REMEMBERED: usize = 1024;

/// Searches the jobs of one run for local files that they name but do not receive.
#[derive(Default)]
pub struct UnsentFileCheck {
    /// Paths to which the run saves outputs, in addition to those that its jobs declare.
    pub outputs: Vec<PathBuf>,
    /// A cache of words that are not local files. Most words recur in every job.
    absent: HashSet<String>,
    has_found: bool,
}

impl UnsentFileCheck {
    /// The local files that a job names but does not receive. Empty if such files were already reported for an earlier
    /// job. `shared` has the inputs of all jobs.
    ///
    /// Files that a job can read without a transfer (by absolute path, or in its working directory) are reported only
    /// if `is_update`, because an update would not notice changes to them.
    pub(super) fn find(
        &mut self,
        draft: &JobDraft,
        spec: &CommandSpec,
        shared: Option<&InputFiles>,
        is_update: bool,
    ) -> Vec<String> {
        let JobDraft { submit, options, files, .. } = draft;
        let inputs = Vec::from_iter(files.iter().chain(shared));
        let has_unknown_inputs =
            inputs.is_empty() && options.files.as_ref().is_some_and(|set| !is_optional(set.as_str()));
        let reads_in_place = !is_update && spec.dir.is_some();
        if self.has_found || reads_in_place || has_unknown_inputs || !is_shell(&submit.service, &submit.method) {
            return Vec::new();
        }
        let row = options.row.as_ref().map(|row| row.value()).unwrap_or_default();
        let dir = Path::new(spec.dir.as_deref().unwrap_or_default());
        let project = spec.project.as_ref().map(Project::of_job);
        let words = shell::words(spec.texts());
        let at_root = |path: &Path| project.as_ref().map_or(path.to_owned(), |project| project.at_root(path));
        let redirected = shell::words_after(&words, ">").map(|word| at_root(Path::new(word)));
        let written = Vec::from_iter(redirected.chain(self.outputs.iter().cloned()));
        // A name may have spaces if it is an argument of its own, or is in quotes.
        let quoted = spec.texts().flat_map(shell::between_quotes);
        let values = string_values(&row["INPUTS"]).chain(spec.env.values().map(String::as_str));
        let mut found: Vec<String> = Vec::new();
        for word in words.iter().map(String::as_str).chain(quoted).chain(values).map(before_wildcard) {
            if word.is_empty() || self.absent.contains(word) || found.iter().any(|known| known == word) {
                continue;
            }
            let typed = expand_home(word);
            if typed.is_absolute() && !is_update {
                continue;
            }
            let typed = at_root(&typed);
            let path = dir.join(&typed);
            // A bare word such as `test` is seldom meant as the directory of that name.
            let may_be_directory =
                word.contains('/') || !inputs.is_empty() || string_values(&row["INPUTS"]).any(|value| value == word);
            let Some(real) = user_file(&path, may_be_directory) else {
                if self.absent.len() < MAX_REMEMBERED {
                    self.absent.insert(word.to_owned());
                }
                continue;
            };
            let mut in_place = spec.datasets_in_place.keys().map(Path::new);
            let is_known = written.iter().any(|output| output.starts_with(&typed))
                || TreePath::from_path(&typed).is_some_and(|name| is_created_on_worker(&name, draft, spec))
                || in_place
                    .any(|top| path.starts_with(top) || top.canonicalize().is_ok_and(|top| real.starts_with(top)))
                || inputs.iter().any(|inputs| inputs.covers(&typed))
                || project.is_some() && typed.ancestors().any(is_environment);
            if !is_known && found.len() < MAX_NAMED {
                found.push(word.to_owned());
            }
        }
        self.has_found = !found.is_empty();
        found
    }
}

/// The strings in a JSON array or object.
fn string_values(value: &Value) -> impl Iterator<Item = &str> {
    let members = value.as_object().into_iter().flat_map(|members| members.values());
    value.as_array().into_iter().flatten().chain(members).filter_map(Value::as_str)
}

/// The directory of a pattern such as `data/*.csv`. Any other word stays as it is.
fn before_wildcard(word: &str) -> &str {
    word.split_once('*').map_or(word, |(start, _)| start.trim_end_matches(|letter| letter != '/'))
}

fn expand_home(word: &str) -> PathBuf {
    let below = ["~/", "$HOME/"].iter().find_map(|start| word.strip_prefix(start));
    below.and_then(|below| Some(env::home_dir()?.join(below))).unwrap_or_else(|| word.into())
}

/// Returns the canonical path if it holds the user's data or scripts. Installed programs and generic directories such
/// as `/tmp` or `..` are excluded.
fn user_file(path: &Path, may_be_directory: bool) -> Option<PathBuf> {
    let found = path.metadata().ok()?;
    let real = path.canonicalize().ok()?;
    let here = Path::new(".").canonicalize().ok()?;
    let is_in_project = here.parent().is_some() && real.starts_with(&here);
    let is_installed = SYSTEM_DIRS.split(' ').any(|dir| real.starts_with(dir)) || real.parent()?.ends_with("bin");
    let is_generic_dir = here.starts_with(&real) || real.ends_with("tmp");
    let has_data = found.is_file() || may_be_directory && !is_generic_dir && real.read_dir().ok()?.next().is_some();
    // Exclude `/dev`, because `/dev/stdin` may resolve to any file.
    (has_data && !path.starts_with("/dev") && (is_in_project || !is_installed)).then_some(real)
}

/// Whether the job writes this path, or may get it from its setup or its dependencies. A wrong guess causes no silent
/// error, because the job then fails on the missing file.
fn is_created_on_worker(name: &TreePath, JobDraft { options, .. }: &JobDraft, spec: &CommandSpec) -> bool {
    let outputs = spec.outputs.iter().filter_map(|path| listing::unescape(path));
    let mut written = outputs.chain(options.checkpoint.iter().chain(&spec.checkpoints).filter_map(TreePath::parse));
    let is_taken = |pattern: &String| {
        Path::new(pattern).starts_with(name.first().to_string())
            || TakePattern::new(pattern).is_ok_and(|pattern| pattern.matches(name))
    };
    written.any(|output| output == *name || output.is_below(name) || name.is_below(&output))
        || options.after.as_ref().is_some_and(|after| after.take.is_empty() || after.take.iter().any(is_taken))
        || spec.setup.is_some() && spec.dir.is_none()
}
