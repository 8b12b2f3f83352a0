//! The sequential model of a setting: a register whose writes have increasing indices.

use stateright::semantics::SequentialSpec;

use super::check::{LinearizabilityStats, RecordedCall, SequentialModel, check};

/// A write: its unique value, and the index of the log entry that set it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RegisterWrite {
    pub(crate) value: u64,
    pub(crate) index: u64,
}

/// The state of a setting: its last write, if any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RegisterModel(pub(crate) Option<RegisterWrite>);

/// An operation on a setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RegisterOp {
    Set(RegisterWrite),
    Get,
}

/// The result of an operation on a setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RegisterOpResult {
    Done,
    Saw(Option<RegisterWrite>),
}

/// A recorded call on a setting.
pub(crate) type RegisterCall = RecordedCall<RegisterOp, RegisterOpResult>;

impl SequentialSpec for RegisterModel {
    type Op = RegisterOp;
    type Ret = RegisterOpResult;

    fn invoke(&mut self, op: &RegisterOp) -> RegisterOpResult {
        match op {
            RegisterOp::Set(stamp) => {
                self.0 = Some(*stamp);
                RegisterOpResult::Done
            }
            RegisterOp::Get => RegisterOpResult::Saw(self.0),
        }
    }
}

impl SequentialModel for RegisterModel {
    fn end_states(&self, window: &[RegisterCall]) -> Vec<RegisterModel> {
        let writes = || window.iter().filter(|call| matches!(call.op, RegisterOp::Set(_)));
        let last = |write: &&RegisterCall| {
            let ended = write.answer.as_ref().map_or(u64::MAX, |(ended, _)| *ended);
            writes().all(|other| other.started < ended)
        };
        let ends = writes().filter(last).filter_map(|write| match write.op {
            RegisterOp::Set(stamp) => Some(RegisterModel(Some(stamp))),
            RegisterOp::Get => None,
        });
        if writes().next().is_none() { vec![self.clone()] } else { ends.collect() }
    }

    fn read_back(&self) -> (RegisterOp, RegisterOpResult) {
        (RegisterOp::Get, RegisterOpResult::Saw(self.0))
    }

    fn may_change(&self, op: &RegisterOp) -> bool {
        *op != RegisterOp::Get
    }

    fn step(&mut self, op: &RegisterOp, ret: &RegisterOpResult) -> bool {
        let before = self.0;
        let is_valid = self.invoke(op) == *ret;
        is_valid
            && before.is_none_or(|before| self.0.is_some_and(|after| before == after || before.index < after.index))
    }
}

/// Checks the history of one setting. Assumes that all written values are distinct.
pub(crate) fn check_setting(calls: Vec<RegisterCall>) -> Result<LinearizabilityStats, String> {
    check(RegisterModel::default(), resolve_unanswered(calls))
}

/// Resolves unanswered writes. If its value was read, the write took effect after every call that saw a smaller index
/// had started, and before any call that saw its index or a larger one had ended. A write whose value nobody read can
/// be omitted: if a valid order exists with it, one exists without it.
fn resolve_unanswered(calls: Vec<RegisterCall>) -> Vec<RegisterCall> {
    // The start and end of each answered call, and the write that it observed.
    let observations: Vec<(u64, u64, RegisterWrite)> = calls.iter().filter_map(observation).collect();
    let settle = |call: RegisterCall| match (&call.op, &call.answer) {
        (RegisterOp::Set(stamp), None) => {
            let (_, _, seen) = observations.iter().find(|(_, _, seen)| seen.value == stamp.value)?;
            let instants = observations.iter().map(|(started, ended, other)| (*started, *ended, other.index));
            let (started, ended) = effect_interval(call.started, seen.index, instants);
            Some(RecordedCall {
                client: None,
                op: RegisterOp::Set(*seen),
                started,
                answer: Some((ended, RegisterOpResult::Done)),
            })
        }
        (RegisterOp::Get, None) => None,
        _ => Some(call),
    };
    calls.into_iter().filter_map(settle).collect()
}

/// The interval in which an unanswered call with this index or token can have taken effect, given the start, end and
/// observed number of other calls. Numbers should only increase. If they do not, the start is left unchanged, and the
/// search finds the violation.
pub(crate) fn effect_interval(
    started: u64,
    number: u64,
    observations: impl Iterator<Item = (u64, u64, u64)>,
) -> (u64, u64) {
    let mut least = started;
    let mut most = u64::MAX;
    for (began, ended, seen) in observations {
        if seen < number {
            least = least.max(began);
        } else {
            most = most.min(ended);
        }
    }
    (if least < most { least } else { started }, most)
}

