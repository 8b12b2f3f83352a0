//! What one run of jobs in the user's [`Project`] needs to decide and to tell the user: whether a job must see the
//! project at its own path, and what is being sent. It prints nothing.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;

use mutirao_files::{TreeNode, TreePath};
use mutirao_os::PROGRAM;
use mutirao_wire::shell::{possible_paths, shell_word};
use mutirao_wire::text::{bytes_text, printable};

use crate::files::format_paths;
use crate::files::inputs::InputFiles;
use crate::project::Project;

/// The size from which the root and the size of a project are shown, and that from which a remedy is.
const LARGE_BYTES: u64 = 10_000_000;
const HUGE_BYTES: u64 = 200_000_000;

/// A job names the project's absolute path, but would see the project under another one.
#[derive(Debug, thiserror::Error)]
pub enum NoOwnPath {
    #[error(
        "{subject} has the absolute path {root:?}, and no worker can show the project at that path. Use a relative path, \
         or $JOB_PROJECT for the root; `{PROGRAM} doctor` says what the workers lack"
    )]
    NotOffered { subject: String, root: String },
    #[error(
        "{subject} has the absolute path {root:?}, and with --plain, jobs do not see the project at that path. Use a \
         relative path, or $JOB_PROJECT for the root"
    )]
    Plain { subject: String, root: String },
}

/// Decides which jobs of a run need their project at its own path.
pub struct OwnPathCheck {
    project: Project,
    /// The project's scripts and settings that have its absolute path.
    files: HashSet<TreePath>,
    is_named_from_home: bool,
    /// Asks whether any worker can provide that path, if that is known. It is called at most once.
    ask: Option<Box<dyn FnOnce() -> Option<bool> + Send>>,
    is_offered: Option<bool>,
    is_plain: bool,
}

impl OwnPathCheck {
    /// `inputs` are the project's files.
    pub fn new(project: &Project, inputs: &InputFiles, ask: impl FnOnce() -> Option<bool> + Send + 'static) -> Self {
        let (files, is_named_from_home) = project.files_naming_root(inputs);
        let files = files.into_iter().collect();
        OwnPathCheck {
            project: project.clone(),
            files,
            is_named_from_home,
            ask: Some(Box::new(ask)),
            is_offered: None,
            is_plain: false,
        }
    }

    /// Gives up the own path for all jobs, as `--plain` does.
    pub fn make_plain(&mut self) {
        self.is_plain = true;
    }

    /// Whether these arguments and variables of a job, or the project's scripts, name it after `~` or `$HOME`.
    pub fn is_named_from_home<'a>(&self, mut texts: impl Iterator<Item = &'a str>) -> bool {
        self.is_named_from_home || texts.any(|text| self.project.is_named_from_home_in(text.as_bytes()))
    }

    fn is_unavailable(&mut self) -> bool {
        if self.is_plain {
            return true;
        }
        if let Some(ask) = self.ask.take() {
            self.is_offered = ask();
        }
        self.is_offered == Some(false)
    }

    /// Whether a job with these arguments and variables must run where it has the own path. Fails if it names the root,
    /// or a file that does, and no worker can provide it.
    pub fn is_needed<'a>(&mut self, texts: impl Iterator<Item = &'a str> + Clone) -> Result<bool, NoOwnPath> {
        let project = &self.project;
        let subject = if texts.clone().any(|text| project.is_named_in(text.as_bytes())) {
            Some("the command".to_owned())
        } else if self.files.is_empty() {
            return Ok(false);
        } else {
            let mut named = texts.flat_map(|text| possible_paths(text, false));
            named.find(|word| project.name_of(Path::new(word)).is_some_and(|name| self.files.contains(&name)))
        };
        match (self.is_unavailable(), subject) {
            (true, Some(subject)) => {
                let subject = printable(&subject);
                let root = self.project.root.to_string_lossy().into_owned();
                Err(if self.is_plain {
                    NoOwnPath::Plain { subject, root }
                } else {
                    NoOwnPath::NotOffered { subject, root }
                })
            }
            (is_unavailable, _) => Ok(!is_unavailable),
        }
    }
}

impl Project {
    /// The line that gives the root and the size of a large project, before it is sent. `inputs` are its files, without
    /// any software.
    pub fn upload_note(&self, inputs: &InputFiles) -> Option<String> {
        let bytes = inputs.bytes();
        if bytes < LARGE_BYTES {
            return None;
        }
        let mut sizes = BTreeMap::<TreePath, u64>::new();
        let mut count = 0;
        for (name, node) in inputs.tree().iter() {
            if let TreeNode::File(file) = node
                && !inputs.is_dataset(name)
            {
                *sizes.entry(name.first()).or_default() += file.content.size;
            }
            count += usize::from(matches!(node, TreeNode::File(_)));
        }
        let largest = sizes.into_iter().max_by_key(|(_, size)| *size).filter(|(_, size)| *size >= HUGE_BYTES);
        let remedy = largest.map(|(name, size)| {
            let typed = shell_word(&printable(&("../".repeat(self.dir.depth()) + &name.to_string())));
            format!(
                "; each slot gets its own copy of {typed} ({}), unless you name it with --dataset or --exclude",
                bytes_text(size)
            )
        });
        let root = printable(&self.root.to_string_lossy());
        Some(format!("project: {root} ({count} files, {}){}", bytes_text(bytes), remedy.unwrap_or_default()))
    }

    /// A note about installed packages in the project that its jobs do not get. `has_software` means that they get an
    /// environment.
    pub fn environments_note(&self, inputs: &InputFiles, has_software: bool) -> Option<String> {
        let all = inputs.skipped_environments().iter().map(|path| path.strip_prefix(".").unwrap_or(path));
        let is_for_tests = |path: &Path| [".tox", ".nox"].iter().any(|name| path.ends_with(name));
        let needed = Vec::from_iter(all.filter(|path| !is_for_tests(path)));
        if needed.is_empty() || has_software {
            return None;
        }
        Some(format!("jobs do not get the environment {}; name it with --software", format_paths(needed)))
    }
}
