//! Persists the loans and epochs of the course protocol (generation 2026/2) in `course.json`.

use std::io;

use mutirao_loans::course::CourseState;
use serde::{Deserialize, Serialize};

use super::DataDir;

pub(super) const FILE: &str = "course.json";
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct CourseFile<B> {
    format: u32,
    #[serde(rename = "book")]
    state: B,
}

/// Reads the stored loans and epochs, which are empty if there is no file. A damaged file is an error, because ignoring
/// it could make the master lend a worker twice.
pub fn load(dir: &DataDir) -> io::Result<CourseState> {
    let path = dir.join(FILE);
    let read = || -> io::Result<CourseState> {
        let Some(bytes) = dir.read(FILE)? else { return Ok(CourseState::default()) };
        match serde_json::from_slice(&bytes)? {
            CourseFile { format: FORMAT, state } => Ok(serde_json::from_value(state)?),
            CourseFile { format, .. } => {
                Err(io::Error::other(format!("the file has format {format}; expected {FORMAT}")))
            }
        }
    };
    let advice = "repair it, or delete it to forget the loans of protocol 2026/2";
    read().map_err(|why| io::Error::other(format!("cannot read {}: {why}; {advice}", path.display())))
}

/// Replaces the stored state atomically and durably.
pub fn save(dir: &DataDir, state: &CourseState) -> io::Result<()> {
    dir.replace_json(FILE, &CourseFile { format: FORMAT, state })
}
