//! Tries this generation with programs that close the connection on any line of another one.
//!
//! Such a program never reads a question behind that line, so every fourth connection begins with the question. A
//! native node answers it too. Therefore the first answer is followed by the usual line, and only a later answer is
//! believed.

use mutirao_sorted::SortedMap;
use mutirao_wire::Address;

/// How many connections end without an answer before each trial.
const HANG_UPS: u8 = 3;

/// The highest number of addresses that are tried. One more makes all begin anew.
const MAX_TRIED: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Trial {
    hang_ups: u8,
    /// The number of the heartbeat that the open question has replaced.
    replaced: Option<u64>,
    has_answered: bool,
}

/// The programs that have only closed connections so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Trials(SortedMap<Address, Trial>);

impl Trials {
    /// The program at this address has closed a connection in place of an answer.
    pub fn hung_up(&mut self, address: &Address) {
        if self.0.len() >= MAX_TRIED && !self.0.contains_key(address) {
            self.0.clear();
        }
        let trial = self.0.entry(address.clone()).or_default();
        trial.hang_ups = HANG_UPS.min(trial.hang_ups + 1);
    }

    /// Whether the question replaces the usual first line now. `sequence`: the number of that, if it is a heartbeat.
    pub fn begins(&mut self, address: &Address, sequence: u64) -> bool {
        let Some(trial) = self.0.get_mut(address) else { return false };
        trial.replaced = (trial.hang_ups == HANG_UPS).then_some(sequence);
        trial.hang_ups %= HANG_UPS;
        trial.replaced.is_some()
    }

    /// Handles an answer of this generation. If it is not believed yet, returns the number of the line to send now.
    pub fn doubts(&mut self, address: &Address) -> Option<u64> {
        let trial = self.0.get_mut(address)?;
        trial.replaced.take().filter(|_| !std::mem::replace(&mut trial.has_answered, true))
    }

    /// The generation of the program at this address is known.
    pub fn end(&mut self, address: &Address) {
        self.0.remove(address);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_second_answer_of_a_program_that_hangs_up_is_believed() {
        let address: Address = "10.0.0.1:9101".parse().unwrap();
        let mut trials = Trials::default();
        for doubt in [Some(7), None] {
            for _ in 0..HANG_UPS {
                assert!(!trials.begins(&address, 1));
                trials.hung_up(&address);
            }
            assert!(trials.begins(&address, 7));
            assert_eq!(trials.doubts(&address), doubt);
        }
    }
}