fn observation(call: &RegisterCall) -> Option<(u64, u64, RegisterWrite)> {
    match (&call.op, &call.answer) {
        (_, Some((ended, RegisterOpResult::Saw(Some(stamp)))))
        | (RegisterOp::Set(stamp), Some((ended, RegisterOpResult::Done))) => Some((call.started, *ended, *stamp)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(value: u64, index: u64) -> RegisterWrite {
        RegisterWrite { value, index }
    }

    fn set(client: usize, started: u64, ended: u64, value: u64, index: u64) -> RegisterCall {
        let answer = Some((ended, RegisterOpResult::Done));
        RecordedCall { client: Some(client), op: RegisterOp::Set(stamp(value, index)), started, answer }
    }

    fn lost(client: usize, started: u64, value: u64) -> RegisterCall {
        RecordedCall { client: Some(client), op: RegisterOp::Set(stamp(value, 0)), started, answer: None }
    }

    fn get(client: usize, started: u64, ended: u64, seen: Option<(u64, u64)>) -> RegisterCall {
        let seen = seen.map(|(value, index)| stamp(value, index));
        RecordedCall {
            client: Some(client),
            op: RegisterOp::Get,
            started,
            answer: Some((ended, RegisterOpResult::Saw(seen))),
        }
    }

    #[test]
    fn calls_at_the_same_time_may_take_effect_in_any_order() {
        for (first, second) in [(None, Some((1, 5))), (Some((1, 5)), Some((1, 5))), (None, None)] {
            let calls =
                vec![set(1, 1, 10, 1, 5), get(2, 2, 3, first), get(2, 4, 5, second), get(3, 11, 12, Some((1, 5)))];
            let checked = check_setting(calls).unwrap();
            assert_eq!((checked.calls, checked.windows, checked.longest), (4, 2, 3));
        }
    }

    #[test]
    fn a_read_that_is_older_than_one_before_it_is_found() {
        let back = vec![set(1, 1, 10, 1, 5), get(2, 2, 3, Some((1, 5))), get(3, 4, 5, None)];
        assert!(check_setting(back).unwrap_err().contains("no order of these 3 calls"));
        let stale = vec![set(1, 1, 2, 1, 5), set(1, 3, 4, 2, 6), get(2, 5, 6, Some((1, 5)))];
        assert!(check_setting(stale).is_err());
    }

    #[test]
    fn a_lost_write_is_found_also_windows_later() {
        let mut calls = vec![set(1, 1, 2, 1, 5), set(2, 3, 6, 2, 6), set(3, 4, 5, 3, 7)];
        calls.push(get(1, 7, 8, Some((3, 7))));
        assert!(check_setting(calls.clone()).is_ok());
        calls.push(get(1, 9, 10, Some((1, 5))));
        assert!(check_setting(calls.clone()).is_err());
        let never = vec![set(1, 1, 2, 1, 5), get(2, 3, 4, None)];
        assert!(check_setting(never).is_err());
    }

    #[test]
    fn an_unanswered_write_takes_effect_once_late_or_never() {
        let late = vec![lost(1, 1, 1), set(2, 2, 3, 2, 5), get(2, 4, 5, Some((2, 5))), get(2, 6, 7, Some((1, 6)))];
        assert!(check_setting(late.clone()).is_ok());
        let never = vec![lost(1, 1, 1), set(2, 2, 3, 2, 5), get(2, 4, 5, Some((2, 5)))];
        assert_eq!(check_setting(never).unwrap().calls, 2);
        let twice = [late, vec![set(2, 8, 9, 3, 7), get(2, 10, 11, Some((1, 8)))]].concat();
        assert!(check_setting(twice).is_err());
        let early = vec![get(2, 1, 2, Some((1, 6))), lost(1, 3, 1)];
        assert!(check_setting(early).is_err());
    }

    #[test]
    fn a_refused_write_that_took_effect_is_found() {
        // A refused write is not recorded, so the history has a read of a value that was never written.
        assert!(check_setting(vec![get(2, 1, 2, Some((1, 6)))]).is_err());
    }

    #[test]
    fn an_entry_with_another_index_than_was_answered_is_found() {
        assert!(check_setting(vec![set(1, 1, 2, 1, 5), get(2, 3, 4, Some((1, 6)))]).is_err());
        assert!(check_setting(vec![set(1, 1, 2, 1, 5), set(1, 3, 4, 2, 4)]).is_err());
    }

    #[test]
    fn a_long_window_of_many_clients_is_settled() {
        // Four clients, six calls each, four at a time.
        let mut calls = Vec::new();
        for nth in 0..24_u64 {
            let client = (nth % 4) as usize;
            let started = nth * 2 + 1;
            let ended = nth * 2 + 8;
            calls.push(match nth % 3 {
                0 => set(client, started, ended, nth, nth + 1),
                _ => get(client, started, ended, Some((nth - nth % 3, nth - nth % 3 + 1))),
            });
        }
        let checked = check_setting(calls.clone()).unwrap();
        assert_eq!((checked.windows, checked.longest, checked.inconclusive), (1, 24, 0));
        let last = calls.last_mut().unwrap();
        last.answer = last.answer.take().map(|(ended, _)| (ended, RegisterOpResult::Saw(Some(stamp(0, 1)))));
        assert!(check_setting(calls).is_err(), "the last one sees the first write");
    }
}
