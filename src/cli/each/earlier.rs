//! Finds the interrupted run that `node each` continues: one with the same command, options and shared files that has
//! had any of its inputs. Their order and the times of files do not count.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use crossbeam_channel::Receiver;
use mutirao_batch::inputs::Input;
use mutirao_batch::record::Record;
use mutirao_client::files::inputs::Inputs;
use mutirao_wire::Submit;
use mutirao_wire::batch::digest;
use uuid::Uuid;

use super::EachArgs;
use crate::cli::submit::submitting;

/// How many inputs are read, and how long each is waited for, to find one that an interrupted run has had.
const LOOK_AHEAD: usize = 100_000;
const PAUSE: Duration = Duration::from_millis(200);

/// The inputs as they arrive.
pub(super) struct Arriving {
    /// Those that have been looked at already.
    pub(super) ahead: VecDeque<Result<Input, String>>,
    pub(super) rest: Receiver<Result<Input, String>>,
}

/// The values of an input with their names.
pub(super) fn values_of(input: &Input) -> &str {
    input.row.as_str().split_once(',').map_or("", |(_, values)| values)
}

impl Arriving {
    /// The inputs that arrive at once. They stay to be submitted.
    pub(super) fn look_ahead(&mut self) -> impl Iterator<Item = Input> {
        (0..LOOK_AHEAD).map_while(|nth| {
            if nth == self.ahead.len() {
                self.ahead.extend(self.rest.recv_timeout(PAUSE));
            }
            self.ahead.get(nth)?.clone().ok()
        })
    }
}

/// What made two runs the same in earlier releases, whose masters and records know inputs only by their position.
pub(super) fn work_by_position(args: &EachArgs, first: &Submit, shared: &mut Inputs) -> String {
    let newer = [", checkpoint: None, stop_within: None", ", identity: None", ", any: [], seen: None"];
    let settings = newer.iter().fold(format!("{:?}", args.job.options()), |text, fields| text.replace(fields, ""));
    // Version 0.2.0 had another name for no files.
    let oldest = format!("each {first:?} {settings} {}", Uuid::NAMESPACE_URL);
    let is_oldest = shared.is_empty() && submitting::has_record(&args.request.to, oldest.as_bytes());
    if is_oldest { oldest } else { format!("each {first:?} {settings} {}", shared.root()) }
}

/// The record of the run that these inputs continue, or a new one. `shared` stands for the files of all jobs.
pub(super) fn record(args: &EachArgs, dir: Option<&str>, shared: &str, inputs: &mut Arriving) -> Record {
    let work = format!("each {:?}", (&args.inputs.command, &args.shell, dir, &args.job, &args.files, shared));
    // Earlier releases have no such option.
    let work = work.replace(", setup: None", "");
    let mut has_any =
        |known: &HashSet<u64>| inputs.look_ahead().any(|input| known.contains(&digest([values_of(&input)])));
    submitting::record_where(&args.request.to, work.as_bytes(), args.again, &mut has_any)
}
