//! What a job has read, listed, missed and written, as its observer reports it. `docs/protocol/observation.md` has the
//! format.
//!
//! A path is *used* when the job opens it, asks for its status, lists it or looks for it in vain. Paths are those that
//! the job saw, with symbolic links resolved; each link on the way is a use of its own. The system's directories and
//! the job's software environment are left out, and so are files that the job has created and removed again.
//!
//! A report comes from a worker, so a client only compares its paths, and never trusts them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Not;
use std::path::{Path, PathBuf};

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use serde::{Deserialize, Serialize};

use crate::fingerprint::{DirectoryId, digest};

/// The member of a command's result that holds its [`Observation`], or `true` if that is in the internal output
/// [`OBSERVED_FILE`].
pub const OBSERVED_FIELD: &str = "mutirao.observed";

/// Beside a report that is in a file, the member with the part that a master needs: all but the outside inputs.
pub const EXCERPT_FIELD: &str = "mutirao.observed.excerpt";

/// The internal output with an [`Observation`] that is too large for the result.
pub const OBSERVED_FILE: &str = "observed";

/// The bytes that are percent-encoded in paths, besides those that are not ASCII.
pub const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// The paths that a job has used. The keys are [escaped](escape_path).
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(from = "Report", into = "Report")]
pub struct Observation {
    /// The paths in the job's private directory, relative to it. The directory itself is the empty path.
    pub inside: BTreeMap<String, PathUse>,
    /// All others, by their absolute paths. A job in a shared directory has only these.
    pub outside: BTreeMap<String, PathUse>,
    /// Whether the job may have used further paths. Everything then counts as used.
    pub is_incomplete: bool,
    pub surroundings: Surroundings,
}

/// Tells a client which of the user's paths the outside ones stand for. All paths are escaped, and as the job saw them.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct Surroundings {
    /// The job's private directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub root: Option<String>,
    /// The job's `HOME`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub home: Option<String>,
    /// The job's `TMPDIR`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub temporary: Option<String>,
    /// The paths below which whatever the job writes is among its outputs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub returned: Vec<String>,
    /// For each outside path, the nearest directory at or above it that the job has not created. If the user has that
    /// very directory, the job has worked on the user's disk there.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub directories: BTreeMap<String, DirectoryId>,
}

impl Surroundings {
    fn is_unknown(&self) -> bool {
        *self == Surroundings::default()
    }
}

/// The JSON form of an [`Observation`].
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Report {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    inside: BTreeMap<String, PathUse>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    outside: BTreeMap<String, PathUse>,
    /// The outside paths that were only looked for in vain: for each set of names, joined by slashes, the directories
    /// that lack them. Most come from searches of `PATH`, which would otherwise be most of a report.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    missed: BTreeMap<String, Vec<String>>,
    #[serde(skip_serializing_if = "Not::not")]
    incomplete: bool,
    #[serde(skip_serializing_if = "Surroundings::is_unknown")]
    surroundings: Surroundings,
}

/// How many bytes of paths a [`Report`]'s `missed` may stand for. It could otherwise exhaust the reader's memory.
const MAX_MISSED_BYTES: usize = 32 << 20;

impl From<Observation> for Report {
    fn from(Observation { inside, mut outside, is_incomplete, surroundings }: Observation) -> Report {
        let is_plain_miss = |used: &PathUse| {
            used.is_missed() && !used.is_output() && !used.destination && used.names.or(used.modules).is_none()
        };
        let mut names = BTreeMap::<String, Vec<String>>::new();
        for (path, _) in outside.extract_if(.., |path, used| path.contains('/') && is_plain_miss(used)) {
            let (dir, name) = path.rsplit_once('/').unwrap_or_default();
            names.entry(dir.to_owned()).or_default().push(name.to_owned());
        }
        let mut missed = BTreeMap::<String, Vec<String>>::new();
        names.into_iter().for_each(|(dir, names)| missed.entry(names.join("/")).or_default().push(dir));
        Report { inside, outside, missed, incomplete: is_incomplete, surroundings }
    }
}

impl From<Report> for Observation {
    fn from(Report { inside, mut outside, missed, incomplete, surroundings }: Report) -> Observation {
        let mut bytes = 0;
        let paths = missed.iter().flat_map(|(names, dirs)| {
            dirs.iter().flat_map(move |dir| names.split('/').map(move |name| format!("{dir}/{name}")))
        });
        let fitting = paths.take_while(|path| {
            bytes += path.len() + 64;
            bytes <= MAX_MISSED_BYTES
        });
        outside.extend(fitting.map(|path| (path, PathUse { tested: true, ..PathUse::default() })));
        Observation { inside, outside, is_incomplete: incomplete || bytes > MAX_MISSED_BYTES, surroundings }
    }
}

