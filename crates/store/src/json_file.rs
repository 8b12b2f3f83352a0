//! Loads and saves the small JSON files of a state directory. Each is one object whose first key is `"format":1`, and
//! is replaced as a whole. A store declares the other keys, and what follows from a [`LoadError`]:
//!
//! | damage policy | stores |
//! |---|---|
//! | the node does not start: [`LoadError::refuse_start`] | `course`, `revocations` |
//! | the file is renamed, with a warning: [`set_aside`] | `dialects`; `credit` and `usage`, if it is `Damaged` |
//! | the file counts as empty, with a warning | `hook`; `peers`, which deletes it |
//! | the file counts as empty | `guests`, `transfer_key` |

use std::{fs, io};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::DataDir;

/// The format version that this program writes and reads.
pub(super) const FORMAT: u64 = 1;

/// The key that all format versions have.
#[derive(Deserialize)]
struct Header {
    format: u64,
}

#[derive(Serialize)]
struct Versioned<T> {
    format: u64,
    #[serde(flatten)]
    content: T,
}

/// Why a file that exists cannot be used. It has not been changed.
#[derive(Debug, thiserror::Error)]
pub(super) enum LoadError {
    /// The operating system reported an error. The content may be intact.
    #[error(transparent)]
    Unreadable(io::Error),
    /// The content is invalid, or fails its authentication.
    #[error("{0}")]
    Damaged(String),
    /// A later release has probably written the file.
    #[error("the file has format {0}; this version reads format {FORMAT}")]
    OtherFormat(u64),
}

impl From<serde_json::Error> for LoadError {
    fn from(error: serde_json::Error) -> LoadError {
        LoadError::Damaged(error.to_string())
    }
}

impl LoadError {
    /// The error for a file without which the node must not start. `advice` tells the operator what to do.
    pub(super) fn refuse_start(self, dir: &DataDir, name: &str, advice: &str) -> io::Error {
        let why = match self {
            LoadError::OtherFormat(format) => format!("the file has format {format}; expected {FORMAT}"),
            other => other.to_string(),
        };
        io::Error::other(format!("cannot read {}: {why}; {advice}", dir.join(name).display()))
    }
}

/// Reads a file. `None` if there is none.
pub(super) fn load<T: DeserializeOwned>(dir: &DataDir, name: &str) -> Result<Option<T>, LoadError> {
    let bytes = match dir.read(name) {
        Ok(Some(bytes)) => bytes,
        Ok(None) => return Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(LoadError::Damaged(error.to_string())),
        Err(error) => return Err(LoadError::Unreadable(error)),
    };
    // Check the format first, because another format may have other keys.
    match serde_json::from_slice(&bytes)? {
        Header { format: FORMAT } => Ok(Some(serde_json::from_slice(&bytes)?)),
        Header { format } => Err(LoadError::OtherFormat(format)),
    }
}

/// Replaces a file atomically and durably.
pub(super) fn save(dir: &DataDir, name: &str, content: &impl Serialize) -> io::Result<()> {
    dir.replace_json(name, &Versioned { format: FORMAT, content })
}

/// Renames a file to `NAME.damaged`, and logs a warning that ends with `outcome`.
pub(super) fn set_aside(dir: &DataDir, name: &str, damage: &str, outcome: &str) -> io::Result<()> {
    let file = dir.join(name);
    let aside = dir.join(&format!("{name}.damaged"));
    fs::rename(&file, &aside)?;
    log::warn!("{}: {damage}; renamed to {}{outcome}", file.display(), aside.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Content {
        count: u8,
    }

    #[test]
    fn the_format_is_written_first_and_checked_first() {
        let base = tempfile::tempdir().unwrap();
        let dir = DataDir::plain(base.path());
        let read = || load::<Content>(&dir, "a.json");
        assert_eq!(read().unwrap(), None);
        save(&dir, "a.json", &Content { count: 7 }).unwrap();
        assert_eq!(fs::read_to_string(dir.join("a.json")).unwrap(), "{\"format\":1,\"count\":7}\n");
        assert_eq!(read().unwrap(), Some(Content { count: 7 }));
        fs::write(dir.join("a.json"), r#"{"format":2}"#).unwrap();
        assert!(matches!(read(), Err(LoadError::OtherFormat(2))));
        for damaged in ["", r#"{"format":1}"#, r#"{"count":7}"#] {
            fs::write(dir.join("a.json"), damaged).unwrap();
            assert!(matches!(read(), Err(LoadError::Damaged(_))), "{damaged}");
        }
        fs::create_dir(dir.join("b.json")).unwrap();
        assert!(matches!(load::<Content>(&dir, "b.json"), Err(LoadError::Unreadable(_))));
    }
}
