//! Files of JSON lines in which the client records what it does. A line that is lost or damaged is skipped.

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Read};
use std::ops::Deref;
use std::path::{Path, PathBuf};

use mutirao_files::Object;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Encodes a value as a line. The newline comes first, so that a truncated line does not corrupt the next one.
pub(crate) fn line(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = Vec::with_capacity(512);
    line.push(b'\n');
    serde_json::to_writer(&mut line, value)?;
    Ok(line)
}

/// Reads the valid lines in order. Only I/O errors are returned.
pub(crate) fn read<T: DeserializeOwned>(file: impl Read) -> impl Iterator<Item = io::Result<T>> {
    BufReader::new(file).split(b'\n').filter_map(|line| line.map(|line| serde_json::from_slice(&line).ok()).transpose())
}

/// A file name derived from the hash of a path.
pub(crate) fn name_for(path: &Path) -> String {
    Object::of(path.as_os_str().as_encoded_bytes()).to_string()[..32].to_owned()
}

/// A path that is stored as text if it is UTF-8, and as bytes otherwise.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct StoredPath(pub PathBuf);

impl Serialize for StoredPath {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0.to_str() {
            Some(text) => serializer.serialize_str(text),
            None => self.0.as_os_str().serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for StoredPath {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<StoredPath, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum StoredPathForm {
            Text(String),
            Raw(OsString),
        }
        Ok(StoredPath(match StoredPathForm::deserialize(deserializer)? {
            StoredPathForm::Text(text) => text.into(),
            StoredPathForm::Raw(bytes) => bytes.into(),
        }))
    }
}

impl Deref for StoredPath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl From<&Path> for StoredPath {
    fn from(path: &Path) -> StoredPath {
        StoredPath(path.to_owned())
    }
}
