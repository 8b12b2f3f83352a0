//! What a job needs from the user, and the option that supplies it.

use std::io;
use std::path::{Path, PathBuf};

use mutirao_wire::shell::shell_word;
use mutirao_wire::text::{bytes_text, printable};
use serde::{Deserialize, Serialize};

use crate::user_files::canonical;

/// The size from which an input becomes a dataset, which a worker keeps and its jobs share.
const DATASET_BYTES: u64 = 200_000_000;

/// How many entries of a directory are measured.
const MAX_MEASURED: usize = 100_000;

/// A path of the user that a job has needed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Need {
    pub kind: NeedKind,
    /// The absolute path to send or to save. It may be the directory around the file that the job has used, because the
    /// next job usually needs the next file there.
    pub path: PathBuf,
    /// Whether the job has reached it from its own directory.
    pub is_relative: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NeedKind {
    /// The job has lacked it, or has found another version.
    Input,
    /// The job has written there on its worker, or has tried to.
    Output,
    /// The job has used it, but it is never offered: it may hold credentials, or is as broad as the home directory.
    Withheld,
    /// Like `Withheld`, but it cannot have been more than the cause of a failure.
    Credential,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FileOption {
    Input,
    Dataset,
    Output,
    Discard,
}

/// An option with its path.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Remedy {
    pub option: FileOption,
    /// The absolute path.
    #[serde(with = "crate::json_lines::path")]
    pub path: PathBuf,
    /// Whether it must be typed as a relative path.
    #[serde(rename = "relative")]
    pub is_relative: bool,
}

impl Need {
    pub(super) fn new(kind: NeedKind, path: &Path) -> Need {
        Need { kind, path: path.to_owned(), is_relative: false }
    }

    /// What has happened, as a clause that follows "the job".
    pub fn describe(&self) -> String {
        let path = word(&self.path);
        match self.kind {
            NeedKind::Input => format!("needs your {path}, which its worker does not have"),
            NeedKind::Output => format!("writes to {path}, which would stay on its worker"),
            NeedKind::Withheld => format!("uses your {path}, which is too private or too broad to be offered"),
            NeedKind::Credential => format!("did not get the credential {path}"),
        }
    }

    /// The option that supplies the path, if one may be suggested, and the size of what it sends.
    pub fn remedy(&self) -> Option<(Remedy, Option<String>)> {
        let remedy = |option, is_relative| Remedy { option, path: self.path.clone(), is_relative };
        match self.kind {
            NeedKind::Input => {
                let (bytes, is_whole) = measure(&self.path);
                let size = format!("{}{}", if is_whole { "" } else { "over " }, bytes_text(bytes));
                // An absolute dataset is never transferred.
                let is_large = bytes >= DATASET_BYTES;
                let option = if is_large { FileOption::Dataset } else { FileOption::Input };
                Some((remedy(option, is_large || self.is_relative), Some(size)))
            }
            NeedKind::Output => Some((remedy(FileOption::Output, self.is_relative), None)),
            NeedKind::Withheld | NeedKind::Credential => None,
        }
    }
}

impl Remedy {
    /// The path as it is typed in the canonical directory `dir`.
    pub fn typed(&self, dir: &Path) -> PathBuf {
        let mut above = dir.ancestors().enumerate();
        match above.find_map(|(levels, top)| Some((levels, self.path.strip_prefix(top).ok()?))) {
            Some((levels, rest)) if self.is_relative => {
                std::iter::repeat_n("..".as_ref(), levels).chain(rest).collect()
            }
            _ => self.path.clone(),
        }
    }

    /// The option as it is typed in `dir`.
    pub fn text(&self, dir: &Path) -> String {
        let name = match self.option {
            FileOption::Input => "input",
            FileOption::Dataset => "dataset",
            FileOption::Output => "output",
            FileOption::Discard => "discard",
        };
        format!("--{name} {}", word(&self.typed(dir)))
    }

    /// Whether a job that has this option cannot have this need, unless its worker cannot provide the path.
    pub(super) fn supplies(&self, need: &Need) -> bool {
        let kind = match self.option {
            FileOption::Input | FileOption::Dataset => NeedKind::Input,
            FileOption::Output => NeedKind::Output,
            FileOption::Discard => need.kind,
        };
        kind == need.kind && (need.path.starts_with(&self.path) || canonical(&need.path).starts_with(&self.path))
    }
}

fn word(path: &Path) -> String {
    shell_word(&printable(&path.to_string_lossy()))
}

/// The bytes of a file or directory, and whether these are all.
fn measure(path: &Path) -> (u64, bool) {
    if let Some(file) = path.metadata().ok().filter(|found| found.is_file()) {
        return (file.len(), true);
    }
    let mut bytes = 0;
    let mut count = 0;
    let walked = mutirao_os::walk(path, |name, _| {
        count += 1;
        // A link is sent as the file that it leads to.
        bytes += path.join(name).metadata().ok().filter(|found| found.is_file()).map_or(0, |file| file.len());
        if count < MAX_MEASURED { Ok(true) } else { Err(io::ErrorKind::Interrupted.into()) }
    });
    (bytes, walked.is_ok())
}
