//! Submits the inputs of `mutirao each` again whose jobs have lacked something that the user has then agreed to supply.
//!
//! A *round* is one run of the batch engine. The next one has only those inputs, or all of them if it is an update.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

use mutirao_batch::inputs::EachInput;
use mutirao_client::engine::spill_map::SpillMap;
use mutirao_os::locked;
use mutirao_wire::{JobId, Json};

use super::InputIter;

/// Keeps inputs for later, in bounded memory.
#[derive(Clone, Default)]
pub(super) struct StoredInputs(Arc<Mutex<SpillMap<StoredInput>>>);

/// An input's command line, row and values.
type StoredInput = (String, String, Vec<Vec<u8>>);

impl StoredInputs {
    pub(super) fn put(&self, EachInput { number, line, row, values }: &EachInput) {
        locked(&self.0).put(*number, &(line.clone(), row.as_str().to_owned(), values.clone()));
    }

    /// Stores each of these inputs as it is read.
    pub(super) fn recording(&self, inputs: InputIter) -> InputIter {
        let stored = self.clone();
        Box::new(inputs.inspect(move |input| input.iter().for_each(|input| stored.put(input))))
    }

    pub(super) fn take(self, numbers: impl Iterator<Item = u64> + Send + 'static) -> InputIter {
        Box::new(numbers.map(move |number| {
            let stored = locked(&self.0).take(number).map_err(|error| error.to_string())?;
            let (line, row, values) =
                stored.ok_or("cannot read an input from its temporary file; repeat the command")?;
            Ok(EachInput { number, line, row: Json::trusted(row), values })
        }))
    }
}

/// What the rounds so far have done with the inputs.
#[derive(Default)]
pub(super) struct Rounds {
    /// The inputs for the next round, and their jobs in the last one.
    pub(super) repeated: BTreeSet<u64>,
    pub(super) withdrawn: Vec<JobId>,
    /// The other inputs of an update, each with whether the output of a successful job has been printed.
    pub(super) shown: HashMap<u64, bool>,
}

impl Rounds {
    /// Ends a round, and returns the numbers of the next one's inputs.
    pub(super) fn next_inputs(&mut self) -> BTreeSet<u64> {
        let mut numbers = std::mem::take(&mut self.repeated);
        numbers.extend(self.shown.keys());
        numbers
    }
}
