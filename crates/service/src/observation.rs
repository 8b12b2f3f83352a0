//! Puts the report of a command's observer into its result, or into an internal output if it is large.

use std::io::{self, Write};

use mutirao_os::locked;
use mutirao_wire::MAX_JSON_BYTES;
use mutirao_wire::observation::{EXCERPT_FIELD, OBSERVED_FIELD, OBSERVED_FILE, Observation};
use serde_json::{Value, json};

use crate::Workspace;

/// The largest report in a result that could go to a file. The master keeps results in memory.
const MAX_INLINE_BYTES: usize = 12 << 10;

/// What a report leaves free in a result, for the summary of the job's outputs.
const SUMMARY_BYTES: usize = 24 << 10;

/// What a result must leave free for the smallest form of a report.
pub(crate) const RESERVED_BYTES: usize = 64;

/// Attaches the report, unless the job has inputs, whose versions [`Workspace::take_observation`] waits for.
pub(crate) fn submit(observation: Observation, result: &mut Value, workspace: Option<&Workspace>) {
    match workspace {
        Some(workspace) if workspace.files().is_some() => *locked(&workspace.observation) = Some(observation),
        _ => attach(observation, result, workspace),
    }
}

impl Workspace {
    /// The report of a command with inputs, which is not yet in its result.
    pub fn take_observation(&self) -> Option<Observation> {
        let mut observation = locked(&self.observation).take()?;
        // Nothing tells what the attempts before a checkpoint have used.
        observation.is_incomplete |= self.resumes_with_stdout.get().is_some();
        Some(observation)
    }

    pub fn attach_observation(&self, observation: Observation, result: &mut Value) {
        attach(observation, result, Some(self));
    }
}

fn attach(observation: Observation, result: &mut Value, workspace: Option<&Workspace>) {
    let report = json!(observation);
    let text = report.to_string();
    let room = room_in(result);
    let spill = |workspace: &Workspace| -> io::Result<()> {
        workspace.create_spill_file(OBSERVED_FILE)?.write_all(text.as_bytes())
    };
    let inline_room = MAX_INLINE_BYTES.min(room.saturating_sub(SUMMARY_BYTES));
    result[OBSERVED_FIELD] = match workspace {
        Some(workspace) if text.len() > inline_room && spill(workspace).is_ok() => {
            // Most of the report of a Python or R job is about its libraries.
            let mut excerpt = Observation { surroundings: Default::default(), ..observation };
            excerpt.outside.retain(|_, used| used.is_output());
            let excerpt = json!(excerpt);
            if excerpt.to_string().len() <= inline_room {
                result[EXCERPT_FIELD] = excerpt;
            }
            true.into()
        }
        _ if text.len() <= room => report,
        _ => json!(abridge(observation, room)),
    };
}

/// How many bytes a report may take in this result.
pub(crate) fn room_in(result: &Value) -> usize {
    MAX_JSON_BYTES.saturating_sub(result.to_string().len() + RESERVED_BYTES)
}

/// An incomplete report with as many of the missed and written outside paths as fit.
pub(crate) fn abridge(observation: Observation, mut room: usize) -> Observation {
    let surroundings = observation.surroundings;
    let Some(rest) = room.checked_sub(json!(surroundings).to_string().len()) else {
        // Without its surroundings, a path would be misjudged.
        return Observation { is_incomplete: true, ..Observation::default() };
    };
    room = rest;
    let notable = observation.outside.into_iter().filter(|(_, used)| used.is_missed() || used.is_output());
    let outside = notable.take_while(|entry| {
        let bytes = json!(entry).to_string().len();
        let fits = bytes <= room;
        room = room.saturating_sub(bytes);
        fits
    });
    Observation { outside: outside.collect(), is_incomplete: true, surroundings, ..Observation::default() }
}
