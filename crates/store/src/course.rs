//! Persists the loans and epochs of the course protocol (generation 2026/2) in `course.json`.

use std::io;

use mutirao_state_machine::course_state::CourseState;
use serde::{Deserialize, Serialize};

use super::DataDir;
use super::json_file::{self, LoadError};

pub(super) const FILE: &str = "course.json";

#[derive(Serialize, Deserialize)]
struct CourseFile<B> {
    #[serde(rename = "book")]
    state: B,
}

/// Reads the stored loans and epochs, which are empty if there is no file. A damaged file is an error, because ignoring
/// it could make the master lend a worker twice.
pub fn load(dir: &DataDir) -> io::Result<CourseState> {
    let read = || -> Result<CourseState, LoadError> {
        let Some(CourseFile { state }) = json_file::load(dir, FILE)? else { return Ok(CourseState::default()) };
        Ok(serde_json::from_value(state)?)
    };
    let advice = "repair it, or delete it to forget the loans of protocol 2026/2";
    read().map_err(|error| error.refuse_start(dir, FILE, advice))
}

/// Replaces the stored state atomically and durably.
pub fn save(dir: &DataDir, state: &CourseState) -> io::Result<()> {
    json_file::save(dir, FILE, &CourseFile { state })
}
