//! Passes on finished jobs in the order of their inputs. Those that must wait are spilled to disk if they are many.

use std::io;

use mutirao_client::engine::results::{CollectedJob, CollectedStatus};
use mutirao_client::engine::spill_map::SpillMap;
use mutirao_wire::cause::Cause;
use mutirao_wire::{JobId, Json};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Takes the next job in order. Its error stops the collection.
type ShowJob<'a, T> = dyn FnMut(&CollectedJob<'_, T>) -> io::Result<()> + 'a;

/// A [`CollectedJob`] that waits for those of earlier inputs.
#[derive(Deserialize, Serialize)]
struct HeldJob<T> {
    master: String,
    id: String,
    info: T,
    status: String,
    result: Option<String>,
    reason: Option<String>,
    cause: String,
}

/// The jobs that have finished early. `T` is the caller's data about each.
#[derive(Default)]
pub struct InputOrder<T> {
    held: SpillMap<HeldJob<T>>,
    /// The inputs up to this number have been shown.
    shown: u64,
    /// The highest input number that has been held.
    highest: u64,
}

impl<T: Clone + Serialize + DeserializeOwned> InputOrder<T> {
    /// Takes the job of the input with this number, counted from 1, and shows all jobs whose turn has come.
    pub fn add(&mut self, number: u64, job: &CollectedJob<'_, T>, show: &mut ShowJob<'_, T>) -> io::Result<()> {
        if number == self.shown + 1 {
            self.shown = number;
            return show(job).and_then(|()| self.release(false, show));
        }
        let held = HeldJob {
            master: job.master.to_string(),
            id: job.id.to_string(),
            info: job.info.clone(),
            status: job.status.as_str().to_owned(),
            result: job.result.map(|result| result.as_str().to_owned()),
            reason: job.reason.map(str::to_owned),
            cause: job.cause.as_str().to_owned(),
        };
        self.held.put(number, &held);
        self.highest = self.highest.max(number);
        Ok(())
    }

    /// Shows the held jobs that are next. After the last job (`is_at_end`), inputs without a job are skipped.
    pub fn release(&mut self, is_at_end: bool, show: &mut ShowJob<'_, T>) -> io::Result<()> {
        while self.shown < self.highest {
            match self.held.take(self.shown + 1)? {
                None if is_at_end => {}
                None => break,
                Some(HeldJob { master, id, info, status, result, reason, cause }) => show(&CollectedJob {
                    master: &master.parse().map_err(io::Error::other)?,
                    id: &JobId::new(id).ok_or(io::ErrorKind::InvalidData)?,
                    info: &info,
                    status: CollectedStatus::parse(&status),
                    ended: true,
                    result: result.and_then(Json::new).as_ref(),
                    reason: reason.as_deref(),
                    cause: Cause::parse(&cause).unwrap_or_default(),
                })?,
            }
            self.shown += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_waits_for_earlier_inputs_and_at_the_end_only_for_those_with_a_job() {
        let mut order = InputOrder::default();
        let mut shown = Vec::new();
        let mut show = |job: &CollectedJob<'_, u64>| {
            shown.push(format!("{} {}", job.id, job.reason.unwrap()));
            Ok(())
        };
        for number in [5, 2, 1, 3] {
            let job = CollectedJob {
                master: &"127.0.0.1:1".parse().unwrap(),
                id: &JobId::new(format!("a-1-{number}")).unwrap(),
                info: &number,
                status: CollectedStatus::Forgotten,
                ended: true,
                result: None,
                reason: Some("gone"),
                cause: Cause::default(),
            };
            order.add(number, &job, &mut show).unwrap();
        }
        assert_eq!(order.shown, 3);
        order.release(true, &mut show).unwrap();
        assert_eq!(shown, ["a-1-1 gone", "a-1-2 gone", "a-1-3 gone", "a-1-5 gone"]);
    }
}
