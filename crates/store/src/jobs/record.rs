//! The binary encoding of job log records. Each record describes one change to a job.
//!
//! A *put* record holds a job's specification. A *copy* is a record that compaction has moved to a newer file.

use std::time::Duration;

use mutirao_state_machine::{JobEnd, JobNumber, JobSpec, JobWrite, StoredState};
use mutirao_wire::{JobStatus, Json, ServiceName};

/// The maximum size of a record. It is far above the line limit on the wire, so a longer record indicates corruption.
pub(super) const MAX_RECORD_BYTES: usize = 8 << 20;

/// Record kinds. A code is never reused with another meaning.
const PUT: u8 = 1;
const STATE: u8 = 2;
const REMOVE: u8 = 3;
const COPIED_PUT: u8 = 4;
const COPIED_STATE: u8 = 5;

/// Job states.
const OPEN: u8 = 0;
const ENDED: u8 = 1;
const BEGUN: u8 = 2;
const OPEN_UNCOUNTED: u8 = 3;
const BEGUN_UNCOUNTED: u8 = 4;

/// A status is encoded as its index in this list.
const STATUSES: [JobStatus; 7] = [
    JobStatus::Delayed,
    JobStatus::Queued,
    JobStatus::Running,
    JobStatus::Ok,
    JobStatus::Nok,
    JobStatus::Cancelled,
    JobStatus::Buried,
];

/// Appends `write` to `to`. Returns its length in bytes.
pub(super) fn encode(write: &JobWrite, to: &mut Vec<u8>) -> usize {
    with_length(to, |to| {
        to.push(match write {
            JobWrite::Put { .. } => PUT,
            JobWrite::State { .. } => STATE,
            JobWrite::Remove { .. } => REMOVE,
        });
        put_int(to, write.number().0);
        match write {
            JobWrite::Put { spec, .. } => put_spec(to, spec),
            JobWrite::State { state, .. } => put_state(to, state),
            JobWrite::Remove { .. } => {}
        }
    })
}

/// Appends a record that replaces the specification of a stored job, and returns its length in bytes. `now` is the wall
/// clock time. The record is encoded like a specification that compaction has copied, because recovery lets that kind
/// of record replace the earlier one.
pub(super) fn encode_replacement(number: JobNumber, spec: &JobSpec, now: u64, to: &mut Vec<u8>) -> usize {
    with_length(to, |to| {
        to.push(COPIED_PUT);
        put_int(to, number.0);
        put_int(to, now.saturating_sub(spec.delay.as_millis() as u64));
        put_spec(to, spec);
    })
}

/// Appends a specification or a state that keeps the wall clock time `stamp`, like a record that compaction has copied.
pub(super) fn encode_as_copy(write: &JobWrite, stamp: u64, to: &mut Vec<u8>) {
    let mut original = Vec::new();
    encode(write, &mut original);
    copy(&original, stamp, to).expect("a record that was just encoded has a header");
}

/// Appends a copy of `record` to `to`, and returns its length in bytes. `stamp` is the time of the original write, and
/// is ignored if `record` is already a copy. Removals are never copied.
pub(super) fn copy(record: &[u8], stamp: u64, to: &mut Vec<u8>) -> Result<usize, &'static str> {
    let (number, part, own_stamp, content) = read_head(record)?;
    Ok(with_length(to, |to| {
        to.push(if part == RecordKind::Put { COPIED_PUT } else { COPIED_STATE });
        put_int(to, number.0);
        put_int(to, own_stamp.unwrap_or(stamp));
        to.extend_from_slice(content.rest);
    }))
}

/// Iterates over the records of a frame and their offsets. Stops after the first error.
pub(super) fn split(records: &[u8]) -> impl Iterator<Item = Result<(usize, &[u8]), &'static str>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let start = at;
        let rest = &records[at..];
        let length = if rest.is_empty() { return None } else { length(rest) };
        at = length.map_or(records.len(), |length| start + length);
        Some(length.map(|length| (start, &rest[..length])))
    })
}

