//! The user's home directory, and the paths outside a job's directory that the user has named. The job finds each of
//! these *places* at its own path. `docs/protocol/terminal.md` has the format.
//!
//! All paths are [escaped](crate::observation::escape_path), and all but [`NamedPlace::input`] are absolute.

use std::collections::BTreeMap;
use std::ops::Not;
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::terminal::DirectoryId;
use crate::observation::Version;

/// The directory among a job's files that stands for the root of the user's file system. No merge writes it.
pub const OUTSIDE_DIR: &str = ".mutirao-outside";

/// The internal variable with [`HomeSettings`] as JSON. Like every variable that is not listed for them, it never reaches
/// neighbours.
pub const SETTINGS_VARIABLE: &str = "MUTIRAO_HOME_SETTINGS";

/// `terminal.places` in a command's `PARAMS`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct UserPlaces {
    /// The directory for which the job's own stands, unless that is the root of a project.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dir: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub home: Option<UserHome>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub named: Vec<NamedPlace>,
    /// The directories that hold the named paths. A worker that has one of them shares the places in it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parents: Vec<DirectoryId>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct UserHome {
    /// The terminal's `HOME`.
    pub path: String,
    /// The same without symlinks, if it has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub real: Option<String>,
    pub id: DirectoryId,
}

/// A path of `--input`, `--dataset` or `--output`. One that is both an input and an output is listed twice.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct NamedPlace {
    pub path: String,
    /// The entry of the job's directory that is shown there. `None` for an output.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub input: Option<String>,
    /// Whether the user has a directory there.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_directory: bool,
    /// Whether the user has named it with `..`.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_relative: bool,
}

/// The settings files that a private home directory starts with.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct HomeSettings {
    pub home: UserHome,
    /// The text of each file and its version on the user's machine, by its path below the home directory.
    pub files: BTreeMap<String, (String, Version)>,
}

/// Where a job's files have what belongs at an absolute path of the user.
pub fn outside_name(path: &Path) -> PathBuf {
    let parts = path.components().filter(|part| matches!(part, Component::Normal(_)));
    Path::new(OUTSIDE_DIR).components().chain(parts).collect()
}