/// What a job has done with one path. After it has replaced a file, reading that file is no use.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct PathUse {
    /// What was there at the first use. A path with [`Version::Missing`] that is not written was looked for in vain.
    #[serde(skip_serializing_if = "Version::is_missing")]
    pub before: Version,
    /// The job has opened the path for reading or editing, has run it, or has moved it away.
    #[serde(skip_serializing_if = "Not::not")]
    pub read: bool,
    /// The job has asked for its status, or has followed it as a link.
    #[serde(skip_serializing_if = "Not::not")]
    pub tested: bool,
    /// The job has opened it for appending.
    #[serde(skip_serializing_if = "Not::not")]
    pub appended: bool,
    /// The job has created, replaced, edited or removed it.
    #[serde(skip_serializing_if = "Not::not")]
    pub written: bool,
    /// The job has tried to write below this path, which was missing.
    #[serde(skip_serializing_if = "Not::not")]
    pub destination: bool,
    /// What a path that is `written` or `appended` has become when the job has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<Version>,
    /// The job has listed this directory. This is the [digest](names_digest) of its entries, without those that the job
    /// had created, and with those that it had removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub names: Option<u64>,
    /// Python has listed this directory for an import. This is the digest of only its [modules](is_module).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub modules: Option<u64>,
    /// The checksum of the content of an outside data file that the job has only read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checksum: Option<u64>,
}

impl PathUse {
    /// Whether the job's result may depend on what was at the path.
    pub fn is_input(&self) -> bool {
        self.read || self.tested || self.names.is_some() || self.modules.is_some()
    }

    /// Whether the job has looked for the path, and has found nothing.
    pub fn is_missed(&self) -> bool {
        self.before.is_missing() && self.is_input()
    }

    /// Whether the job has tried to change the path.
    pub fn is_output(&self) -> bool {
        self.written || self.appended
    }
}

/// What is at a path, as far as a job can depend on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Version {
    #[default]
    Missing,
    /// The account may not enter a directory on the way.
    Denied,
    Directory,
    /// A symbolic link, with its escaped target.
    Link(String),
    /// A file's size, and the times of its last modification and change, in nanoseconds since 1970.
    Stamp(u64, i64, i64),
    /// A file that was sent with the job: the hash and size of its content, as in a listing, and its permissions.
    Content(String, u32),
    /// A device, a pipe or a socket.
    Special,
}

impl Version {
    pub fn is_missing(&self) -> bool {
        *self == Version::Missing
    }
}

/// Percent-encodes a path as ASCII without spaces, as in a file listing.
pub fn escape_path(path: &Path) -> String {
    percent_encode(path.as_os_str().as_encoded_bytes(), ESCAPED).to_string()
}

/// The inverse of [`escape_path`]. The path may lead anywhere.
pub fn unescape_path(text: &str) -> PathBuf {
    let bytes = Cow::from(percent_decode_str(text));
    #[cfg(unix)]
    return <std::ffi::OsString as std::os::unix::ffi::OsStringExt>::from_vec(bytes.into_owned()).into();
    #[cfg(not(unix))]
    String::from_utf8_lossy(&bytes).into_owned().into()
}

/// The digest of a directory's entries: the exclusive or of a digest of each name, so that names can be taken out
/// again. Python's `__pycache__` does not count.
pub fn names_digest<T: AsRef<[u8]>>(names: impl IntoIterator<Item = T>) -> u64 {
    let counted = names.into_iter().filter(|name| name.as_ref() != b"__pycache__");
    // Numbers of 48 bits survive every JSON parser.
    counted.fold(0, |all, name| all ^ (digest([name]) >> 16))
}

/// Whether Python would import an entry of a directory in preference to a module elsewhere. `is_package` tells whether
/// the entry is a directory with an `__init__.py`.
pub fn is_module(name: &[u8], is_package: impl FnOnce() -> bool) -> bool {
    [&b".py"[..], b".pyc", b".so"].iter().any(|suffix| name.ends_with(suffix)) || !name.contains(&b'.') && is_package()
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_search_of_the_path_names_each_directory_and_program_once() {
        let miss = PathUse { tested: true, ..PathUse::default() };
        let paths = ["/a/cat", "/a/ls", "/b/cat", "/b/ls", "/top"].map(|path| (path.to_owned(), miss.clone()));
        let observation = Observation { outside: paths.into(), ..Observation::default() };
        assert_eq!(json!(observation), json!({"missed": {"cat/ls": ["/a", "/b"], "top": [""]}}));
        assert_eq!(from_value::<Observation>(json!(observation)).unwrap(), observation);
    }

    #[test]
    fn a_short_report_cannot_stand_for_endless_paths() {
        let report = json!({"missed": {"n/".repeat(10_000): vec!["d".repeat(1000); 20]}});
        assert!(from_value::<Observation>(report).unwrap().is_incomplete);
    }
}