/// The total length of the first record in `bytes`, including its length prefix.
fn length(bytes: &[u8]) -> Result<usize, &'static str> {
    let head: [u8; 4] = bytes.get(..4).and_then(|head| head.try_into().ok()).ok_or("a job record has no length")?;
    let length = u32::from_le_bytes(head) as usize;
    if length > MAX_RECORD_BYTES || length > bytes.len() - 4 {
        return Err("a job record extends past the end of the saved data");
    }
    Ok(4 + length)
}

/// Decodes a record returned by [`split`]. For a copy, also returns the wall clock time of the original in
/// milliseconds. Other records use the timestamp of their frame.
pub(super) fn decode(record: &[u8]) -> Result<(JobWrite, Option<u64>), &'static str> {
    let (number, part, stamp, mut content) = read_head(record)?;
    let write = match part {
        RecordKind::Put => JobWrite::Put { number, spec: content.spec()? },
        RecordKind::State => JobWrite::State { number, state: content.state()? },
        RecordKind::Remove => JobWrite::Remove { number },
    };
    if !content.rest.is_empty() {
        return Err("a job record has trailing data");
    }
    Ok((write, stamp))
}

/// Decodes a record's header: the job number, the record kind and, for a copy, the time of the original.
pub(super) fn read_head(record: &[u8]) -> Result<(JobNumber, RecordKind, Option<u64>, RecordReader<'_>), &'static str> {
    let mut reader = RecordReader { rest: record.get(4..).unwrap_or_default() };
    let kind = reader.byte()?;
    let number = JobNumber(reader.int()?);
    Ok(match kind {
        PUT => (number, RecordKind::Put, None, reader),
        STATE => (number, RecordKind::State, None, reader),
        REMOVE => (number, RecordKind::Remove, None, reader),
        COPIED_PUT => (number, RecordKind::Put, Some(reader.int()?), reader),
        COPIED_STATE => (number, RecordKind::State, Some(reader.int()?), reader),
        _ => return Err("a job record has an unknown type"),
    })
}

/// The kind of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordKind {
    /// The job's specification.
    Put,
    /// A change of the job's state.
    State,
    /// The removal of the job.
    Remove,
}

fn with_length(to: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) -> usize {
    let start = to.len();
    to.extend_from_slice(&[0; 4]);
    write(to);
    let length = to.len() - start - 4;
    // The length always fits in practice, because oversized records are refused before they are written.
    let prefix = u32::try_from(length).unwrap_or(u32::MAX);
    to[start..start + 4].copy_from_slice(&prefix.to_le_bytes());
    4 + length
}

fn put_spec(to: &mut Vec<u8>, spec: &JobSpec) {
    put_text(to, spec.service.as_str());
    put_text(to, spec.method.as_str());
    put_text(to, spec.params.as_str());
    to.push(spec.priority);
    put_duration(to, spec.delay);
    put_duration(to, spec.timeout);
    put_int(to, spec.attempts.into());
    put_option(to, spec.key.as_deref());
}

fn put_state(to: &mut Vec<u8>, state: &StoredState) {
    match state {
        StoredState::Open { attempt, spared } => {
            to.push(if *spared == 0 { OPEN } else { OPEN_UNCOUNTED });
            put_int(to, (*attempt).into());
            put_uncounted(to, *spared);
        }
        StoredState::Begun { attempt, spared, worker } => {
            to.push(if *spared == 0 { BEGUN } else { BEGUN_UNCOUNTED });
            put_int(to, (*attempt).into());
            put_uncounted(to, *spared);
            put_text(to, worker);
        }
        StoredState::Ended(end) => {
            to.push(ENDED);
            let code = STATUSES.iter().position(|status| *status == end.status);
            to.push(code.expect("the list has every status") as u8);
            put_int(to, end.attempt.into());
            put_option(to, end.worker.as_deref());
            put_option(to, end.result.as_ref().map(Json::as_str));
            put_option(to, end.reason.as_deref());
        }
    }
}

/// Writes the number of attempts that do not count towards the limit, unless it is 0. The preceding state code says
/// whether it is present.
fn put_uncounted(to: &mut Vec<u8>, spared: u8) {
    if spared > 0 {
        to.push(spared);
    }
}

/// Writes a varint: seven bits per byte, least significant first, with the high bit set if more bytes follow.
fn put_int(to: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        to.push(value as u8 | 0x80);
        value >>= 7;
    }
    to.push(value as u8);
}

fn put_text(to: &mut Vec<u8>, text: &str) {
    put_int(to, text.len() as u64);
    to.extend_from_slice(text.as_bytes());
}

/// Writes `None` as 0, and a string as its length plus one followed by its bytes.
fn put_option(to: &mut Vec<u8>, text: Option<&str>) {
    put_int(to, text.map_or(0, |text| text.len() as u64 + 1));
    to.extend_from_slice(text.unwrap_or_default().as_bytes());
}

fn put_duration(to: &mut Vec<u8>, duration: Duration) {
    put_int(to, duration.as_secs());
    put_int(to, duration.subsec_nanos().into());
}

/// A cursor that decodes the fields of a record.
pub(super) struct RecordReader<'a> {
    rest: &'a [u8],
}

impl<'a> RecordReader<'a> {
    fn byte(&mut self) -> Result<u8, &'static str> {
        let (first, rest) = self.rest.split_first().ok_or("a job record is truncated")?;
        self.rest = rest;
        Ok(*first)
    }

    fn int(&mut self) -> Result<u64, &'static str> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let bits = u64::from(byte & 0x7f);
            if bits << shift >> shift != bits {
                break;
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err("a number in a job record is too large")
    }

    fn int_u32(&mut self) -> Result<u32, &'static str> {
        u32::try_from(self.int()?).map_err(|_| "a number in a job record is too large")
    }

    fn slice(&mut self, length: u64) -> Result<&'a str, &'static str> {
        let length = usize::try_from(length).ok().filter(|length| *length <= self.rest.len());
        let (text, rest) = self.rest.split_at(length.ok_or("a string is longer than its job record")?);
        self.rest = rest;
        std::str::from_utf8(text).map_err(|_| "a string in a job record is not UTF-8")
    }

    fn text(&mut self) -> Result<&'a str, &'static str> {
        let length = self.int()?;
        self.slice(length)
    }

    fn option(&mut self) -> Result<Option<&'a str>, &'static str> {
        match self.int()? {
            0 => Ok(None),
            more => self.slice(more - 1).map(Some),
        }
    }

    fn duration(&mut self) -> Result<Duration, &'static str> {
        let seconds = self.int()?;
        let nanos = self.int_u32()?;
        if nanos >= 1_000_000_000 {
            return Err("a job record has an invalid duration");
        }
        Ok(Duration::new(seconds, nanos))
    }

    fn name(&mut self) -> Result<ServiceName, &'static str> {
        ServiceName::new(self.text()?).ok_or("a job record has an invalid service name")
    }

    fn spec(&mut self) -> Result<JobSpec, &'static str> {
        Ok(JobSpec {
            service: self.name()?,
            method: self.name()?,
            // The parameters were valid JSON when they were written, and the frame's checksum is correct.
            params: Json::trusted(self.text()?),
            priority: self.byte()?,
            delay: self.duration()?,
            timeout: self.duration()?,
            attempts: self.int_u32()?,
            key: self.option()?.map(Into::into),
        })
    }

    fn state(&mut self) -> Result<StoredState, &'static str> {
        match self.byte()? {
            OPEN => Ok(StoredState::Open { attempt: self.int_u32()?, spared: 0 }),
            OPEN_UNCOUNTED => Ok(StoredState::Open { attempt: self.int_u32()?, spared: self.byte()? }),
            BEGUN => Ok(StoredState::Begun { attempt: self.int_u32()?, spared: 0, worker: self.text()?.into() }),
            BEGUN_UNCOUNTED => {
                let attempt = self.int_u32()?;
                let spared = self.byte()?;
                Ok(StoredState::Begun { attempt, spared, worker: self.text()?.into() })
            }
            ENDED => Ok(StoredState::Ended(Box::new(JobEnd {
                status: *STATUSES.get(usize::from(self.byte()?)).ok_or("a job record has an unknown status")?,
                attempt: self.int_u32()?,
                worker: self.option()?.map(Into::into),
                result: self.option()?.map(Json::trusted),
                reason: self.option()?.map(Into::into),
            }))),
            _ => Err("a job record has an unknown state"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_spec() -> impl Strategy<Value = JobSpec> {
        let key = proptest::option::of("[a-zé\"]{0,9}");
        let times = (0..u64::MAX, 0..1_000_000_000u32, 0..100_000u64);
        ("[a-z]{1,9}", "[A-Z_]{1,5}", "\\PC{0,40}", 0..=9u8, times, any::<u32>(), key).prop_map(
            |(service, method, text, priority, (seconds, nanos, milliseconds), attempts, key)| JobSpec {
                service: ServiceName::new(service).unwrap(),
                method: ServiceName::new(method).unwrap(),
                params: Json::string(&text),
                priority,
                delay: Duration::new(seconds, nanos),
                timeout: Duration::from_millis(milliseconds),
                attempts,
                key: key.map(Into::into),
            },
        )
    }

    fn any_state() -> impl Strategy<Value = StoredState> {
        let text = || proptest::option::of("\\PC{0,20}");
        let spared = || any::<u8>();
        let end = (proptest::sample::select(&JobStatus::ALL[..]), any::<u32>(), text(), text(), text());
        prop_oneof![
            (any::<u32>(), spared()).prop_map(|(attempt, spared)| StoredState::Open { attempt, spared }),
            (any::<u32>(), spared(), "\\PC{0,20}").prop_map(|(attempt, spared, worker)| StoredState::Begun {
                attempt,
                spared,
                worker: worker.into()
            }),
            end.prop_map(|(status, attempt, worker, result, reason)| {
                StoredState::Ended(Box::new(JobEnd {
                    status,
                    attempt,
                    worker: worker.map(Into::into),
                    result: result.map(|text| Json::string(&text)),
                    reason: reason.map(Into::into),
                }))
            }),
        ]
    }

    fn any_write() -> impl Strategy<Value = JobWrite> {
        let number = any::<u64>().prop_map(JobNumber);
        let put = (number.clone(), any_spec()).prop_map(|(number, spec)| JobWrite::Put { number, spec });
        let state = (number.clone(), any_state()).prop_map(|(number, state)| JobWrite::State { number, state });
        prop_oneof![put, state, number.prop_map(|number| JobWrite::Remove { number })]
    }

    proptest! {
        #[test]
        fn a_record_reads_back_as_it_was_written(write in any_write(), stamp in any::<u64>()) {
            let mut bytes = Vec::new();
            prop_assert_eq!(encode(&write, &mut bytes), bytes.len());
            prop_assert_eq!(length(&bytes), Ok(bytes.len()));
            prop_assert_eq!(decode(&bytes), Ok((write.clone(), None)));
            prop_assert_eq!(read_head(&bytes).unwrap().0, write.number());
            if !matches!(write, JobWrite::Remove { .. }) {
                let mut once = Vec::new();
                let mut twice = Vec::new();
                prop_assert_eq!(copy(&bytes, stamp, &mut once), Ok(once.len()));
                prop_assert_eq!(copy(&once, !stamp, &mut twice), Ok(twice.len()));
                prop_assert_eq!(read_head(&once).unwrap().1, read_head(&bytes).unwrap().1);
                prop_assert_eq!(decode(&once), Ok((write, Some(stamp))));
                prop_assert_eq!(twice, once);
            }
        }

        #[test]
        fn a_truncated_record_is_refused(write in any_write(), cut in any::<prop::sample::Index>()) {
            let mut bytes = Vec::new();
            encode(&write, &mut bytes);
            let cut = cut.index(bytes.len());
            prop_assert!(length(&bytes[..cut]).is_err());
            prop_assert!(decode(&bytes[..cut]).is_err());
        }

        #[test]
        fn any_bytes_are_a_record_or_an_error(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
            let _ = (split(&bytes).count(), read_head(&bytes).is_ok(), decode(&bytes));
        }
    }

    #[test]
    fn varints_cover_their_range_and_reject_overflow() {
        for value in [0, 127, 128, u64::from(u32::MAX), u64::MAX] {
            let mut bytes = Vec::new();
            put_int(&mut bytes, value);
            assert_eq!(RecordReader { rest: &bytes }.int(), Ok(value));
        }
        assert!(RecordReader { rest: &[0xff; 10] }.int().is_err());
        let mut beyond = [0x80; 10];
        beyond[9] = 2;
        assert!(RecordReader { rest: &beyond }.int().is_err());
    }
}
